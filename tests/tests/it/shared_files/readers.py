"""A file that is open for writing on A is read on B, which has `lease-wait=1` and not `shared`."""

import errno
import mmap
import os
import resource
import signal

from common import A, B, eventually, fails, get, put, start


def open_on_b(name="log", flags=os.O_RDONLY):
    while True:
        try:
            return os.open(f"{B}/{name}", flags)
        except OSError as error:
            assert error.errno == errno.EBUSY


put(f"{A}/log", b"old\n")
early = open_on_b()
assert os.pread(early, 99, 0) == b"old\n"
log = os.open(f"{A}/log", os.O_WRONLY | os.O_APPEND)
os.write(log, b"first\n")
late = open_on_b()
assert os.read(late, 99) == b"old\nfirst\n"
for number in range(20):
    line = b"line %d\n" % number
    os.write(log, line)
    assert os.fstat(late).st_size == os.fstat(log).st_size
    assert os.read(late, 99) == line
# A descriptor from before the writer came has a page cache, and follows a little later.
eventually(lambda: os.pread(early, 999, 0) == get(f"{A}/log"))
assert os.lseek(late, 0, os.SEEK_HOLE) == os.fstat(log).st_size

# A second writer is still refused.
fails(errno.EBUSY, os.open, f"{B}/log", os.O_WRONLY)

# So is one that has opened the file while it was empty.
first = os.open(f"{A}/empty", os.O_WRONLY | os.O_CREAT)
second = open_on_b("empty", os.O_WRONLY)
os.write(first, b"first")
fails(errno.EBUSY, os.write, second, b"second")
fails(errno.EBUSY, os.ftruncate, second, 0)
assert get(f"{A}/empty") == b"first"

# A reader's map follows the writer.
with mmap.mmap(open_on_b("empty"), 5, mmap.MAP_PRIVATE, mmap.PROT_READ) as view:
    assert view[:] == b"first"
    os.pwrite(first, b"later", 0)
    eventually(lambda: view[:] == b"later")


def store(descriptor):
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    try:
        mmap.mmap(descriptor, 1)[0] = 1
    except OSError as error:
        os._exit(error.errno)


# A second writer's map takes no store that would be lost. Before Linux 6.6, `mmap` itself fails.
first = os.open(f"{A}/mapped", os.O_WRONLY | os.O_CREAT)
second = open_on_b("mapped", os.O_RDWR)
os.write(first, b"first")
status = os.waitstatus_to_exitcode(os.waitpid(start(store, second), 0)[1])
assert status in (-signal.SIGBUS, errno.ENODEV), status

# The readers outlive the file's name and its writer.
os.unlink(f"{A}/log")
os.write(log, b"last\n")
os.close(log)
assert os.pread(late, 999, 0).endswith(b"line 19\nlast\n")
eventually(lambda: os.pread(early, 999, 0).endswith(b"line 19\nlast\n"))
