#!/bin/bash
# Run by mount_helper.rs in a private mount namespace, with a scratch directory as its argument.
set -Eeuo pipefail
export LC_ALL=C LIBMOUNT_UTAB=$1/utab
cd "$1"
dir=$PWD/m
mkdir m sbin
trap 'umount -l "$dir" "${dir%/m}/other" 2>/dev/null || true' EXIT
trap 'echo "failed at line $LINENO: $BASH_COMMAND" >&2' ERR

# This namespace's copies of other mounts would keep their servers from exiting.
findmnt -ln -t fuse.cairn,fuseblk.cairn -o TARGET | xargs -r -d '\n' -n 1 umount -lcin || true
cp -L "$(command -v mount.fuse)" sbin/mount.fuse
mount --bind sbin /sbin
for type in fuse fuseblk; do ln -s "$(command -v cairn)" "sbin/mount.$type.cairn"; done

fstab() { echo "$1 $dir $2 log=$PWD/log,$3 0 0" > fstab; }
mounted() { [ "$(grep -c " $dir " /proc/self/mounts)" = "$1" ]; }
flags() { [[ $(findmnt -n -o VFS-OPTIONS "$dir") == "$1",noatime ]]; }
fails() { # fails MESSAGE COMMAND...
  if "${@:2}" > output 2>&1; then return 1; fi
  grep -q -e "$1" output || { cat output >&2; return 1; }
}

# Each source form can be mounted twice. The attribute commands find the cluster through the mount.
each_source() {
  for line in 'cairn://quickstart fuse.cairn _netdev,nofail' 'cairn#quickstart fuse.cairn _netdev' \
    'cairn://quickstart fuse.cairn fsname=data' "$@"; do
    read -r source type options <<< "$line"
    fstab "$source" "$type" "nosuid,nodev,$options"
    mount -T fstab -a
    mount -T fstab -a
    mounted 1
    flags rw,nosuid,nodev
    env -u CAIRN_CLUSTER cairn set-attr m tier=0
    env -u CAIRN_CLUSTER cairn get-attr m | grep 'Cluster quickstart' > /dev/null
    umount m
  done
}
each_source 'vstorage://quickstart fuse.cairn _netdev'

fstab cairn://quickstart fuse.cairn allow-suid,allow-dev
mount -T fstab -a
flags rw
# A second mount fails if it asks for a restriction that the first lacks.
fails 'without .nosuid,nodev,noexec' mount -t fuse.cairn -o noexec,nosuid cairn://quickstart "$dir"
fails 'with .allow_other' mount -t fuse.cairn -o allow-suid,allow-dev,noallow_other cairn://quickstart "$dir"
umount m

# With allow-shared, a file that another mount writes can be opened for writing.
mkdir other
cairn mount other -o "log=$PWD/log"
exec 3> other/busy
echo first >&3
fstab cairn://quickstart fuse.cairn lease-wait=1
mount -T fstab -a 3>&-
fails 'resource busy' dd of=m/busy conv=notrunc count=0
umount m
fstab cairn://quickstart fuse.cairn allow-shared,local-locks
mount -T fstab -a 3>&-
echo forwarded >> m/busy
[ "$(xargs < other/busy)" = "first forwarded" ]
exec 3>&-
umount m other

# A subdirectory can be mounted twice, but not over another.
cairn directory create -p /helper/sub > /dev/null
fstab cairn://quickstart fuse.cairn subdir=helper/sub/
mount -T fstab -a
mount -T fstab -a
mounted 1
[ "$(findmnt -n -o SOURCE "$dir")" = cairn://quickstart/helper/sub ]
fails 'already a mount of the directory' mount -t fuse.cairn -o subdir=/helper cairn://quickstart "$dir"
umount m

# -f mounts nothing, and -s tolerates unknown options.
fstab cairn://quickstart fuse.cairn _netdev
timeout 60 mount -T fstab -fav
mounted 0
fstab cairn://quickstart fuse.cairn frobnicate,noexec
fails frobnicate mount -T fstab "$dir"
mount -T fstab -s "$dir"
fails 'cluster other is selected' cairn -c other get-attr m

# A remount changes the flags that are named and keeps the others.
: > fstab
mount -T fstab -o remount,ro "$dir"
flags ro,nosuid,nodev,noexec
fails 'Read-only file system' touch m/f
mount -T fstab -o remount,rw,exec "$dir"
flags rw,nosuid,nodev
exec 3> m/f
fails 'open for writing' mount -T fstab -o remount,ro "$dir"
exec 3>&-
cairn mount m -o remount,noexec,suid
flags rw,nodev,noexec
mounted 1
umount m
fails 'no cluster is mounted' cairn mount m -o remount,ro

# Commands find what async-metadata has deferred, and umount commits it, with its helper and without.
for type in fuse fuseblk; do ln -s "$(command -v cairn)" "sbin/umount.$type.cairn"; done
for flags in -c -i; do
  cairn mount m -o "async-metadata,log=$PWD/log"
  mkdir "m/new$flags"
  cairn set-attr "m/new$flags" quota-bytes=1G
  echo deferred > "m/new$flags/file"
  umount "$flags" "$dir"
  mounted 0
  cairn get-attr -p "/new$flags/file"
done
rm sbin/umount.fuse{,blk}.cairn

if [ ! -e /sys/fs/selinux/enforce ]; then
  fails 'needs SELinux' cairn mount m -o "log=$PWD/log,"'context="system_u:object_r:nfs_t:s0:c1,c2"'
  mounted 0
fi

# Without the link, mount.fuse runs cairn from the shell's default path.
mv sbin/mount.fuse.cairn sbin/cairn
rm sbin/mount.fuseblk.cairn
each_source 'cairn#quickstart fuse _netdev'
mount -T fstab "$dir"
mount -T fstab -o remount,ro "$dir"
flags ro,nosuid,nodev
umount m

# The dev and suid that mount.fuse adds have no effect.
fstab cairn://quickstart fuse.cairn defaults
mount -T fstab -a
flags rw,nosuid,nodev
umount m
fstab cairn://quickstart fuse.cairn allow-suid
mount -T fstab -a
flags rw,nodev
umount m
