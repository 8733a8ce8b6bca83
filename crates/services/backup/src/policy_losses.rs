//! What the new settings of a backup policy cost.

use crate::policies::{self, BackupPolicy, RetentionImpact};
use cairn_admin::destruction::Consent;
use cairn_admin::{Error, Local, Result};
use cairn_macros::boxed;

/// Checks `new`, which replaces `old` or is a new policy, and the consent to the backups that it dooms.
#[boxed]
pub async fn check_change(
    local: &Local,
    old: Option<&BackupPolicy>,
    new: &BackupPolicy,
    consent: Consent,
) -> Result<Option<RetentionImpact>> {
    if old.is_none() && policies::find(&crate::store(local), &new.name).await?.is_some() {
        return Err(Error::Exists(format!("backup policy `{}` exists already", new.name)));
    }
    let impact = policies::impact(local, new, false).await?;
    let doomed = impact.as_ref().and_then(|impact| match impact.expired {
        Some(0) => None,
        Some(count) => Some(format!("{count} existing backup(s), each after the next one of its volume")),
        None => Some(format!("backups that could not be counted ({})", impact.error.as_deref().unwrap_or_default())),
    });
    let action = match old {
        Some(old) if old.keep != new.keep => format!("keeping {} in place of {}", new.keep, old.keep),
        _ => format!("keeping {}", new.keep),
    };
    consent.check(action, doomed)?;
    Ok(impact)
}
