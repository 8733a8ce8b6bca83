//! Linux's own NVMe/TCP host, in a virtual machine.

use super::{Gateway, cluster_without_gateways, export, run, wait_until_optimized};
use crate::virtual_machine::{find_program, guest};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

/// `step NAME` waits until the test has done its part. `await` repeats a condition until it holds. The loops use only
/// built-in commands, because starting processes would take most of an emulated processor.
const PRELUDE: &str = r#"
set -eu
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2; dmesg | tail -n 40 >&2' ERR
mkfifo /tmp/never; exec 9<> /tmp/never
await() {
  for _ in {1..600}; do if eval "$1"; then return; fi; read -rt 0.5 -u 9 || true; done
  echo "never: $1" >&2; false
}
step() { : > "/share/$1"; await "[ -e /share/$1.done ]"; }
modprobe -a nvme-tcp crc32c_generic
disk=/dev/nvme0n1
"#;

/// Runs a script in a guest, and `act` for each of its steps. Returns the script's output.
pub(crate) fn converse(
    program: &Path,
    share: &Path,
    script: &str,
    steps: &[&str],
    mut act: impl FnMut(&str),
) -> String {
    std::fs::create_dir_all(share).expect("make a directory");
    std::thread::scope(|scope| {
        let running = scope.spawn(|| guest(program, share, &format!("{PRELUDE}{script}")));
        for step in steps {
            poll(step, HANGS, || (share.join(step).exists() || running.is_finished()).then_some(()));
            if !running.is_finished() {
                act(step);
                std::fs::write(share.join(format!("{step}.done")), "").expect("write a file");
            }
        }
        running.join().expect("the guest has ended").must_succeed("the guest")
    })
}

const SINGLE_PATH: &str = r#"
nvme discover $portal | grep -F "$nqn"
nvme connect $portal -n $nqn --hdr-digest --data-digest --nr-io-queues 2 --keep-alive-tmo 30 --reconnect-delay 1
await "[ -b $disk ]"
[ "$(cat /sys/class/nvme/nvme0/queue_count)" = 3 ]
nvme smart-log $disk > /dev/null

head -c 4M /dev/urandom > /tmp/data
dd if=/tmp/data of=$disk bs=1M oflag=direct status=none
blkdiscard -f --offset 1M --length 1M $disk
nvme write-zeroes $disk --start-block 4096 --block-count 2047
dd if=/dev/zero of=/tmp/data bs=1M seek=1 count=2 conv=notrunc status=none
dd if=$disk bs=1M count=4 iflag=direct status=none | cmp - /tmp/data

mkfs.ext4 -q $disk; mount $disk /mnt
for i in {1..20}; do head -c 300000 /dev/urandom > /mnt/$i; done
md5sum /mnt/[0-9]* > /tmp/sums; fstrim /mnt; sync

nvme resv-register $disk -n 1 --nrkey 17 --rrega 0
nvme resv-acquire $disk -n 1 --crkey 17 --rtype 1 --racqa 0
if nvme resv-acquire $disk -n 1 --crkey 18 --rtype 1 --racqa 0; then false; fi

step grow
await '[ "$(blockdev --getsize64 $disk)" = $((96 << 20)) ]'
await '[ -b /dev/nvme0n2 ]'
[ "$(blockdev --getss --getro /dev/nvme0n2 | tr '\n' ' ')" = "4096 1 " ]

step restart
echo after > /mnt/after; umount /mnt
nvme resv-report $disk -n 1 --eds --numd 63 | tee /tmp/report
grep -Eq 'rtype +: 1' /tmp/report; grep -Eq 'rkey +: (0x)?11' /tmp/report
nvme resv-release $disk -n 1 --crkey 17 --rtype 1 --rrela 0
nvme reset /dev/nvme0
e2fsck -fn $disk; mount -o ro $disk /mnt; md5sum --quiet -c /tmp/sums; umount /mnt

step remove
await '[ ! -b /dev/nvme0n2 ]'
nvme disconnect -n $nqn
dmesg | grep nvme
"#;

#[test]
#[ignore = "soak"]
fn linux_formats_mounts_and_verifies_a_namespace() {
    let Some(program) = find_program() else { return };
    let mut cluster = cluster_without_gateways();
    let nqn = export(&cluster, "64M");
    run(&cluster, "nvme host-add disks nqn.2014-08.org.nvmexpress:uuid:6b1a3d9e-0000-4000-8000-000000000001");
    let gateway = Gateway::start(&mut cluster, "gateway");
    let script = format!("nqn={nqn} portal='-t tcp -a 10.0.2.2 -s {}'{SINGLE_PATH}", gateway.address.port());
    let share = cluster.beside("share");
    let act = |step: &str| match step {
        "grow" => {
            run(&cluster, "nvme ns-grow disks 1 96M");
            run(&cluster, "volume create other 8M");
            run(&cluster, "nvme ns-add disks other --block-size 4096 --read-only");
        }
        "restart" => {
            cluster.kill(gateway.label);
            gateway.restart(&mut cluster);
        }
        _ => drop(run(&cluster, "nvme ns-remove disks 2")),
    };
    eprintln!("{}", converse(&program, &share, &script, &["grow", "restart", "remove"], act));
}

/// The host is refused with wrong secrets, and authenticates both ways on one path and one way on the other.
/// Each round verifies with fio while a gateway is killed, until I/O has resumed and the gateway is back.
const MULTIPATH: &str = r#"
for port in $ports; do
  connect="nvme connect -t tcp -a 10.0.2.2 -s $port -n $nqn --keep-alive-tmo 30 --reconnect-delay 1"
  if [ $port = ${ports% *} ]; then
    if $connect; then false; fi
    if $connect --dhchap-secret $controller_secret; then false; fi
    if $connect --dhchap-secret $secret --dhchap-ctrl-secret $secret; then false; fi
    await '[ ! -e /sys/class/nvme/nvme0 ]'
    $connect --dhchap-secret $secret --dhchap-ctrl-secret $controller_secret
  else
    $connect --dhchap-secret $secret
  fi
done
dmesg | grep -i 'auth'
paths_are() {
  local file word words=
  for file in /sys/class/nvme/nvme[01]/state /sys/class/nvme/nvme[01]/nvme0c*n1/ana_state; do
    read -r word < $file && words+="$word "
  done 2> /dev/null
  [ "$words" = "live live $* " ]
}
count_writes() {
  local file fields; writes=0
  for file in /sys/block/nvme0c*n1/stat; do read -ra fields < $file; writes=$((writes + fields[4])); done
}
progress() { count_writes; await "count_writes; [ \$writes -ge $((writes + 150)) ]"; }
round() {
  await "paths_are $2"
  rm -f /tmp/stop
  fio --name=$1 --filename=$disk --direct=1 --ioengine=libaio --iodepth=8 --rw=randwrite --size=32M \
    --bssplit=4k/95:128k/5 --time_based --runtime=1h --verify=crc32c --verify_backlog=64 --verify_fatal=1 \
    --trigger-file=/tmp/stop --output-format=json --output=/share/$1.json &
  progress; step kill-$1; progress; step restart-$1
  await "paths_are $3"
  progress; touch /tmp/stop; wait $!
}
round first 'optimized non-optimized' 'non-optimized optimized'
round second 'non-optimized optimized' 'optimized non-optimized'
round forwarder 'optimized non-optimized' 'optimized non-optimized'
nvme disconnect -n $nqn
"#;

/// The longest I/O of a fio run that had no error.
fn longest_io(share: &Path, round: &str) -> Duration {
    let text = std::fs::read_to_string(share.join(format!("{round}.json"))).expect("fio's report");
    let report: Value = serde_json::from_str(&text[text.find('{').expect("JSON")..]).expect("JSON");
    let job = &report["jobs"][0];
    assert!(job["error"] == 0 && job["read"]["total_ios"].as_u64() > Some(0), "{job}");
    let longest = |direction: &str| job[direction]["lat_ns"]["max"].as_u64().expect("a latency");
    Duration::from_nanos(longest("read").max(longest("write")))
}

fn two_gateways(cluster: &mut Cluster, nqn: &str) -> [Gateway; 2] {
    let first = Gateway::start(cluster, "first");
    wait_until_optimized(&mut first.connect(nqn, 1).0);
    [first, Gateway::start(cluster, "second")]
}

#[test]
#[ignore = "soak"]
fn fio_verifies_over_native_multipath_while_either_gateway_is_killed() {
    let Some(program) = find_program() else { return };
    let mut cluster = cluster_without_gateways();
    let nqn = export(&cluster, "64M");
    let [first, second] = two_gateways(&mut cluster, &nqn);
    // A secret with a transform, as `nvme gen-dhchap-key --hmac 1` makes it.
    let secret = "DHHC-1:01:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:";
    let file = cluster.beside("secret");
    std::fs::write(&file, secret).expect("write a file");
    run(&cluster, &format!("nvme set-secret disks --secret-file {}", file.display()));
    let login = &run(&cluster, "nvme initiator disks")["logins"][0];
    let secrets = format!("secret={secret} controller_secret={}", login["controller_secret"]);
    let script = format!("nqn={nqn} {secrets} ports='{} {}'{MULTIPATH}", first.address.port(), second.address.port());
    let share = cluster.beside("share");
    let steps = ["kill-first", "restart-first", "kill-second", "restart-second", "kill-forwarder", "restart-forwarder"];
    let output = converse(&program, &share, &script, &steps, |step| {
        let gateway = if step.ends_with("first") { &first } else { &second };
        if step.starts_with("kill") { cluster.kill(gateway.label) } else { gateway.restart(&mut cluster) }
    });
    assert!(output.contains("ffdhe2048") && output.contains("controller authenticated"), "{output}");
    for round in ["first", "second", "forwarder"] {
        eprintln!("kill -9 of the {round} gateway: the longest I/O took {:.1?}", longest_io(&share, round));
    }
}
