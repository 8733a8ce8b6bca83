//! The snapshots of directories that a mount or an NFS server reads. Format: `docs/formats/services.md`.

use cairn_service::Record;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The id of the mount follows it.
pub const MOUNTS: &str = "snapshot-readers/mounts/";

/// An ephemeral record that keeps these snapshots from their policies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountReads {
    /// Their ids.
    pub snapshots: BTreeSet<u64>,
}

impl Record for MountReads {}
