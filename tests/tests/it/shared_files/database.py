"""SQLite with a rollback journal, written from two mounts at the same time."""

import sqlite3

from common import A, B, finish, start

ROUNDS = 8


def connect(mount):
    return sqlite3.connect(f"{mount}/db", timeout=600, isolation_level=None)


def count(mount):
    database = connect(mount)
    for _ in range(ROUNDS):
        database.execute("begin immediate")
        (last,) = database.execute("select count(*) from numbers").fetchone()
        database.execute("insert into numbers values (?, randomblob(5000))", (last + 1,))
        database.execute("commit")
    database.close()


first = connect(A)
first.execute("create table numbers (number integer primary key, filler blob)")
first.close()
finish(*[start(count, mount) for mount in (A, B, B)])
for mount in (A, B):
    database = connect(mount)
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
    assert database.execute("select count(*), max(number) from numbers").fetchone() == (3 * ROUNDS, 3 * ROUNDS)
    database.close()
