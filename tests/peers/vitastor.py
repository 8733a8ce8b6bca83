#!/usr/bin/env python3
"""Measures `cairn bench --suite paths` and Vitastor in alternating runs, and prints rates, tails and CPU times.

It needs etcd, etcdctl, node, lp_solve, openssl and fio. The method is in docs/performance.md.
"""

import argparse
import contextlib
import json
import math
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

# By the names of the suite: direction, block size, depth, and further options of fio.
LOADS = {
    "4k random write depth 1": "randwrite 4k 1",
    "4k random write depth 32": "randwrite 4k 32",
    "4k random read depth 1": "randread 4k 1",
    "4k random read depth 32": "randread 4k 32",
    "4k write + fsync depth 1": "randwrite 4k 1 --fsync=1",
    "1m write depth 8": "write 1m 8",
    "1m read depth 8": "read 1m 8",
}
# What a server needs beside the volume, and beside a quarter more.
OSD_RESERVE_BYTES = 704 << 20
PG_COUNT = 16
START_SECONDS_MAX = 120
# A round is dropped when the hypervisor took more than this share of the CPU time.
STOLEN_MAX = 0.05
PEER = "Vitastor"
PROTECTED_PEER = "Vitastor with encryption and checksums"


class Run(NamedTuple):
    rate: float
    # Of the client and all servers, for each operation.
    cpu_us: float
    p99_us: float
    p999_us: float


class Layout(NamedTuple):
    volume_bytes: int
    # Each is on a server of its own.
    replicas: int
    # As `cairn bench --history`.
    history: str


def size_bytes(text: str) -> int:
    shift = {"M": 20, "G": 30}.get(text[-1:])
    if shift is None:
        raise argparse.ArgumentTypeError("expected a size such as 256M or 24G")
    return int(text[:-1]) << shift


def cpu_seconds(pid: int) -> float:
    """User and system time of a process, with that of its threads and of io_uring's workers."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def machine_ticks() -> tuple[int, int]:
    """The time that the hypervisor has taken from this machine's cores, and all of their time."""
    ticks = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
    return ticks[7], sum(ticks)


def output(*words: object, **variables: str) -> str:
    done = subprocess.run([str(word) for word in words], env=os.environ | variables, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{words[0]} failed: {done.stderr[-2000:]}")
    return done.stdout


def free_url() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"http://127.0.0.1:{server.getsockname()[1]}"


class Vitastor:
    """A cluster on loopback, from a source tree with its `build` directory."""

    def __init__(self, tree: Path, scratch: Path, layout: Layout, is_protected: bool) -> None:
        self.tree, self.scratch = tree, scratch
        self.layout = layout
        self.is_protected = is_protected
        self.inode = 1
        self.config = scratch / "vitastor.conf"
        self.url = free_url()
        self.children: list[subprocess.Popen[bytes]] = []

    def spawn(self, *words: object) -> None:
        with open(self.scratch / "log", "ab") as log:
            self.children.append(subprocess.Popen([str(word) for word in words], stdout=log, stderr=log))

    def etcd(self, *words: str) -> str:
        return output("etcdctl", f"--endpoints={self.url}", "--command-timeout=60s", "--dial-timeout=60s", *words)

    def certificate(self, name: str, *signer: object) -> tuple[str, str]:
        certificate, key = f"{self.scratch}/{name}.crt", f"{self.scratch}/{name}.key"
        output("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={name}", *signer,
               "-out", certificate, "-keyout", key)
        return certificate, key

    def encryption(self) -> dict[str, str]:
        """The settings with which servers take only links whose messages are encrypted whole."""
        server, server_key = self.certificate("server")
        authority, authority_key = self.certificate("clients")
        client, client_key = self.certificate("client", "-CA", authority, "-CAkey", authority_key)
        return {"proto_checksums": "gcm", "force_proto_checksums": "gcm", "osd_ca": server, "osd_cert": server,
                "osd_pkey": server_key, "client_ca": authority, "cert": client, "pkey": client_key}

    def start(self) -> None:
        config = {"etcd_address": self.url, "use_rdma": False, "enable_prometheus": False}
        self.config.write_text(json.dumps(config | (self.encryption() if self.is_protected else {})))
        checksums = ["--data_csum_type", "crc32c"] if self.is_protected else []
        peers = free_url()
        self.spawn("etcd", f"--data-dir={self.scratch}/etcd", "--max-txn-ops=100000",
                   f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}",
                   f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}",
                   f"--initial-cluster=default={peers}")
        # As in Cairn, a write is acknowledged when all replicas have it, and durable after a flush.
        self.etcd("put", "/vitastor/config/global", json.dumps({"immediate_commit": "none"}))
        pool = {"name": "bench", "scheme": "replicated", "failure_domain": "osd", "immediate_commit": "none",
                "pg_size": self.layout.replicas, "pg_minsize": min(2, self.layout.replicas), "pg_count": PG_COUNT}
        self.etcd("put", "/vitastor/config/pools", json.dumps({"1": pool}))
        self.spawn("node", self.tree / "mon/mon-main.js", "--config_path", self.config)
        data_bytes = self.layout.volume_bytes * (2 if self.layout.history == "clone" else 1)
        for number in range(1, self.layout.replicas + 1):
            store = self.scratch / f"osd{number}"
            with open(store, "wb") as file:
                os.posix_fallocate(file.fileno(), 0, data_bytes * 5 // 4 + OSD_RESERVE_BYTES)
            layout = output(self.tree / "build/src/disk_tool/vitastor-disk", "simple-offsets", "--format", "options",
                            *checksums, store)
            self.spawn(self.tree / "build/src/osd/vitastor-osd", "--config_path", self.config, "--osd_num", number,
                       "--bind_address", "127.0.0.1", "--immediate_commit", "none",
                       "--journal_sector_buffer_count", 1024, *checksums, *layout.split())
        deadline = time.monotonic() + START_SECONDS_MAX
        while self.etcd("get", "--prefix", "/vitastor/pg/state/1/").count('["active"]') < PG_COUNT:
            if time.monotonic() > deadline:
                sys.exit(f"Vitastor did not start: {(self.scratch / 'log').read_text()[-4000:]}")
            time.sleep(0.5)

    def prepare(self) -> None:
        """Fills the volume, and gives it its history."""
        self.run("write 1m 8 --end_fsync=1")
        if self.layout.history == "aged":
            self.run("randwrite 4k 32 --end_fsync=1")
        elif self.layout.history == "clone":
            size = self.layout.volume_bytes
            self.etcd("put", "/vitastor/config/inode/1/1", json.dumps({"name": "base", "size": size, "readonly": True}))
            self.etcd("put", "/vitastor/config/inode/1/2", json.dumps({"name": "clone", "size": size, "parent_id": 1}))
            self.inode = 2

    def stop(self) -> None:
        for child in self.children:
            child.kill()
            child.wait()

    def cpu_seconds(self) -> float:
        return sum(cpu_seconds(child.pid) for child in self.children)

    def run(self, load: str, *more: str) -> Run:
        direction, block, depth, *options = load.split()
        engine, report = self.tree / "build/src/client/libfio_vitastor.so", self.scratch / "fio.json"
        before = self.cpu_seconds()
        output("fio", "--thread", "--name=bench", f"--ioengine={engine}", f"--conf={self.config}", "--pool=1",
               f"--inode={self.inode}", f"--size={self.layout.volume_bytes}", "--direct=1", f"--rw={direction}",
               f"--bs={block}", f"--iodepth={depth}", "--output-format=json", f"--output={report}",
               "--lat_percentiles=1", *options, *more, LD_PRELOAD=str(engine))
        servers = self.cpu_seconds() - before
        text = report.read_text()
        job = json.loads(text[text.index("{"):])["jobs"][0]
        # fio's own figure leaves out its start, and is a percentage of the job's time in milliseconds.
        client = (job["usr_cpu"] + job["sys_cpu"]) / 100 * job["job_runtime"] / 1000
        own = job["read" if "read" in direction else "write"]
        # fio times a write and its flush apart, so it has no tail for the pair.
        tails = defaultdict(lambda: math.nan) if "--fsync=1" in options else own["lat_ns"]["percentile"]
        cpu_us = (servers + client) * 1e6 / own["total_ios"]
        return Run(own["iops"], cpu_us, tails["99.000000"] / 1000, tails["99.900000"] / 1000)


@contextlib.contextmanager
def running(tree: Path, directory: Path, layout: Layout, is_protected: bool) -> Iterator[Vitastor]:
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        cluster = Vitastor(tree, Path(scratch), layout, is_protected)
        try:
            cluster.start()
            cluster.prepare()
            yield cluster
        finally:
            cluster.stop()


def median(runs: list[Run]) -> Run:
    return Run(*(statistics.median(figures) for figures in zip(*runs, strict=True)))


def measure_round(args: argparse.Namespace, layout: Layout) -> Iterator[tuple[str, str, Run]]:
    """Yields who was measured, the load and its figures."""
    # Writes would erase the history. The suite has the same order.
    names = list(LOADS) if layout.history == "fresh" else sorted(LOADS, key=lambda name: "read" not in name)
    for peer in (PEER, PROTECTED_PEER):
        with running(args.vitastor.resolve(), args.dir, layout, is_protected=peer == PROTECTED_PEER) as cluster:
            for name in names:
                # A run of its own warms up, because fio does not count the operations of a ramp.
                cluster.run(LOADS[name], "--time_based", "--runtime=500ms")
                yield peer, name, cluster.run(LOADS[name], "--time_based", f"--runtime={args.runtime}")
    for cairn in args.cairn:
        rows = output(cairn, "-o", "json", "bench", "--suite", "paths", "--raw-dir", args.dir, "--size", args.size,
                      "--runtime", args.runtime, "--topology", args.topology, "--history", layout.history,
                      CAIRN_KEEP_AWAKE="0")
        for row in json.loads(rows):
            for path in ("library", "vhost", "nbd", "attached"):
                run = Run(*(row[path][field] for field in ("iops", "cpu_us", "p99_us", "p999_us")))
                yield f"{cairn}, {row['topology']}, {path}", row["load"], run


def print_tables(runs: dict[str, dict[str, list[Run]]]) -> None:
    for title, loads in runs.items():
        print(f"\n{title}\n{'load':<26}{'op/s':>9}{'least':>9}{'most':>9}  over Vitastor  over protected"
              "  cpu us/op  Vitastor's     p99  Vitastor's   p99.9  Vitastor's")
        for name, own in loads.items():
            ours, theirs, protected = median(own), median(runs[PEER][name]), median(runs[PROTECTED_PEER][name])
            rates = [run.rate for run in own]
            print(f"{name:<26}{ours.rate:>9.0f}{min(rates):>9.0f}{max(rates):>9.0f}{ours.rate / theirs.rate:>15.2f}"
                  f"{ours.rate / protected.rate:>16.2f}{ours.cpu_us:>11.1f}{theirs.cpu_us:>12.1f}"
                  f"{ours.p99_us:>8.0f}{theirs.p99_us:>12.0f}{ours.p999_us:>8.0f}{theirs.p999_us:>12.0f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("vitastor", type=Path, help="a source tree of Vitastor, built in `build`")
    parser.add_argument("cairn", nargs="+", help="executables of Cairn")
    parser.add_argument("--dir", type=Path, default=Path("/dev/shm"), help="where the stores are")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--runtime", type=int, default=3, help="seconds for each load")
    parser.add_argument("--size", type=size_bytes, default="256M", help="of the volume, which is written whole")
    parser.add_argument("--topology", default="hyperconverged,remote", help="`single` has one replica, the rest three")
    parser.add_argument("--history", choices=["fresh", "clone", "aged"], default="fresh", help="of the volume")
    args = parser.parse_args()
    topologies = args.topology.split(",")
    if "single" in topologies and len(topologies) > 1:
        parser.error("--topology single cannot be combined with others")
    layout = Layout(args.size, replicas=1 if "single" in topologies else 3, history=args.history)
    runs: dict[str, dict[str, list[Run]]] = defaultdict(lambda: defaultdict(list))
    kept = 0
    for number in range(1, args.rounds + 1):
        stolen_before, all_before = machine_ticks()
        measured = list(measure_round(args, layout))
        stolen_after, all_after = machine_ticks()
        stolen = (stolen_after - stolen_before) / (all_after - all_before)
        if stolen > STOLEN_MAX:
            print(f"round {number} is dropped: the hypervisor took {stolen:.0%} of the CPU time", file=sys.stderr)
            continue
        kept += 1
        for title, load, run in measured:
            runs[title][load].append(run)
    if kept == 0:
        sys.exit("every round was dropped")
    print(f"medians of {kept} rounds, on a volume with the history `{layout.history}`")
    print_tables(runs)


if __name__ == "__main__":
    main()
