#!/usr/bin/env python3
"""Clients that verify what they write, and never reconnect or reopen a file. Each `step` is one round of requests.

As a program, it loads the block devices in its arguments until SIGTERM, and prints the longest pause of each.
"""

import fcntl
import mmap
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

BLOCK_SIZE = 4096
BLOCK_COUNT = 256
NBD_REQUEST_MAGIC = 0x25609513
NBD_READ = 0
NBD_WRITE = 1
WAIT_SECONDS_MAX = 120


def block(number: int) -> bytes:
    return struct.pack("<Q", number) * (BLOCK_SIZE // 8)


def offset(number: int) -> int:
    return number % BLOCK_COUNT * BLOCK_SIZE


class Client(Protocol):
    def step(self, number: int) -> None:
        """Writes something, and checks what the step before has written. The first number is 0."""

    def close(self) -> None:
        """Lets go of the server."""


class NbdClient:
    def __init__(self, path: Path) -> None:
        self.connection = socket.socket(socket.AF_UNIX)
        self.connection.settimeout(WAIT_SECONDS_MAX)
        self.connection.connect(str(path))
        self.replies = self.connection.makefile("rb")
        assert self.replies.read(18).startswith(b"NBDMAGIC")
        # No zeroes, and NBD_OPT_EXPORT_NAME for the only export.
        self.connection.sendall(struct.pack(">I8sII", 3, b"IHAVEOPT", 1, 0))
        assert len(self.replies.read(10)) == 10

    def call(self, command: int, number: int, data: bytes = b"") -> None:
        header = struct.pack(">IIQQI", NBD_REQUEST_MAGIC, command, number, offset(number), BLOCK_SIZE)
        self.connection.sendall(header + data)
        assert struct.unpack(">4xIQ", self.replies.read(16)) == (0, number)

    def step(self, number: int) -> None:
        self.call(NBD_WRITE, number, block(number))
        if number:
            self.call(NBD_READ, number - 1)
            assert self.replies.read(BLOCK_SIZE) == block(number - 1)

    def close(self) -> None:
        self.replies.close()
        self.connection.close()


class DirectClient:
    """Uses a file or a device without the page cache."""

    def __init__(self, path: Path, flags: int = 0) -> None:
        self.file = os.open(path, os.O_RDWR | os.O_DIRECT | flags)
        self.buffer = mmap.mmap(-1, BLOCK_SIZE)

    def step(self, number: int) -> None:
        self.buffer[:] = block(number)
        assert os.pwrite(self.file, self.buffer, offset(number)) == BLOCK_SIZE
        if number:
            os.preadv(self.file, [self.buffer], offset(number - 1))
            assert self.buffer[:] == block(number - 1)

    def close(self) -> None:
        os.fsync(self.file)
        os.close(self.file)


class MountClient(DirectClient):
    """Holds a lock, and writes to a file without a name."""

    def __init__(self, mount: Path) -> None:
        lock = mount / f"{mount.name}.lock"
        lock.touch()
        self.lock = os.open(lock, os.O_RDONLY)
        fcntl.flock(self.lock, fcntl.LOCK_EX)
        unlinked = lock.with_suffix(".unlinked")
        super().__init__(unlinked, os.O_CREAT)
        unlinked.unlink()

    def close(self) -> None:
        os.close(self.lock)
        super().close()


class TreeClient:
    """Creates, renames and removes small files as a build does, and keeps a log with dirty pages open."""

    FILES_PER_STEP = 4
    STEPS_KEPT = 16

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.directory = directory
        self.log = open(directory / "log", "wb", buffering=0)
        self.step_count = 0

    def step(self, number: int) -> None:
        for index in range(self.FILES_PER_STEP):
            (self.directory / f"{number}.{index}").write_bytes(block(number))
            if number >= self.STEPS_KEPT:
                old = self.directory / f"{number - self.STEPS_KEPT}.{index}"
                assert old.read_bytes() == block(number - self.STEPS_KEPT)
                if index:
                    old.unlink()
                else:
                    old.rename(self.directory / "oldest")
        self.log.write(b"%d\n" % number)
        self.step_count += 1

    def close(self) -> None:
        os.fsync(self.log.fileno())
        self.log.close()

    def check(self, directory: Path) -> None:
        """Compares the directory as another mount shows it."""
        numbers = range(self.step_count)
        wanted = {"log": b"".join(b"%d\n" % number for number in numbers)}
        wanted["oldest"] = block(numbers[-self.STEPS_KEPT - 1])
        for number in numbers[-self.STEPS_KEPT :]:
            wanted |= {f"{number}.{index}": block(number) for index in range(self.FILES_PER_STEP)}
        assert {path.name: path.read_bytes() for path in directory.iterdir()} == wanted


class VhostGuest:
    """QEMU with the boot sector `guest.s`, which counts on its disk and halts at any error."""

    MEMORY_SIZE = 32 << 20
    COUNTER_ADDRESS = 0x8000

    def __init__(self, path: Path) -> None:
        self.memory = os.memfd_create("guest")
        os.ftruncate(self.memory, self.MEMORY_SIZE)
        backend = f"memory-backend-file,id=ram,size={self.MEMORY_SIZE},share=on,mem-path=/dev/fd/{self.memory}"
        words = "setpriv --pdeathsig KILL qemu-system-x86_64 -nodefaults -display none -no-reboot".split()
        words += ["-m", f"{self.MEMORY_SIZE}B", "-object", backend, "-machine", "memory-backend=ram"]
        words += ["-chardev", f"socket,id=disk,path={path},reconnect=1", "-device", "vhost-user-blk-pci,chardev=disk"]
        self.qemu = subprocess.Popen(words, stdin=subprocess.DEVNULL, pass_fds=[self.memory])
        self.highest = 0

    def step(self, number: int) -> None:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while (counter := struct.unpack("<i", os.pread(self.memory, 4, self.COUNTER_ADDRESS))[0]) <= self.highest:
            assert self.qemu.poll() is None, "QEMU has ended"
            assert time.monotonic() < deadline, f"the guest has stopped at {self.highest}"
            time.sleep(0.02)
        self.highest = counter

    def close(self) -> None:
        self.qemu.kill()
        self.qemu.wait()
        os.close(self.memory)


def longest_pause(client: Client, stop: threading.Event, gap_seconds: float) -> str:
    longest = 0.0
    ended = ""
    number = 1
    while not stop.wait(gap_seconds):
        begun = time.monotonic()
        client.step(number)
        if (pause := time.monotonic() - begun) > longest:
            longest = pause
            ended = time.strftime("%T")
        number += 1
    client.step(number)
    return f"{longest:.2f} s, until {ended}, in {number} steps"


@contextmanager
def running(clients: Mapping[str, Client], gap_seconds: float) -> Iterator[None]:
    """Keeps the clients going. Afterwards it prints their longest pauses, and closes them."""
    for client in clients.values():
        client.step(0)
    stop = threading.Event()
    with ThreadPoolExecutor(len(clients)) as pool:
        pauses = {name: pool.submit(longest_pause, client, stop, gap_seconds) for name, client in clients.items()}
        try:
            yield
        finally:
            stop.set()
            for name, pause in pauses.items():
                error = pause.exception()
                print(f"    the longest pause of {name}: {repr(error) if error else pause.result()}", flush=True)
    for name, pause in pauses.items():
        pause.result()
        clients[name].close()


if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    with running({path: DirectClient(Path(path)) for path in sys.argv[1:]}, gap_seconds=0.2):
        print("    the devices are in use", flush=True)
        signal.sigwait([signal.SIGTERM])
