#!/usr/bin/env python3
"""Kernel devices on a host with systemd, udev, LVM and mdadm: guests' disks are left alone, and return after a boot."""

import re

from emulated import EmulatedHost
from lab import Host, wait
from procedures import Site, block
from watching import play

DRIVERS = ["ublk", "nbd"]
# What a guest's installer does to the disk of the volume $name.
INSTALL = """
disk=$(readlink /dev/cairn/$name)
printf ',12M\\n,8M\\n,\\n' | sfdisk --quiet --lock $disk
udevadm settle
vgcreate $name ${disk}p1
lvcreate --extents 1 --name root $name
mdadm --create /dev/md/$name --run --force --level 1 --raid-devices 1 ${disk}p2
mkfs.ext4 -q -L $name ${disk}p3
"""


def hypervisor(site: Site) -> Host:
    return EmulatedHost(site.lab, 4)


def join(site: Site) -> None:
    host = hypervisor(site)
    host.boot()
    host.install(site.package)
    # So few devices show that the service is not limited to those that the driver starts with.
    host.put("/etc/modprobe.d/nbd.conf", "options nbd nbds_max=1\n")
    # Emulated handshakes take seconds.
    site.node[1].run("cairn node tls off")
    token = re.findall(r"cairn-join-1-\S+", site.node[1].run("cairn node invite"))[0]
    host.run(f"cairn node join {token} --no-mds && systemctl enable --now cairn-attach@stor1")


def in_use(host: Host, volume: str) -> list[str]:
    """What the host has made of the partitions of a disk."""
    host.run("udevadm settle; while systemctl is-active --quiet 'lvm-activate-*'; do sleep 0.5; done")
    kinds = host.run(f"lsblk --noheadings --output TYPE /dev/cairn/{volume}").split()
    assert kinds.count("part") == 3, kinds
    labels = host.run(f"find /dev/disk -name {volume} -printf label").split()
    return sorted({*kinds, *labels} - {"disk", "part"})


def release(host: Host, volume: str) -> None:
    host.run(f"udevadm settle && vgchange --activate n {volume} && mdadm --stop --scan && cairn volume detach {volume}")


def guests_disks(site: Site) -> None:
    host = hypervisor(site)
    # This udev does not probe ublk devices, and would leave them alone without Cairn's rule.
    host.run("sed -i 's/|nbd[*]/&|ublkb*/' /lib/udev/rules.d/60-persistent-storage.rules && udevadm control --reload")
    # The udev rule must be enough. The service adds its filter again when it starts.
    host.run("sed -i /cairn-guest/d /etc/lvm/lvm.conf")
    for driver in DRIVERS:
        volume = f"vm{driver}"
        attach = f"cairn volume attach {volume} --driver {driver}"
        site.node[1].run(f"cairn volume create {volume} 32M")
        host.run(f"set -e; {attach}; name={volume}; {INSTALL}")
        release(host, volume)
        host.run(attach)
        wait("the host activates a disk of its own", lambda: in_use(host, volume) == ["label", "lvm", "raid1"], 60)
        release(host, volume)
        host.run(f"{attach} --migratable --persistent")
        assert in_use(host, volume) == []
        assert volume in host.run("pvs")
    host.run("systemctl restart cairn-attach@stor1")
    assert host.run("pvs; vgchange --activate y") == ""


def boots(site: Site) -> None:
    host = hypervisor(site)
    site.node[1].run("cairn volume create db1 32M && cairn volume attach db1 --host node4 --persistent")
    host.put("/etc/fstab", block("devices.md", "The attachment service", kind="text")[0] + "\n")
    host.run("mkfs.ext4 -q -L db1 /dev/cairn/db1 && systemctl daemon-reload && systemctl start /srv/db1")

    def boot(content: str) -> None:
        host.boot()
        wait("the volume is mounted", lambda: host.attempt("mountpoint /srv/db1")[0] == 0)
        assert host.run("cat /srv/db1/file") == content

    host.put("/srv/db1/file", "not flushed")
    host.shut_down()
    boot("not flushed")
    for driver in DRIVERS:
        assert in_use(host, f"vm{driver}") == []

    host.run("printf flushed >/srv/db1/file && sync /srv/db1/file")
    site.lab.cut_power([host])
    site.node[1].run("cairn volume detach vmnbd --host node4 --fence")
    boot("flushed")
    assert host.run("ls /dev/cairn").split() == ["by-id", "db1", "vmublk"]
    assert in_use(host, "vmublk") == []


if __name__ == "__main__":
    play(__doc__, Site.set_up, join, guests_disks, boots)
