#!/usr/bin/env python3
"""Upgrades between two builds of this release, under every kind of disk and mount, and finalizes at once.

The first build acts as the previous level, so that there is something to finalize. CAIRN_BIN_NEXT names the second,
which is otherwise the same executable at its own level. The clients of node1 run on the machine, because the containers
have no Python. The kernel devices are on an emulated host.
"""

import os
import re
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import clients
import devices
from clients import Client, MountClient, NbdClient, TreeClient, VhostGuest
from lab import SOURCES, Host, call, wait
from procedures import MOUNT, Site
from watching import play

FIRST_LEVEL = 7
SECOND_PACKAGE = "cairn-second.deb"
UNIT_MOUNT = "/mnt/unit"
BUSY_MOUNT = "/mnt/busy"
MOUNTS = [MOUNT, UNIT_MOUNT, BUSY_MOUNT]
UNITS = "cairn-attach@stor1 cairn-nbd@disk cairn-vhost@guest cairn-mount@mnt-unit"
NBD_SOCKETS = ["/run/cairn/disk.sock", "/run/pve.sock", "/dev/cairn/attached", "/dev/cairn/migratable"]
VHOST_SOCKETS = ["/run/cairn/guest.sock", "/dev/cairn/attached-guest"]


def set_up(site: Site) -> None:
    """A successor inherits the environment, so the first build reads its level from a variable of its own."""
    original = site.package.read_bytes()
    second_build = os.environ.get("CAIRN_BIN_NEXT")
    second = site.lab.package(Path(second_build)) if second_build else site.package
    second.rename(site.lab.dir / SECOND_PACKAGE)
    site.package.write_bytes(original.replace(b"CAIRN_RELEASE_LEVEL", b"CAIRN_INITIAL_LEVEL"))
    site.lab.variables.append(f"CAIRN_INITIAL_LEVEL={FIRST_LEVEL}")
    site.set_up()
    assert site.ask("upgrade")["level"] == FIRST_LEVEL


def boot_disk() -> bytes:
    with tempfile.TemporaryDirectory() as scratch:
        call("as", "--32", "-o", f"{scratch}/o", SOURCES / "tests/tests/it/clusters/machines/guest.s")
        call("ld", "-m", "elf_i386", "-Ttext", "0x7c00", "--oformat", "binary", "-o", f"{scratch}/boot", f"{scratch}/o")
        return Path(scratch, "boot").read_bytes()[:512].ljust(1 << 20, b"\0")


def start_as_proxmox(host: Host) -> None:
    """An NBD server in a transient unit, as the plug-in starts it for the transport `nbd`."""
    host.put("/usr/share/cairn-pve/stop-server", (SOURCES / "integrations/proxmox/stop-server").read_text(), "755")
    plugin = (SOURCES / "integrations/proxmox/PVE/Storage/Custom/CairnPlugin.pm").read_text()
    options = " ".join(f"-p {quoted}" for quoted in re.findall(r"'(?:NotifyAccess|ExecStop|Restart)=.*'", plugin))
    host.run(f"systemd-run --unit=cairn-pve {options} cairn nbd serve pve --no-tcp --unix=/run/pve.sock --shared")


def start_servers(site: Site) -> None:
    host = site.node[1]
    for volume in ("disk", "pve", "attached", "migratable"):
        host.run(f"cairn volume create {volume} 1M")
    host.path("/root/boot").write_bytes(boot_disk())
    for volume in ("guest", "attached-guest"):
        host.run(f"cairn volume import --format=raw boot {volume}")
    cluster = "CAIRN_CLUSTER=stor1\n"
    host.put("/etc/cairn/nbd-disk.conf", f"{cluster}ARGUMENTS=disk --no-tcp --unix /run/cairn/disk.sock\n")
    host.put("/etc/cairn/vhost-guest.conf", f"{cluster}ARGUMENTS=guest --unix /run/cairn/guest.sock\n")
    host.put("/etc/cairn/mount-mnt-unit.conf", cluster)
    host.run(f"echo cairn://stor1 {BUSY_MOUNT} fuse.cairn _netdev,writeback,async-metadata >>/etc/fstab")
    host.run(f"mkdir {UNIT_MOUNT} && systemctl enable --now {UNITS} && systemctl start {BUSY_MOUNT}")
    start_as_proxmox(host)
    for words in ("attached --as nbd", "migratable --as nbd --migratable", "attached-guest --as vhost --migratable"):
        host.run(f"cairn volume attach {words}")


def attach_devices(site: Site) -> None:
    host = devices.hypervisor(site)
    host.put("/root/clients.py", Path(clients.__file__).read_text())
    for driver in devices.DRIVERS:
        site.node[1].run(f"cairn volume create {driver} 1M")
        host.run(f"cairn volume attach {driver} --driver {driver} --migratable")


@contextmanager
def using_devices(host: Host) -> Iterator[None]:
    paths = " ".join(f"/dev/cairn/{driver}" for driver in devices.DRIVERS)
    host.run(f"rm -f log status; (python3 clients.py {paths} & echo $! >pid; wait $!; echo $? >status) &>log &")
    wait("the devices are in use", lambda: host.attempt("test -s log")[0] == 0)
    try:
        yield
    finally:
        print(host.run("kill $(<pid); until test -s status; do sleep 0.5; done; cat log"), flush=True)
    assert host.run("cat status") == "0\n"
    assert "I/O error" not in host.run("dmesg")


@contextmanager
def using_sockets_and_mounts(host: Host) -> Iterator[None]:
    def resolve(path: str) -> Path:
        return host.path(host.run(f"realpath {path}").strip())

    tree = TreeClient(host.path(f"{BUSY_MOUNT}/tree"))
    users: dict[str, Client] = {f"{BUSY_MOUNT}/tree": tree}
    users |= {mount: MountClient(host.path(mount)) for mount in MOUNTS}
    users |= {path: NbdClient(resolve(path)) for path in NBD_SOCKETS}
    users |= {path: VhostGuest(resolve(path)) for path in VHOST_SOCKETS}
    with clients.running(users, gap_seconds=0.05):
        yield
        for index, mount in enumerate(MOUNTS):
            lock = f"{MOUNTS[index - 1]}/{Path(mount).name}.lock"
            assert host.attempt(f"flock --nonblock --conflict-exit-code 9 {lock} true")[0] == 9, lock
    tree.check(host.path(f"{MOUNT}/tree"))
    host.run(f"rm -r {BUSY_MOUNT}/tree")


@contextmanager
def upgraded(site: Site, hosts: list[Host]) -> Iterator[None]:
    """The clients go on until the end of the block."""
    node = site.node[1]
    for host in hosts:
        host.install(site.lab.dir / SECOND_PACKAGE)
    with using_devices(devices.hypervisor(site)), using_sockets_and_mounts(node):
        stamp = """while IFS= read -r line; do printf '%(%T)T %s\\n' -1 "$line"; done"""
        said = node.run(f"set -o pipefail; cairn upgrade --rolling 2>&1 | {stamp}")
        print(said, flush=True)
        assert "previous" not in said
        yield
        for host in hosts:
            assert "cairn" not in host.run("ls -l /proc/[0-9]*/exe 2>/dev/null | grep deleted || true")
    states = node.run(f"systemctl show --value --property=NRestarts,ActiveState {UNITS} cairn-pve")
    assert set(states.split()) == {"0", "active"}, states


def upgrade(site: Site) -> None:
    with upgraded(site, [*site.members, devices.hypervisor(site)]):
        begun = time.monotonic()
        site.node[1].run("cairn upgrade --finalize")
        print(f"    finalizing took {time.monotonic() - begun:.2f} s", flush=True)
        assert site.ask("upgrade")["level"] == FIRST_LEVEL + 1


def upgrade_successors(site: Site) -> None:
    """systemd has not started the processes that hand over this time."""
    with upgraded(site, [site.node[1], devices.hypervisor(site)]):
        site.settle(disks=4)


def refusal(site: Site) -> None:
    host = site.node[2]
    for place in ("/mnt/a", "/mnt/b"):
        host.run(f"mkdir {place} && mount -t fuse.cairn -o allow-shared cairn://stor1 {place}")
    host.install(site.lab.dir / SECOND_PACKAGE)
    write = "echo a >&3 && echo b >&4"
    writing = f"exec 3>>/mnt/a/both 4>>/mnt/b/both && {write} && trap '{write}' EXIT"
    code, said = host.attempt(f"{writing} && cairn upgrade --rolling")
    assert code == 1 and "in use on another mount" in said, said
    assert "previous" not in host.run("cairn upgrade --rolling")
    assert host.run("cat /mnt/a/both && umount /mnt/a /mnt/b").split() == ["a", "b"] * 2


def stop_servers(site: Site) -> None:
    host = site.node[1]
    host.run(f"systemctl stop {UNITS} {BUSY_MOUNT} && ! mountpoint {UNIT_MOUNT} && test ! -e /run/cairn/disk.sock")
    host.run("systemctl stop cairn-pve && test ! -e /run/pve.sock")
    site.settle(disks=4)


if __name__ == "__main__":
    preparation = [set_up, start_servers, devices.join, attach_devices]
    play(__doc__, *preparation, upgrade, upgrade_successors, stop_servers, refusal)
