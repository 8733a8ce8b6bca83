#!/bin/bash
# Makes the machine of `tests/guest` a client of a cluster outside. Its /share is the root of the machine outside, and
# the arguments are paths there: the executable and the cluster's etc directory.
set -eu
[ -x "/share${1:-/none}" ] || { echo "$0 replaces the network and /etc/cairn, so it runs only in a guest" >&2; exit 2; }
# The servers announce loopback addresses, so this machine's loopback must lead outside.
echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet
ip address del 127.0.0.1/8 dev lo
ip route add 127.0.0.1/32 via 10.0.2.2
cp "/share$1" /usr/bin/cairn
cp -r "/share$2" /etc/cairn
rm /etc/cairn/host_id
