//! What the new settings of a policy cost.

use crate::runner::{Cost, cost};
use crate::{Policy, count_expired};
use cairn_admin::destruction::Consent;
use cairn_admin::{Error, Local, Result};
use cairn_macros::boxed;
use cairn_service::Handle;

/// Checks `new`, which replaces `old` or is a new policy, and the consent to the snapshots and copies that it deletes.
/// Returns the number of those in this cluster.
#[boxed]
pub async fn check_change(local: &Local, old: Option<&Policy>, new: &Policy, consent: Consent) -> Result<u64> {
    let name = &new.name;
    let store = Handle::attach(&local.client, &local.cluster).store();
    if old.is_none() && crate::list(&store).await?.iter().any(|other| other.policy.name == *name) {
        return Err(Error::Exists(format!("policy `{name}` exists already")));
    }
    let Cost { expired: count, ended_copies } = cost(local, new).await?;
    let is_costly = match old {
        Some(old) if count > 0 => count > count_expired(local, old).await.unwrap_or(0),
        _ => count > 0,
    };
    let own = is_costly.then(|| format!("{count} existing snapshot(s)"));
    let action = match old {
        Some(old) if old.keep != new.keep => format!("keeping {} in place of {}", new.keep, old.keep),
        _ => format!("policy {name} with these settings"),
    };
    consent.check(action, own.into_iter().chain(ended_copies).chain(old.and_then(|old| loss_in_peer(old, new))))?;
    Ok(count)
}

/// The peer is not asked, so this is the most that it can lose.
fn loss_in_peer(old: &Policy, new: &Policy) -> Option<String> {
    let (before, after) = old.copy.as_ref().zip(new.copy.as_ref())?;
    let peer = before.peer.as_ref().filter(|_| before.peer == after.peer)?;
    match before.keep.surplus_over(&after.keep) {
        0 if old.time_zone == new.time_zone => None,
        0 => Some(format!("the older of two copies in cluster {peer} that then share a day, a week or a month")),
        count => Some(format!("up to {count} copies of each volume in cluster {peer}")),
    }
}
