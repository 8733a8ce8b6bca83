#!/bin/bash
# Runs `proxmox_devices.t` in the machine of `tests/guest`, whose /share is the root of the machine outside. The
# arguments are paths there: the executable, the cluster's etc directory, Perl, and Perl's directories of modules.
set -eu
[ -x "/share${1:-/none}" ] || { echo "$0 replaces the network and /etc/cairn, so it runs only in the guest" >&2; exit 2; }
tests=$(dirname "$0")
# The servers announce loopback addresses, so this machine's loopback must lead outside.
echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet
ip address del 127.0.0.1/8 dev lo
ip route add 127.0.0.1/32 via 10.0.2.2
cp "/share$1" /usr/bin/cairn
cp -r "/share$2" /etc/cairn
rm /etc/cairn/host_id
cp -r "$tests/proxmox" "$tests/proxmox_devices.t" "$tests/../proxmox/PVE" /tmp/
perl=/share$3
shift 3
LD_LIBRARY_PATH=/usr/lib/x86_64-linux-gnu:/share/usr/lib/x86_64-linux-gnu \
  exec "$perl" -I/tmp -I/tmp/proxmox "${@/#/-I/share}" /tmp/proxmox_devices.t
