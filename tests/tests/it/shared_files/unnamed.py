"""Files that are opened with O_TMPFILE."""

import errno
import os
import stat
import subprocess

from common import A, B, eventually, fails, get, put


def unnamed(directory, flags=0, mode=0o666):
    return os.open(directory, os.O_TMPFILE | os.O_RDWR | flags, mode)


def link(fd, path):
    os.link(f"/proc/self/fd/{fd}", path, src_dir_fd=fd, follow_symlinks=True)


def acl(path):
    return subprocess.check_output(["getfacl", "-cnpE", path], text=True).split()


# The file works like any other, and leaves no trace in its directory.
os.umask(0o027)
before = os.stat(A)
fd = unnamed(A)
data = os.urandom(100_000)
os.write(fd, data)
status = os.fstat(fd)
assert (status.st_nlink, status.st_size, status.st_mode) == (0, len(data), stat.S_IFREG | 0o640), status
assert os.pread(fd, len(data), 0) == data and get(f"/proc/self/fd/{fd}") == data
assert os.listdir(A) == [] and os.listdir(B) == [] and os.stat(A).st_mtime_ns == before.st_mtime_ns

# A failed link can be repeated. Another mount sees the name together with the whole size.
put(f"{A}/taken")
os.write(fd, b"end")
fails(errno.EEXIST, link, fd, f"{A}/taken")
os.write(fd, b"!")
link(fd, f"{A}/named")
assert os.fstat(fd).st_nlink == 1 and os.stat(f"{B}/named").st_size == len(data) + 4
os.close(fd)
assert get(f"{B}/named") == data + b"end!"

# A small file can be linked into another directory.
os.mkdir(f"{A}/other")
fd = unnamed(A)
os.write(fd, b"small")
link(fd, f"{A}/other/small")
os.close(fd)
assert get(f"{B}/other/small") == b"small"

# O_EXCL forbids a link, and so does the loss of the first name, also through another mount.
fd = unnamed(A, os.O_EXCL)
fails(errno.ENOENT, link, fd, f"{A}/never")
os.close(fd)
fd = unnamed(A)
link(fd, f"{A}/once")
os.unlink(f"{B}/once")
fails(errno.ENOENT, link, fd, f"{A}/twice")
os.close(fd)

# The default ACL replaces the umask.
subprocess.check_call(["setfacl", "-d", "-m", "u::rw,g::-,g:4242:rwx,o::r", f"{A}/other"])
fd = unnamed(f"{A}/other")
link(fd, f"{A}/inherits")
os.close(fd)
eventually(lambda: os.path.exists(f"{B}/inherits"))
assert acl(f"{B}/inherits") == ["user::rw-", "group::---", "group:4242:rwx", "mask::rw-", "other::r--"]
