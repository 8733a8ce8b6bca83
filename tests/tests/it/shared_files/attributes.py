"""ACLs, chattr flags, block counts and whiteouts. It runs as root."""

import ctypes
import errno
import os
import stat
import subprocess

from common import A, B, eventually, fails, finish, get, put, start


def run(*words):
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout


def acl(path):
    return run("getfacl", "-cnpE", path).split()


def may(uid, directory, name, mode):
    def check():
        os.chdir(directory)
        os.setgroups([])
        os.setgid(uid)
        os.setuid(uid)
        os._exit(0 if os.access(name, mode) else 1)

    return os.waitpid(start(check), 0)[1] == 0


# An ACL is enforced on both mounts, follows chmod, and survives a copy.
os.umask(0o077)
put(f"{A}/f", b"secret")
run("setfacl", "-m", "u:4242:rw", f"{A}/f")
assert acl(f"{B}/f") == ["user::rw-", "user:4242:rw-", "group::---", "mask::rw-", "other::---"]
assert may(4242, A, "f", os.W_OK) and may(4242, B, "f", os.W_OK) and not may(4243, B, "f", os.R_OK)
os.chmod(f"{A}/f", 0o640)
assert "mask::r--" in acl(f"{A}/f") and may(4242, A, "f", os.R_OK) and not may(4242, A, "f", os.W_OK)
run("cp", "-a", f"{A}/f", f"{A}/copy")
assert acl(f"{A}/copy") == acl(f"{A}/f")
run("setfacl", "-b", f"{A}/copy")
assert os.listxattr(f"{A}/copy") == [] and stat.S_IMODE(os.stat(f"{A}/copy").st_mode) == 0o600

# A default ACL is inherited, and replaces the umask.
os.mkdir(f"{A}/d")
assert stat.S_IMODE(os.stat(f"{A}/d").st_mode) == 0o700
run("setfacl", "-d", "-m", "g:4242:rwx,o::r", f"{A}/d")
os.mkdir(f"{A}/d/sub")
put(f"{A}/d/sub/f")
assert acl(f"{B}/d/sub/f") == ["user::rw-", "group::---", "group:4242:rwx", "mask::rw-", "other::r--"]
assert may(4242, f"{B}/d/sub", "f", os.W_OK) and not may(4242, f"{B}/d/sub", "f", os.X_OK)

# A new file inherits the default ACL of that moment, although another mount has just changed it.
for number, change in enumerate(["-x", "-m", "-x"]):
    put(f"{B}/d/before{number}")
    run("setfacl", "-d", change, "g:4242:r" if change == "-m" else "g:4242", f"{A}/d")
    put(f"{B}/d/after{number}")
    assert ("group:4242:r--" if change == "-m" else "") == "".join(e for e in acl(f"{B}/d/after{number}") if "42" in e)

# Flags hold on every mount.
os.mkdir(f"{A}/p")
put(f"{A}/p/f", b"keep")
put(f"{A}/p/other")
for flag in "ia":
    run("chattr", f"+{flag}", f"{A}/p/f")
    assert run("lsattr", f"{B}/p/f").split()[0].strip("-") == flag and os.listxattr(f"{A}/p/f") == []
    for p in (f"{A}/p", f"{B}/p"):
        fails(errno.EPERM, os.open, f"{p}/f", os.O_WRONLY)
        fails(errno.EPERM, os.truncate, f"{p}/f", 1)
        fails(errno.EPERM, os.unlink, f"{p}/f")
        fails(errno.EPERM, os.chmod, f"{p}/f", 0o777)
        fails(errno.EPERM, os.utime, f"{p}/f", (1, 1))
        fails(errno.EPERM, os.link, f"{p}/f", f"{p}/link")
        fails(errno.EPERM, os.rename, f"{p}/f", f"{p}/moved")
        fails(errno.EPERM, os.rename, f"{p}/other", f"{p}/f")
    if flag == "i":
        fails(errno.EPERM, os.open, f"{B}/p/f", os.O_WRONLY | os.O_APPEND)
    else:
        with open(f"{B}/p/f", "ab") as log:
            log.write(b" more")
    run("chattr", f"-{flag}", f"{B}/p/f")
assert get(f"{A}/p/f") == b"keep more"
writer = os.open(f"{A}/p/f", os.O_WRONLY)
run("chattr", "+i", f"{B}/p/f")
fails(errno.EPERM, os.truncate, f"{A}/p/f", 1)
os.close(writer)
run("chattr", "-i", f"{B}/p/f")
assert get(f"{B}/p/f") == b"keep more"
run("chattr", "+i", f"{A}/p")
fails(errno.EPERM, put, f"{B}/p/new")
fails(errno.EPERM, os.unlink, f"{B}/p/f")
run("chattr", "-i", f"{A}/p")
os.truncate(f"{A}/p/f", 0)
os.unlink(f"{A}/p/f")


# Overwrites and punched holes leave the true number of blocks.
def overwrite():
    fd = os.open(f"{A}/sparse", os.O_RDWR | os.O_CREAT)
    os.ftruncate(fd, 1 << 30)
    for _ in range(4):
        os.pwrite(fd, b"x" * (1 << 20), 100 << 20)


finish(start(overwrite))
eventually(lambda: os.stat(f"{B}/sparse").st_blocks == 2048)
run("fallocate", "--punch-hole", "--offset", "0", "--length", str((100 << 20) + 4096), f"{A}/sparse")
eventually(lambda: os.stat(f"{B}/sparse").st_blocks == 2040)

# An append on a mount that has not seen the file before adds to its blocks.
put(f"{A}/log", b"x" * 40960)
with open(os.open(f"{B}/log", os.O_WRONLY | os.O_APPEND), "wb", buffering=0) as log:
    log.write(b"x")
eventually(lambda: os.stat(f"{A}/log").st_blocks == 88)

# overlayfs needs renames that leave a whiteout.
AT_FDCWD, RENAME_WHITEOUT = -100, 4
old, new = f"{A}/copy".encode(), f"{A}/renamed".encode()
assert ctypes.CDLL(None).renameat2(AT_FDCWD, old, AT_FDCWD, new, RENAME_WHITEOUT) == 0
assert get(new) == b"secret" and stat.S_ISCHR(os.stat(old).st_mode) and os.stat(old).st_rdev == 0
