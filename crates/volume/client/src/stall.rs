//! Tells metadata servers that are stalled from those that are gone: the kernel of a stalled one still accepts
//! connections. A stalled disk or an overloaded host usually recovers, so a client waits for them.

use std::net::SocketAddr;
use std::time::Duration;

/// How long a client waits for stalled servers: as long as a call does.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(60);
/// How often it checks that they are still running.
pub(crate) const PROBE_EVERY: Duration = Duration::from_secs(5);
const PROBE_TIME_MAX: Duration = Duration::from_secs(1);

/// The end of the error when they have not recovered.
pub(crate) const HINT: &str = "; they are running but stalled: check their disks and the load of their hosts";

/// What the user reads when the wait begins.
pub(crate) fn notice() -> String {
    format!("the metadata servers are running but do not answer; waiting up to {} s", WAIT_MAX.as_secs())
}

/// True when more than half of `servers` accept a connection.
pub(crate) async fn majority_accepts(servers: Vec<SocketAddr>) -> bool {
    let mut probes = tokio::task::JoinSet::new();
    for addr in &servers {
        probes.spawn(tokio::time::timeout(PROBE_TIME_MAX, cairn_env_real::networks::connect(*addr)));
    }
    2 * probes.join_all().await.iter().filter(|probe| matches!(probe, Ok(Ok(_)))).count() > servers.len()
}
