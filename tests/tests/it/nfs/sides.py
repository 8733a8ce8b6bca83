"""Linux's NFSv4 client and a mount use one directory. Both sides run this script, and meet through files in SHARE.

Usage: sides.py locks|operations|failover nfs|mount DIRECTORY SHARE
"""

import errno
import fcntl
import os
import sqlite3
import struct
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from ctypes import CDLL, c_long
from pathlib import Path

SCENE, SIDE, DIRECTORY, SHARE = *sys.argv[1:3], *map(Path, sys.argv[3:])
OTHER = "mount" if SIDE == "nfs" else "nfs"
MIB = 1 << 20
PUNCH_HOLE = 3  # With FALLOC_FL_KEEP_SIZE.
THREADS = ThreadPoolExecutor()


def tell(event):
    (SHARE / f"{SIDE}-{event}").touch()


def has_told(event, who=OTHER):
    assert not (SHARE / f"{OTHER}-failed").exists(), "the other side has failed"
    return (SHARE / f"{who}-{event}").exists()


def meet(event, who=OTHER):
    tell(event)
    while not has_told(event, who):
        time.sleep(0.05)


def create(name):
    return os.open(name, os.O_RDWR | os.O_CREAT, 0o644)


def fails(code, call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        assert error.errno == code, error
    else:
        raise AssertionError(f"{call.__name__}{arguments} succeeded")


def lock_range(file, how):
    fcntl.lockf(file, how, 10, 100)


def hand_over(lock, holder):
    """One side holds a lock. The other is refused, waits, and then reads what was written under the lock."""
    name = f"{lock.__name__}-{holder}"
    if SIDE == holder:
        file = create(name)
        lock(file, fcntl.LOCK_SH)
        os.pwrite(file, b"old", 0)
        os.fsync(file)
        meet(f"{name}-held")
        meet(f"{name}-waits")
        os.pwrite(file, b"new", 0)
        lock(file, fcntl.LOCK_UN)
    else:
        meet(f"{name}-held")
        file = create(name)
        lock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        assert os.pread(file, 9, 0) == b"old"
        lock(file, fcntl.LOCK_UN)
        fails(errno.EAGAIN, lock, file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if lock is lock_range:
            found = fcntl.fcntl(file, fcntl.F_GETLK, struct.pack("hhqqq", fcntl.F_WRLCK, 0, 0, 0, 0))
            assert struct.unpack("hhqqq", found)[:4] == (fcntl.F_RDLCK, 0, 100, 10), found
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 10, 110)
        waiter = THREADS.submit(lock, file, fcntl.LOCK_EX)
        assert wait([waiter], timeout=1).not_done
        meet(f"{name}-waits")
        begun = time.monotonic()
        waiter.result()
        print(f"{name}: the waiter woke after {time.monotonic() - begun:.1f} s")
        assert os.pread(file, 9, 0) == b"new"
    meet(f"{name}-done")
    os.close(file)


def locks():
    for lock in (lock_range, fcntl.flock):
        for holder in ("nfs", "mount"):
            hand_over(lock, holder)


def operations():
    """Those of version 4.2."""
    data = bytes(range(256)) * 4096
    if SIDE == "nfs":
        file, copy = create("sparse"), create("copy")
        os.pwrite(file, data * 2, 0)
        os.pwrite(file, b"end", 1024 * MIB)
        hole = os.lseek(file, 0, os.SEEK_HOLE)
        assert 2 * MIB <= hole < os.lseek(file, hole, os.SEEK_DATA) <= 1024 * MIB
        fails(errno.ENXIO, os.lseek, file, 1025 * MIB, os.SEEK_DATA)
        assert CDLL(None).fallocate(file, PUNCH_HOLE, c_long(5), c_long(MIB)) == 0
        assert os.copy_file_range(file, copy, 2 * MIB, 0, 3) == 2 * MIB
        os.posix_fallocate(copy, 0, 3 * MIB)
        for name in ("user.kept", "user.removed"):
            os.setxattr(copy, name, b"\0value")
        fails(errno.EEXIST, os.setxattr, copy, "user.kept", b"", os.XATTR_CREATE)
        os.removexattr(copy, "user.removed")
        os.close(file)
        os.close(copy)
    meet("changed")
    expected = bytes(3) + data[:5] + bytes(MIB) + data[5:] + bytes(MIB - 3)
    assert Path("copy").read_bytes() == expected
    assert [name for name in os.listxattr("copy") if name.startswith("user.")] == ["user.kept"]
    assert os.getxattr("copy", "user.kept") == b"\0value"
    fails(errno.ENODATA, os.getxattr, "copy", "user.removed")
    if SIDE == "nfs":
        # Linux emulates some of them if the server does not have them.
        counts = {line.split()[0]: line.split()[1:] for line in open("/proc/self/mountstats") if line.strip()}
        for name in ("SEEK", "ALLOCATE", "DEALLOCATE", "COPY"):
            calls, *_, errors = map(int, counts[f"{name}:"])
            assert calls > errors, name


def block(number):
    return struct.pack("q", number + 1) * 8192


def write_under_lock(file):
    """Keeps calls in flight. Linux fails a write with EIO if its lock was lost."""
    count = 0
    while not has_told("written", SIDE):
        for _ in range(2):
            os.write(file, block(count))
            count += 1
        os.fsync(file)
        time.sleep(0.1)
    (SHARE / "blocks").write_text(str(count))
    return f"{count} blocks written under the lock"


def try_to_lock(file):
    count = 0
    while not has_told("written"):
        for lock in (fcntl.lockf, fcntl.flock):
            fails(errno.EAGAIN, lock, file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            count += 1
        time.sleep(0.05)
    return f"the lock was refused {count} times"


def failover():
    """The test kills the portal while the NFS client is inside a transaction."""
    if SIDE == "nfs":
        held = create("held")
        fcntl.lockf(held, fcntl.LOCK_EX)
        sqlite3.connect("db").execute("create table rows (serial, side, ballast)").connection.close()
    meet("created")
    if SIDE == "mount":
        held = create("held")
    beside = THREADS.submit(write_under_lock if SIDE == "nfs" else try_to_lock, held)
    database, acknowledged = sqlite3.connect("db", timeout=500, isolation_level=None), []

    def insert(before_commit=lambda: None):
        database.execute("begin immediate")
        [(serial,)] = database.execute("select count(*) from rows")
        database.execute("insert into rows values (?, ?, randomblob(3000))", (serial, SIDE))
        before_commit()
        database.execute("commit")
        acknowledged.append(serial)
        # SQLite polls for its locks, so a writer that never rests would starve the other.
        time.sleep(0.3)

    if SIDE == "nfs":
        for _ in range(20):
            insert()
        insert(lambda: meet("kill", "test"))
        tell("resumed")
    while not has_told("resumed", "nfs"):
        insert()
    for _ in range(20):
        insert()
    meet("written")
    print(f"{SIDE}: {len(acknowledged)} rows acknowledged; {beside.result()}")
    meet("ended")
    rows = database.execute("select serial, side from rows order by serial").fetchall()
    assert [serial for serial, _ in rows] == list(range(len(rows))), rows
    assert [serial for serial, side in rows if side == SIDE] == acknowledged, rows
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
    fcntl.lockf(held, fcntl.LOCK_UN if SIDE == "nfs" else fcntl.LOCK_EX)
    assert Path("held").read_bytes() == b"".join(map(block, range(int((SHARE / "blocks").read_text()))))


try:
    os.chdir(DIRECTORY)
    {"locks": locks, "operations": operations, "failover": failover}[SCENE]()
except Exception:
    tell("failed")
    sys.excepthook(*sys.exc_info())
    # A thread may be waiting for a lock.
    os._exit(1)
