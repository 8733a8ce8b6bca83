"""The parts of watching.py that run those commands of `explain` which need neither HA nor several hosts.

node4 and node5 are each a cluster of one host. A part may need those before it. A command is taken from `explain` where
its cause is quick to bring about. Otherwise it is written here, and must be of a kind that the source has.
"""

import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from advice import GATEWAYS, KINDS, commands, confirm, counted, ends, follow, printed, start_by_hand
from lab import Host, wait
from procedures import Site, ask

# The kinds that only read. Those that have no variable are run as the source spells them.
READING = re.compile(
    r"cairn (explain.*|(event|job) list .*|.* (list|status|log|trash|moves|gateways|--help))"
    r"|cairn (backup coverage|clock show|event syslog|list-services|network show|space|stat|upgrade)"
    r"|(cat|findmnt|ip|lsblk|vmstat|journalctl -k|nft list) .*|timedatectl( status)?"
)
DISK, STORE = "DEVICE_OR_MOUNT_POINT", "/srv/disk1/cs"
WEBHOOK = r"""#!/bin/sh
read -r request
printf 'HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n'
cat >>/run/received
"""
# It stands for chrony, because the hosts cannot set their clock.
TIME_SERVICE = "[Service]\nExecStart=sleep infinity\n[Install]\nWantedBy=multi-user.target\n"


def succeeds(host: Host, what: str, line: str) -> None:
    wait(what, lambda: host.attempt(line)[0] == 0, 60)


def changes(host: Host, command: str, listing: str) -> None:
    before = host.run(listing)
    follow(host, command)
    assert host.run(listing) != before, f"{command} has no effect on `{listing}`:\n{before}"


def server(host: Host, number: int) -> Any:
    return next((it for it in ask(host, "disk list") if it["id"] == number), {"state": "dropped"})


def reaches(host: Host, number: int, state: str) -> None:
    wait(f"CS#{number} is {state}", lambda: server(host, number)["state"] == state, 120)


def new_clusters(site: Site) -> None:
    host, peer = site.add_host(4), site.add_host(5)
    host.run("cairn -c stor2 node init -a 10.0.0.14 --no-console --accept-unsafe password", "a password\n")
    peer.run("cairn -c stor3 node init -a 10.0.0.15 --no-console --disk /srv/disk1", "a password\n")
    peer.run("cairn file set -p / replicas=1")
    follow(host, printed(host, "disk create", "no-chunk-servers").replace(DISK, "/srv/disk1"))
    ends(host, "no-chunk-servers")

    host.run("cairn volume create small 16M")
    for words in ("volume set", "file set"):
        follow(host, printed(host, words, "placement-unmet").replace("VOLUME", "small").replace("NUMBER", "1"))
    ends(host, "placement-unmet")
    ends(host, "health-unknown")
    host.run("head -c 2M /dev/urandom >image && cairn volume import image data --tag class=gold")


def jobs(site: Site) -> None:
    host = site.node[4]

    def flatten(name: str) -> int:
        host.run(f"cairn volume clone data@first {name}")
        return int(ask(host, f"volume flatten {name} --no-wait")[0]["id"])

    host.run("cairn snapshot create data first && systemctl stop cairn-agent@stor2")
    job = flatten("one")
    follow(host, f"cairn job cancel {job}")
    follow(host, printed(host, "job retry", f"job:{job}"))
    explain = printed(host, "explain job:", f"job:{job}")
    follow(host, explain)
    await_retry = printed(host, "job wait", explain.split()[-1])
    start_by_hand(host, printed(host, "stor2 agent", "agent-missing"))
    follow(host, await_retry)
    host.run("systemctl stop by-hand")

    job = flatten("two")
    follow(host, printed(host, "systemctl start", "agent-missing"))
    follow(host, f"cairn job wait {job}")

    host.run("cairn volume clone data@first three")
    changes(host, "cairn volume flatten three", "cairn volume show three")


def volumes(site: Site) -> None:
    host = site.node[4]
    follow(host, "cairn volume set data iops-limit=100")
    host.run("cairn volume set data bandwidth-limit=1M")
    for words in ("iops-limit=0", "bandwidth-limit=0"):
        follow(host, printed(host, words, "volume:data"))
    host.run("systemd-run --collect --unit=holder cairn nbd serve small --no-tcp --unix /run/small.sock")
    follow(host, printed(host, "client delete", "volume:small"))
    wait("the volume is free", lambda: not commands(host, "volume:small"), 60)
    assert not any("limit" in it for it in commands(host, "volume:data"))
    host.run("cairn volume set small read-iops-limit=321")
    assert "321" in follow(host, printed(host, "volume show", "volume:small"))

    host.run("cairn policy create gold --every 15m --keep last=8 --tag class=gold")
    assert "auto-gold" in follow(host, "cairn policy run gold")
    host.run("cairn backup target create local /var/backups/cairn")
    changes(host, "cairn backup create data", "cairn backup list")
    follow(host, "cairn backup verify data")


def arrivals(site: Site) -> None:
    host = site.node[4]

    def serve(name: str) -> str:
        host.run(f"systemd-run --collect --unit={name} cairn nbd serve data@first --no-tcp --unix /run/{name}.sock")
        succeeds(host, "the source listens", f"test -S /run/{name}.sock")
        return f"'nbd+unix:///data@first?socket=/run/{name}.sock'"

    host.run(f"cairn volume import {serve('source')} moved --copy-limit 4K && systemctl stop source")
    confirm(host, printed(host, "arrival give-up", "arrival-waiting"))
    host.run("cairn explain arrival-waiting | grep 'given up'")
    follow(host, printed(host, "arrival resume", "arrival-waiting").replace("URI", serve("other")))
    host.run("cairn arrival resume moved --copy-limit 0 && cairn arrival wait moved && systemctl stop other")
    ends(host, "arrival-waiting")
    host.run("cairn volume export moved arrived --format raw && cmp image arrived")


def projects(site: Site) -> None:
    host = site.node[4]
    host.run("cairn project create acme --quota 16M && cairn volume create theirs 16M --project acme")
    assert "acme" in follow(host, printed(host, "project show", "project-quota"))
    follow(host, printed(host, "project set", "project-quota"))
    ends(host, "project-quota")


def settings(site: Site) -> None:
    host = site.node[4]
    limits = ["mds.wd.max_offline_cs=3", "mds.wd.max_offline_cs_hosts=3"]
    for pair in [*limits, "gen.capacity_quota=100G", "mds.rebalance.gap=100"]:
        changes(host, f"cairn config set {pair}", "cairn config list")
    for setting in ("no-trash", "s3-http", "iscsi-no-chap", "nvme", "nbd-tcp"):
        follow(host, f"cairn node accept-unsafe {setting}")
    host.run("cairn node accept-unsafe password --undo")
    follow(host, printed(host, "node harden", "unsafe-setting"))
    ends(host, "unsafe-setting")
    # The hosts share the machine's clock, so it cannot step here.
    assert "nothing to confirm" in follow(host, "cairn clock confirm")
    follow(host, "cairn node password", "another password\n")
    assert "SEC-1003" in follow(host, "cairn event list --code SEC-1003")
    follow(host, "cairn metadata backup /root/metadata.cairn")
    host.run("test -s /root/metadata.cairn")

    host.put("/root/webhook", WEBHOOK, "755")
    host.run("systemd-run systemd-socket-activate --listen=127.0.0.1:8099 --accept --inetd /root/webhook")
    succeeds(host, "the webhook listens", "ss -ltn | grep :8099")
    host.run("cairn alert channel create ops webhook --url http://127.0.0.1:8099/")
    follow(host, "cairn alert channel test ops")
    succeeds(host, "the message arrives", "grep 'Test of channel ops' /run/received")

    host.put("/etc/systemd/system/clock.service", TIME_SERVICE)
    host.put("/etc/systemd/ntp-units.d/10-clock.list", "clock.service\n")
    host.run("systemctl daemon-reload")
    follow(host, "timedatectl set-ntp true")
    succeeds(host, "the time service runs", "systemctl is-active clock")


def stores(site: Site) -> None:
    """The directory of a chunk server is missing, and is then replaced by an old copy."""
    host, unit = site.node[4], "cairn-csd@srv-disk1-cs"
    follow(host, "cairn cs show 1025")
    changes(host, "cairn cs set 1025 --compaction-budget 2T", f"cat {STORE}/*.conf")
    host.run(f"systemctl stop {unit} && cp -a --sparse=always {STORE} {STORE}.old")
    follow(host, f"cairn doctor cs {STORE} --deep")
    host.run(f"mv {STORE} {STORE}.away && systemctl start {unit}")
    look, restart = printed(host, f"ls {STORE}", "disk-errors"), printed(host, "systemctl restart", "disk-errors")
    host.run(f"mv {STORE}.away {STORE}")
    assert "cs.conf" in follow(host, look)
    follow(host, restart)
    reaches(host, 1025, "active")
    ends(host, "disk-errors")

    host.run(f"systemctl stop {unit} && rm -r {STORE} && mv {STORE}.old {STORE} && systemctl start {unit}")
    salvage = printed(host, "cs salvage", "chunk-server-down")
    host.run(f"systemctl stop {unit}")
    confirm(host, salvage)
    follow(host, restart)
    reaches(host, 1025, "active")
    host.run("cairn volume export data salvaged --format raw && cmp image salvaged")


def removals(site: Site) -> None:
    """The recovery hold keeps the drain from ending."""
    host = site.node[4]
    host.plug("sdc")
    follow(host, "cairn disk create /dev/sdc")
    # The unit of a raw disk has an escaped dash.
    directory = server(host, 1026)["repository"]
    follow(host, f'journalctl -u "cairn-csd@$(systemd-escape --path {directory})" -n 200')

    follow(host, "cairn cs delete 1025 --dry-run")
    host.run("cairn config set mds.recovery.hold=1 && cairn cs delete 1025")
    follow(host, printed(host, "--cancel", "1025"))
    reaches(host, 1025, "active")
    host.run("cairn cs delete 1025")
    await_drain = printed(host, "--wait", "1025")
    follow(host, printed(host, "metadata stopped", "recovery-hold"))
    follow(host, printed(host, "config set", "recovery-hold"))
    follow(host, await_drain)
    assert "dropped" in follow(host, "cairn explain 1025")

    confirm(host, printed(host, "disk create", "1025").replace(DISK, "/srv/disk1"))
    reaches(host, 1027, "active")
    host.run(f"systemctl stop cairn-csd@srv-disk1-cs && cairn cs set-journal -r {STORE} -a /srv/journals -s 16")
    follow(host, f"ls -lL {STORE}/journal")
    reaches(host, 1027, "inactive")
    confirm(host, "cairn disk delete 1027")
    reaches(host, 1027, "dropped")


def gateways(site: Site) -> None:
    host = site.node[4]
    host.run("cairn service create nfs --hosts all")
    host.run("cairn s3 user create app && cairn s3 bucket create photos --owner app")
    host.run("cairn iscsi create -n db && cairn iscsi start -t db && cairn nvme create db && cairn nvme start db")
    rules = {kind: f"{kind}-gateway-missing" for kind in GATEWAYS}
    for rule in rules.values():
        follow(host, printed(host, "service create", rule))
        ends(host, rule)

    # The agent would start them again.
    host.run("systemctl stop cairn-agent@stor2 && systemctl stop cairn-{s3,iscsi,nvme,nfs}@stor2")
    for kind, rule in {**rules, "nfs": "gateway-down"}.items():
        assert f"cairn-{kind}@stor2" in follow(host, printed(host, "systemctl status", rule))
    for words in ("iscsi list", "iscsi stop"):
        follow(host, printed(host, words, rules["iscsi"]).replace("TARGET", "db"))
    follow(host, printed(host, "nvme stop", rules["nvme"]).replace("SUBSYSTEM", "db"))
    follow(host, printed(host, "alert forget", "gateway-down"))
    serve = printed(host, "s3 serve", rules["s3"]).replace("ADDRESS", "10.0.0.14")
    files = "/etc/cairn/clusters/stor2/s3"
    start_by_hand(host, serve.replace("CERTIFICATE", f"{files}.crt").replace("KEY", f"{files}.key"))
    succeeds(site.node[5], "another host reaches S3", "curl -sk https://10.0.0.14:9000/ | grep AccessDenied")
    for rule in [*rules.values(), "gateway-down"]:
        ends(host, rule)
    host.run("systemctl stop by-hand && systemctl start cairn-agent@stor2")


def peers(site: Site) -> None:
    host, peer = site.node[4], site.node[5]
    for it in (host, peer):
        it.run(f"cairn service create bridge --hosts {it.name}")
    peer.run("cairn peer create - --member", ask(host, "peer invite --member")["token"])
    for name, mode in [("root", "async"), ("swap", "async"), ("log", "sync")]:
        host.run(f"cairn volume create {name} 1M --tag vm=web")
        host.run(f"cairn replication create {name} --to stor3 --mode {mode}")
    host.run("cairn replication failover swap --alone")
    follow(host, printed(host, "failback --alone", "machine-split"))
    for it in (host, peer):
        ends(it, "machine-split")
    host.run("cairn replication switchover log --alone")
    follow(peer, printed(peer, "failback --alone", "machine-split"))
    ends(host, "machine-split")
    host.run("cairn volume set log tag.vm=db")
    for subject in ("log", "--vm db"):
        follow(host, f"cairn replication switchover {subject}")
        follow(host, f"cairn replication failback {subject}")
    host.run("cairn volume set log tag.vm=web")

    host.run("cairn volume create solo 1M && cairn replication create solo --to stor3 && cairn replication sync solo")
    peer.run("cairn replication failover solo --force")
    follow(host, printed(host, "failback", "replication-diverged").replace("VOLUME", "solo"))
    ends(host, "replication-diverged")

    host.run("systemctl start cairn-msm")
    succeeds(host, "the cluster registers", "cairn msm register 10.0.0.14 --token - </var/lib/cairn-msm/join-token")
    follow(host, "systemctl status cairn-msm")


def inspections(site: Site) -> None:
    host = site.node[4]
    reading = sorted(kind for kind in KINDS if "{}" not in kind and READING.fullmatch(kind))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda command: follow(host, command), reading))
    follow(host, "df -h /var/lib/cairn/stor2/mds")
    host.run(f"(sleep 2; echo q) | script -qec 'stty rows 40 cols 120; {counted('cairn top')}' /dev/null")

    # The hosts lack these programs, so this machine runs them. libvirt's test driver is inside the process.
    certificate = host.path("/var/lib/cairn-msm/https.crt")
    for command in (f"openssl x509 -noout -enddate -in {certificate}", "virsh -c test:///default shutdown test"):
        program, *words = counted(command).split()
        subprocess.run([shutil.which(program) or program, *words], env={}, check=True)


def outages(site: Site) -> None:
    peer = site.node[5]

    def mirror() -> list[str]:
        return next([it["role"], it["state"]] for it in ask(peer, "replication list") if it["volume"] == "log")

    wait("the mirror is in sync", lambda: mirror() == ["secondary", "in-sync"], 60)
    site.lab.cut_power([site.node[4]])
    confirm(peer, printed(peer, "--force", "mirror-degraded"))
    assert mirror()[0] == "primary"

    peer.run("systemctl stop cairn-agent@stor3 && systemctl stop cairn-bridge@stor3")
    assert "cairn-bridge@stor3" in follow(peer, "systemctl status --all 'cairn-bridge@*'")
    peer.run("systemctl stop cairn-mdsd@var-lib-cairn-stor3-mds")
    follow(peer, "systemctl status --all 'cairn-mdsd@*'")
    follow(peer, "journalctl -u 'cairn-mdsd@*' -n 50")
    follow(peer, "systemctl start cairn-mdsd.target")
    succeeds(peer, "the metadata server answers", "cairn stat")
    site.lab.cut_power([peer])


REPAIRS = [
    new_clusters, jobs, volumes, arrivals, projects, settings, stores, removals, gateways, peers, inspections, outages
]
