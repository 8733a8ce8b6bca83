#!/bin/bash
# Runs inside a virtual machine, with the executable and the files of a cluster outside in /share.
# The cases wait mostly for leases to expire, so they run at the same time, each with a volume and a directory.
set -Eeu
trap 'echo "${name:-}: failed in line $LINENO: $BASH_COMMAND" >&2' ERR
await() { for _ in $(seq 600); do if "$@"; then return; fi; sleep 0.5; done; return 1; }
not() { ! "$@"; }
fails_with() { if "${@:2}" 2> said || ! grep -q "$1" said; then cat said >&2; false; fi; }
step() { echo "$SECONDS s, $name: $*"; }
has_mib() { [ "$(blockdev --getsize64 "$1")" = $(($2 << 20)) ]; }
is_at_least() { printf '%s\n%s\n' "$1" "$(uname -r)" | sort -CV; }
pid_of() { pgrep -f "volume $1-device $id\$"; }
has_ended() { [ ! -e "/proc/$1" ]; }
has_requests() { grep -q '[1-9]' "/sys/block/${node#/dev/}/inflight"; }
put() { head -c 256K /dev/urandom | tee "mnt/$1" | md5sum | sed "s/-/$1/" >> sums; sync "mnt/$1"; }
load() {
  until [ -e enough ]; do
    fio --name=load --directory=mnt --size=1M --rw=randwrite --bsrange=4k-64k --direct=1 --ioengine=libaio \
      --iodepth=8 --rate_iops=8 --verify=crc32c --verify_state_save=0 --eta=never --output=fio.log
  done
}

# Creates and attaches the volume of a case.
begin() {
  name=$1-$driver device=/dev/cairn/$1-$driver
  mkdir -p "/tmp/$name/mnt"
  cd "/tmp/$name"
  cairn volume create "$name" 64M > /dev/null 2>&1
  cairn volume attach "$name" --driver "$driver" -o json > first
  grep -q "\"device\": \"$device\"" first
  id=$(sed -n 's,.*/by-id/\([^"]*\).*,\1,p' first)
  node=$(readlink "$device")
  [[ $node = /dev/$driver* && $(readlink "/dev/cairn/by-id/$id") = "$node" ]]
}
is_gone() { [[ ! -L $device && ! -L /dev/cairn/by-id/$id ]]; }
end_both_processes() {
  local server
  server=$(pid_of serve)
  kill "$(pid_of supervise)" "$server"
  await has_ended "$server"
}

mounted() {
  local loader server
  begin of
  cairn volume attach "$name" -o json | cmp - first
  fails_with "attached for writing" cairn volume attach "$name" --read-only
  { fails_with "has the device" cairn volume detach "$name"; } 3< "$device"
  [[ $driver != nbd || $(cat "/sys/block/${node#/dev/}/queue/io_timeout") = 5000 ]]
  mkfs.ext4 -q -b 4096 "$device"
  mount "$device" mnt
  put one
  fails_with "mounted" cairn volume detach "$name"
  cairn snapshot create "$name" one > /dev/null

  step resize
  load & loader=$!
  await test -e mnt/load.0.0
  cairn volume resize "$name" 96M > /dev/null
  if [ "$driver" = nbd ] || is_at_least 6.16; then
    await has_mib "$device" 96
    resize2fs "$device" > /dev/null 2>&1
  else
    await grep -q "keeps its old size" "/var/log/cairn/device-$id.log"
  fi
  step the server is killed
  server=$(pid_of serve)
  kill -STOP "$server"
  await has_requests
  kill -KILL "$server"
  put two
  step the server is restarted
  server=$(pid_of serve)
  kill "$server"
  await has_ended "$server"
  put three
  step both processes end
  end_both_processes
  cairn volume attach "$name" -o json | grep -q "\"kernel_device\": \"$node\""
  put four
  touch enough
  wait $loader
  fstrim mnt
  umount mnt
  dmesg | not grep -w "error.*${node#/dev/}"
  cairn volume detach "$name"
  cairn volume detach "$name"
  is_gone

  step read-only
  cairn volume attach "$name" --driver "$driver" --read-only > /dev/null
  has_mib "$device" 96
  [ "$(blockdev --getro "$device")" = 1 ]
  e2fsck -fn "$device" > /dev/null 2>&1
  mount -o ro "$device" mnt
  (cd mnt && md5sum --quiet -c ../sums)
  cairn volume detach "$name" --force
  fails_with "" dd if=mnt/one of=/dev/null iflag=direct
  umount mnt
  cairn volume attach "$name@one" --driver "$driver" > /dev/null
  has_mib "$device@one" 64
  cairn volume detach "$name@one"
  step works on Linux "$(uname -r)"
}

abandoned() {
  local server other reader
  begin lost
  step a device without processes is detached
  end_both_processes
  cairn volume detach "$name"
  is_gone

  step a forced detach ends the requests that wait
  cairn volume attach "$name" --driver "$driver" > /dev/null
  exec 3< "$device"
  end_both_processes
  dd of=/dev/null count=1 skip=9000 <&3 2> /dev/null & reader=$!
  exec 3<&-
  cairn volume detach "$name" --force
  is_gone
  await has_ended $reader

  step another client takes the volume
  cairn volume attach "$name" --driver "$driver" > /dev/null
  server=$(pid_of serve)
  kill -STOP "$server"
  cairn vhost serve "$name" --unix other.sock 2> other.log & other=$!
  await test -S other.sock
  kill $other
  wait $other
  kill -CONT "$server"
  await is_gone
  grep -q "another client has had the volume" "/var/log/cairn/device-$id.log"
  cairn volume attach "$name" --driver "$driver" > /dev/null
  dd if="$device" of=/dev/null bs=4k count=1 iflag=direct status=none
  cairn volume detach "$name"
  step works
}

# The driver answers, but its new devices cannot be opened, as in a container. From Linux 6.16 ublk is tried first.
unusable_ublk() {
  name=of-nbd
  mkdir /dev/ublkc{0..15}
  fails_with "open /dev/ublkc" cairn volume attach "$name" --driver ublk
  cairn volume attach "$name" > /dev/null
  [[ $(readlink "/dev/cairn/$name") = /dev/nbd* && -z $(ls /sys/class/ublk-char) ]]
  has_mib "/dev/cairn/$name" 96
  if is_at_least 6.16; then grep -q "gets an NBD device" /var/log/cairn/device-*.log; fi
  cairn volume detach "$name"
  rmdir /dev/ublkc{0..15}
  step NBD takes the place of ublk
}

through_the_agent() {
  cairn agent 2> /var/log/cairn/agent.log &
  await grep -q running /var/log/cairn/agent.log
  await cairn volume detach of-nbd --host guest
  touch /share/agent
  await test -e /share/done
  kill $!
}

# The servers announce loopback addresses, so this machine's loopback must lead outside.
echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet
ip address del 127.0.0.1/8 dev lo
ip route add 127.0.0.1/32 via 10.0.2.2
echo guest > /proc/sys/kernel/hostname
cp -r /share/etc /etc/cairn
rm /etc/cairn/host_id
cp /share/cairn /usr/bin/

drivers=(nbd)
if is_at_least 6.5; then drivers+=(ublk); fi
cases=()
for driver in "${drivers[@]}"; do
  mounted & cases+=($!)
  abandoned & cases+=($!)
done
status=0
for pid in "${cases[@]}"; do wait "$pid" || status=1; done
if [ $status != 0 ]; then
  tail -n 30 /var/log/cairn/* >&2
  dmesg | tail -n 40 >&2
  exit 1
fi
if is_at_least 6.5; then unusable_ublk; fi
through_the_agent
[ -z "$(find /dev/cairn -mindepth 1 ! -name by-id ! -name .state)" ]
