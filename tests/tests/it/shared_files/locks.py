"""flock, POSIX and open-file-description locks between two mounts."""

import errno
import fcntl
import os
import signal
import struct

from common import A, B, eventually, fails, finish, put, start

EX, SH, NB, UN = fcntl.LOCK_EX, fcntl.LOCK_SH, fcntl.LOCK_NB, fcntl.LOCK_UN
LAYOUT = "hhqqi4x"


def ranged(fd, command, kind, first, length):
    answer = struct.unpack(LAYOUT, fcntl.fcntl(fd, command, struct.pack(LAYOUT, kind, 0, first, length, 0)))
    return answer[0], answer[2], answer[3]


def holder(fd):
    return ranged(fd, fcntl.F_OFD_GETLK, fcntl.F_WRLCK, 0, 0)


def is_free(fd):
    return holder(fd)[0] == fcntl.F_UNLCK


put(f"{A}/f")
a, b = os.open(f"{A}/f", os.O_RDONLY), os.open(f"{B}/f", os.O_RDONLY)

# flock: shared locks coexist, and fcntl locks are independent of it.
fcntl.flock(a, SH)
fcntl.flock(b, SH | NB)
fcntl.flock(b, UN)
fcntl.flock(a, EX | NB)
fails(errno.EAGAIN, fcntl.flock, b, SH | NB)
assert is_free(b)


# A signal ends a wait.
def interrupt(*_):
    raise OSError(errno.ETIME, "alarm")


signal.signal(signal.SIGALRM, interrupt)
signal.setitimer(signal.ITIMER_REAL, 0.5)
fails(errno.ETIME, lambda: (fcntl.flock(b, EX), signal.pause()))

# The last close releases the lock to a waiter.
waiter = start(lambda: (os.close(a), fcntl.flock(b, EX)))
os.close(a)
finish(waiter)
a = os.open(f"{A}/f", os.O_RDWR)
fails(errno.EAGAIN, fcntl.flock, a, SH | NB)
fcntl.flock(b, UN)

# POSIX locks split, and end when their process closes any descriptor of the file.
fcntl.lockf(a, EX, 100, 0)
fcntl.lockf(a, UN, 90, 0)
assert holder(b) == (fcntl.F_WRLCK, 90, 10)
fails(errno.EAGAIN, fcntl.lockf, b, SH | NB, 1, 99)
fcntl.lockf(b, SH | NB, 90, 0)
fails(errno.EAGAIN, fcntl.lockf, a, EX | NB, 1, 89)
fcntl.lockf(b, UN)
os.close(os.open(f"{A}/f", os.O_RDONLY))
assert is_free(b)
finish(start(fcntl.lockf, a, EX))
assert is_free(b)

# An open-file-description lock lasts until the last close.
ranged(a, fcntl.F_OFD_SETLK, fcntl.F_WRLCK, 5, 1)
os.close(os.dup(a))
assert holder(b) == (fcntl.F_WRLCK, 5, 1)
os.close(a)
eventually(lambda: is_free(b))


# Of two processes on one mount that wait for each other, one is told so.
def cross(own, other):
    fd = os.open(f"{A}/f", os.O_RDWR)
    fcntl.lockf(fd, EX, 1, own)
    put(f"{A}/holds{own}")
    eventually(lambda: os.path.exists(f"{A}/holds{other}"))
    try:
        fcntl.lockf(fd, EX, 1, other)
    except OSError as error:
        assert error.errno == errno.EDEADLK
        put(f"{A}/deadlock")


finish(start(cross, 0, 1), start(cross, 1, 0))
assert os.path.exists(f"{A}/deadlock")
os.close(b)


# Contenders on both mounts never hold the lock together.
def contend(mount):
    fd = os.open(f"{mount}/f", os.O_RDONLY)
    for _ in range(10):
        fcntl.flock(fd, EX)
        os.mkdir(f"{A}/inside")
        os.rmdir(f"{A}/inside")
        fcntl.flock(fd, UN)


finish(*[start(contend, mount) for mount in (A, B, A, B)])
