#!/bin/sh
# The part of the transfer driver that runs on a hypervisor. The front-end sends it through ssh for each command.
set -eu
PATH=$PATH:/usr/sbin:/sbin

fail() {
  echo "$*" >&2
  exit 1
}

# Statuses 15 and 21 mean that the session exists already, and that there is nothing to act on.
iscsi() {
  sudo -n iscsiadm "$@" >/dev/null || case $? in 15 | 21) ;; *) return 1 ;; esac
}

# Prints the identifier of the LUN of target $1, which is the same on all hosts and paths.
lun_id() {
  for path in /dev/disk/by-path/ip-*-iscsi-"$1"-lun-1; do
    if [ -e "$path" ]; then
      sed -n 's/^naa\.//p' "/sys/block/$(basename "$(readlink -f "$path")")/device/wwid"
      return
    fi
  done
}

# Prints the name of the multipath map of target $1, if it has one.
multipath_map() {
  map=/dev/disk/by-id/dm-uuid-mpath-3$(lun_id "$1")
  if [ -e "$map" ]; then cat "/sys/block/$(basename "$(readlink -f "$map")")/dm/name"; fi
}

initiator() {
  names=$(sudo -n cat /etc/iscsi/initiatorname.iscsi)
  echo "$names" | sed -n 's/^InitiatorName=//p'
}

# link_disk DEVICE LINK
link_disk() {
  mkdir -p "$(dirname "$2")"
  ln -sfn "$1" "$2"
}

# attach IQN LINK single|multipath PORTAL...
attach() {
  iqn=$1 link=$2 paths=$3 connected=
  shift 3
  for portal; do
    sudo -n iscsiadm -m node -T "$iqn" -p "$portal" >/dev/null 2>&1 || iscsi -m node -T "$iqn" -p "$portal" -o new
    # OpenNebula does not prepare the disks of a powered-off machine again after its host has rebooted.
    iscsi -m node -T "$iqn" -p "$portal" -o update -n node.startup -v automatic
    if iscsi -m node -T "$iqn" -p "$portal" --login; then
      connected=yes
      [ "$paths" = multipath ] || break
    elif [ "$paths" = single ]; then
      iscsi -m node -T "$iqn" -p "$portal" -o delete
    fi
  done
  [ -n "$connected" ] || fail "cannot log in to $iqn"
  prefix=wwn-0x
  [ "$paths" = single ] || prefix=dm-uuid-mpath-3
  for _ in $(seq 300); do
    device=/dev/disk/by-id/$prefix$(lun_id "$iqn")
    if [ -e "$device" ]; then
      link_disk "$device" "$link"
      return
    fi
    sleep 0.1
  done
  fail "no device of $iqn appeared as /dev/disk/by-id/$prefix*"
}

# detach IQN [LINK]
detach() {
  map=$(multipath_map "$1")
  [ -z "$map" ] || sudo -n multipath -f "$map"
  iscsi -m node -T "$1" --logout
  iscsi -m node -T "$1" -o delete
  [ $# -lt 2 ] || rm -f "$2"
}

rescan() {
  iscsi -m node -T "$1" --rescan
  map=$(multipath_map "$1")
  [ -z "$map" ] || sudo -n multipathd resize map "$map" >/dev/null
}

# Standard input is this script, which no command may consume.
case $1 in
  initiator | attach | detach | rescan | link_disk) "$@" ;;
  unlink_disk) rm -f "$2" ;;
  name) uname -n ;;
  freeze | thaw) timeout 60 virsh --connect qemu:///system "domfs$1" "$2" ;;
  domains) timeout 60 virsh --connect qemu:///system list --uuid --name ;;
  *) fail "unknown command $1" ;;
esac </dev/null
