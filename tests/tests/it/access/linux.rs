//! The rows of the table that need the kernel's NBD or ublk. Their front ends run in a virtual machine.

use super::{Front, Sites, meet_first_bridge, run_table, selected};
use crate::csi::linux::{SERVERS, relay};
use cairn_tests::cluster::scratch;
use cairn_tests::process::{self, HANGS};
use std::fs;
use std::path::Path;
use std::process::Command;

/// Set in the guest: the address of the test outside.
const OUTSIDE: &str = "CAIRN_TEST_OUTSIDE";
const TEST: &str = "access::linux::kernel_devices_keep_every_kind_of_volume_through_every_event";

#[test]
#[ignore = "soak"]
fn kernel_devices_keep_every_kind_of_volume_through_every_event() {
    if let Ok(servers) = std::env::var(SERVERS) {
        let _relay = relay(&servers);
        let sites = Sites::at(Path::new("/run/table"));
        return super::remote::serve(&sites, &std::env::var(OUTSIDE).expect("an address"));
    }
    let Some(program) = crate::virtual_machine::find_program() else { return };
    let scratch = scratch();
    let limit = 5 * HANGS;
    let share = scratch.path();
    let mut servers = Sites::start(share, &process::binary(), "127.0.0.1");
    fs::copy(process::binary(), share.join("cairn")).expect("copy cairn");
    fs::copy(std::env::current_exe().expect("this test"), share.join("test")).expect("copy the test");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
    listener.set_nonblocking(true).expect("set O_NONBLOCK");
    let commands = format!(
        "modprobe nbd; mkdir /run/table /share/log; cp -r /share/etc /run/table; cp /share/cairn /usr/bin; \
         mkdir -p /var/log; ln -s /share/log /var/log/cairn; \
         {SERVERS}={} {OUTSIDE}=10.0.2.2:{} CAIRN_DISCOVERY=off CAIRN_BIN=/usr/bin/cairn \
         /share/test --ignored --nocapture --exact {TEST}; tail -n 20 /share/log/*",
        servers.addresses.join(","),
        listener.local_addr().expect("an address").port()
    );
    let mut command = Command::new(program);
    command.env("GUEST_MEBIBYTES", "3072");
    command.env("GUEST_SECONDS", limit.as_secs().to_string()).arg("--share").arg(share).arg("--").arg(commands);
    std::thread::scope(|scope| {
        scope.spawn(|| command.status().expect("run the guest"));
        let sites = Sites { guest: Some(listener), ..Sites::at(share) };
        meet_first_bridge(&sites, &selected(&Front::WITH_KERNEL), || servers.start_bridges());
        // One row at a time: an emulated guest with all their servers can be too slow to keep its sessions.
        selected(&Front::WITH_KERNEL).into_iter().for_each(|front| run_table(&sites, &[front]));
    });
}
