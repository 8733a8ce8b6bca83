//! Keeps the backups from before a recovery of the metadata for a while after its hold.
//!
//! The recovered cluster may lack what they have. Its first backup would otherwise replace that of the same day.

use crate::format::BackupId;
use cairn_admin::{Error, Result};
use cairn_records::disaster::{KEY, Recovery};
use cairn_service::{Record, Store};
use cairn_types::Timestamp;
use cairn_wire::envelope;
use std::time::Duration;

const GRACE: Duration = Duration::from_secs(30 * 86_400);

fn keeps(recovery: &Recovery, backup_time: Timestamp, now: Timestamp) -> bool {
    backup_time <= recovery.recovered_ns && now.saturating_since(recovery.resumed_ns.unwrap_or(now)) < GRACE
}

/// The value of [`KEY`] for a recovery at this time.
pub fn value(recovered_at: Timestamp) -> Vec<u8> {
    envelope::encode(Recovery::VERSION, &Recovery { recovered_ns: recovered_at, resumed_ns: None })
}

/// Takes those that must stay out of the `expired` backups. Call it only when expiry is allowed.
pub(crate) async fn spare(store: &Store, expired: &mut Vec<BackupId>, now: Timestamp) -> Result<()> {
    let Some(stored) = store.get::<Recovery>(KEY).await? else { return Ok(()) };
    if stored.value.resumed_ns.is_none() {
        let resumed = Recovery { resumed_ns: Some(now), ..stored.value };
        store.update(KEY, |_| Ok::<_, Error>(Some(resumed))).await?;
    }
    expired.retain(|backup| !keeps(&stored.value, backup.time_ns, now));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_backups_stay_for_thirty_days_after_a_hold_of_any_length() {
        let held: Recovery = envelope::decode(&value(Timestamp::from_nanos(100)), 1).unwrap();
        assert!(keeps(&held, Timestamp::from_nanos(100), Timestamp::EPOCH + 9 * GRACE));
        assert!(!keeps(&held, Timestamp::from_nanos(101), Timestamp::from_nanos(200)));
        let resumed: Recovery = serde_json::from_str(r#"{"recovered_ns":100,"resumed_ns":500}"#).unwrap();
        assert!(keeps(&resumed, Timestamp::from_nanos(100), Timestamp::from_nanos(499) + GRACE));
        assert!(!keeps(&resumed, Timestamp::from_nanos(100), Timestamp::from_nanos(500) + GRACE));
    }
}
