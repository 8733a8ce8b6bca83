//! Linux's initiator, open-iscsi with multipathd, in a virtual machine.

use super::{Gateway, MUTUAL_SECRET, SECRET, cluster_without_gateway, export, iscsi, try_iscsi};
use crate::virtual_machine::find_program;
use cairn_tests::process::{self, HANGS, poll};

/// Expects `iqn`, `first`, `second`, `secret` and `mutual_secret`. Files in /share say how far each side is.
const GUEST: &str = r#"
set -e
modprobe -a iscsi_tcp sd_mod scsi_dh_alua dm-multipath dm-service-time
udev-up; iscsid
log_in() {
  local node="iscsiadm -m node -T $iqn -p 10.0.2.2:$1" pair
  $node -o new
  for pair in authmethod=CHAP chap_algs=$2 username=linux password=$secret username_in=array password_in=$mutual_secret; do
    $node -o update -n "node.session.auth.${pair%=*}" -v "${pair#*=}"
  done
  $node -o update -n 'node.conn[0].iscsi.HeaderDigest' -v CRC32C
  $node --login
}
log_in $second SHA256; disk=$(iscsi-disks); udevadm settle
mkfs.ext4 -q $disk; mount $disk /mnt
for i in $(seq 20); do head -c 300000 /dev/urandom > /mnt/$i; done; md5sum /mnt/[0-9]* > /tmp/sums
fstrim /mnt; umount /mnt; e2fsck -fn $disk; blockdev --flushbufs $disk
mount -o ro $disk /mnt; md5sum -c /tmp/sums > /dev/null; umount /mnt

printf '%s\n' 'defaults {' 'find_multipaths no' 'polling_interval 1' 'max_polling_interval 2' 'no_path_retry queue' \
  'path_grouping_policy group_by_prio' 'prio alua' 'failback immediate' '}' > /etc/multipath.conf
log_in $first MD5; iscsi-disks 2; udevadm settle; multipathd
paths() { multipath -ll | grep -c 'active ready running' || true; }
until [ "$(paths)" = 2 ]; do sleep 1; done
multipath -ll | tee /tmp/paths; grep -q prio=50 /tmp/paths; grep -q prio=10 /tmp/paths
for round in 0 1 2; do
  fio --name=v --filename=/dev/dm-0 --direct=1 --ioengine=libaio --iodepth=8 --rw=randwrite --bsrange=4k-64k --size=16M \
    --time_based --runtime=20 --verify=crc32c --verify_backlog=64 --verify_fatal=1 --randseed=$round \
    --output-format=terse --output=/tmp/fio & fio=$!
  ios() { awk '{ print $5 }' /sys/block/dm-0/stat; }
  before=$(ios); until [ $(ios) -gt $((before + 100)) ] || ! kill -0 $fio; do sleep 0.2; done
  touch /share/running-$round; wait $fio; [ -e /share/killed-$round ]
  awk -F';' '/^3;/ { print "stall of round '$round':", ($39 > $80 ? $39 : $80) / 1e6, "s" }' /tmp/fio
  touch /share/done-$round
  until [ -e /share/restarted-$round ] && [ "$(paths)" = 2 ]; do sleep 1; done
done
multipath -ll
"#;

#[test]
#[ignore = "soak"]
fn linux_formats_a_lun_and_verifies_it_through_kills_of_either_gateway() {
    let Some(program) = find_program() else { return };
    let mut cluster = cluster_without_gateway();
    let iqn = export(&cluster, "linux", "64M");
    let secrets = format!("{SECRET}\n{MUTUAL_SECRET}\n");
    try_iscsi(&cluster, "account-create -u linux --mutual-user array", &secrets).must_succeed("account-create");
    iscsi(&cluster, "set -t linux -u linux");
    let first = Gateway::start(&mut cluster);
    let second = Gateway::start(&mut cluster);
    let share = cluster.beside("share");
    std::fs::create_dir(&share).expect("make a directory");
    let ports = format!("first={} second={}", first.address.port(), second.address.port());
    let commands = format!("iqn={iqn} {ports} secret={SECRET} mutual_secret={MUTUAL_SECRET}{GUEST}");
    let mut command = std::process::Command::new(program);
    command.arg("--share").arg(&share).arg("--").arg(commands);
    std::thread::scope(|scope| {
        let guest = scope.spawn(move || process::run(&mut command, 3 * HANGS));
        let reached = |step: String| {
            poll(&step, 3 * HANGS, || (share.join(&step).exists() || guest.is_finished()).then_some(()));
        };
        let mark = |step: String| std::fs::write(share.join(step), "").expect("write a file");
        // The holder of the volume, then its successor, then the gateway that only forwards.
        for (round, victim) in [&first, &second, &second].into_iter().enumerate() {
            reached(format!("running-{round}"));
            cluster.kill(&victim.label);
            mark(format!("killed-{round}"));
            reached(format!("done-{round}"));
            victim.run(&mut cluster);
            mark(format!("restarted-{round}"));
        }
        eprintln!("{}", guest.join().expect("the guest has ended").must_succeed("the guest"));
    });
}
