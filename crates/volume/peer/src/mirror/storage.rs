//! Whether this cluster can write to its mirrored volumes, as its metadata and their holders tell.

use super::records::{PROGRESS, Pair, Progress, by_volume};
use crate::site::{Site, optional};
use cairn_env_real::clock::monotonic;
use cairn_mirror::STALL_GRACE;
use cairn_service::operation::Result;
use cairn_types::Instant;
use cairn_wire::mds::{ClusterHealth, CsState};
use std::collections::BTreeMap;

impl Site {
    /// The volumes that cannot be written now: fewer chunk servers answer than a write needs, or the holder is stuck
    /// while chunks are below their minimum. A slow or full cluster is not stalled.
    pub async fn stalled(&self, pairs: &[Pair]) -> Result<Vec<u64>> {
        let stat = cairn_records::hosts::stat(&self.local.client).await?;
        let mut stalled = Vec::new();
        let has_lost_servers = stat.cs.iter().any(|server| !server.state.serves() && server.state != CsState::Dropped);
        if !has_lost_servers || stat.health == ClusterHealth::Unknown {
            return Ok(stalled);
        }
        let serving = stat.cs.iter().filter(|server| server.state.serves()).count();
        let has_blocked_chunks = stat.chunks.blocked + stat.chunks.pending + stat.chunks.offline > 0;
        let progress = by_volume::<Progress>(&self.store, PROGRESS).await?;
        for pair in pairs {
            let Some(info) = optional(self.info(pair.volume()).await)? else { continue };
            let is_stuck = progress.get(&pair.volume).is_some_and(|progress| progress.is_stuck);
            if serving < usize::from(info.redundancy.minimum()) || (is_stuck && has_blocked_chunks) {
                stalled.push(pair.volume);
            }
        }
        Ok(stalled)
    }

    /// The same for one volume.
    pub async fn is_stalled(&self, pair: &Pair) -> Result<bool> {
        Ok(!self.stalled(std::slice::from_ref(pair)).await?.is_empty())
    }
}

/// The stalled volumes, and since when each is.
#[derive(Default)]
pub struct Stalls(BTreeMap<u64, Instant>);

impl Stalls {
    /// Takes the result of [`Site::stalled`]. Returns true if it differs from the last.
    pub fn note(&mut self, stalled: &[u64]) -> bool {
        let since = |volume: &u64| (*volume, self.0.get(volume).copied().unwrap_or_else(monotonic));
        let new = stalled.iter().map(since).collect();
        std::mem::replace(&mut self.0, new) != self.0
    }

    pub fn contains(&self, pair: &Pair) -> bool {
        self.0.contains_key(&pair.volume)
    }

    /// True when the stall has lasted longer than a restart of chunk servers should.
    pub fn is_lasting(&self, pair: &Pair) -> bool {
        self.0.get(&pair.volume).is_some_and(|since| monotonic().saturating_since(*since) >= STALL_GRACE)
    }
}
