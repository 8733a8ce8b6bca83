"""Data and times that are still in the kernel of the holder A, which is named after its mount option. B has `shared`.

C is the same directory on a mount with only `lease-wait=1`.
"""

import errno
import fcntl
import mmap
import os
import resource
import signal
import sys

from common import A, B, eventually, fails, get, put, start

C = sys.argv[3]
PAGE = mmap.PAGESIZE
OLD = 1_000_000_000

# A file in a pack could be opened without asking its holder.
put(f"{A}/mapped", b"." * 32 * PAGE)
a = os.open(f"{A}/mapped", os.O_RDWR)
view = mmap.mmap(a, 2 * PAGE)
b = os.open(f"{B}/mapped", os.O_RDONLY)

# The second host gets no shared map.
fails(errno.ENODEV, mmap.mmap, b, PAGE, prot=mmap.PROT_READ)
with mmap.mmap(b, PAGE, flags=mmap.MAP_PRIVATE) as private:
    assert private[:1] == b"."

# The next holder of a lock sees the data, also outside the locked range.
for value, lock in [(b"1", fcntl.flock), (b"2", fcntl.lockf), (b"3", lambda fd, how: fcntl.lockf(fd, how, 1))]:
    for release in (fcntl.LOCK_UN, fcntl.LOCK_SH):
        data = value + bytes([release])
        lock(a, fcntl.LOCK_EX)
        view[PAGE : PAGE + 2] = data
        lock(a, release)
        lock(b, fcntl.LOCK_SH)
        assert os.pread(b, 2, PAGE) == data, data
        lock(b, fcntl.LOCK_UN)
        lock(a, fcntl.LOCK_UN)

# A dirty page does not undo a guest's write to it. A `writeback` mount has no writing guests.
if not A.endswith("writeback"):
    guest = os.open(f"{B}/mapped", os.O_RDWR)
    fails(errno.ENODEV, mmap.mmap, guest, PAGE)
    view[0:1] = b"a"
    os.pwrite(guest, b"b", 1)
    view.flush()
    assert view[:2] == b"ab" == os.pread(guest, 2, 0)

# An earlier write does not undo a time, wherever that is set.
for number, (setter, state) in enumerate([(A, "new"), (B, "new"), (B, "packed"), (B, "packed and open")]):
    fd = os.open(f"{A}/timed{number}", os.O_RDWR | os.O_CREAT)
    os.write(fd, b"written")
    if state != "new":
        # A close packs the file, and B then reads it without recalling its lease.
        os.close(os.dup(fd))
    with mmap.mmap(fd, 7) as timed:
        timed[0:1] = b"W"
        if state == "packed and open":
            os.open(f"{B}/timed{number}", os.O_RDONLY)
        os.utime(f"{setter}/timed{number}", (OLD, OLD))
    os.close(fd)
    assert get(f"{B}/timed{number}") == b"Written"
    assert os.stat(f"{B}/timed{number}").st_mtime == OLD, (setter, state)

if not A.endswith("rw"):
    sys.exit()


def open_on_c(name, flags=os.O_RDONLY):
    """On a busy machine, the holder may need more than that second to announce itself."""
    while True:
        try:
            return os.open(f"{C}/{name}", flags)
        except OSError as error:
            assert error.errno == errno.EBUSY, error


def map_for_reading(descriptor):
    try:
        return mmap.mmap(descriptor, PAGE, prot=mmap.PROT_READ)
    except OSError as error:
        assert error.errno == errno.ENODEV, "as before Linux 6.6"
        return mmap.mmap(descriptor, PAGE, mmap.MAP_PRIVATE, mmap.PROT_READ)


# Maps from before and after the writer's open follow it: at once under a lock on either file, and soon without one.
put(f"{A}/early", b"." * 32 * PAGE)
early = map_for_reading(open_on_c("early"))
assert early[:1] == b"."
writer = os.open(f"{A}/early", os.O_RDWR)
c = open_on_c("mapped")
late = map_for_reading(c)
for value in range(1, 6):
    fcntl.lockf(a, fcntl.LOCK_EX, 1)
    view[9] = value
    os.pwrite(writer, bytes([value]), 9)
    fcntl.lockf(a, fcntl.LOCK_UN, 1)
    fcntl.lockf(c, fcntl.LOCK_SH, 1)
    assert late[9] == value
    assert early[9] == value
    fcntl.lockf(c, fcntl.LOCK_UN, 1)
os.pwrite(a, b"x", 9)
os.pwrite(writer, b"x", 9)
eventually(lambda: late[9:10] == early[9:10] == b"x")


def store(name, reads_first):
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    second = open_on_c(name, os.O_RDWR)
    fcntl.flock(second, fcntl.LOCK_EX)
    os.ftruncate(second, PAGE)
    try:
        writable = mmap.mmap(second, PAGE)
    except OSError as error:
        os._exit(error.errno)
    if reads_first:
        readable = map_for_reading(open_on_c(name))
        assert readable[0] == 0
    writable[0] = 7


# The map of a lock file takes no store that would be lost, even if another descriptor reads the page.
children = []
for name, reads_first in [("stored", False), ("read", True)]:
    os.open(f"{A}/{name}", os.O_RDWR | os.O_CREAT)
    children.append(start(store, name, reads_first))
for child in children:
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert status in (-signal.SIGBUS, errno.ENODEV), status
