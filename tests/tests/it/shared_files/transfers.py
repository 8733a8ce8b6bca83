"""SQLite moves money between accounts on two mounts, while readers on both always find the same total."""

import random
import sqlite3
import time

from common import A, B, finish, start

ACCOUNTS = 200
TRANSFERS = 60
# Longer than a mount stores each lock after a conflict, so that the readers cache theirs again.
QUIET_SECONDS = 12


def connect(mount):
    return sqlite3.connect(f"{mount}/bank", timeout=600, isolation_level=None)


def transfer(mount):
    database = connect(mount)
    for _ in range(TRANSFERS):
        database.execute("begin immediate")
        for amount in (7, -7):
            change = "update accounts set balance = balance + ?, changes = changes + 1 where id = ?"
            database.execute(change, (amount, random.randrange(ACCOUNTS)))
        database.execute("commit")


def audit(mount):
    database = connect(mount)
    changes = 0
    while changes < 8 * TRANSFERS:
        ((total, changes),) = database.execute("select sum(balance), sum(changes) from accounts").fetchall()
        assert total == 0
        time.sleep(0.01)
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]


first = connect(A)
first.execute("create table accounts (id integer primary key, balance, changes, filler)")
first.execute("insert into accounts values " + ",".join(f"({key}, 0, 0, zeroblob(200))" for key in range(ACCOUNTS)))
first.close()
auditors = [start(audit, mount) for mount in (A, B)]
finish(start(transfer, A), start(transfer, B))
time.sleep(QUIET_SECONDS)
finish(start(transfer, A), start(transfer, B), *auditors)
