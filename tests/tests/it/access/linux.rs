//! The rows of the table that need the kernel's NBD or ublk. The test's own executable runs them in a virtual machine.

use super::{Front, SELECTION, Sites, meet_first_bridge, run_table, selected};
use crate::csi::linux::{SERVERS, relay};
use cairn_tests::cluster::scratch;
use cairn_tests::process::{self, HANGS, poll};
use std::fs;
use std::path::Path;
use std::process::Command;

const TEST: &str = "access::linux::kernel_devices_keep_every_kind_of_volume_through_every_event";

#[test]
#[ignore = "soak"]
fn kernel_devices_keep_every_kind_of_volume_through_every_event() {
    if let Ok(servers) = std::env::var(SERVERS) {
        let (_relay, sites) = (relay(&servers), Sites::at(Path::new("/run/table")));
        let ask_for_bridges = || fs::write("/share/attached", "").expect("write a file");
        meet_first_bridge(&sites, &selected(&Front::WITH_KERNEL), ask_for_bridges);
        return run_table(&sites, &Front::WITH_KERNEL);
    }
    let Some(program) = crate::virtual_machine::find_program() else { return };
    let (scratch, limit) = (scratch(), 5 * HANGS);
    let share = scratch.path();
    let mut sites = Sites::start(share, &process::binary(), "127.0.0.1");
    fs::copy(process::binary(), share.join("cairn")).expect("copy cairn");
    fs::copy(std::env::current_exe().expect("this test"), share.join("test")).expect("copy the test");
    let commands = format!(
        "modprobe nbd; mkdir /run/table; cp -r /share/etc /run/table; cp /share/cairn /usr/bin; \
         {SERVERS}={} {SELECTION}={} CAIRN_DISCOVERY=off CAIRN_BIN=/usr/bin/cairn \
         /share/test --ignored --nocapture --exact {TEST} > /share/guest.log 2>&1 || tail -n 20 /var/log/cairn/*",
        sites.addresses.join(","),
        std::env::var(SELECTION).unwrap_or_default()
    );
    let mut command = Command::new(program);
    command.env("GUEST_SECONDS", limit.as_secs().to_string()).arg("--share").arg(share).arg("--").arg(commands);
    let outcome = std::thread::scope(|scope| {
        let guest = scope.spawn(|| process::run(&mut command, limit + HANGS));
        poll("the guest has devices", limit, || (share.join("attached").exists() || guest.is_finished()).then_some(()));
        sites.start_bridges();
        guest.join().expect("the guest has ended")
    });
    let log = fs::read_to_string(share.join("guest.log")).unwrap_or_default();
    eprintln!("{log}");
    assert!(log.contains("ok. 1 passed"), "{}", outcome.text());
}
