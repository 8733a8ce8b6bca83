//! Signs of life on the link of an export. TCP does not notice a process that hangs, because its kernel still answers.

use cairn_env_real::runtime::sleep;
use std::time::Duration;

/// The number of a heartbeat, in both directions. No operation has it.
pub const ID: u64 = u64::MAX;
/// A side that has sent a heartbeat times out after this long without another, as a client of the cluster does.
pub const SILENCE_MAX: Duration = cairn_wire::mds::SESSION_TERM;
const PERIOD: Duration = Duration::from_secs(1);

/// Calls `send` now and periodically, until it returns false.
pub async fn beat(send: impl Fn() -> bool) {
    while send() {
        sleep(PERIOD).await;
    }
}
