//! The optional capacity quota. It refuses only new chunks of users: repair, jobs and replication continue.

use crate::nodes::fleet::Fleet;
use crate::nodes::sessions::Sessions;
use crate::tx::Tx;
use cairn_types::{ClientId, format_size};
use cairn_wire::mds::jobs::{AGENT_PURPOSE, BRIDGE_PURPOSE};
pub use cairn_wire::mds::parameters::CAPACITY_QUOTA as QUOTA;

/// The quota and the bytes that are left of it.
pub(crate) fn quota(tx: &Tx, fleet: &Fleet) -> Option<(u64, u64)> {
    let quota = Some(tx.config(QUOTA)).filter(|quota| *quota > 0)?;
    let in_use = fleet.servers.values().filter(|server| !server.dropped);
    Some((quota, in_use.fold(quota, |left, server| left.saturating_sub(server.stats.used))))
}

/// Why `client` gets no new chunk. Agents always do, because their jobs repair shards and free space, and so do
/// bridges, which bring data back in a failback or a resynchronization.
pub(crate) fn quota_refusal(tx: &Tx, sessions: &Sessions, fleet: &Fleet, client: ClientId) -> Option<String> {
    let (quota, left) = self::quota(tx, fleet)?;
    let purpose = sessions.get(&client).map(|session| session.purpose.as_str());
    (left == 0 && !matches!(purpose, Some(AGENT_PURPOSE | BRIDGE_PURPOSE)))
        .then(|| format!("the capacity quota of {} is used up; delete data, or raise {QUOTA}", format_size(quota)))
}
