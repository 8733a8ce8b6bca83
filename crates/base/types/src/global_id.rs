//! Ids that are unique across clusters.

use crate::ClusterId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The cluster in which a volume or snapshot was created, and its number there. Written `CLUSTER.NUMBER`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GlobalId {
    /// The cluster of origin.
    pub cluster: ClusterId,
    /// The number within it, never reused.
    pub id: u64,
}

impl GlobalId {
    /// Reads the written form.
    pub fn parse(text: &str) -> Option<Self> {
        let (cluster, id) = text.split_once('.')?;
        Some(Self { cluster: cluster.parse().ok()?, id: id.parse().ok()? })
    }
}

impl fmt::Display for GlobalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.cluster, self.id)
    }
}
