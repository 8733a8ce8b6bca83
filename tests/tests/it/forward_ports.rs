//! Gateways and mounts listen for each other within the range of ports that the operator has set.

use crate::mounting::MountPoint;
use crate::needs_fuse;
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, poll};
use std::fs::{self, File};
use std::io::Write;
use std::net::{Ipv4Addr, TcpStream};

fn listens(port: u16) -> bool {
    TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok()
}

fn serve(cluster: &mut Cluster, label: &str) -> NbdClient {
    let port = cairn_testkit::reserve_port();
    cluster.run_by_hand(label, &["nbd", "serve", "v", "--shared", "--listen", &format!("127.0.0.1:{port}")]);
    poll("the NBD server serves", HANGS, || NbdClient::connect(port, "v").ok())
}

#[test]
fn gateways_and_mounts_forward_within_the_range_of_the_cluster() {
    needs_fuse!();
    let mut cluster = Cluster::start(HANGS);
    let first = cairn_testkit::reserve_ports(4);
    let from = format!("gen.forward_port={first}");
    cluster.cairn(&["set-config", &from, "gen.forward_port_count=2"]).must_succeed("set the range");
    cluster.cairn(&["volume", "create", "v", "4M"]).must_succeed("create");
    let mut holder = serve(&mut cluster, "one");
    let mut other = serve(&mut cluster, "two");
    let mut found = [0; 4096];
    holder.write_at(&[7; 4096], 0).expect("write");
    other.read_at(&mut found, 0).expect("read");
    assert_eq!(found, [7; 4096]);
    assert_eq!([0, 1, 2].map(|nth| listens(first + nth)), [true, true, false]);

    let third = |own_ports: &str| {
        let mut command = cluster.command(process::binary());
        command.args(["nbd", "serve", "v", "--shared", "--listen", "127.0.0.1:0"]);
        process::run(command.env("CAIRN_FORWARD_PORTS", own_ports), HANGS)
    };
    third("").must_fail("the range is used up", 1, "widen the range with gen.forward_port_count");
    third(&first.to_string()).must_fail("its own port is in use", 1, &format!("{first} to {first}, are in use"));
    third("9-1").must_fail("not a range", 1, "CAIRN_FORWARD_PORTS is \"9-1\"");

    // The cluster's own mount has run since before the range was set.
    cluster.cairn(&["set-config", "gen.forward_port_count=4"]).must_succeed("widen the range");
    let second = MountPoint(cluster.beside("second"));
    fs::create_dir(&second.0).expect("make a mount point");
    cluster.run_by_hand("second", &["mount", "--foreground", second.0.to_str().expect("UTF-8")]);
    poll("it is mounted", HANGS, || process::is_mounted(&second.0).then_some(()));
    let mut writer = File::create(cluster.mount().join("shared")).expect("create");
    writer.write_all(b"forwarded").expect("write");
    // Otherwise the next tick packs the file, and it is read without forwarding.
    writer.sync_all().expect("fsync");
    assert_eq!(fs::read(second.0.join("shared")).expect("read beside the writer"), b"forwarded");
    assert_eq!([2, 3].map(|nth| listens(first + nth)), [true, true]);
}
