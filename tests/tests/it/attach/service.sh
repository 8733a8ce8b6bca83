#!/bin/bash
# Runs inside a virtual machine. /share has the executable, the files of a cluster outside, and the udev rule.
# The devices that the service adopts are attached by /share/cairn-old, if that exists.
set -Eeu
trap 'echo "failed in line $LINENO: $BASH_COMMAND"; tail -n 40 /var/log/cairn/*; dmesg | tail -n 20' ERR
await() { for _ in $(seq 300); do if "$@"; then return; fi; sleep 0.3; done; return 1; }
not() { ! "$@"; }
step() { echo "$SECONDS s: $*"; }
each() { for driver in "${drivers[@]}"; do "$@"; done; }
is_at_least() { printf '%s\n%s\n' "$1" "$(uname -r)" | sort -CV; }
start() { cairn attach serve --threads 1 2>> /var/log/cairn/service.log & service=$!; }
stop() { kill "$service"; wait "$service"; }
put() { dd if=data of="/dev/cairn/$1-$driver" bs=64k oflag=direct status=none; }
has_data() { dd if="/dev/cairn/$1-$driver" bs=64k count=1 iflag=direct status=none | cmp - data; }
are_adopted() { [ "$(cairn volume attachments -o json | grep -c '"in_service": true')" = ${#drivers[@]} ]; }

attach_alone() {
  cairn volume create "old-$driver" 8M
  cairn volume create "vm-$driver" 32M
  cairn volume attach "vm-$driver" --driver "$driver" --migratable
  mkfs.ext4 -q -L "guest-$driver" "/dev/cairn/vm-$driver"
  cairn volume detach "vm-$driver"
  "$old" volume attach "old-$driver" --driver "$driver"
  put old
} > /dev/null

attach_guest() { cairn volume attach "vm-$driver" --driver "$driver" --migratable --persistent; }

is_left_alone() {
  local node
  node=$(readlink "/dev/cairn/vm-$driver")
  await test -L "/dev/cairn-guest/${node#/dev/}"
  udevadm info "$node" > properties
  grep -q "CAIRN_VOLUME=vm-$driver" properties
  not grep -E 'ID_FS_TYPE=.|by-label' properties
  udevadm info "$(readlink "/dev/cairn/old-$driver")" | not grep CAIRN_VOLUME
}

load() {
  until [ -e enough ]; do
    fio --name=load --filename="/dev/cairn/vm-$driver" --offset=1M --size=512k --rw=randwrite --direct=1 \
      --ioengine=libaio --iodepth=8 --rate_iops=40 --verify=crc32c --verify_state_save=0 --eta=never >> "fio-$driver"
  done &
  loaders+=($!)
}

# Runs a command while all guests write and verify, and prints their longest waits.
under_load() {
  rm -f enough fio-*
  loaders=()
  each load
  await test -s fio-nbd
  "$@"
  each has_data old
  touch enough
  for pid in "${loaders[@]}"; do wait "$pid"; done
  grep -E '^ +lat \(.*max' fio-*
}
restart() { stop; start; }
crash() { kill -KILL "$service"; wait "$service" || true; start; }

grow() {
  if [ "$driver" = nbd ] || is_at_least 6.16; then
    cairn volume resize "vm-$driver" 48M --wait > /dev/null
    [ "$(blockdev --getsize64 "/dev/cairn/vm-$driver")" = $((48 << 20)) ]
  else
    not cairn volume resize "vm-$driver" 48M --wait 2> said
    grep -q "keeps its old size" said
  fi
}

fence() {
  exec 3<> "/dev/cairn/old-$driver"
  cairn volume detach "old-$driver" --host guest --fence
  not dd if=data oflag=direct bs=64k status=none >&3
  exec 3>&-
  [ ! -L "/dev/cairn/old-$driver" ]
  put vm
}
detach() { cairn volume detach "vm-$driver"; }

# The servers announce loopback addresses, so this machine's loopback must lead outside.
echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet
ip address del 127.0.0.1/8 dev lo
ip route add 127.0.0.1/32 via 10.0.2.2
echo guest > /proc/sys/kernel/hostname
cp -r /share/etc /etc/cairn
rm /etc/cairn/host_id
cp /share/cairn* /usr/bin/
old=$(command -v cairn-old || echo cairn)
drivers=(nbd)
if is_at_least 6.5; then drivers+=(ublk); fi
cd /tmp
head -c 64K /dev/urandom > data

step supervisors
each attach_alone
step adoption
start
await are_adopted
each has_data old
step udev
install -D -m 644 -t /etc/udev/rules.d /share/61-cairn-guest.rules
udev-up
each attach_guest
each is_left_alone
step restart
under_load restart
step kill
under_load crash
dmesg | not grep "I/O error"
step resize
each grow
step fence
each fence

step reboot
cp -a /var/lib/cairn-attach saved
each detach
stop
rm -r /dev/cairn /var/lib/cairn-attach
mv saved /var/lib/cairn-attach
start
for driver in "${drivers[@]}"; do await test -e "/dev/cairn/vm-$driver"; done
each has_data vm
each detach
stop
[ -z "$(find /dev/cairn /var/lib/cairn-attach -type l -o -name '*.json')" ]
step works on Linux "$(uname -r)"
