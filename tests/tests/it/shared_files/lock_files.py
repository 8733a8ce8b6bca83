"""Lock files that are opened for writing on two mounts without `shared`, and locks that a mount caches."""

import errno
import fcntl
import mmap
import os
import subprocess

from common import A, B, fails, finish, get, put, start

EX, SH, NB, UN = fcntl.LOCK_EX, fcntl.LOCK_SH, fcntl.LOCK_NB, fcntl.LOCK_UN
TAKEN = 75


def try_in_shell(line):
    return subprocess.run(["sh", "-c", line, f"{B}/job"], check=False).returncode


with open(f"{A}/job", "wb") as holder:
    fcntl.flock(holder, EX)
    for redirection in (">", ">>", "<>"):
        assert try_in_shell(f'( flock -n -E {TAKEN} 9 ) 9{redirection}"$0"') == TAKEN
    fcntl.flock(holder, UN)
    assert try_in_shell('( flock -n 9 ) 9>"$0"') == 0

# The owner of the lock can write its name, though a waiter has the lease.
for lock in (fcntl.flock, fcntl.lockf):
    with open(f"{A}/{lock.__name__}", "w+b", 0) as waiter, open(f"{B}/{lock.__name__}", "wb", 0) as owner:
        lock(owner, EX | NB)
        fails(errno.EAGAIN, lock, waiter, EX | NB)
        owner.write(b"owner")
        lock(owner, UN)
        lock(waiter, EX | NB)
        assert waiter.read() == b"owner"


def count(mount):
    for _ in range(5):
        with open(f"{mount}/job", "wb") as file:
            fcntl.lockf(file, EX)
            put(f"{mount}/counter", get(f"{mount}/counter") + b"x")


put(f"{A}/counter")
finish(*[start(count, mount) for mount in (A, B, A, B)])
assert len(get(f"{B}/counter")) == 20

# The next owner of the lock maps the file while its lease is still on the way.
with open(f"{A}/mapped", "wb", 0) as first, open(f"{B}/mapped", "r+b", 0) as second:
    first.write(b"first")
    fcntl.flock(second, EX)
    try:
        view = mmap.mmap(second.fileno(), 5)
    except OSError as error:
        assert error.errno == errno.ENODEV, "as before Linux 6.6"
    else:
        with view:
            first.close()
            view[:1] = b"F"
            view.flush()
        assert second.read() == b"First"

# A recall frees what was released, and nothing that is held.
put(f"{A}/cached")
a = os.open(f"{A}/cached", os.O_RDWR)
b = os.open(f"{B}/cached", os.O_RDWR)
for offset in range(100):
    fcntl.lockf(a, SH, 1, offset)
    if offset < 99:
        fcntl.lockf(a, UN, 1, offset)
fcntl.lockf(b, EX | NB, 99, 0)
fails(errno.EAGAIN, fcntl.lockf, b, EX | NB, 1, 99)
fails(errno.EAGAIN, fcntl.lockf, a, SH | NB, 1, 0)
