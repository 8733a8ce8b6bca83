#!/bin/bash
# Runs inside a virtual machine. The test sets the server's port, the path of the export, and the size of the cluster.
: "${port:?}" "${path:?}" "${size_kib:?}"
set -Eu
export LC_ALL=C
trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2; touch /tmp/failed' ERR
attach() { mount -t nfs -o "vers=3,proto=tcp,port=$port,mountport=$port,mountproto=tcp,nolock" "10.0.2.2:$1" /mnt; }
detach() { cd / && umount /mnt; }
fails_with() { if "${@:2}" 2> /tmp/said || ! grep -q "$1" /tmp/said; then cat /tmp/said >&2; false; fi; }
shows() { local seen; seen=$("${@:2}"); [ "$seen" = "$1" ] || { echo "${*:2}: $seen, not $1" >&2; false; }; }
ann() { setpriv --reuid 1001 --regid 1001 --clear-groups "$@"; }
bob() { setpriv --reuid 1002 --regid 1002 --groups 1001 "$@"; }
step() { echo "$SECONDS s: $*"; }

modprobe nfsv3
attach "$path" && cd /mnt || exit 1
step a tree is unpacked while the server is killed
tar -xf /share/tree.tar
: > /share/unpacked
head -c 16M /dev/urandom | tee big | md5sum > /tmp/sum
detach
attach "$path" && cd /mnt || exit 1
(cd tree && md5sum --quiet -c /share/sums)
md5sum < big | cmp - /tmp/sum

step space
# The client rounds to its transfer size of 1 MiB.
[ $(($(df --output=size . | tail -n 1) - size_kib)) -lt 1024 ]
[ "$(df --output=size . | tail -n 1)" -ge "$size_kib" ]
is_counted() { [ "$(df --output=used . | tail -n 1)" -ge 16384 ]; }
# A small change of a chunk server's usage is committed only every 20 seconds.
deadline=$((SECONDS + 30))
until is_counted || ((SECONDS > deadline)); do sleep 1; done
is_counted

step a large directory
find large -type l -printf '%f\n' | sort | cmp - <(seq -f %0100g 1500)

step names and attributes
mkdir -m 1777 tmp
(set -C; echo new > tmp/exclusive)
[ $(($(date +%s) - $(stat -c %Y tmp/exclusive))) -lt 3600 ]
shows 644 stat -c %a tmp/exclusive
ln tmp/exclusive tmp/hard
ln -s exclusive tmp/soft
mkfifo tmp/pipe
mv tmp/hard tmp/moved
truncate -s 2 tmp/moved
shows ne cat tmp/soft
touch -d @1000000000.5 tmp/moved
shows '2 1000000000.5' stat -c '%h %.1Y' tmp/exclusive
{ rm tmp/moved tmp/exclusive; shows ne cat; } < tmp/soft
fails_with 'not empty' rmdir tmp
fails_with 'too long' touch "$(printf %0256d 0)"

step permissions
fails_with 'Permission denied' ann touch f
ann sh -c 'umask 077; echo mine > tmp/f'
shows '1001 1001 600' stat -c '%u %g %a' tmp/f
fails_with 'Permission denied' bob cat tmp/f
fails_with 'not permitted' bob chmod 666 tmp/f
fails_with 'not permitted' ann chown 0 tmp/f
fails_with 'not permitted' bob rm -f tmp/f
ann chmod 640 tmp/f
shows mine bob cat tmp/f
fails_with 'Permission denied' bob truncate -s 0 tmp/f
ann sh -c 'umask 777; echo written > tmp/unwritable'
shows written cat tmp/unwritable
chmod 1777 squashed
chmod 600 squashed/from-the-mount
detach

step root squash
attach "$path/squashed" && cd /mnt || exit 1
fails_with 'Permission denied' cat from-the-mount
echo anonymous > by-root
fails_with 'not permitted' chown 0 by-root
detach

step a read-only export, and none
attach "$path/fixed" && cd /mnt || exit 1
shows fixed cat from-the-mount
fails_with 'Read-only file system' touch f
detach
fails_with 'access denied' attach /
fails_with 'No such file' attach "$path/missing"

[ ! -e /tmp/failed ] || { dmesg | tail -n 20 >&2; exit 1; }
