//! Keeps the backups from before a recovery of the metadata for a while after its hold.
//!
//! The recovered cluster may lack what they have. Its first backup would otherwise replace that of the same day.

use crate::format::BackupId;
use cairn_admin::{Error, Result};
use cairn_service::{Record, Store};
use cairn_wire::envelope;
use serde::{Deserialize, Serialize};

/// The key that `metadata recover` writes.
pub const KEY: &str = "backup-log/recovery";
const GRACE_NS: u64 = 30 * 86_400 * 1_000_000_000;

/// The last recovery of the metadata.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Recovery {
    recovered_ns: u64,
    /// When a retention first had something to delete after the hold.
    resumed_ns: Option<u64>,
}

impl Record for Recovery {}

impl Recovery {
    fn keeps(&self, backup_ns: u64, now_ns: u64) -> bool {
        backup_ns <= self.recovered_ns && now_ns.saturating_sub(self.resumed_ns.unwrap_or(now_ns)) < GRACE_NS
    }
}

/// The value of [`KEY`] for a recovery at this time.
pub fn value(recovered_ns: u64) -> Vec<u8> {
    envelope::encode(Recovery::VERSION, &Recovery { recovered_ns, resumed_ns: None })
}

/// Takes those that must stay out of the `expired` backups. Call it only when expiry is allowed.
pub(crate) async fn spare(store: &Store, expired: &mut Vec<BackupId>, now_ns: u64) -> Result<()> {
    let Some(stored) = store.get::<Recovery>(KEY).await? else { return Ok(()) };
    if stored.value.resumed_ns.is_none() {
        let resumed = Recovery { resumed_ns: Some(now_ns), ..stored.value };
        store.update(KEY, |_| Ok::<_, Error>(Some(resumed))).await?;
    }
    expired.retain(|backup| !stored.value.keeps(backup.time_ns, now_ns));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_backups_stay_for_thirty_days_after_a_hold_of_any_length() {
        let held: Recovery = envelope::decode(&value(100), 1).unwrap();
        assert!(held.keeps(100, 9 * GRACE_NS));
        assert!(!held.keeps(101, 200));
        let resumed: Recovery = serde_json::from_str(r#"{"recovered_ns":100,"resumed_ns":500}"#).unwrap();
        assert!(resumed.keeps(100, 499 + GRACE_NS));
        assert!(!resumed.keeps(100, 500 + GRACE_NS));
    }
}
