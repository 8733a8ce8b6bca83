#!/usr/bin/env python3
"""Runs the procedures of the guide in the lab, as they are written, under a writer whose data is checked.

A procedure is a block of shell lines below a heading. The comment of each line says where it runs. This file adds only
what the guide leaves to hands and to fate: plugging disks, changing addresses, and failures.
"""

import argparse
import contextlib
import fcntl
import hashlib
import json
import re
import shlex
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lab import SOURCES, Host, Lab, wait

BLOCK_SIZE = 65536
MOUNT = "/mnt/stor1"
# Block N of the file repeats the number N. The number is printed once the block is flushed.
WRITER = """
n=%d
until [ -e /run/stop-writer ]; do
    yes $n | dd of=%s/log bs=%d seek=$n count=1 iflag=fullblock conv=notrunc,fsync status=none || exit 1
    echo $n; n=$((n + 1)); sleep 0.5
done
"""


def block(page: str, heading: str, index: int = 0, kind: str = "sh") -> list[str]:
    text = (SOURCES / "docs/guide" / page).read_text()
    section = re.split(r"^#+ ", re.sub(r"(?s)```.*?```", lambda it: it[0].replace("\n#", "\n #"), text), flags=re.M)
    [body] = [part for part in section if part.startswith(heading + "\n")]
    return str(re.findall(rf"(?s)```{kind}\n(.*?)```", body)[index]).splitlines()


def check_output(host: Host, page: str, heading: str) -> None:
    """Runs the commands of a transcript, and compares what they print. `…` stands for any text."""
    transcript = "\n".join(block(page, heading, kind="console"))
    for example in re.split(r"^\$ ", transcript, flags=re.M)[1:]:
        command, shown = example.split("\n", 1)
        pattern = ".*".join(re.escape(part.strip()) for part in shown.split("…"))
        # The exit code of preflight depends on the machine below the lab.
        said = host.attempt(command)[1]
        assert re.fullmatch(pattern, said.strip(), re.S), f"{page} shows:\n{example}\nbut the output is:\n{said}"


def ask(host: Host, command: str) -> Any:
    code, said = host.attempt(f"cairn {command} -o json 2>/dev/null")
    return json.loads(said) if code == 0 else None


UNSAFE_SETTINGS = ("password", "no-watchdog", "s3-http", "iscsi-no-chap", "nvme", "nbd-tcp")


class Site:
    """The hosts of the cluster, and what the writer was promised."""

    def __init__(self, lab: Lab, package: Path) -> None:
        self.lab, self.package, self.flushed = lab, package, 0
        # Most scenes need the password or links without TLS.
        self.is_hardened = False
        self.node = {number: lab.host(number) for number in range(1, 6)}
        self.members = [self.node[number] for number in (1, 2, 3)]

    def follow(self, page: str, heading: str, index: int = 0) -> str:
        """Runs a procedure on a terminal that answers yes, and returns all that it printed."""
        print(f"--- {page}: {heading}", flush=True)
        said = ""
        for line in block(page, heading, index):
            command, place = re.split(r"\s+# on (each host|any host|node\d)", line)[:2]
            tokens = re.findall(r"cairn-join-1-\S+", said)
            command = re.sub(r"TOKEN(\d?)", lambda it: tokens[int(it[1] or 1) - 1], command)
            named = {"each host": self.members, "any host": self.members[:1]}
            for host in named.get(place) or [self.node[int(place[4:])]]:
                if "node init" in command:
                    if not self.is_hardened:
                        command += "".join(f" --accept-unsafe {setting}" for setting in UNSAFE_SETTINGS)
                    output = host.run(command, "a password\n")
                else:
                    output = host.run_confirmed(command)
                print(f"{host.name}# {line}\n{output}", flush=True)
                said += output
        return said

    def ask(self, command: str) -> Any:
        return ask(self.node[1], command)

    def settle(self, disks: int) -> None:
        """Waits until the cluster is whole, and no unit of any host has failed or keeps restarting."""

        def is_whole() -> bool:
            stat = self.ask("stat")
            states = stat and [it["state"] for it in stat["cs"] if it["state"] != "dropped"]
            voters = stat and [it["state"] in ("leader", "follower") for it in stat["mds"]]
            return bool(stat) and (stat["health"], states, voters) == ("healthy", ["active"] * disks, [True] * 3)

        def troubled() -> list[str]:
            units = "systemctl list-units --no-legend --state=failed,auto-restart 'cairn-*'"
            return [found for host in self.members if (found := host.run(units))]

        try:
            wait(f"the cluster is healthy with {disks} disks", is_whole)
            wait("no unit is in trouble", lambda: not troubled(), 60)
        except TimeoutError:
            print(self.node[1].attempt("cairn stat; cairn explain")[1], *troubled())
            raise

    @contextlib.contextmanager
    def writing(self, survives: bool = True) -> Iterator[None]:
        """Writes through the mount of node1 meanwhile."""
        host = self.node[1]
        wait("the cluster is mounted", lambda: host.attempt(f"mountpoint {MOUNT}")[0] == 0)
        host.run("rm -f /run/stop-writer")
        line = WRITER % (self.flushed, MOUNT, BLOCK_SIZE)
        writer = subprocess.Popen(host.command(line), stdout=subprocess.PIPE, text=True)
        assert writer.stdout is not None
        first = int(writer.stdout.readline())
        yield
        if survives:
            host.run("touch /run/stop-writer")
        numbers = writer.communicate(timeout=300)[0].split()
        assert writer.returncode == 0 or not survives, "a write has failed"
        self.flushed = max([first, *map(int, numbers)]) + 1

    def check(self, disks: int) -> None:
        """Reads all that was flushed through a new mount of another host."""
        self.settle(disks)
        wanted = hashlib.sha256()
        for number in range(self.flushed):
            wanted.update((f"{number}\n" * BLOCK_SIZE).encode()[:BLOCK_SIZE])
        read = f"head -c {self.flushed * BLOCK_SIZE} /mnt/check/log | sha256sum && cd /mnt/check && md5sum -c sums"
        said = self.members[-1].run(f"mkdir -p /mnt/check && cairn mount /mnt/check && ({read}) && umount /mnt/check")
        assert wanted.hexdigest() in said, f"flushed data has changed: {said}"
        print(f"    {self.flushed} flushed blocks and all files are intact", flush=True)

    @contextlib.contextmanager
    def task(self, disks: int) -> Iterator[None]:
        with self.writing():
            yield
        self.check(disks)

    def explains(self, part: str) -> None:
        try:
            wait(f"explain says {part!r}", lambda: part in self.node[1].attempt("cairn explain")[1], 120)
        except TimeoutError as error:
            raise TimeoutError(f"{error}; it says:\n{self.node[1].attempt('cairn explain')[1]}") from None

    def add_host(self, number: int, mounted: bool = True) -> Host:
        host = self.node[number]
        host.boot()
        host.install(self.package)
        host.plug("sdb")
        if mounted:
            host.mount("sdb", "/srv/disk1")
        return host

    def set_up(self) -> str:
        for number in (1, 2, 3):
            self.add_host(number, mounted=number != 3)
        self.node[3].plug("sdc")
        said = self.follow("setup.md", "Create the cluster")
        self.settle(4)
        entry = shlex.quote(block("setup.md", "Connect clients", kind="text")[0])
        self.node[1].run(f"mkdir {MOUNT} && echo {entry} >>/etc/fstab && systemctl daemon-reload && mount {MOUNT}")
        files = "for n in 1 2 3 4 5 6; do head -c 1M /dev/urandom >file$n; done; md5sum file* >sums; sync file* sums"
        self.node[1].run(f"cd {MOUNT} && {files} && sync --file-system /")
        return said


def services(site: Site, link: str) -> None:
    node, (url, token) = site.node, link.split("/#token=")
    login = f"""-H 'content-type: application/json' -d '{{"token": "{token}"}}' {url}/api/v1/session"""
    assert '"admin"' in node[1].run(f"curl --silent --fail --cacert /etc/cairn/clusters/stor1/console.crt {login}")
    site.follow("services.md", "Placing services")
    node[3].run("cairn service certificates > ca.pem")
    for address in ("10.0.0.11", "10.0.0.13"):
        assert "AccessDenied" in node[3].run(f"curl -s --cacert ca.pem https://{address}:9000/")
    assert "does not apply" in node[1].run("cairn explain unsafe-setting")
    node[1].run("iscsi-ls iscsi://10.0.0.12")
    site.follow("services.md", "Removing a service")
    assert node[3].attempt("systemctl is-enabled cairn-iscsi@stor1 || systemctl is-active cairn-iscsi@stor1")[0] != 0


def disks(site: Site) -> None:
    node = site.node
    with site.task(disks=5):
        node[2].plug("sdc")
        site.follow("hosts.md", "Adding a disk")
    with site.task(disks=5):
        node[3].plug("sdd")
        site.follow("hosts.md", "Replacing a disk", 0)
    with site.task(disks=5):
        node[3].pull("sdb")
        node[3].plug("sdb")
        site.follow("hosts.md", "Replacing a disk", 1)
    with site.task(disks=5):
        node[2].pull("sdb")
        node[2].plug("sdb")
        node[2].mount("sdb", "/srv/disk1")
        site.follow("hosts.md", "Replacing a disk", 2)
    with site.task(disks=4):
        site.follow("hosts.md", "Removing a disk")


def through_the_api(site: Site, link: str) -> None:
    """Adds and replaces a disk, and downloads, past the sandboxes of the agent and of the management service."""
    node, (url, token) = site.node, link.split("/#token=")
    trust = "--cacert /etc/cairn/clusters/stor1/console.crt"
    curl = f"curl --silent --fail-with-body {trust} -H 'Authorization: Bearer {token}'"

    def add(path: str, **fields: int) -> None:
        query = "".join(f"&{name}={value}" for name, value in fields.items())
        plan = json.loads(node[1].run(f"{curl} '{url}/api/v1/hosts/node2/disk-plan?path={path}{query}'"))
        body = shlex.quote(json.dumps({"path": path, "confirm": path, "fingerprint": plan["fingerprint"], **fields}))
        node[1].run(f"{curl} --json {body} {url}/api/v1/hosts/node2/disks")

    def units() -> str:
        return node[2].run("systemctl list-units --no-legend 'cairn-csd@*'")

    with site.task(disks=5):
        node[2].plug("sde")
        assert '"/dev/sde"' in node[1].run(f"{curl} {url}/api/v1/hosts/node2/unused-drives")
        add("/dev/sde")
    with site.task(disks=5):
        node[2].plug("sdf")
        node[2].mount("sdf", "/srv/disk2")
        add("/srv/disk2", replaces=max(it["id"] for it in site.ask("disk list")))
        wait("the unit of the replaced disk is disabled", lambda: "var-lib" not in units())
    node[2].run("cairn disk remove /srv/disk2 --yes")
    assert "host3-" in node[1].run(f"{curl} {url}/api/v1/support-bundle | tar -tz")
    node[1].run(f"{curl} -o /run/metadata.cairn {url}/api/v1/metadata-backup")
    node[2].run("systemctl mask --now cairn-disks@stor1")
    assert "masked" in node[1].attempt(f"{curl} {url}/api/v1/hosts/node2/unused-drives")[1]


def maintenance_through_the_api(site: Site, link: str) -> None:
    """Changes a server, upgrades and stops the cluster. The last two end the management service that was asked."""
    node, (url, token) = site.node, link.split("/#token=")
    curl = f"curl --silent --fail-with-body --cacert /etc/cairn/clusters/stor1/console.crt --oauth2-bearer {token}"

    def request(method: str, path: str, **body: object) -> Any:
        return json.loads(node[1].run(f"{curl} -X {method} --json {shlex.quote(json.dumps(body))} {url}/api/v1{path}"))

    def ended(operation: str) -> Any:
        def look() -> Any:
            code, said = node[1].attempt(f"{curl} {url}/api/v1/maintenance")
            runs = json.loads(said)["runs"] if code == 0 else []
            return next((it for it in runs if it["operation"] == operation and it["state"] != "running"), None)

        wait(f"the {operation} has ended", look, 600)
        return look()

    def running(host: Host) -> str:
        units = " ".join(f"'cairn-{name}@*'" for name in ("mdsd", "csd", "mgmt", "maintenance"))
        return host.run(f"systemctl list-units --no-legend --state=running,failed {units}")

    server = next(it for it in site.ask("disk list") if it["host"] == "node3")
    node[1].run(f"cairn cs set {server['id']} --scrub-days 9")
    assert "9" in node[3].run(f"cat {server['repository']}/settings.conf")
    mds = next(it for it in site.ask("stat")["mds"] if it["addr"].startswith("10.0.0.13:"))
    node[1].run(f"{curl} -X DELETE {url}/api/v1/metadata-servers/{mds['id']}")
    assert request("POST", "/metadata-servers", host="node3", little_space=True)["steps"]
    with site.task(disks=4):
        for host in site.members:
            host.install(site.package)
        site.settle(4)
        request("POST", "/upgrade/rolling")
        run = ended("upgrade")
        assert run["state"] == "succeeded" and "node1: restart cairn-mgmt@" in str(run["log"]), run
        assert "no unit is left" in node[1].run("cairn upgrade --rolling --dry-run")
    request("POST", "/cluster/stop", confirm="stor1")
    wait("the servers and the helper have ended", lambda: not any(running(host) for host in site.members))
    site.follow("hosts.md", "Stopping and starting the cluster", 1)
    assert ended("stop")["state"] == "succeeded"
    site.check(disks=4)


def restarts(site: Site) -> None:
    node = site.node
    with site.task(disks=4):
        site.follow("hosts.md", "Rebooting a host", 0)
        node[3].shut_down()
        site.explains("on node3 is down, as planned")
        assert "start the agent" not in node[1].run("cairn explain")
        node[3].swap_names("sdb", "sdd")
        node[3].boot()
        site.follow("hosts.md", "Rebooting a host", 1)
    with site.writing(survives=False):
        time.sleep(3)
        site.lab.cut_power(site.members)
    for host in site.members:
        host.boot()
    site.check(disks=4)
    for is_powered_off in (False, True):
        site.follow("hosts.md", "Stopping and starting the cluster", 0)
        for host in site.members:
            running = host.run("systemctl list-units --no-legend --state=running 'cairn-*' | grep -v agent@ || true")
            assert not running, running
        for action in [Host.shut_down, Host.boot] if is_powered_off else []:
            for host in site.members:
                action(host)
        site.follow("hosts.md", "Stopping and starting the cluster", 1)
        with site.task(disks=4):
            wait("the services run", lambda: all(it["state"] == "running" for it in site.ask("service list")))


def hosts(site: Site) -> None:
    node = site.node
    with site.task(disks=4):
        node[2].reinstall()
        node[2].install(site.package)
        node[2].mount("sdb", "/srv/disk1")
        site.follow("hosts.md", "Rejoining a reinstalled host")
    with site.task(disks=5):
        site.members.append(site.add_host(4))
        site.follow("hosts.md", "Adding a host")
    with site.task(disks=4):
        site.follow("hosts.md", "Removing a host", 0)
        site.members.remove(node[2])
        assert not node[2].run("systemctl list-units --no-legend --state=running 'cairn-*'")
        site.follow("hosts.md", "Adding a metadata server")
    with site.task(disks=4):
        site.lab.cut_power([node[4]])
        site.members.remove(node[4])
        site.explains("node delete node4")
        site.follow("hosts.md", "Removing a host", 1)
        token = node[1].run("cairn node invite 2>/dev/null").strip()
        node[2].run(f"cairn node join {token} --disk /srv/disk1 --yes")
        site.members.append(node[2])


def clone(site: Site) -> None:
    """The clone boots first, so its copy of the store is as new as the original's."""
    node = site.node
    with site.task(disks=4):
        node[2].shut_down()
        node[5].copy_from(node[2])
        node[5].boot()
        node[5].run("hostnamectl set-hostname node5")
        wait("the copy refuses to start", lambda: "node new-id" in node[5].run("journalctl --boot -u 'cairn-csd@*'"))
        site.explains("On node5")
        assert "node5" not in node[1].run("cairn node list && cairn disk list")
        assert node[5].attempt("cairn node new-id")[0] == 2
        site.follow("hosts.md", "Cloned hosts")
        assert not node[5].run("systemctl list-units --no-legend 'cairn-csd@*' 'cairn-mdsd@*'")
        node[2].boot()
    node[1].run("cairn service add nfs --hosts node5")
    node[1].interrupt("cairn node remove node5 --yes", "] wait until the agent")
    node[1].run("cairn node remove node5 --yes")
    assert "node5" not in node[1].run("cairn explain")
    site.lab.cut_power([node[5]])


def addresses(site: Site) -> None:
    node = site.node
    with site.task(disks=4):
        node[3].set_address("10.0.0.23")
        site.explains("node address 10.0.0.23")
        site.follow("hosts.md", "A new address for one host")
    node[1].run(f"umount {MOUNT}")
    for host in site.members:
        host.set_address((host.dir / "address").read_text().replace("10.0.0.", "10.1.0."))
    site.follow("hosts.md", "New addresses for all hosts")
    site.check(disks=4)
    site.lab.cut_power(site.members)
    for host in site.members:
        host.boot()
    with site.task(disks=4):
        wait("the services move", lambda: all("10.1.0." in str(it["endpoint"]) for it in site.ask("service list")))
        node[1].run("cairn service add nvme --hosts node3")
        site.follow("hosts.md", "Renaming a host")
        shown = "cairn node list && cairn disk list && cairn service list && cairn nvme gateways && cairn stat"
        wait("the old name is gone", lambda: "node3" not in node[1].run(shown))
        site.explains("Nothing needs attention")
        node[3].run("systemctl stop cairn-agent@stor1 cairn-s3@stor1")
        site.explains(":9000 on storage3 has stopped")
        node[3].run("systemctl start cairn-agent@stor1")


def upgrade(site: Site, package: Path) -> None:
    with site.task(disks=4):
        for host in site.members:
            host.put_package(package)
        said = site.follow("upgrades.md", "Rolling upgrade", 0)
        assert all(f"{host.name}: restart cairn-mdsd@" in said for host in site.members), said
    with site.task(disks=4):
        site.follow("upgrades.md", "Rolling upgrade", 1)
        levels = site.ask("upgrade")
        assert levels["level"] == levels["leader_level"], levels
    with site.task(disks=4):
        for host in site.members:
            host.install(package)
        site.node[1].interrupt("cairn upgrade --rolling", "[2/3]")
        site.explains("A rolling upgrade has stopped")
        assert "[2/2]" in site.node[1].run("cairn upgrade --rolling")
        assert "no unit is left" in site.node[1].run("cairn upgrade --rolling")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="the executable to test")
    parser.add_argument("--from", dest="old", nargs=2, metavar=("BINARY", "COMMIT"), help="only upgrade from it")
    parser.add_argument("--keep", action="store_true", help="leave the hosts running afterwards")
    args, lab = parser.parse_args(), Lab()
    with open(lab.dir / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        lab.down()
        try:
            package = lab.package(args.binary.resolve())
            site = Site(lab, lab.package(Path(args.old[0]), args.old[1]) if args.old else package)
            site.is_hardened = True
            said = site.set_up()
            if args.old:
                upgrade(site, package)
                return
            check_output(site.node[2], "setup.md", "Check the cluster")
            link = re.findall(r"https://\S+#token=\S+", said)[0]
            services(site, link)
            maintenance_through_the_api(site, link)
            through_the_api(site, link)
            for part in (disks, restarts, hosts, clone, addresses):
                part(site)
        finally:
            if not args.keep:
                lab.down()


if __name__ == "__main__":
    main()
