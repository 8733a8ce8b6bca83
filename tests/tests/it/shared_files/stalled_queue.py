"""A small file that needs a stopped chunk server stalls the deferred changes of the second mount."""

import os
import pathlib
import signal
import subprocess
import sys
import threading

other = pathlib.Path(sys.argv[1])
mount = pathlib.Path(sys.argv[2])
server = int(sys.argv[3])
home = mount / "home"
scratch = mount / "scratch/job"
# Too large for a pack.
BLOCK = b"x" * 1_100_000

home.mkdir()
scratch.parent.mkdir()
subprocess.run(["cairn", "file", "set", scratch.parent, "replicas=4:4"], check=True)
# Changes are deferred only in a directory that no other client has used lately.
scratch.mkdir()
log = open(home / "log", "wb", buffering=0)
log.write(BLOCK)
(scratch / "opens-the-pack").write_text("stored")
os.fsync(log.fileno())

os.kill(server, signal.SIGSTOP)
try:
    (home / "before").mkdir()
    stuck = threading.Thread(target=(scratch / "stuck").write_text, args=["late"])
    stuck.start()
    # The close returns at once if it is deferred, which is usual but not promised.
    stuck.join(2)
    log.write(BLOCK)
    subprocess.run(["cairn", "directory", "snapshot", "create", other / "home", "hourly"], check=True)
finally:
    os.kill(server, signal.SIGCONT)

stuck.join()
os.fsync(log.fileno())
log.close()
snapshot = other / "home/.snapshots/hourly"
assert sorted(os.listdir(snapshot)) == ["before", "log"]
assert (snapshot / "log").read_bytes() == BLOCK * 2
assert (other / "scratch/job/stuck").read_text() == "late"
