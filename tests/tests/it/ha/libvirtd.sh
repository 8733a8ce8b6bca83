#!/bin/sh
# Runs a libvirtd that shares nothing with the machine's own. Call it in new mount, PID and network namespaces.
set -e
# With a directory for its sockets, it does not listen on TCP.
number=$1 address=$2 sockets=${3-} listen=--listen
if mountpoint -q /sys/fs/cgroup; then umount --lazy /sys/fs/cgroup; fi
for dir in /run /var/lib /var/log /var/cache /etc/libvirt; do mount -t tmpfs none "$dir"; done
# Debian's libvirt looks its own user up, whichever user is configured.
{ cat /etc/passwd; echo "libvirt-qemu:x:64055:64055::/:/bin/false"; } >/run/passwd
{ cat /etc/group; echo "libvirt-qemu:x:64055:"; } >/run/group
mount --bind /run/passwd /etc/passwd
mount --bind /run/group /etc/group
cat >/etc/libvirt/libvirtd.conf <<END
listen_tls = 0
listen_tcp = 1
auth_tcp = "none"
auth_unix_rw = "none"
auth_unix_ro = "none"
host_uuid = "5f0c1a9e-0000-4000-8000-00000000000$number"
END
cat >/etc/libvirt/qemu.conf <<END
user = "root"
group = "root"
security_driver = "none"
remember_owner = 0
cgroup_controllers = []
namespaces = []
stdio_handler = "file"
migration_host = "$address"
END
if [ -n "$sockets" ]; then
    echo "unix_sock_dir = \"$sockets\"" >>/etc/libvirt/libvirtd.conf
    listen=
fi
hostname "libvirt$number"
PATH=$PATH:/usr/sbin
libvirtd ${listen:+"$listen"} 2>"${0%.sh}$number.log"
