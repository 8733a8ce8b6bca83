//! The quickstart cluster shared by the system tests that break nothing. Nextest runs each test in its own process, so
//! the cluster has to be started outside them.

use crate::steps::Outcome;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Quickstart needs a port for each of its seven servers and one for NBD.
const PORT_COUNT: u16 = 16;

/// A running cluster. It stops when its standard input closes, so it cannot outlive this process.
pub struct SharedCluster {
    scratch: PathBuf,
    quickstart: Child,
}

impl SharedCluster {
    /// Starts a cluster of the executable `cairn` and waits until it serves.
    pub fn start(cairn: &Path) -> Result<Self, String> {
        let parent = crate::resources::scratch_dir();
        let mut builder = tempfile::Builder::new();
        // Some tests use the mount as another user.
        builder.prefix("cairn-test-shared-").permissions(PermissionsExt::from_mode(0o755));
        let scratch = builder.tempdir_in(&parent).map_err(|error| format!("{}: {error}", parent.display()))?.keep();
        let first_port = cairn_testkit::reserve_ports(PORT_COUNT).to_string();
        let mut command = Command::new(cairn);
        command
            .args(["quickstart", "--no-targets", "--no-s3", "--cs-size", "768M", "--first-port", &first_port, "--dir"])
            .arg(scratch.join("q"));
        command.env("CAIRN_METRICS_HISTORY", "off");
        command.args(["--", "sh", "-c", "echo ready; exec cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut quickstart = command.spawn().map_err(|error| format!("start {}: {error}", cairn.display()))?;
        let output = BufReader::new(quickstart.stdout.as_mut().expect("it is a pipe"));
        let is_ready = output.lines().map_while(Result::ok).any(|line| line == "ready");
        let cluster = Self { scratch, quickstart };
        if is_ready {
            return Ok(cluster);
        }
        cluster.stop(true)?;
        Err("the shared cluster did not start".to_owned())
    }

    pub fn dir(&self) -> PathBuf {
        self.scratch.join("q")
    }

    /// Stops the cluster and deletes it, except for its logs if `keep_logs` is set.
    pub fn stop(mut self, keep_logs: bool) -> Outcome {
        drop(self.quickstart.stdin.take());
        let status = self.quickstart.wait().map_err(|error| format!("wait for the shared cluster: {error}"))?;
        let logs = self.scratch.with_extension("logs");
        if (keep_logs || !status.success()) && std::fs::rename(self.dir().join("log"), &logs).is_ok() {
            eprintln!("the logs of the shared cluster are in {}", logs.display());
        }
        std::fs::remove_dir_all(&self.scratch)
            .map_err(|error| format!("delete {}: {error}", self.scratch.display()))?;
        if status.success() { Ok(()) } else { Err(format!("the shared cluster ended with {status}")) }
    }
}
