#!/bin/bash
# Runs inside a virtual machine, with the executable and the files of a cluster outside in /share.
set -eu
trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2; tail -n 30 /var/log/cairn/* >&2' ERR
set -E
await() { for _ in $(seq 600); do if "$@"; then return; fi; sleep 0.2; done; return 1; }
fails_with() { ! "${@:2}" 2> /tmp/said && grep -q "$1" /tmp/said; }
has_mib() { [ "$(blockdev --getsize64 "$1")" = $(($2 << 20)) ]; }
pid_of() { pgrep -f "volume $1-device"; }
put() { head -c 1M /dev/urandom | tee "/mnt/$1" | md5sum | sed "s/-/$1/" >> /tmp/sums; sync "/mnt/$1"; }
load() {
  until [ -e /tmp/enough ]; do
    fio --name=load --directory=/mnt --size=2M --rw=randwrite --bsrange=4k-64k --direct=1 --ioengine=libaio \
      --iodepth=8 --verify=crc32c --verify_state_save=0 --output=/tmp/fio.log
    touch /tmp/loaded
  done
}

try() {
  local driver=$1 name=of-$1 device=/dev/cairn/of-$1 node loader supervisor
  rm -f /tmp/sums /tmp/enough /tmp/loaded
  cairn volume create "$name" 64M > /dev/null 2>&1
  cairn volume attach "$name" --driver "$driver" -o json > /tmp/first
  cairn volume attach "$name" -o json | cmp - /tmp/first
  grep -q "\"device\": \"$device\"" /tmp/first
  node=$(readlink "$device")
  [[ $node = /dev/$driver* && $(readlink /dev/cairn/by-id/*) = "$node" ]]
  fails_with "attached for writing" cairn volume attach "$name" --read-only
  { fails_with "has the device" cairn volume detach "$name"; } 3< "$device"
  mkfs.ext4 -q -b 4096 "$device"
  mount "$device" /mnt
  put one
  fails_with "mounted" cairn volume detach "$name"
  cairn snapshot create "$name" one > /dev/null

  load & loader=$!
  await test -e /tmp/loaded
  cairn volume resize "$name" 96M > /dev/null
  if [ "$driver" = nbd ] || printf '6.16\n%s\n' "$(uname -r)" | sort -CV; then
    await has_mib "$device" 96
  else
    await grep -rq "keeps its old size" /var/log/cairn
  fi
  kill -KILL "$(pid_of serve)"
  put two
  supervisor=$(pid_of supervise)
  kill "$supervisor" "$(pid_of serve)"
  await eval '! pid_of serve > /dev/null'
  cairn volume attach "$name" -o json | cmp - /tmp/first
  put three
  touch /tmp/enough
  wait $loader
  fstrim /mnt
  umount /mnt
  if dmesg | grep 'I/O error'; then false; fi
  cairn volume detach "$name"
  cairn volume detach "$name"
  [[ ! -L $device && -z $(ls -A /dev/cairn/by-id)$(ls -A /dev/cairn/.state) ]]

  cairn volume attach "$name" --driver "$driver" --read-only > /dev/null
  has_mib "$device" 96
  [ "$(blockdev --getro "$device")" = 1 ]
  e2fsck -fn "$device" > /dev/null 2>&1
  mount -o ro "$device" /mnt
  (cd /mnt && md5sum --quiet -c /tmp/sums)
  cairn volume detach "$name" --force
  fails_with "" dd if=/mnt/one of=/dev/null iflag=direct
  umount /mnt
  cairn volume attach "$name@one" --driver "$driver" > /dev/null
  has_mib "$device@one" 64
  cairn volume detach "$name@one"
  dmesg -C
  echo "$driver works on Linux $(uname -r)"
}

# The servers announce loopback addresses, so this machine's loopback must lead outside.
echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet
ip address del 127.0.0.1/8 dev lo
ip route add 127.0.0.1/32 via 10.0.2.2
echo guest > /proc/sys/kernel/hostname
mkdir -p /etc/cairn/clusters/quickstart
cp /share/bs.list /share/auth_digest.key /etc/cairn/clusters/quickstart
cp /share/cairn /usr/bin/

try nbd
if modprobe ublk_drv 2> /dev/null && printf '6.5\n%s\n' "$(uname -r)" | sort -CV; then try ublk; fi

cairn agent 2> /var/log/cairn/agent.log &
await grep -q running /var/log/cairn/agent.log
await cairn volume detach of-nbd --host guest
touch /share/agent
await test -e /share/done
[ ! -L /dev/cairn/of-nbd ]
kill $!
