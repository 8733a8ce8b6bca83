//! Helpers for the tests of every crate: sizes and seeds that differ between the gate and the soak, skipping, and
//! reserved ports. See `docs/testing.md`.

use std::io::Write;
use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Environment variable that holds the seed of a soak run. Tests run at full size when it is set.
pub const SOAK_SEED: &str = "CAIRN_SOAK_SEED";
/// Environment variable that names the file to which skipped tests are appended.
pub const SKIP_LOG: &str = "CAIRN_SKIP_LOG";
/// Environment variable that names the directory of the quickstart cluster that tests may share.
pub const SHARED_CLUSTER: &str = "CAIRN_SHARED_CLUSTER";
/// Environment variable that names the file to which tests that start a cluster are appended.
pub const CLUSTER_LOG: &str = "CAIRN_CLUSTER_LOG";
/// Environment variable that holds the seconds after which any wait of a system test fails.
pub const WAIT_SECONDS: &str = "CAIRN_TEST_WAIT_SECONDS";

/// Below the default ports of `cairn quickstart` and below the kernel's ephemeral ports.
const PORTS: Range<u16> = 10_000..15_000;

/// True when tests run at full size.
pub fn is_soak() -> bool {
    std::env::var_os(SOAK_SEED).is_some()
}

/// Chooses a size: small in the gate, full in the soak.
pub fn size<T>(gate: T, soak: T) -> T {
    if is_soak() { soak } else { gate }
}

/// Chooses a seed: `fixed` in the gate, the seed of the run in the soak.
pub fn seed(fixed: u64) -> u64 {
    setting(SOAK_SEED).unwrap_or(fixed)
}

/// Reads a number from an environment variable, if it is set.
///
/// # Panics
/// If the variable holds something else.
pub fn setting(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")))
}

/// True with `CI=true`, where nothing may be skipped.
pub fn is_ci() -> bool {
    std::env::var_os("CI").is_some_and(|value| value == "true")
}

/// Records that the calling test cannot run on this machine. The caller then returns.
///
/// # Panics
/// With `CI=true`, so that a missing client cannot hide a test.
#[track_caller]
pub fn skip(why: &str) {
    assert!(!is_ci(), "this test cannot run, and CI=true forbids skipping it: {why}");
    eprintln!("skipped: {why}");
    append(SKIP_LOG, &format!("{}: {why}", std::thread::current().name().unwrap_or("a test")));
}

/// Records that the calling test starts servers of its own. The gate's budget limits the number of such tests.
pub fn count_own_cluster() {
    // Nextest runs each test in a process of its own, and names it on the command line.
    append(CLUSTER_LOG, &std::env::args().collect::<Vec<_>>().join(" "));
}

/// Appends a line to the file that an environment variable names, if it is set.
fn append(variable: &str, line: &str) {
    let Some(path) = std::env::var_os(variable) else { return };
    let file = std::fs::File::options().create(true).append(true).open(path);
    file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes())).expect("append to a list of tests");
}

/// Reserves one loopback TCP port. See [`reserve_ports`].
pub fn reserve_port() -> u16 {
    reserve_ports(1)
}

/// Reserves `count` consecutive loopback TCP ports until this process exits, and returns the first.
///
/// Nothing listens on them, and no other test in any process gets them, so a server can be stopped and started again
/// on the same port. Each reservation is an abstract Unix socket, which the kernel releases with the process.
///
/// # Panics
/// If no such range is free.
pub fn reserve_ports(count: u16) -> u16 {
    let starts = PORTS.len() as u32 - u32::from(count);
    // Processes start at different ports, so that a port is not reused just after its last owner has exited.
    let offset = std::process::id() % starts * 101;
    for step in 0..starts {
        let first = PORTS.start + ((offset + step) % starts) as u16;
        if let Some(reservations) = (first..first + count).map(try_reserve).collect::<Option<Vec<_>>>() {
            std::mem::forget(reservations);
            return first;
        }
    }
    panic!("no {count} consecutive ports are free in {PORTS:?}");
}

fn try_reserve(port: u16) -> Option<UnixDatagram> {
    let name = SocketAddr::from_abstract_name(format!("cairn-test-port-{port}")).ok()?;
    let reservation = UnixDatagram::bind_addr(&name).ok()?;
    // A program other than a test may be using the port.
    TcpListener::bind(("127.0.0.1", port)).ok()?;
    Some(reservation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn a_reserved_port_is_not_handed_out_again() {
        let first = reserve_ports(8);
        assert!((first..first + 8).all(|port| try_reserve(port).is_none()));
        assert!(!(first..first + 8).contains(&reserve_port()));
    }

    #[test]
    fn a_skipped_test_fails_only_in_ci() {
        const CHILD: &str = "CAIRN_TESTKIT_CHILD";
        if std::env::var_os(CHILD).is_some() {
            return skip("fio is not installed");
        }
        for (ci, passes) in [("true", false), ("false", true)] {
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.args(["a_skipped_test_fails_only_in_ci", "--nocapture"]);
            let output = child.env(CHILD, "1").env("CI", ci).env_remove(SKIP_LOG).output().unwrap();
            assert_eq!(output.status.success(), passes, "CI={ci}");
            assert!(String::from_utf8_lossy(&output.stderr).contains("fio is not installed"));
        }
    }
}
