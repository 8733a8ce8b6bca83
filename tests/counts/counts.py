#!/usr/bin/env python3
"""Counts the instructions and the copies of a request through vhost-user with Valgrind, and fails above their limits.

It runs as the command of `cairn quickstart`. The method is in docs/performance.md.
"""

import argparse
import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

from guest import Guest

VOLUME_SIZE = 64 << 20
BLOCK_SIZE = 4096
REQUESTS = 6000
# Buffers are reused only after the first flush in the background.
WARM_UP_WRITES = 30_000
LARGE_READS = 1024
START_SECONDS_MAX = 300
# Ciphers, checksums and copies.
EXCLUDED = re.compile(r"crc_fast|^_?ring_core_|^_?(aes|gcm)|ring::(aead|cpu)|mem(cpy|move)")
# A process that has served a request has run at least this many instructions for its checksum.
CHECKSUM_MIN = 200
# By whether it is a write, and by the depth.
READ_LIMITS = {(False, 32): 6000, (False, 1): 10_000}
WRITE_LIMITS = {(True, 32): 10_000, (True, 1): 15_000}
SERVER_LIMITS = {(True, 1): 14_000, (True, 32): 8000}
# Frames and structures are copied too.
COPIES_MAX = 1.1


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + START_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"{what} took more than {START_SECONDS_MAX} s")
        time.sleep(0.2)


def instructions(profile: Path) -> Counter[str]:
    """The instructions of each function of a Callgrind profile, without those of its calls."""
    counts: Counter[str] = Counter()
    function = previous = ""
    for line in profile.read_text().splitlines():
        if line.startswith("fn="):
            function = line.removeprefix("fn=")
        elif line[:1].isdigit() and not previous.startswith("calls="):
            counts[function] += int(line.split()[1])
        previous = line
    return counts


class Cluster:
    """Three more chunk servers on a tier of their own. Only the first is on this host."""

    def __init__(self, cairn: str, scratch: Path) -> None:
        self.cairn = cairn
        self.scratch = scratch
        self.taken_names: list[socket.socket] = []
        self.run("config", "set", "mds.alloc.strict_tier=1")
        for number in range(3):
            with socket.create_server(("127.0.0.1", 0)) as free:
                address = f"127.0.0.1:{free.getsockname()[1]}"
            host = ["--host-id", f"{800 + number:032x}"] if number else []
            self.run("cs", "create", "-r", f"{scratch}/{number}", "-a", address, "--size", "1G", "-t", "1", *host)
            if number:
                # Without the name of its Unix socket, a server is reached through TCP and TLS.
                self.taken_names.append(socket.socket(socket.AF_UNIX))
                self.taken_names[-1].bind(f"\0cairn/{address}")

    def run(self, *words: str) -> str:
        return subprocess.run([self.cairn, *words], stdout=subprocess.PIPE, text=True, check=True).stdout

    def ask(self, *words: str) -> list[dict[str, object]]:
        return list(json.loads(self.run("-o", "json", *words)))

    @contextlib.contextmanager
    def process(self, tool: list[str], words: list[str], first_words: str) -> Iterator[int]:
        """Runs a process, and waits until it has logged `first_words`."""
        with tempfile.NamedTemporaryFile(dir=self.scratch, delete=False) as log:
            child = subprocess.Popen([*tool, self.cairn, *words], env=os.environ | {"CAIRN_POLL_US": "0"}, stderr=log)

        def has_started() -> bool:
            text = Path(log.name).read_text()
            if child.poll() is not None:
                sys.exit(f"`{' '.join(words)}` has ended: {text}")
            return first_words in text

        try:
            wait_until(has_started, f"starting `{' '.join(words)}`")
            yield child.pid
        finally:
            child.terminate()
            child.wait()

    @contextlib.contextmanager
    def serving(self, name: str, tools: dict[str, list[str]]) -> Iterator[tuple[Guest, dict[str, int]]]:
        """A guest with a filled volume. `tools` says what runs `front` and the servers `0`, `1` and `2`."""
        with contextlib.ExitStack() as stack:
            pids = {}
            for server in "012":
                words = ["cs", "run", "-r", f"{self.scratch}/{server}"]
                # The list of servers calls it active before that, by the word of its last process.
                pids[server] = stack.enter_context(self.process(tools.get(server, []), words, "registered as"))

            def are_active() -> bool:
                return [server["state"] for server in self.ask("cs", "list") if server["tier"] == 1] == ["active"] * 3

            wait_until(are_active, "starting the chunk servers")
            self.run("volume", "create", name, str(VOLUME_SIZE), "--tier", "1")
            path = self.scratch / f"{name}.sock"
            words = ["vhost", "serve", f"--unix-dir={self.scratch}", name]
            pids["front"] = stack.enter_context(self.process(tools.get("front", []), words, "serving "))
            guest = Guest(path, VOLUME_SIZE)
            stack.callback(guest.socket.close)
            guest.run(True, 1 << 20, 4, VOLUME_SIZE >> 20, is_sequential=True)
            yield guest, pids


def count_instructions(cluster: Cluster, subject: str, limits: dict[tuple[bool, int], int], profiles: Path) -> bool:
    """Prints the instructions of the busiest thread of a process for each load. True if all are within their limits."""
    has_writes = any(is_write for is_write, _ in limits)
    name = f"{subject}-{'writes' if has_writes else 'reads'}"
    prefix = profiles / f"callgrind.{name}"
    # A read costs most when it comes through TCP and TLS.
    links = [] if has_writes else ["env", "CAIRN_LINKS=tcp"]
    tool = [*links, "valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no", "--separate-threads=yes",
            "--compress-strings=no", "--compress-pos=no", f"--callgrind-out-file={prefix}"]
    is_within = True
    with cluster.serving(name, {subject: tool}) as (guest, pids):
        def control(option: str) -> None:
            subprocess.run(["callgrind_control", option, str(pids[subject])], check=True, capture_output=True)

        guest.run(True, BLOCK_SIZE, 32, WARM_UP_WRITES if has_writes else 32)
        control("--instr=on")
        for dump, ((is_write, depth), limit) in enumerate(limits.items(), 1):
            guest.run(is_write, BLOCK_SIZE, depth, REQUESTS // 2)
            control("--zero")
            guest.run(is_write, BLOCK_SIZE, depth, REQUESTS)
            control("--dump")
            busiest = max(map(instructions, profiles.glob(f"{prefix.name}.{dump}-*")), key=Counter.total)
            if sum(count for function, count in busiest.items() if "crc_fast" in function) < CHECKSUM_MIN * REQUESTS:
                sys.exit(f"{name}: the process was left out, probably as too slow; count on an idle machine")
            count = sum(count for function, count in busiest.items() if not EXCLUDED.search(function)) // REQUESTS
            load = f"{'write' if is_write else 'read'} at depth {depth}"
            who = "the volume's thread" if subject == "front" else "a server"
            print(f"instructions of {who}, {load}: {count} (limit {limit})", flush=True)
            is_within &= count <= limit
    return is_within


def count_copies(cluster: Cluster, profiles: Path) -> bool:
    """Prints how often the front end and the local server copy a large read. True if that is within its limit."""
    def copied_bytes(name: str, reads: int) -> int:
        outputs = {subject: profiles / f"dhat.{name}.{subject}" for subject in ("front", "0")}
        tools = {subject: ["valgrind", "--quiet", "--tool=dhat", "--mode=copy", f"--dhat-out-file={output}"]
                 for subject, output in outputs.items()}
        with cluster.serving(name, tools) as (guest, _):
            guest.run(False, 1 << 20, 4, reads, is_sequential=True)
        return sum(place["tb"] for output in outputs.values() for place in json.loads(output.read_text())["pps"])

    # The start and the filling of the volume are the same in both runs.
    copies = (copied_bytes("many", 64 + LARGE_READS) - copied_bytes("few", 64)) / (LARGE_READS << 20)
    print(f"copies of a large local read: {copies:.2f} (limit {COPIES_MAX})", flush=True)
    return copies <= COPIES_MAX


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cairn", help="the release's executable")
    parser.add_argument("--only", choices=["reads", "writes", "server", "copies"])
    parser.add_argument("--profiles", type=Path, help="an empty directory that keeps Valgrind's files")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as scratch:
        profiles = args.profiles or Path(scratch)
        cluster = Cluster(args.cairn, Path(scratch))
        checks: dict[str, Callable[[], bool]] = {
            "reads": lambda: count_instructions(cluster, "front", READ_LIMITS, profiles),
            "writes": lambda: count_instructions(cluster, "front", WRITE_LIMITS, profiles),
            "server": lambda: count_instructions(cluster, "1", SERVER_LIMITS, profiles),
            "copies": lambda: count_copies(cluster, profiles),
        }
        verdicts = [check() for name, check in checks.items() if args.only in (None, name)]
    sys.exit(0 if all(verdicts) else 1)


if __name__ == "__main__":
    main()
