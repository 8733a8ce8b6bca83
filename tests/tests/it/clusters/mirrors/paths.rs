//! A mirrored volume as an iSCSI LUN and an NVMe namespace of both clusters.

use super::{Daemon, Site, Sites, read};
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
        let iqn = site.done("iscsi create -n vm");
        site.done(&format!("iscsi lun-add -t vm --volume {volume}"));
        site.done("iscsi start -t vm");
        Self::start(site, "iscsi", iqn.trim())
    }

    fn nvme(site: &Site<'_>, volume: &str) -> Self {
        site.done(&format!("nvme create {NQN} --start"));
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
fn a_lun_has_the_same_identity_in_both_clusters_and_its_other_path_serves_after_a_switchover() {
    crate::needs!("iscsi-inq", "qemu-io");
    let sites = Sites::start(2);
    let (a, b) = (sites.site(1), sites.site(2));
    mirror(&a, "vm");
    let (on_a, on_b) = (Path::iscsi(&a, "vm"), Path::iscsi(&b, "vm"));
    let (serial, other) = (on_a.serial(), on_b.serial());
    assert!(serial.contains("Serial Number") && serial == other, "{serial} {other}");
    let io = |path: &Path, line: &str| {
        process::run(Command::new("qemu-io").args(["-f", "raw", "-c", line, &path.url()]), HANGS).must_succeed(line)
    };
    io(&on_a, "write -P 7 0 1M");
    for (from, to, path, pattern) in [(&a, &b, &on_b, 7), (&b, &a, &on_a, 8)] {
        from.wait_for_mirror("primary", "in-sync", true);
        from.done("replication switchover vm");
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
    let (a, b) = (sites.site(1), sites.site(2));
    mirror(&a, "vm");
    let (on_a, on_b) = (Path::nvme(&a, "vm"), Path::nvme(&b, "vm"));
    let (mut old, mut new) = (on_a.connect(), on_b.connect());
    let descriptors = old.identify(3, 1).expect("the NGUID and the UUID");
    assert!(descriptors.iter().any(|byte| *byte != 0) && descriptors == new.identify(3, 1).expect("identify"));
    let wait_for_state = |host: &mut Host, state: u8| {
        poll("the ANA state", HANGS, || (host.log(0x0c, 4096).expect("the ANA log")[32] == state).then_some(()));
    };
    wait_for_state(&mut old, 1);
    wait_for_state(&mut new, 2);
    let (mut old_queue, mut new_queue) = (old.io_queue().expect("a queue"), new.io_queue().expect("a queue"));
    poll("the primary takes a write", HANGS, || old_queue.write(1, 0, &[7; 4096]).ok());
    assert!(matches!(new_queue.read(1, 0, 4096), Err(Error::Status(Status::INTERNAL_PATH_ERROR))));

    a.wait_for_mirror("primary", "in-sync", true);
    a.done("replication switchover vm");
    wait_for_state(&mut old, 2);
    wait_for_state(&mut new, 1);
    assert_eq!(poll("the new primary serves", HANGS, || new_queue.read(1, 0, 4096).ok()), [7; 4096]);
    assert!(matches!(old_queue.read(1, 0, 4096), Err(Error::Status(Status::INTERNAL_PATH_ERROR))));
}
