#!/bin/bash
# Runs a test of the Proxmox VE plug-in in the machine of `tests/guest`. The arguments are the test's name, those of
# `join_cluster.sh`, and the paths of Perl and of its directories of modules outside.
set -eu
tests=$(dirname "$0")
test=$1.t
"$tests/join_cluster.sh" "$2" "$3"
cp -r "$tests/proxmox" "$tests/$test" "$tests/../proxmox/PVE" /tmp/
ln -s /share/usr/bin/qemu-{io,system-x86_64} /usr/bin/
ln -s /share/usr/share/{qemu,seabios} /usr/share/
perl=/share$4
shift 4
libraries=/usr/lib/x86_64-linux-gnu
LD_LIBRARY_PATH=$libraries:/share$libraries QEMU_MODULE_DIR=/share$libraries/qemu \
  exec "$perl" -I/tmp -I/tmp/proxmox "${@/#/-I/share}" "/tmp/$test"
