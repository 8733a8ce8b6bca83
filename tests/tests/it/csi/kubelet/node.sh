#!/bin/bash
# Makes the machine of `tests/guest` the Kubernetes node `worker1`, or that of the number in $1.
# /share has the kubelet, its kubeconfig and the images.
set -eu
[ -f /share/kubeconfig ] || { echo "$0 reconfigures its machine, so it runs only in the guest" >&2; exit 2; }
number=${1:-1}
name=worker$number
address=10.0.2.$((14 + number))
hostname "$name"
# All machines boot with the same addresses.
ip link set eth0 address "02:00:00:00:02:0$number"
ip address del 10.0.2.15/24 dev eth0
ip address add "$address/24" dev eth0
ip route add 10.0.0.0/8 via 10.0.2.2
# With random addresses, QEMU would translate a program again at each start.
echo 0 >/proc/sys/kernel/randomize_va_space
mount --make-rshared /
mount -t cgroup2 none /sys/fs/cgroup
modprobe -a overlay veth loop fuse nbd
mkdir -p /etc/cni/net.d /var/log
tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
touch /etc/hosts /etc/resolv.conf

cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.88.$((number - 1)).0/24", "routes": [{"dst": "0.0.0.0/0"}]}}
]}
END
cat >/etc/containerd/config.toml <<'END'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/tools:test"
disable_apparmor = true
stats_collect_period = 3600
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
END
# Only the test's network namespace reaches this machine, so the kubelet asks nobody who they are.
cat >/etc/kubelet.yaml <<'END'
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
tlsCertFile: /share/certs/apiserver.crt
tlsPrivateKeyFile: /share/certs/apiserver.key
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
runtimeRequestTimeout: 10m
cgroupDriver: cgroupfs
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
syncFrequency: 20s
END

# An emulated processor has no time to spare for collecting garbage, and its vector instructions are slow.
export GOGC=400 GODEBUG=cpu.all=off
cp /share/kubelet /usr/bin
containerd &>"/share/$name-containerd.log" &
until [ -S /run/containerd/containerd.sock ]; do sleep 1; done
for image in /share/{tools,cairn}.tar; do ctr --connect-timeout 10m -n k8s.io images import "$image"; done
exec kubelet --config /etc/kubelet.yaml --kubeconfig /share/kubeconfig --node-ip "$address" \
  --housekeeping-interval 1m &>"/share/$name-kubelet.log"
