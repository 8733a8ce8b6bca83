"""A file that is open for writing on A is read on B, which has `lease-wait=1` and not `shared`."""

import errno
import os

from common import A, B, eventually, fails, get, put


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

# The readers outlive the file's name and its writer.
os.unlink(f"{A}/log")
os.write(log, b"last\n")
os.close(log)
assert os.pread(late, 999, 0).endswith(b"line 19\nlast\n")
eventually(lambda: os.pread(early, 999, 0).endswith(b"line 19\nlast\n"))
