"""Two mounts raise a counter under a lock file, and replace it by a rename."""

import os

from common import A, B, finish, start

ROUNDS = 40


def count(directory):
    for _ in range(ROUNDS):
        while True:
            os.path.exists(f"{directory}/counter")
            try:
                os.close(os.open(f"{directory}/lock", os.O_CREAT | os.O_EXCL))
                break
            except FileExistsError:
                pass
        with open(f"{directory}/counter") as old, open(f"{directory}/new", "w") as new:
            new.write(str(int(old.read()) + 1))
        os.rename(f"{directory}/new", f"{directory}/counter")
        os.unlink(f"{directory}/lock")


with open(f"{A}/counter", "w") as first:
    first.write("0")
other = start(lambda: count(B))
count(A)
finish(other)
with open(f"{A}/counter") as last:
    assert int(last.read()) == 2 * ROUNDS
