#!/bin/bash
# Runs in a guest: writes to ext4 over iSCSI and NVMe/TCP while the test moves their portals.
# Arguments: ISCSI_ADDRESS IQN NVME_ADDRESS NQN
set -eEu
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2; dmesg | tail -n 60 >&2' ERR
ip route replace default via 10.0.2.2
modprobe -a scsi_dh_alua iscsi_tcp sd_mod nvme-tcp crc32c_generic
iscsid
iscsiadm -m node -o new -T "$2" -p "$1"
iscsiadm -m node -T "$2" -p "$1" --login
scsi=$(basename "$(iscsi-disks 1)")
nvme connect -t tcp -a "$3" -s 4420 -n "$4" --reconnect-delay 2
disks=("$scsi" nvme0n1)

write() {
  local count=0
  until [ -e /tmp/stop ]; do
    count=$((count + 1))
    echo "$count" >> "/mnt/$1/numbers"
    sync "/mnt/$1/numbers"
    echo "$count" >> "/tmp/$1.acknowledged"
    sleep 0.5
  done
}

wait_for_writes() {
  local disk goal
  for disk in "${disks[@]}"; do
    goal=$(($(wc -l < "/tmp/$disk.acknowledged") + 5))
    until grep -qx "$goal" "/tmp/$disk.acknowledged"; do
      kill -0 "${writers[$disk]}"
      sleep 1
    done
  done
}

# The high byte of a controller's id is its port.
identities() {
  sg_vpd --page=di_port "/dev/$scsi"
  echo "NVMe port $(($(cat /sys/class/nvme/nvme0/cntlid) >> 8))"
}

declare -A writers
for disk in "${disks[@]}"; do
  until [ -b "/dev/$disk" ]; do sleep 1; done
  mkfs.ext4 -q "/dev/$disk"
  mkdir "/mnt/$disk"
  mount "/dev/$disk" "/mnt/$disk"
  : > "/tmp/$disk.acknowledged"
  write "$disk" &
  writers[$disk]=$!
done
grep -x alua "/sys/block/$scsi/device/dh_state"
identities > /tmp/identities
wait_for_writes
for event in move kill cut; do
  : > "/share/$event"
  until [ -e "/share/$event.done" ]; do sleep 1; done
  wait_for_writes
  identities | diff /tmp/identities -
  echo "after the $event: $(grep '^active' "/sys/block/$scsi/device/access_state")"
done
touch /tmp/stop
for disk in "${disks[@]}"; do
  wait "${writers[$disk]}"
  umount "/mnt/$disk"
  echo 3 > /proc/sys/vm/drop_caches
  e2fsck -fn "/dev/$disk"
  mount -o ro "/dev/$disk" "/mnt/$disk"
  cmp "/mnt/$disk/numbers" "/tmp/$disk.acknowledged"
done
