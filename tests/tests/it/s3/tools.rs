//! Common S3 clients against a gateway with and without TLS.

use super::*;
use cairn_tests::process::{have_tools, run};
use cairn_tests::tree;

#[test]
#[ignore = "soak"]
fn awscli_s3cmd_rclone_and_restic_work_unchanged() {
    if !have_tools(&["aws", "s3cmd", "rclone", "restic", "curl", "openssl"]) {
        return;
    }
    let cluster = Cluster::start_sized(8 * HANGS, "1G");
    let dir = cluster.beside("tools");
    tree::make(&dir.join("tree"), 60, 1).expect("make a tree");
    let mut command = cluster.command("bash");
    command.args(["-c", include_str!("tools.sh"), "tools.sh", &cairn_testkit::reserve_port().to_string()]);
    run(command.current_dir(&dir), 6 * HANGS).must_succeed("the clients");
}
