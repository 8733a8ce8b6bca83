#!/usr/bin/env python3
"""Kills the commands that stop, start and upgrade a cluster with systemd at each of their steps, and repeats them.

The hosts must end as they were before. tests/tests/it/hosts/interrupted.rs has the procedures that need no systemd.
"""

import time

from lab import wait
from procedures import Site
from watching import join, play, runs_on

# What `cluster stop` and `cluster start` have printed when they are killed.
POWER_POINTS = [
    ("stopping the HA resources", "started cairn-"),
    ("stopping the clients", "waiting for the chunk servers"),
    ("stopping the servers", "checking the agents"),
    ("cairn-mdsd@", "starting the clients"),
]
# One upgrade is killed at all of these.
UPGRADE_POINTS = [
    ": move its HA resources away",
    ": restart cairn-mdsd@",
    ": restart cairn-csd@",
    ": restart cairn-mgmt@",
    ": restart cairn-ha-agent@",
]
# Timers are left out: one counts as running whenever it has just fired.
RUNNING = (
    "systemctl list-units --plain --no-legend --type=service,mount --state=running,mounted,failed 'cairn-*' 'mnt-*'"
    " | cut -d' ' -f1"
)


def state(site: Site) -> list[object]:
    """All that must not depend on an interruption."""
    ha = site.ask("ha status")
    leftovers = "find /etc/cairn -name '*.new.*' -o -name stopped.json"
    return [
        ha and (ha["stage"], ha["maintenance"], [it["state"] for it in ha["nodes"] + ha["groups"]]),
        site.node[1].attempt("cairn get-config | grep offline_tout")[1],
        "upgrade" in site.node[1].attempt("cairn explain")[1],
        [host.run(f"{RUNNING}; {leftovers}") for host in site.members],
    ]


def returns_to(site: Site, before: list[object]) -> None:
    try:
        wait("the hosts are as they were", lambda: state(site) == before, 120)
    except TimeoutError as error:
        raise TimeoutError(f"{error}:\n{before}\n{state(site)}") from None


def add_resource(site: Site) -> None:
    for number in (1, 2):
        site.node[number].run("systemctl disable --now app")
    site.node[1].run("cairn ha create app --unit app.service --node node1")
    runs_on(site, "app", "node1")


def stop_and_start(site: Site) -> None:
    first, before = site.node[1], state(site)
    for stop_point, start_point in POWER_POINTS:
        print(f"    killed at {stop_point!r} and {start_point!r}", flush=True)
        first.interrupt("cairn cluster stop --yes", stop_point)
        # An operator needs at least this long.
        time.sleep(1)
        assert "can be powered off" in first.run("cairn cluster stop --yes")
        left = f"{RUNNING} | grep -v agent@ || true"
        wait("only the agents run", lambda: not any(host.run(left) for host in site.members), 30)
        first.interrupt("cairn cluster start", start_point)
        first.run("cairn cluster start")
        site.check(disks=4)
        returns_to(site, before)


def missed_start(site: Site) -> None:
    """Hosts that never saw a metadata server down: first too many for a quorum, then one."""
    first, before = site.node[1], state(site)
    for blind in ([site.node[2], site.node[3]], [site.node[3]]):
        first.run("cairn cluster stop --yes")
        agents = [host.run(f"{RUNNING} | grep agent@").split() for host in blind]
        for host, units in zip(blind, agents):
            host.run(f"systemctl stop {' '.join(units)}; sed -i s/true/false/g /etc/cairn/clusters/*/stopped.json")
        first.interrupt("cairn cluster start", "waiting for the " + ("metadata" if len(blind) == 2 else "chunk"))
        for host, units in zip(blind, agents):
            host.run(f"systemctl start --no-block {' '.join(units)}")
        assert ("restarted cairn-mdsd@" in first.run("cairn cluster start")) == (len(blind) == 2)
        site.check(disks=4)
        returns_to(site, before)


def upgrade(site: Site) -> None:
    first, before = site.node[1], state(site)
    with site.task(disks=4):
        for host in site.members:
            host.install(site.package)
        for point in UPGRADE_POINTS:
            print(f"    killed at {point!r}", flush=True)
            first.interrupt("cairn upgrade --rolling", point)
        first.run("cairn upgrade --rolling")
    assert "no unit is left" in first.run("cairn upgrade --rolling --dry-run")
    returns_to(site, before)


if __name__ == "__main__":
    play(__doc__, Site.set_up, join, add_resource, stop_and_start, missed_start, upgrade)
