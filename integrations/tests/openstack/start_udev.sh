#!/bin/bash
# Installs the rules of a compute node in the machine of `hypervisors.sh`, for the host $1 and its device $2. What
# virsh is asked to change goes to /run/virsh.
set -eu
[ -d "/run/$1/etc/clusters" ] || { echo "$0 runs only in the guest" >&2; exit 2; }
here=$(dirname "$0")
compute=$here/../../openstack/cairn_cinder/compute
mkdir -p /etc/udev/rules.d /usr/local/sbin
cp "$compute"/*.rules "$here"/../../../packaging/udev/*.rules /etc/udev/rules.d/
cp "$compute/cairn-grow-disk" "$here/virsh" /usr/local/sbin/
echo "ENV{CAIRN_ATTACH_DIR}=\"/run/$1\", ENV{DISK}=\"$2\"" >/etc/udev/rules.d/00-test.rules
cat >/usr/bin/systemd-run <<'END'
#!/bin/sh
shift
PATH=/usr/local/sbin:/sbin:/bin "$@" >>/run/virsh 2>&1
END
chmod +x /usr/bin/systemd-run
/lib/systemd/systemd-udevd --daemon --resolve-names=never >&2
