//! The console's pages of volumes, with `web/tests/volumes.js`, and its wording.

use super::{has_packages, web};
use crate::needs;
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS};
use std::process::Command;

#[test]
fn the_console_words_units_times_and_audit_events() {
    needs!("node");
    if has_packages() {
        let mut node = Command::new("node");
        node.arg("tests/wording.js").env("CAIRN", process::binary()).current_dir(web());
        process::run(&mut node, HANGS).must_succeed("wording.js");
    }
}

#[test]
#[ignore = "soak"]
fn volumes_are_changed_together_and_exported_from_the_console() {
    needs!("node", "chromium", "iscsi-readcapacity16");
    if !has_packages() {
        return;
    }
    let mut cluster = Cluster::start(HANGS);
    for protocol in ["iscsi", "nvme"] {
        let address = format!("127.0.0.1:{}", cairn_testkit::reserve_port());
        cluster.run_by_hand(protocol, &[protocol, "serve", "--listen", &address]);
        process::poll("the gateway listens", HANGS, || std::net::TcpStream::connect(&address).ok());
    }
    let token = std::fs::read_to_string(cluster.dir().join("etc/api-token")).expect("read quickstart's token");
    let mut node = cluster.command("node");
    node.arg("tests/volumes.js")
        .current_dir(web())
        .env("CHROMIUM", process::find_tool("chromium").expect("it was found above"))
        .env("CAIRN_API", Api::of(&cluster).url)
        .env("CAIRN_API_TOKEN", token.trim())
        .env("CAIRN_TEST_CS_PID", cluster.processes()["cs2"].to_string());
    process::die_with_test(&mut node, libc::SIGTERM);
    print!("{}", process::run(&mut node, HANGS).must_succeed("volumes.js"));
}
