#!/bin/busybox sh
# shellcheck shell=sh
# The first process of a guest that migrates. It verifies /dev/vdb forever, and prints a line for each round.
/bin/busybox --install -s /bin
mount -t devtmpfs dev /dev
modprobe -a virtio_pci virtio_blk crc32c_generic ext4
mount -t ext4 -o ro /dev/vda /root
mount -t devtmpfs dev /root/dev
mount -t proc proc /root/proc
mount -t sysfs sys /root/sys
mount -t tmpfs tmp /root/tmp

# Only the device writes to these pages of the cache, so they reach the destination only through its dirty log.
cached() {
  exec 3< /dev/vdb
  head -c 8388608 /dev/urandom > /pattern && dd if=/pattern of=/dev/vdb bs=1M conv=fsync 2> /dev/null || return
  while echo 1 > /root/proc/sys/vm/drop_caches && head -c 8388608 /dev/vdb > /dev/null; do
    head -c 8388608 /dev/vdb | cmp - /pattern || return
    echo cache verified
  done
}

# These writes are never flushed. Each round has other data.
direct() {
  round=0
  while round=$((round + 1)); do
    chroot /root fio --name=load --filename=/dev/vdb --offset=16M --size=2M --numjobs=2 --offset_increment=2M --thread \
      --rw=randwrite --bs=16k --direct=1 --invalidate=0 --ioengine=libaio --iodepth=16 --loops=2 --output=/tmp/fio.log \
      --verify=pattern --verify_pattern="%o\"$round\"" --verify_fatal=1 --verify_state_save=0 || return
    echo writes verified
  done
}

(cached; echo FAILED) &
direct
echo FAILED
wait
