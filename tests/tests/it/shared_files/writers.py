"""Two mounts write one file. B has `shared`."""

import ctypes
import os
import sqlite3

from common import A, B, finish, get, put, start

# Each mount sees the other's changes at once, although A has the file in its page cache.
put(f"{A}/image", b"a" * 20000)
a = os.open(f"{A}/image", os.O_RDWR)
assert os.pread(a, 20000, 0) == b"a" * 20000
b = os.open(f"{B}/image", os.O_RDWR)
os.pwrite(b, b"bb", 4095)
assert os.pread(a, 4, 4094) == b"abba"
os.pwrite(a, b"c", 4095)
assert os.pread(b, 4, 4094) == b"acba"
big = os.urandom(3 << 20)
assert os.pwrite(b, big, 20000) == len(big)
os.fsync(b)
assert os.pread(a, len(big), 20000) == big == os.pread(b, len(big), 20000)
PUNCH_HOLE = 3
assert ctypes.CDLL(None).fallocate(b, PUNCH_HOLE, ctypes.c_int64(1), ctypes.c_int64(2)) == 0
os.ftruncate(b, 5)
assert os.fstat(a).st_size == 5 and os.pread(a, 99, 0) == b"a\0\0aa"
copy = os.open(f"{B}/copy", os.O_RDWR | os.O_CREAT)
assert os.copy_file_range(b, copy, 99, 0) == 5 and os.pread(copy, 99, 0) == b"a\0\0aa"

# The guest goes on when the holder closes the file, as the target of a live migration does.
os.close(a)
os.pwrite(b, b"mine", 0)
assert get(f"{A}/image") == b"minea"
os.close(b)


# Appends stay whole, also across page boundaries.
def lines(tag):
    return [b"%s %d " % (tag, number) + tag * 1500 + b"\n" for number in range(30)]


def append(fd, tag):
    for line in lines(tag):
        assert os.write(fd, line) == len(line)


a = os.open(f"{A}/log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
b = os.open(f"{B}/log", os.O_WRONLY | os.O_APPEND)
finish(start(append, a, b"a"), start(append, b, b"b"))
for mount in (A, B):
    found = get(f"{mount}/log").splitlines(keepends=True)
    assert len(found) == 60
    assert all([line for line in found if line.startswith(tag)] == lines(tag) for tag in (b"a", b"b"))


# SQLite loses no update.
def count(mount):
    database = sqlite3.connect(f"{mount}/db", timeout=3600, isolation_level=None)
    database.execute("pragma journal_mode = truncate")
    for _ in range(3):
        database.execute("begin immediate")
        database.execute("update counter set n = n + 1")
        database.execute("commit")


def check():
    database = sqlite3.connect(f"{A}/db")
    assert database.execute("select n from counter").fetchall() == [(6,)]
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]


finish(start(lambda: sqlite3.connect(f"{A}/db").executescript("create table counter as select 0 as n")))
put(f"{A}/db-journal")
# A has no `shared`, so it has to be the first to open these for writing.
held = [os.open(f"{A}/{name}", os.O_RDWR) for name in ("db", "db-journal")]
finish(start(count, A), start(count, B))
finish(start(check))
