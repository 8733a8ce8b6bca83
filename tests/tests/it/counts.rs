//! The instructions and the copies of a request in the release, which `tests/counts/counts.py` counts with Valgrind.

use crate::readme::workspace;
use cairn_tests::cluster::scratch;
use cairn_tests::process;
use std::process::Command;
use std::time::Duration;

const BUILD_MAX: Duration = Duration::from_hours(3);
const COUNT_MAX: Duration = Duration::from_mins(40);

#[test]
#[ignore = "soak"]
fn a_request_stays_within_its_instructions_and_copies() {
    crate::needs!("valgrind", "python3");
    let target = workspace().join("target");
    let mut build = Command::new("cargo");
    build.args(["build", "--release", "--locked", "--package", "cairn"]).current_dir(workspace());
    // The release has neither the compiler script nor the build directory of `cargo xtask`.
    build.env_remove("RUSTC_WORKSPACE_WRAPPER").env("CARGO_TARGET_DIR", &target);
    process::run(&mut build, BUILD_MAX).must_succeed("the release's build");

    let cairn = target.join("release/cairn");
    let dir = scratch();
    let mut count = Command::new(&cairn);
    count.arg("quickstart").arg("--dir").arg(dir.path().join("cluster"));
    count.args(["--cs-size", "512M", "--mds-count", "1", "--no-mount", "--no-targets", "--no-s3", "--"]);
    count.args(["python3", "-B"]).arg(workspace().join("tests/counts/counts.py")).arg(&cairn);
    eprintln!("{}", process::run(&mut count, COUNT_MAX).must_succeed("the counts"));
}
