#!/bin/bash
# Runs inside a virtual machine whose /dev/vdb is a vhost-user disk. Files in /share pace it with the test outside.
set -eux
await() { for _ in $(seq 600); do if "$@"; then return; fi; sleep 0.2; done; return 1; }
has_sectors() { [ "$(cat /sys/block/vdb/size)" = "$1" ]; }
has_requests() { read -r reads writes < /sys/block/vdb/inflight && [ $((reads + writes)) -gt 0 ]; }
# Writes and verifies until the server has been restarted.
load() {
  until [ -e "/share/restarted-$1" ]; do
    fio --name=load --directory=/mnt --size=4M --numjobs=2 --rw=randwrite --bsrange=4k-64k --direct=1 \
      --ioengine=libaio --iodepth=16 --verify=crc32c --verify_state_save=0 --output=/tmp/fio.log
    touch "/share/writing-$1"
  done
}

grep -q '^cairn-[0-9]' /sys/block/vdb/serial
[ -d /sys/block/vdb/mq/1 ]
mkfs.ext4 -q -b 4096 /dev/vdb
mount /dev/vdb /mnt
head -c 8M /dev/urandom | tee /mnt/kept | md5sum > /tmp/sum
load 1 &
await test -e /share/stalled
await has_requests
touch /share/waiting
wait $!
load 2
await has_sectors $((192 * 2048))
touch /share/grown
await has_sectors $((256 * 2048))
fstrim /mnt
umount /mnt
e2fsck -fn /dev/vdb
echo 3 > /proc/sys/vm/drop_caches
mount -o ro /dev/vdb /mnt
md5sum < /mnt/kept | cmp - /tmp/sum
umount /mnt
if dmesg | grep 'I/O error'; then exit 1; fi
