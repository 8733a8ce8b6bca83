#!/usr/bin/env python3
"""Shows in the lab what high availability watches, and runs the commands that `cairn explain` prints.

node1 and node2 are HA nodes, and node3 is not. The part `coverage` fails for a kind of command that was not run.
"""

import argparse
import fcntl
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from advice import commands, confirm, counted, ends, follow, never_run, printed, start_by_hand
from lab import Host, Lab, wait
from procedures import MOUNT, Site
from repairs import REPAIRS

# Only a kill stops it in time for a fence.
UNIT = (
    r"[Service]\nExecStart=sleep infinity\nRestart=always\nTimeoutStopSec=300\n"
    r"ExecStop=sh -c \"while [ -e /run/slow ]; do sleep 1; done\"\n[Install]\nWantedBy=multi-user.target\n"
)
SCRIPT = """#!/bin/sh
case $1 in start) touch "/run/$2" ;; stop) rm -f "/run/$2" ;; monitor) [ -e "/run/$2" ] ;; esac
"""
# A host, and the unit that is stopped there.
FAULTS = [
    (2, "cairn-ha-agent@stor1"),
    (3, "cairn-agent@stor1"),
    (2, "cairn-csd@srv-disk1-cs"),
    (3, "cairn-mdsd@var-lib-cairn-stor1-mds"),
]
# These are alternatives to a repair, so `last_resorts` runs each in a scene of its own.
LAST_RESORTS = re.compile(r" (ha leave|(service|mds|node) delete|(cs|mds) run|disk replace|node join) ")
NEW_DISK = "NEW_DEVICE_OR_MOUNT_POINT"


def group(site: Site, name: str) -> Any:
    status = site.ask("ha status") or {"groups": []}
    return next((it for it in status["groups"] if it["name"] == name), {})


def runs_on(site: Site, name: str, node: str) -> None:
    wait(f"{name} runs on {node}", lambda: [group(site, name).get(it) for it in ("state", "node")] == ["running", node])


def is_active(host: Host, unit: str) -> bool:
    return host.attempt(f"systemctl is-active --quiet {unit}")[0] == 0


def nodes_are_up(site: Site) -> None:
    wait("the nodes are up", lambda: [it["state"] for it in site.ask("ha status")["nodes"]] == ["up", "up"])


def add_interface(site: Site, number: int) -> None:
    """The far end of the pair stands for the port of a switch."""
    site.node[number].run("ip link add eth1 up type veth peer name port && ip link set port up")
    site.node[number].run(f"ip address add 10.0.1.1{number}/24 dev eth1")


def join(site: Site) -> None:
    for number in (1, 2):
        host = site.node[number]
        add_interface(site, number)
        host.run(f'printf "{UNIT}" >/etc/systemd/system/app.service && systemctl enable --now app')
        host.run("cairn ha join --interface eth1 --unit app.service")
        host.run("systemctl disable --now cairn-agent@stor1 && systemctl enable --now cairn-ha-agent@stor1")
    nodes_are_up(site)


def run_remedies(site: Site, faulty: Host) -> None:
    """Runs the commands of `explain` that inspect and repair, on the host that each names or else on the faulty one."""
    # A dry run shows what to do if the repair fails, so it comes before the repair.
    for command, purpose in sorted(commands(site.node[1]).items(), key=lambda it: not it[0].endswith("--dry-run")):
        # A disk can be added only once the operator has one.
        if LAST_RESORTS.search(command) or command.endswith("disk create DEVICE_OR_MOUNT_POINT"):
            continue
        named = re.match(r"On node(\d)", purpose)
        host = site.node[int(named[1])] if named else faulty
        follow(host, command)


def units(site: Site) -> None:
    first, second = site.node[1], site.node[2]
    code, said = first.attempt("cairn ha create app --unit app.service")
    assert code == 1 and "systemctl disable app.service" in said, said
    follow(first, "systemctl disable --now app.service")
    first.run("cairn ha create app --unit app.service --node node1 --wait")
    assert is_active(first, "app") and not is_active(second, "app")
    site.explains("app is enabled on node2")
    run_remedies(site, second)
    site.explains("Nothing needs attention")

    second.run("systemctl start app")
    wait("the stray is stopped", lambda: not is_active(second, "app"), 90)
    wait("the event is logged", lambda: "node2" in first.run("cairn event list --code HAM-2005"))
    assert is_active(first, "app")

    process = first.run("systemctl enable --quiet app && systemctl show --property=MainPID app")
    site.explains("app is enabled on node1")
    run_remedies(site, first)
    site.explains("Nothing needs attention")
    assert first.run("systemctl show --property=MainPID app") == process

    first.run("cairn ha move app node2 --wait")
    second.run("touch /run/slow && systemctl kill --kill-whom=main --signal=STOP cairn-ha-agent@stor1")
    wait("the unit fails over", lambda: is_active(first, "app"), 60)
    assert second.attempt("systemctl is-active app")[1].strip() in ("inactive", "failed")
    second.run("rm /run/slow && systemctl kill --kill-whom=main --signal=CONT cairn-ha-agent@stor1")
    # The fence may have come with a revocation, after which only an operator restarts the agent.
    second.run("systemctl restart cairn-ha-agent@stor1")
    nodes_are_up(site)


def links(site: Site) -> None:
    site.node[1].run("cairn ha create web-ip --address 10.0.1.80/24 --node node1 --wait")
    site.node[1].run("cairn ha move web-ip node2 --wait")
    site.node[2].run("ip link set port down")
    runs_on(site, "web-ip", "node1")
    site.explains("node2 has no link on eth1")
    run_remedies(site, site.node[2])
    site.node[2].run("ip link set port up")
    site.explains("Nothing needs attention")

    # Without its interface the address fails, on each node in turn. It must return with the interface.
    for number in (2, 1):
        site.node[number].run("ip link delete eth1")
    site.explains("node1 has no link on eth1")
    wait("the address has failed", lambda: group(site, "web-ip").get("state") != "running", 60)
    for number in (1, 2):
        add_interface(site, number)
    wait("the address runs again", lambda: group(site, "web-ip").get("state") == "running", 60)
    site.explains("Nothing needs attention")


def strays(site: Site) -> None:
    """A script and an address run on node2 before they are added."""
    first, second = site.node[1], site.node[2]
    for host in (first, second):
        host.put("/etc/cairn/clusters/stor1/ha/scripts/flag", SCRIPT, "755")
    second.run("touch '/run/a flag' && ip address add 10.0.1.81/24 dev eth1")
    first.run("cairn ha create flag --script flag --stopped -- 'a flag'")
    first.run("cairn ha create spare-ip --address 10.0.1.81/24 --stopped")
    follow(second, printed(first, "CAIRN_CLUSTER=", "ha-resource-stray"))
    assert "eth1" in follow(second, printed(first, "ip address", "ha-resource-stray"))
    second.run("ip address delete 10.0.1.81/24 dev eth1")
    ends(first, "ha-resource-stray")

    follow(first, "cairn ha start flag")
    wait("the script runs", lambda: group(site, "flag").get("state") == "running", 60)
    other = "node1" if group(site, "flag")["node"] == "node2" else "node2"
    follow(first, f"cairn ha move flag {other}")
    runs_on(site, "flag", other)
    first.run("cairn ha delete flag --wait && cairn ha delete spare-ip --wait")


def remedies(site: Site) -> None:
    site.node[1].run("cairn service create nfs --hosts node2,node3")
    for number, unit in FAULTS:
        host, template = site.node[number], unit.split("@")[0]
        host.run(f"systemctl stop {unit}")
        site.explains(f"systemctl start {template}@")
        run_remedies(site, host)
        assert is_active(host, unit), unit
        site.explains("Nothing needs attention")
        assert not is_active(site.node[2], "cairn-agent@stor1") and not is_active(site.node[3], "cairn-ha-agent@stor1")


def path_mtu(site: Site) -> None:
    """The switch has a smaller MTU than the hosts. Connections that exist keep their segment size."""
    assert "are lost" not in site.node[1].attempt("cairn preflight")[1]
    for host in site.members:
        host.run("ip link set eth0 mtu 9000")
    code, said = site.node[1].attempt(counted("cairn preflight"))
    ping = counted("ping -M do -s 8972 10.0.0.12")
    pinged = site.node[1].attempt(f"timeout --signal=INT 2 {ping}")[1]
    for host in site.members:
        host.run("ip link set eth0 mtu 1500")
    assert code == 1 and "smaller MTU" in said, said
    assert "(9000) bytes" in pinged and ", 0 received" in pinged, pinged


def upgrade(site: Site) -> None:
    for host in site.members:
        host.install(site.package)
    said = site.node[1].run("cairn upgrade --rolling")
    assert "mnt" in said and "previous executable" not in said, said


def planned_stop(site: Site) -> None:
    first = site.node[1]
    first.run(f"systemd-run --unit=holder --service-type=exec sh -c 'cd {MOUNT} && exec sleep infinity'")
    code, said = first.attempt("cairn cluster stop --yes")
    assert code == 1 and f"{MOUNT} is busy" in said, said
    first.run("systemctl stop holder && cairn cluster stop --yes")
    said = first.attempt("cairn explain")[1]
    assert "is stopped" in said and "CRITICAL" not in said and "recover" not in said, said
    follow(first, next(line.strip() for line in said.splitlines() if line.strip().endswith("stor1 cluster start")))
    site.check(disks=4)
    wait("the resources run", lambda: all(group(site, it).get("state") == "running" for it in ("app", "web-ip")))


def crash(site: Site, host: Host, unit: str, kind: str) -> None:
    """Kills a server. Each of the two ways to start it that `explain` prints must work. It is left dead."""
    kill = f"systemctl kill --signal=KILL {unit} && systemctl stop {unit}"
    host.run(kill)
    by_hand = printed(site.node[1], f"{kind} run")
    run_remedies(site, host)
    assert is_active(host, unit), unit
    site.settle(4)

    host.run(kill)
    printed(site.node[1], f"{kind} run")
    start_by_hand(host, by_hand)
    host.run(f"systemctl reset-failed {unit} || true")
    site.settle(4)
    host.run("systemctl kill --signal=KILL by-hand")


def last_resorts(site: Site) -> None:
    first, second, third = site.members
    second.run("systemctl stop cairn-ha-agent@stor1")
    confirm(first, printed(first, "service delete nfs"))
    confirm(first, printed(first, "ha leave"))
    assert [it["name"] for it in site.ask("ha status")["nodes"]] == ["node1"]
    assert [it["host"] for it in site.ask("service list") if it["service"] == "nfs"] == ["node3"]
    second.run("cairn ha join --interface eth1 --unit app.service && systemctl start cairn-ha-agent@stor1")
    nodes_are_up(site)
    wait("the deleted service stops", lambda: not is_active(second, "cairn-nfs@stor1"), 60)
    wait("its alert ends", lambda: not any("gateway-down" in it for it in commands(site.node[1])), 60)

    crash(site, second, "cairn-csd@srv-disk1-cs", "cs")
    replace = printed(first, "disk replace")
    second.pull("sdb")
    second.plug("sdc")
    confirm(second, replace.replace(NEW_DISK, "/dev/sdc"))
    site.check(disks=4)

    crash(site, third, "cairn-mdsd@var-lib-cairn-stor1-mds", "mds")
    delete, create = printed(first, "mds delete"), printed(first, "node join")
    confirm(first, delete)
    confirm(third, create)
    site.check(disks=4)

    site.lab.cut_power([third])
    site.members.remove(third)
    confirm(first, printed(first, "node delete node3"))
    assert len(site.ask("stat")["mds"]) == 2 and not any("node3" in it for it in commands(site.node[1]))


def shutdown_without_quorum(site: Site) -> None:
    """The first time, the resources keep running until the lease ends, which takes 10 s."""
    host = site.node[1]
    runs_on(site, "app", "node1")
    site.lab.cut_power([site.node[2]])
    for seconds_max in (25, 15):
        host.boot()
        wait("the agent runs", lambda: is_active(host, "cairn-ha-agent@stor1"))
        begun = time.monotonic()
        host.shut_down()
        seconds = time.monotonic() - begun
        print(f"    without a quorum, node1 shuts down in {seconds:.0f} s", flush=True)
        assert seconds < seconds_max, (host.dir / "console.log").read_text()[-4000:]


def coverage(site: Site) -> None:
    assert not never_run(), "explain can print these, and the lab does not run them:\n" + "\n".join(never_run())


def play(description: str | None, *parts: Callable[[Site], object]) -> None:
    """Plays the parts with the executable that the command line names."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("binary", type=Path, help="the executable to test")
    parser.add_argument("names", nargs="*", metavar="part", help="play only these parts, or those of these modules")
    parser.add_argument("--keep", action="store_true", help="leave the hosts running afterwards")
    args, lab = parser.parse_args(), Lab()
    names = {part: {part.__name__, part.__module__} for part in parts}
    if set(args.names).difference(*names.values()):
        parser.error(f"the parts are {', '.join(part.__name__ for part in parts)}")
    with open(lab.dir / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        lab.down()
        try:
            site = Site(lab, lab.package(args.binary.resolve()))
            for part in parts:
                if not args.names or names[part].intersection(args.names):
                    print(f"--- {part.__name__}", flush=True)
                    part(site)
        finally:
            if not args.keep:
                lab.down()


if __name__ == "__main__":
    watched = [join, units, links, strays, remedies, upgrade, planned_stop, path_mtu, last_resorts]
    play(__doc__, *REPAIRS, Site.set_up, *watched, shutdown_without_quorum, coverage)
