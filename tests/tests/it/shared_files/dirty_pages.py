"""Data and times that are still in the kernel of the holder A, which is named after its mount option. B has `shared`."""

import errno
import fcntl
import mmap
import os

from common import A, B, fails, get, put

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
for number, setter in enumerate((A, B)):
    fd = os.open(f"{A}/timed{number}", os.O_RDWR | os.O_CREAT)
    os.write(fd, b"written")
    with mmap.mmap(fd, 7) as timed:
        timed[0:1] = b"W"
        os.utime(f"{setter}/timed{number}", (OLD, OLD))
    os.close(fd)
    assert get(f"{B}/timed{number}") == b"Written"
    assert os.stat(f"{B}/timed{number}").st_mtime == OLD, setter
