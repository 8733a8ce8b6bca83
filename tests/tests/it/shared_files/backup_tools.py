"""restic, borg and `tar -g` read only the file that has changed between two snapshots, and diff finds it."""

import json
import os
import subprocess
import tempfile

from common import A, B, put
from recipes import run

ROOT = f"{A}/root"
SNAPSHOTS = f"{B}/root/.snapshots"


def back_up(name):
    """Returns how many files each tool has read."""
    for snapshot in (name, "backup"):
        run("cairn", "directory", "snapshot", "create", ROOT, snapshot)
    source = f"{SNAPSHOTS}/backup"
    restic = json.loads(run("restic", "backup", "--json", source).splitlines()[-1])
    borg = run("borg", "create", "--list", "--filter", "AM", f"::{name}", source).splitlines()
    run("tar", "-g", "state", "--no-check-device", "-cf", "archive", "-C", source, ".")
    tar = [line for line in run("tar", "-tf", "archive").splitlines() if not line.endswith("/")]
    run("cairn", "directory", "snapshot", "delete", ROOT, "backup", "--yes")
    return restic["files_new"] + restic["files_changed"], len(borg), len(tar)


os.makedirs(f"{ROOT}/sub")
for number in range(200):
    put(f"{ROOT}/sub/{number}", os.urandom(number * 400))
# borg always reads the newest file again.
put(f"{ROOT}/sub/changing", b"old")
with tempfile.TemporaryDirectory() as scratch:
    os.chdir(scratch)
    os.environ.update(RESTIC_REPOSITORY="restic", RESTIC_PASSWORD="test", RESTIC_CACHE_DIR="cache")
    os.environ.update(BORG_REPO="borg", BORG_BASE_DIR=scratch)
    run("restic", "init")
    run("borg", "init", "--encryption", "none")
    counts = back_up("first")
    assert counts == (201, 201, 201), counts
    put(f"{ROOT}/sub/changing", b"new")
    counts = back_up("second")
    assert counts == (1, 1, 1), counts
assert subprocess.run(["diff", "-rq", "first", "second"], cwd=SNAPSHOTS, check=False).returncode == 1
for name in ("first", "second"):
    run("cairn", "directory", "snapshot", "delete", ROOT, name, "--yes")
