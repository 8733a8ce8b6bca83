#!/usr/bin/env python3
"""Hosts in network namespaces on two switches, which fail in turn under load. It needs root and iproute2.

node1 to node3 run both kinds of server, node4 a chunk server, and node5 only clients.
"""

import argparse
import json
import os
import random
import socket
import struct
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from lab import call, wait

NETWORKS = ["first", "second"]
PAIR = "10.0.0.0/24=10.0.1.0/24"
PAUSE_SECONDS_MAX = 1.0
SHARE_MIN = 0.35
BLOCK_SIZE = 65536
BLOCK_COUNT = 512
NBD_READ = 0
NBD_WRITE = 1
NBD_FUA = 1
# Degraded, an ended session, the state of a chunk server, probation, and rebuilds.
DISTURBANCES = ("MDS-1051", "MDS-2001", "MDS-401", "MDS-500", "MDS-501", "MDS-503")
ELECTION = "JRN-1036"


class Host:
    def __init__(self, site: "Site", number: int) -> None:
        self.site = site
        self.name = f"node{number}"
        self.namespace = f"{site.namespace}-{self.name}"
        self.addresses = {network: f"10.0.{index}.1{number}" for index, network in enumerate(NETWORKS)}
        self.dir = site.dir / self.name
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        (self.dir / "etc").mkdir(parents=True)
        (self.dir / "etc/host_id").write_text(f"{number:032x}\n")
        site.add_namespace(self.namespace)
        self.ip("link set lo up")
        for network, address in self.addresses.items():
            port = self.name + network
            site.ip(f"link add {port} up master {network} type veth peer {network} netns {self.namespace}")
            self.ip(f"address add {address}/24 dev {network}")
            self.ip(f"link set {network} up")

    def ip(self, line: str) -> str:
        return call("ip", "-n", self.namespace, *line.split())

    def command(self, line: str) -> list[str]:
        enter = ["ip", "netns", "exec", self.namespace, "unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"']
        settings = [f"CONFIG_DIR={self.dir}/etc", "CLUSTER=lab", "DISCOVERY=off", "ZERO_FILL=off", "KEEP_AWAKE=0"]
        variables = [f"CAIRN_{setting}" for setting in settings]
        return [*enter, self.name, "env", "-C", str(self.dir), *variables, str(self.site.binary), *line.split()]

    def attempt(self, line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(self.command(line), input="", capture_output=True, text=True, timeout=180)

    def run(self, line: str) -> str:
        done = self.attempt(line)
        assert done.returncode == 0, f"on {self.name}, `{line}` has failed: {done.stdout}{done.stderr}"
        return done.stdout

    def read(self, line: str) -> Any:
        return json.loads(self.run(f"-o json {line}"))

    def start(self, line: str) -> None:
        with open(self.dir / f"{line.split()[0]}.log", "a") as log:
            daemon = subprocess.Popen(self.command(line), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.site.cleanup.callback(daemon.wait)
        self.site.cleanup.callback(daemon.kill)
        self.daemons[line] = daemon

    def restart(self, line: str) -> None:
        self.daemons[line].terminate()
        self.daemons[line].wait(60)
        self.start(line)

    def add_chunk_server(self) -> None:
        self.run(f"cs create -r cs -a {self.addresses['first']}:3001 --size 1G")
        self.start("cs run -r cs")

    def serve(self, volume: str, options: str = "") -> Path:
        path = self.dir / f"{volume}.sock"
        self.start(f"nbd serve {volume} --no-tcp --unix {path} {options}")
        wait(f"{self.name} serves {volume}", path.exists, 60)
        return path

    def traffic(self, network: str) -> int:
        counters = json.loads(self.ip(f"-json -stats link show {network}"))[0]["stats64"]
        return int(counters["rx"]["bytes"] + counters["tx"]["bytes"])


class Guest(threading.Thread):
    """Writes and verifies blocks over NBD, and notes its longest wait."""

    def __init__(self, path: Path) -> None:
        super().__init__(daemon=True)
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.connect(str(path))
        self.replies = self.socket.makefile("rb")
        self.replies.read(18)
        # Fixed newstyle without zeros, and NBD_OPT_EXPORT_NAME.
        self.socket.sendall(struct.pack(">I8sII", 3, b"IHAVEOPT", 1, len(path.stem)) + path.stem.encode())
        self.replies.read(10)
        self.blocks: dict[int, bytes] = {}
        self.longest = 0.0
        self.asked = time.monotonic()
        self.stopping = threading.Event()

    def request(self, kind: int, flags: int, block: int, data: bytes) -> None:
        self.asked = time.monotonic()
        self.socket.sendall(struct.pack(">IHHQQI", 0x25609513, flags, kind, 0, block * BLOCK_SIZE, BLOCK_SIZE) + data)
        _, error, _ = struct.unpack(">IIQ", self.replies.read(16))
        assert error == 0, f"NBD error {error}"
        self.longest = max(self.longest, time.monotonic() - self.asked)

    def step(self) -> None:
        block = random.randrange(BLOCK_COUNT)
        self.blocks[block] = random.randbytes(BLOCK_SIZE)
        self.request(NBD_WRITE, NBD_FUA, block, self.blocks[block])
        block = random.choice(list(self.blocks))
        self.request(NBD_READ, 0, block, b"")
        assert self.replies.read(BLOCK_SIZE) == self.blocks[block], f"block {block} differs"

    def run(self) -> None:
        while not self.stopping.wait(0.03):
            self.step()

    def take_longest(self) -> float:
        assert self.is_alive(), "a guest has failed"
        longest = max(self.longest, time.monotonic() - self.asked)
        self.longest = 0.0
        return longest


class Site:
    def __init__(self, binary: Path, cleanup: ExitStack) -> None:
        self.binary = binary.resolve()
        self.cleanup = cleanup
        # In memory, so that no pause is the disk's.
        self.dir = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="cairn-nets-", dir="/dev/shm")))
        self.namespace = f"cairn-nets-{os.getpid()}"
        self.add_namespace(self.namespace)
        for network in NETWORKS:
            self.ip(f"link add {network} up type bridge")
        self.hosts = [Host(self, number) for number in range(1, 6)]
        self.admin = self.hosts[0]
        self.guests: list[Guest] = []

    def add_namespace(self, name: str) -> None:
        call("ip", "netns", "add", name)
        self.cleanup.callback(call, "ip", "netns", "delete", name)

    def ip(self, line: str) -> None:
        call("ip", "-n", self.namespace, *line.split())

    def create_cluster(self) -> None:
        (self.dir / "password").write_text("a password of the lab\n")
        self.admin.run("mds create -I -a 10.0.0.11 -r mds --password-file ../password --little-space")
        self.admin.start("mds run -r mds")
        for host in self.hosts[1:]:
            host.run("node auth -b 10.0.0.11 --password-file ../password")
        for host in self.hosts[1:3]:
            host.run(f"mds create -a {host.addresses['first']} -r mds --little-space")
            host.start("mds run -r mds")
        for host in self.hosts[:4]:
            host.add_chunk_server()
        self.wait_until_healthy(4)
        for volume in ["direct", "forwarded", "late"]:
            self.admin.run(f"volume create {volume} {BLOCK_SIZE * BLOCK_COUNT} --replicas 3:2 --chunk-size 8M")
        Guest(self.hosts[1].serve("forwarded", "--shared")).step()
        self.guests = [Guest(self.hosts[4].serve("direct")), Guest(self.hosts[4].serve("forwarded", "--shared"))]
        for guest in self.guests:
            guest.start()
        wait("the guests have written", lambda: all(len(guest.blocks) > 100 for guest in self.guests))

    def wait_until_healthy(self, server_count: int) -> None:
        wait("all chunk servers are active", lambda: self.admin.run("cs list").split().count("active") == server_count)
        wait("the cluster is healthy", lambda: "healthy" in self.admin.run("stat").splitlines()[0])

    def alerts(self) -> list[str]:
        alerts = self.admin.read("alert list")["alerts"]
        return [alert["summary"] for alert in alerts if alert["rule"].startswith("network-")]

    def preflight(self) -> list[str]:
        findings = json.loads(self.admin.attempt("-o json preflight").stdout)["findings"]
        errors = [finding for finding in findings if finding["level"] == "error"]
        return [error["text"] for error in errors if error["check"] in ("round-trip", "mtu", "second-network")]

    @contextmanager
    def undisturbed(self, what: str) -> Iterator[None]:
        last = self.admin.read("event list --count 1")["number"]
        for guest in self.guests:
            guest.take_longest()
        yield
        pauses = [round(guest.take_longest(), 2) for guest in self.guests]
        print(f"{what}: the longest waits, direct and forwarded, were {pauses} s", flush=True)
        events = [json.loads(line) for line in self.admin.run(f"-o json event list --after {last}").splitlines()]
        assert not any(event["code"].startswith((ELECTION, *DISTURBANCES)) for event in events), events
        assert max(pauses) < PAUSE_SECONDS_MAX

    @contextmanager
    def without_switch(self, network: str) -> Iterator[None]:
        """The ports keep their carrier, so the packets vanish without a sign."""
        self.ip(f"link set {network} down")
        yield
        self.ip(f"link set {network} up")

    def second_share(self, seconds: int) -> float:
        def totals() -> list[int]:
            return [sum(host.traffic(network) for host in self.hosts) for network in NETWORKS]

        before = totals()
        time.sleep(seconds)
        first, second = (now - then for now, then in zip(totals(), before))
        print(f"the second network has carried {second / (first + second):.0%} of {(first + second) >> 20} MiB")
        return second / (first + second)

    def expect_balance(self) -> None:
        assert SHARE_MIN <= self.second_share(20) <= 1 - SHARE_MIN
        assert self.alerts() == []


def switches(site: Site) -> None:
    site.expect_balance()
    assert site.preflight() == []
    for network in NETWORKS:
        with site.undisturbed(f"without the {network} switch for 60 s"):
            with site.without_switch(network):
                time.sleep(60)
                alerts = site.alerts()
                assert alerts and all(f"the {network} network" in alert for alert in alerts), alerts
                assert any(site.hosts[1].addresses[network] in text for text in site.preflight())
            time.sleep(15)
            site.expect_balance()


def ports(site: Site) -> None:
    for host, network in [(site.hosts[0], "first"), (site.hosts[4], "second")]:
        with site.undisturbed(f"without the {network} port of {host.name}"):
            host.ip(f"link set {network} down")
            alert = f"{host.name} has lost a path on the {network} network ({host.addresses[network]})"
            time.sleep(20)
            assert site.alerts() == [alert], site.admin.run("network show")
            host.ip(f"link set {network} up")
            wait("the alert ends", lambda: site.alerts() == [], 30)


def mtu(site: Site) -> None:
    for network in NETWORKS:
        # A virtual port passes a batch of segments whatever its MTU.
        for host in site.hosts:
            host.ip(f"link set {network} gso_max_segs 1")
        with site.undisturbed(f"with a wrong MTU at the {network} port of node3"):
            site.ip(f"link set node3{network} mtu 1000")
            wait("an alert names node3", lambda: any("node3" in alert for alert in site.alerts()), 60)
            site.ip(f"link set node3{network} mtu 1500")
            wait("the alert ends", lambda: site.alerts() == [], 30)


def starts(site: Site) -> None:
    with site.without_switch("first"):
        # A network manager takes the address from a port without a carrier.
        host = site.hosts[2]
        host.ip("address flush dev first")
        host.restart("mds run -r mds")
        host.restart("cs run -r cs")
        Guest(host.serve("late", "--shared")).step()
        invited = Host(site, 6)
        invited.run(f"node join {site.admin.run('node invite')} --no-mds --no-units --yes --state-dir state")
        Guest(invited.serve("late", "--shared")).step()
        site.admin.run("project create acme --own-settings")
        limited = Host(site, 8)
        limited.run(f"node join {site.admin.run('node invite --role client --manage acme')} --no-units --yes")
        limited.run(f"volume create own {BLOCK_SIZE * BLOCK_COUNT}")
        Guest(limited.serve("own")).step()
        by_password = Host(site, 7)
        by_password.run("node auth -b 10.0.1.12 --password-file ../password")
        assert "late" in by_password.run("volume list")
        site.wait_until_healthy(4)
        wait("there is an alert", site.alerts, 30)
        assert "is needed" in site.admin.attempt("network unset").stderr
        host.ip(f"address add {host.addresses['first']}/24 dev first")
    wait("the alerts end", lambda: site.alerts() == [], 30)
    print("servers, gateways and new hosts have started without the first network")


def typos(site: Site) -> None:
    swapped = "10.0.0.11=10.0.1.11 10.0.0.12=10.0.1.12 10.0.0.13=10.0.1.14 10.0.0.14=10.0.1.13 10.0.0.15=10.0.1.15"
    for pairs in [swapped, "10.0.0.0/24=10.0.9.0/24"]:
        with site.undisturbed("with wrong pairs"):
            site.admin.run(f"network set {pairs}")
            time.sleep(15)
            alerts = site.alerts()
            assert alerts and all(alert.startswith("node") and "second network" in alert for alert in alerts), alerts
            site.admin.run(f"network set {PAIR}")
            wait("the alerts end", lambda: site.alerts() == [], 30)


def repair(site: Site) -> None:
    with site.undisturbed("with a repair network"):
        site.admin.run(f"network set {PAIR} --repair")
        time.sleep(15)
        assert site.second_share(5) < 0.02
        with site.without_switch("first"):
            time.sleep(5)
        time.sleep(15)
    rebuilt_size = len(site.guests[0].blocks) * BLOCK_SIZE
    before = sum(host.traffic("second") for host in site.hosts)
    site.admin.run("volume set direct replicas=4:2")

    def has_rebuilt() -> bool:
        # Each byte counts at both ends.
        return (sum(host.traffic("second") for host in site.hosts) - before) / 2 > 0.9 * rebuilt_size

    wait("the new replicas come over the second network", has_rebuilt, 60)
    site.wait_until_healthy(4)
    print(f"a rebuild of {rebuilt_size >> 20} MiB has used the second network")
    site.admin.run(f"network set {PAIR}")
    time.sleep(5)


def main() -> None:
    parts = {part.__name__: part for part in [switches, ports, mtu, starts, typos, repair]}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("parts", nargs="*", default=list(parts), help=", ".join(parts))
    arguments = parser.parse_args()
    with ExitStack() as cleanup:
        site = Site(arguments.binary, cleanup)
        try:
            site.create_cluster()
            with site.undisturbed("adding the second network"):
                site.admin.run(f"network set {PAIR}")
                time.sleep(6)
            for name in arguments.parts:
                parts[name](site)
            with site.undisturbed("removing the second network"):
                site.admin.run("network unset")
                time.sleep(6)
                assert site.second_share(5) < 0.001
        except Exception:
            print(call("tail", "--lines=12", "/dev/null", *sorted(site.dir.glob("*/*.log"))))
            raise
        finally:
            for guest in site.guests:
                guest.stopping.set()
                guest.join(5)


if __name__ == "__main__":
    main()
