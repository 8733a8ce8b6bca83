//! The guard of exported volumes under its first name.

use cairn_admin::dependents::{self, Operation};
use cairn_admin::{Local, Result};
use cairn_wire::mds::VolumeInfo;

/// Refuses to delete a volume on which anything depends.
///
/// # Errors
/// As [`dependents::check`].
pub async fn refuse_exported(local: &Local, info: &VolumeInfo) -> Result<()> {
    dependents::check(local, info, Operation::Delete).await
}
