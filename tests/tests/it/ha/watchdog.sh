#!/bin/bash
# Runs inside a virtual machine, and ends by resetting it. Arguments: the ports of the metadata server and of another
# listener on the outside.
set -eux
await() { for _ in $(seq 200); do if "$@"; then return; fi; sleep 0.5; done; cat /tmp/agent.log >&2; return 1; }
shows() { cairn ha status | grep -qw "$1"; }
is_filtered() { nft list tables | grep -q "bridge cairn_fence"; }
has_fired() { dmesg | grep -q "softdog: Triggered"; }
reaches() { timeout 3 bash -c "exec 3<>/dev/tcp/10.0.2.2/$1"; }
not() { ! "$@"; }

export CAIRN_CONFIG_DIR=/etc/cairn
dir=/etc/cairn/clusters/hand
mkdir -p $dir/ha/scripts
cp /share/cairn /usr/bin/
cp /share/auth_digest.key $dir
echo "10.0.2.2:$1" >$dir/bs.list
cat >$dir/ha/scripts/stubborn <<'END'
#!/bin/sh
[ "$1" != stop ] || [ ! -e /tmp/stuck ]
END
chmod 755 $dir/ha/scripts/stubborn
# This device only logs that it would reset the machine.
modprobe softdog soft_noboot=1
modprobe nf_tables
cairn ha join --name guest --watchdog --watchdog-device /dev/watchdog
cairn agent 2>/tmp/agent.log &
agent=$!
await shows up
cairn ha add stubborn --script stubborn --wait
reaches "$2"

touch /tmp/stuck
kill -STOP $agent
await is_filtered
not reaches "$2"
reaches "$1"
sleep 28
not has_fired
rm /tmp/stuck
await not is_filtered
reaches "$2"
sleep 28
not has_fired
kill -CONT $agent
echo netfilter >>/share/passed

cairn ha stop stubborn --wait
cairn ha start stubborn --wait
supervisor=$(grep -l "^PPid:.$agent$" /proc/[0-9]*/status | cut -d/ -f3)
kill -STOP "$supervisor"
await has_fired
kill -CONT "$supervisor"
echo device >>/share/passed

# A device that cannot be stopped is fed while nothing runs, and while no agent runs. Its feeder is locked in memory.
cairn ha stop stubborn --wait
await rmmod softdog
dmesg -C
modprobe softdog soft_noboot=1 nowayout=1
cairn ha start stubborn --wait
grep -q "^VmLck:.*[1-9]" "/proc/$supervisor/status"
cairn ha stop stubborn --wait
kill $agent
wait $agent
sleep 28
not has_fired
test -e "/proc/$supervisor/fd/0"
cairn agent 2>/tmp/agent.log &
agent=$!
await not test -e "/proc/$supervisor/fd/0"
await shows up
cairn ha start stubborn --wait
not has_fired

cairn ha set-config WATCHDOG_ACTION=reboot
cairn ha stop stubborn --wait
cairn ha start stubborn --wait
touch /tmp/stuck
echo reboot >>/share/passed
sync
kill -KILL $agent
await false || echo survived >>/share/passed
