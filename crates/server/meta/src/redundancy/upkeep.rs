//! The indexes in memory that follow the records of chunks.

use crate::damage::DamageIndex;
use crate::monitor::census::Census;
use crate::redundancy::orders::OrderIndex;
use crate::redundancy::queue::QueueHeads;
use cairn_types::{ChunkId, CsId};
use std::collections::BTreeSet;

/// What repair needs to know about all chunks without reading them.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    /// Replicas with a damaged block that are current or may become so. Each serves its other blocks until it is
    /// replaced.
    pub damaged: BTreeSet<(ChunkId, CsId)>,
    pub damage: DamageIndex,
    /// Where the lists of the repair queue begin.
    pub queue_heads: QueueHeads,
    /// Where the orders to chunk servers are.
    pub orders: OrderIndex,
    pub census: Census,
    /// It mirrors [`crate::storage::keys::ARCHIVE`].
    pub archive: Option<crate::archive::Archive>,
}
