#!/usr/bin/env python3
"""Upgrades a host between two builds of this release, under clients that never reconnect or reopen a file.

CAIRN_BIN_NEXT names the second build. Without it, the first is installed again, as a new file. The hosts have no ublk
and no NBD driver. The clients run on the machine, because the hosts have no Python.
"""

import fcntl
import os
import socket
import struct
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lab import Host
from procedures import MOUNT, Site
from watching import play

UNIT_MOUNT = "/mnt/unit"
UNITS = "cairn-attach@stor1 cairn-nbd@disk cairn-vhost@guest cairn-mount@mnt-unit"
BLOCK_SIZE = 4096
BLOCK_COUNT = 256
NBD_REQUEST_MAGIC = 0x25609513
NBD_READ = 0
NBD_WRITE = 1


def block(number: int) -> bytes:
    return struct.pack("<Q", number) * (BLOCK_SIZE // 8)


def offset(number: int) -> int:
    return number % BLOCK_COUNT * BLOCK_SIZE


class NbdClient:
    def __init__(self, host: Host, path: str) -> None:
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(120)
        connection.connect(str(host.path(host.run(f"realpath {path}").strip())))
        self.connection = connection
        self.replies = connection.makefile("rb")
        assert self.replies.read(18).startswith(b"NBDMAGIC")
        # No zeroes, and NBD_OPT_EXPORT_NAME for the only export.
        connection.sendall(struct.pack(">I8sII", 3, b"IHAVEOPT", 1, 0))
        assert len(self.replies.read(10)) == 10

    def call(self, command: int, number: int, data: bytes = b"") -> None:
        header = struct.pack(">IIQQI", NBD_REQUEST_MAGIC, command, number, offset(number), BLOCK_SIZE)
        self.connection.sendall(header + data)
        assert struct.unpack(">4xIQ", self.replies.read(16)) == (0, number)

    def step(self, number: int) -> None:
        self.call(NBD_WRITE, number + 1, block(number + 1))
        self.call(NBD_READ, number)
        assert self.replies.read(BLOCK_SIZE) == block(number)


class MountClient:
    """Holds a lock, and writes to a file without a name."""

    def __init__(self, host: Host, mount: str) -> None:
        self.lock_name = f"{Path(mount).name}.lock"
        host.run(f"touch {mount}/{self.lock_name}")
        self.lock = os.open(host.path(f"{mount}/{self.lock_name}"), os.O_RDONLY)
        fcntl.flock(self.lock, fcntl.LOCK_EX)
        path = host.path(f"{mount}/{Path(mount).name}.unlinked")
        self.file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_DIRECT)
        path.unlink()

    def step(self, number: int) -> None:
        os.pwrite(self.file, block(number + 1), offset(number + 1))
        assert os.pread(self.file, BLOCK_SIZE, offset(number)) == block(number)


def longest_pause(step: Callable[[int], None], stop: threading.Event) -> float:
    longest = 0.0
    number = 1
    while not stop.wait(0.02):
        begun = time.monotonic()
        step(number)
        longest = max(longest, time.monotonic() - begun)
        number += 1
    return longest


def start_servers(site: Site) -> None:
    host = site.node[1]
    for volume in ("disk", "guest", "attached"):
        host.run(f"cairn volume create {volume} 1M")
    cluster = "CAIRN_CLUSTER=stor1\n"
    host.put("/etc/cairn/nbd-disk.conf", f"{cluster}ARGUMENTS=disk --no-tcp --unix /run/cairn/disk.sock\n")
    host.put("/etc/cairn/vhost-guest.conf", f"{cluster}ARGUMENTS=guest --unix-dir /run/cairn\n")
    host.put("/etc/cairn/mount-mnt-unit.conf", cluster)
    host.run(f"mkdir {UNIT_MOUNT} && systemctl enable --now {UNITS} && cairn volume attach attached --as nbd")


def upgrade(site: Site) -> None:
    host = site.node[1]
    second_build = os.environ.get("CAIRN_BIN_NEXT")
    package = site.lab.package(Path(second_build)) if second_build else site.package
    for member in site.members:
        member.install(package)
    mounts = {mount: MountClient(host, mount) for mount in (MOUNT, UNIT_MOUNT)}
    steps = {mount: client.step for mount, client in mounts.items()}
    steps |= {path: NbdClient(host, path).step for path in ("/run/cairn/disk.sock", "/dev/cairn/attached")}
    for step in steps.values():
        step(0)
    stop = threading.Event()
    with ThreadPoolExecutor(len(steps)) as pool:
        pauses = {name: pool.submit(longest_pause, step, stop) for name, step in steps.items()}
        try:
            said = host.run("cairn upgrade --rolling")
        finally:
            stop.set()
        print(said, flush=True)
        for name, pause in pauses.items():
            print(f"    the longest pause of {name} was {pause.result():.2f} s", flush=True)
    assert "previous executable" not in said
    assert "cairn" not in host.run("ls -l /proc/[0-9]*/exe 2>/dev/null | grep deleted || true")
    # A session that has outlived its process has no level, and would hold `--finalize` up.
    levels = site.ask("upgrade")
    assert all(member["level"] == levels["leader_level"] for member in levels["members"]), levels
    states = host.run(f"systemctl show --value --property=NRestarts,ActiveState {UNITS}")
    assert set(states.split()) == {"0", "active"}, states
    for client, other in zip(mounts.values(), reversed(mounts)):
        assert host.attempt(f"flock --nonblock --conflict-exit-code 9 {other}/{client.lock_name} true")[0] == 9
        os.close(client.lock)
        os.close(client.file)
    host.run(f"systemctl stop {UNITS} && ! mountpoint {UNIT_MOUNT} && test ! -e /run/cairn/disk.sock")
    site.settle(disks=4)


if __name__ == "__main__":
    play(__doc__, Site.set_up, start_servers, upgrade)
