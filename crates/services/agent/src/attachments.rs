//! The agent's part of `--host` and of the API: it runs `attach` and `detach` on its host.

use cairn_admin::attachments::{self, Action, Attachment};
use cairn_service::{Backoff, Duty, Handle, Local};
use std::convert::Infallible;
use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

const BACKOFF: Backoff = Backoff::fixed(Duration::from_secs(5));

/// Serves the requests for this host, also across outages and the upgrade of the cluster.
pub(crate) async fn run(local: &Local, command: &dyn Fn() -> io::Result<Command>) -> Infallible {
    let handle = Handle::attach(&local.client, &local.cluster);
    let host = cairn_client::cluster::host_name();
    let duty = Duty::new("attachments", "could not read the requests to attach volumes", BACKOFF).uninterruptible();
    duty.run(|| attachments::serve(&handle, &host, &duty, |action, volume| execute(command(), action, volume))).await
}

async fn execute(command: io::Result<Command>, action: Action, volume: String) -> Result<Option<Attachment>, String> {
    if std::env::var_os("CAIRN_SANDBOXED").is_some() {
        return Err("the sandbox of cairn-agent@ has no block devices; run cairn-ha-agent@ instead".to_owned());
    }
    let words: &[&str] = match action {
        Action::Attach => &["attach"],
        Action::AttachReadOnly => &["attach", "--read-only"],
        Action::Detach => &["detach"],
    };
    let command = command.map_err(|error| error.to_string())?;
    let mut command = tokio::process::Command::from(command);
    command.args(["--output=json", "volume"]).args(words).arg("--").arg(&volume).stdin(Stdio::null());
    let output = command.output().await.map_err(|error| format!("run cairn: {error}"))?;
    tracing::info!("volume {} {volume}: {}", words.join(" "), output.status);
    if output.status.success() {
        return Ok(serde_json::from_slice(&output.stdout).ok());
    }
    Err(failure_in(&output.stdout).unwrap_or_else(|| output.status.to_string()))
}

/// The message of the error that a command has printed as JSON.
fn failure_in(stdout: &[u8]) -> Option<String> {
    let outcome: serde_json::Value = serde_json::from_slice(stdout).ok()?;
    outcome["error"]["message"].as_str().map(str::to_owned)
}
