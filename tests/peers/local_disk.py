#!/usr/bin/env python3
"""Measures ublk and NBD devices in the machine of `tests/guest`, as a ratio to a local disk of that machine.

The attachment service and fio run on the emulated processor. A cluster with three replicas runs outside, and so does
the local disk, which is a file beside the stores that QEMU opens with O_DIRECT. The three disks take turns in each
round. TLS is off, because AES would be emulated. It needs root, and stays in a network namespace of its own.
"""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import tempfile
from pathlib import Path

SOURCES = Path(__file__).resolve().parents[2]
SIZE = "16M"
DISKS = {"local": "/dev/vdb", "ublk": "/dev/cairn/ublk", "nbd": "/dev/cairn/nbd"}
SHAPES = {
    "4 KiB random reads, depth 1": "rw=randread bs=4k iodepth=1",
    "4 KiB random writes, depth 1": "rw=randwrite bs=4k iodepth=1",
    "4 KiB random writes, each flushed": "rw=randwrite bs=4k iodepth=1 sync=1",
    "4 KiB random reads, depth 32": "rw=randread bs=4k iodepth=32",
    "4 KiB random writes, depth 32": "rw=randwrite bs=4k iodepth=32",
    "1 MiB reads, depth 4": "rw=read bs=1m iodepth=4",
    "1 MiB writes, depth 4": "rw=write bs=1m iodepth=4",
}
# QEMU's own network would limit the devices. The servers announce loopback addresses.
NETWORK = """
ip link set lo up
ip tuntap add guest mode tap
ip address add 10.0.2.2/24 dev guest
ip link set guest up
echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet
GUEST_TAP=guest exec "$@"
"""
GUEST = f"""
set -e
export CAIRN_CLUSTER=quickstart
/share/join_cluster.sh /cairn /cluster/etc
cairn node tls off
cairn attach serve &
until cairn attach status &>/dev/null; do kill -0 $!; sleep 0.5; done
for driver in ublk nbd; do
    cairn volume create $driver {SIZE}
    cairn volume attach $driver --driver $driver --migratable
done
fio --eta=never --output-format=json --output=/tmp/result.json /share/jobs.fio
cp /tmp/result.json /share/
"""


def job_file(rounds: int, seconds: float) -> str:
    lines = f"[global] ioengine=libaio direct=1 thread stonewall gtod_reduce=1 size={SIZE}".split()
    for path in DISKS.values():
        lines += f"[fill] filename={path} rw=write bs=1m end_fsync=1".split()
    names = list(DISKS)
    for _ in range(rounds):
        for shape, options in SHAPES.items():
            for disk in names:
                lines.append(f"[{disk}: {shape}]")
                lines += f"filename={DISKS[disk]} time_based runtime={round(seconds * 1000)}ms {options}".split()
        names.append(names.pop(0))
    return "\n".join(lines) + "\n"


def measure(binary: Path, scratch: Path, jobs: str) -> dict[str, list[float]]:
    """The requests per second of each job, by round."""
    (scratch / "jobs.fio").write_text(jobs)
    shutil.copy(SOURCES / "integrations/tests/join_cluster.sh", scratch)
    subprocess.run(["strip", "-o", scratch / "cairn", binary], check=True)
    subprocess.run(["fallocate", "--length", SIZE, scratch / "disk"], check=True)
    words = ["unshare", "--net", "sh", "-ec", NETWORK, "sh", str(binary), "quickstart", f"--dir={scratch}/cluster"]
    words += "--cs-size=512M --mds-count=1 --no-mount --no-targets --no-s3 --".split()
    words += [f"{SOURCES}/tests/guest", "--share", str(scratch), "--disk", f"{scratch}/disk", "--", GUEST]
    subprocess.run(words, stdout=subprocess.DEVNULL, env={"GUEST_CPUS": "1", **os.environ}, check=True)
    rates: dict[str, list[float]] = {}
    for job in json.loads((scratch / "result.json").read_text())["jobs"]:
        rates.setdefault(job["jobname"], []).append(job["read"]["iops"] + job["write"]["iops"])
    return rates


def print_table(rates: dict[str, list[float]]) -> None:
    print("| Load | Local disk, requests/s | ublk, median ratio (range) | NBD, median ratio (range) |")
    print("|---|---|---|---|")
    for shape in SHAPES:
        local = rates[f"local: {shape}"]
        cells = [shape, f"{statistics.median(local):,.0f}"]
        for driver in ("ublk", "nbd"):
            ratios = [rate / base for rate, base in zip(rates[f"{driver}: {shape}"], local, strict=True)]
            cells.append(f"{statistics.median(ratios):.3f} ({min(ratios):.3f} to {max(ratios):.3f})")
        print(f"| {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="a release build")
    parser.add_argument("--dir", default="/var/tmp", help="a directory on the disk to use")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.0, help="for each load on each disk")
    args = parser.parse_args()
    if args.rounds < 1 or args.seconds < 0.1:
        parser.error("it needs at least one round of 0.1 seconds")
    with tempfile.TemporaryDirectory(dir=args.dir) as scratch:
        print_table(measure(args.binary.resolve(), Path(scratch).resolve(), job_file(args.rounds, args.seconds)))


if __name__ == "__main__":
    main()
