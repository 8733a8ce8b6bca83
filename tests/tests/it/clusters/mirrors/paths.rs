//! A mirrored volume as an iSCSI LUN and an NVMe namespace of both clusters.

use super::{Daemon, Frozen, Site, Sites, read};
use crate::nvme::linux::converse;
use crate::virtual_machine::find_program;
use cairn_nvme::initiator::{Error, Host, Options};
use cairn_nvme::proto::Status;
use cairn_tests::process::{self, HANGS, poll};
use std::net::Ipv4Addr;
use std::process::Command;

/// A host joins only the paths of one subsystem, so both clusters use this name.
const NQN: &str = "nqn.2014-08.org.example:mirror";

/// A gateway, and the name under which it exports a volume.
struct Path {
    gateway: Daemon,
    port: u16,
    name: String,
}

impl Path {
    fn start(site: &Site<'_>, protocol: &str, name: &str) -> Self {
        let port = cairn_testkit::reserve_port();
        Self {
            gateway: site.start(&format!("{protocol} serve --listen 127.0.0.1:{port}")),
            port,
            name: name.to_owned(),
        }
    }

    fn iscsi(site: &Site<'_>, volume: &str) -> Self {
        let iqn = site.done("iscsi create -n vm --no-chap");
        site.done(&format!("iscsi lun-add -t vm --volume {volume}"));
        site.done("iscsi start -t vm");
        Self::start(site, "iscsi", iqn.trim())
    }

    fn nvme(site: &Site<'_>, volume: &str) -> Self {
        site.done(&format!("nvme create {NQN} --no-secret --start"));
        site.done(&format!("nvme ns-add {NQN} {volume}"));
        Self::start(site, "nvme", NQN)
    }

    fn url(&self) -> String {
        format!("iscsi://127.0.0.1:{}/{}/1", self.port, self.name)
    }

    fn serial(&self) -> String {
        let inquire = || process::run(Command::new("iscsi-inq").args(["-e", "1", "-c", "128", &self.url()]), HANGS);
        poll("the gateway serves", HANGS, || Some(inquire()).filter(|it| it.code == 0)).stdout
    }

    fn connect(&self) -> Host {
        poll("the gateway has the namespace", HANGS, || {
            let mut host = Host::connect(&Options::new((Ipv4Addr::LOCALHOST, self.port).into(), NQN, 1)).ok()?;
            (host.namespaces().ok()? == [1]).then_some(host)
        })
    }
}

fn mirror(site: &Site<'_>, volume: &str) {
    site.done(&format!("volume create {volume} 32M --chunk-size 1M"));
    site.done(&format!("replication create {volume} --to quickstart2 --mode sync"));
}

#[test]
#[ignore = "soak"]
fn the_first_export_on_either_side_decides_the_sector_size_of_both() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    for site in [&a, &b] {
        site.done("iscsi create -n vm --no-chap");
        site.done(&format!("nvme create {NQN} --no-secret"));
    }
    for (volume, first, second) in [("one", &b, &a), ("two", &a, &b)] {
        mirror(&a, volume);
        first.done(&format!("iscsi lun-add -t vm --volume {volume} --sector-size 4096"));
        second.refused(&format!("iscsi lun-add -t vm --volume {volume} --sector-size 512"), "4096 in both clusters");
        assert_eq!(second.json(&format!("nvme ns-add {NQN} {volume}"))["namespaces"][0]["block_size"], 4096);
    }
    mirror(&a, "three");
    a.signal("bridge", libc::SIGTERM);
    b.refused("iscsi lun-add -t vm --volume three", "must agree to its first sector size");
}

#[test]
#[ignore = "soak"]
fn a_lun_has_the_same_identity_in_both_clusters_and_its_other_path_serves_after_a_switchover() {
    crate::needs!("iscsi-inq", "qemu-io");
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    mirror(&a, "vm");
    let on_a = Path::iscsi(&a, "vm");
    let on_b = Path::iscsi(&b, "vm");
    let serial = on_a.serial();
    let other = on_b.serial();
    assert!(serial.contains("Serial Number") && serial == other, "{serial} {other}");
    let io = |path: &Path, line: &str| {
        process::run(Command::new("qemu-io").args(["-f", "raw", "-c", line, &path.url()]), HANGS).must_succeed(line)
    };
    io(&on_a, "write -P 7 0 1M");
    for (from, to, path, pattern) in [(&a, &b, &on_b, 7), (&b, &a, &on_a, 8)] {
        from.wait_for_mirror("primary", "in-sync", true);
        from.done(&format!("replication switchover vm --to {}", to.name));
        to.wait_for_mirror("primary", "in-sync", true);
        io(path, &format!("read -P {pattern} 0 1M"));
        io(path, &format!("write -P {} 0 1M", pattern + 1));
    }

    // The former secondary must not pass for a path to the primary.
    a.wait_for_mirror("primary", "in-sync", true);
    a.done("replication delete vm");
    b.done("replication failover vm --force");
    let Path { gateway, name, .. } = on_b;
    poll("the gateway withholds it", HANGS, || read(&gateway.1).contains("its identity has changed").then_some(()));
    drop(gateway);
    assert_ne!(Path::start(&b, "iscsi", &name).serial(), serial);
}

#[test]
#[ignore = "soak"]
fn a_namespace_has_the_same_identity_in_both_clusters_and_only_its_primary_is_optimized() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    mirror(&a, "vm");
    let on_a = Path::nvme(&a, "vm");
    let on_b = Path::nvme(&b, "vm");
    let mut old = on_a.connect();
    let mut new = on_b.connect();
    let descriptors = old.identify(3, 1).expect("the NGUID and the UUID");
    assert!(descriptors.iter().any(|byte| *byte != 0) && descriptors == new.identify(3, 1).expect("identify"));
    let wait_for_state = |host: &mut Host, state: u8| {
        poll("the ANA state", HANGS, || (host.log(0x0c, 4096).expect("the ANA log")[32] == state).then_some(()));
    };
    wait_for_state(&mut old, 1);
    wait_for_state(&mut new, 2);
    let mut old_queue = old.io_queue().expect("a queue");
    let mut new_queue = new.io_queue().expect("a queue");
    poll("the primary takes a write", HANGS, || old_queue.write(1, 0, &[7; 4096]).ok());
    assert!(matches!(new_queue.read(1, 0, 4096), Err(Error::Status(Status::INTERNAL_PATH_ERROR))));

    a.wait_for_mirror("primary", "in-sync", true);
    a.done("replication switchover vm");
    wait_for_state(&mut old, 2);
    wait_for_state(&mut new, 1);
    assert_eq!(poll("the new primary serves", HANGS, || new_queue.read(1, 0, 4096).ok()), [7; 4096]);
    assert!(matches!(old_queue.read(1, 0, 4096), Err(Error::Status(Status::INTERNAL_PATH_ERROR))));
}

#[test]
#[ignore = "soak"]
fn a_mirror_and_reservations_exclude_each_other() {
    use cairn_nvme::proto::command::nvm::RESERVATION_REGISTER;
    const UNREGISTER: u32 = 1;
    let sites = Sites::start(2);
    let a = sites.site(1);
    a.done("volume create vm 32M --chunk-size 1M");
    let path = Path::nvme(&a, "vm");
    let mut host = path.connect();
    let mut queue = host.io_queue().expect("a queue");
    let register = || cairn_nvme::proto::Command::new(RESERVATION_REGISTER, 1);
    let keys = |current: u64, new: u64| [current.to_le_bytes(), new.to_le_bytes()].concat();
    poll("the key is registered", HANGS, || queue.call(register(), &keys(0, 7), 0).ok());
    let create = "replication create vm --to quickstart2 --mode sync";
    a.refused(create, "has reservations");
    a.refused("volume move vm --to quickstart2", "has reservations");

    queue.call(register().with(10, UNREGISTER), &keys(7, 0), 0).expect("unregister");
    a.done(create);
    poll("the primary takes a write", HANGS, || queue.write(1, 0, &[7; 4096]).ok());
    assert!(matches!(queue.call(register(), &keys(0, 7), 0), Err(Error::Status(Status::INVALID_FIELD))));
}

/// Expects `iscsi`, a list of `IQN@PORT`, `nvme`, a list of ports, and `nqn`. The settings are those of the guide.
const GUEST: &str = r#"
modprobe -a iscsi_tcp sd_mod scsi_dh_alua dm-multipath dm-service-time
udev-up; iscsid
for path in $iscsi; do
  node="iscsiadm -m node -T ${path%@*} -p 10.0.2.2:${path#*@}"
  $node -o new; $node --login
done
iscsi-disks 2; udevadm settle
printf '%s\n' 'defaults {' 'find_multipaths no' 'polling_interval 1' '}' 'devices {' 'device {' 'vendor "CAIRN"' \
  'product "Volume"' 'path_grouping_policy failover' 'detect_prio no' 'prio alua' 'failback immediate' \
  'no_path_retry queue' '}' '}' > /etc/multipath.conf
multipathd
until [ "$(multipath -ll | grep -c 'active ready running')" = 2 ]; do sleep 1; done
for port in $nvme; do
  await "nvme connect -t tcp -a 10.0.2.2 -s $port -n $nqn --keep-alive-tmo 10 --reconnect-delay 1"
done
await "[ -b $disk ] && [ -e /sys/block/nvme0c1n1 ]"
multipath -ll; nvme list-subsys $disk

head -c 1M /dev/urandom > /tmp/data
for device in /dev/dm-0 $disk; do dd if=/tmp/data of=$device bs=1M seek=16 oflag=direct status=none; done
count() {
  local file fields; writes=0
  for file in $1; do read -ra fields < $file; writes=$((writes + fields[4])); done
}
progress() {
  for files in /sys/block/dm-0/stat '/sys/block/nvme0c*n1/stat'; do
    count "$files"; await "count '$files'; [ \$writes -ge $((writes + 100)) ]"
  done
}
for event in switchover failover; do
  rm -f /tmp/stop
  fio --direct=1 --ioengine=libaio --iodepth=4 --rw=randwrite --size=16M --rate_iops=100 --time_based --runtime=1h \
    --verify=crc32c --verify_backlog=64 --verify_fatal=1 --trigger-file=/tmp/stop --output-format=terse \
    --eta=never --output=/tmp/fio --name=iSCSI --filename=/dev/dm-0 --name=NVMe --filename=$disk & fio=$!
  progress; step $event; progress; touch /tmp/stop; wait $fio
  awk -F';' '/^3;/ { print "'$event':", $3, "stalled for", ($39 > $80 ? $39 : $80) / 1e6, "s" }' /tmp/fio
  for device in /dev/dm-0 $disk; do
    dd if=$device bs=1M skip=16 count=1 iflag=direct status=none | cmp - /tmp/data
  done
done
"#;

#[test]
#[ignore = "soak"]
fn linux_follows_a_lun_and_a_namespace_through_a_switchover_and_a_failover() {
    crate::needs!("iscsi-inq");
    let Some(program) = find_program() else { return };
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    mirror(&a, "lun");
    mirror(&a, "namespace");
    let iscsi = [&a, &b].map(|it| Path::iscsi(it, "lun"));
    let nvme = [&a, &b].map(|it| Path::nvme(it, "namespace"));
    assert_eq!(iscsi[0].serial(), iscsi[1].serial());
    let luns = iscsi.each_ref().map(|it| format!("{}@{}", it.name, it.port)).join(" ");
    let script = format!("iscsi='{luns}' nvme='{} {}' nqn={NQN}{GUEST}", nvme[0].port, nvme[1].port);
    let wait_until_armed = |site: &Site<'_>| {
        let is_armed = |it: &serde_json::Value| it["role"] == "primary" && it["automatic_failover"] == true;
        poll("both are in sync", HANGS, || {
            site.json("replication list").as_array()?.iter().all(is_armed).then_some(())
        });
    };
    let gateways = [iscsi[1].gateway.0.id(), nvme[1].gateway.0.id()];
    let mut frozen = None;
    let act = |step: &str| {
        if step == "switchover" {
            wait_until_armed(&a);
            a.done("replication switchover lun namespace");
        } else {
            wait_until_armed(&b);
            frozen = Some(Frozen::new(&b, &gateways));
        }
    };
    eprintln!("{}", converse(&program, &a.root.join("share"), &script, &["switchover", "failover"], act));
    assert!(frozen.is_some());
    assert_eq!(a.column("replication list", "role"), ["primary"; 2]);
}
