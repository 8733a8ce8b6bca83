//! Tells whether a volume can lose the replicas of a server and keep the minimum of each chunk.

use crate::Meta;
use crate::redundancy::repair;
use crate::storage::keys;
use crate::volume::chunks;
use cairn_stdx::limit;
use cairn_types::{CsId, VolumeId};

/// The result of [`Meta::check_minimum`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MinimumCheck {
    /// No chunk would fall below its minimum.
    Kept,
    /// A chunk would fall below its minimum.
    Broken,
    /// None before this index would, and the rest is for another call.
    KeptBefore(u64),
}

impl Meta {
    /// True while a server is being removed from the replica sets of a volume, until its holder is told.
    pub fn is_excluding(&self, volume: VolumeId, cs: CsId) -> bool {
        self.tx.kv().contains(&keys::exclusion(volume, cs))
    }

    /// Examines the chunks of `volume` on `cs` from the index `from` on. The replicas on `leaving` do not count, nor do
    /// those on servers that are already being removed from the volume.
    pub fn check_minimum(&self, volume: VolumeId, cs: CsId, leaving: &[CsId], from: u64) -> MinimumCheck {
        let chunks_max = limit!(16_384, 3);
        let kv = self.tx.kv();
        let prefix = keys::one(keys::EXCLUSION, volume.0);
        let exclusions = kv.scan_prefix(&prefix, usize::MAX);
        let excluded: Vec<CsId> = exclusions.iter().map(|(key, _)| CsId(keys::number(key, 9) as u32)).collect();
        let remains = |other: &CsId| {
            let is_leaving = *other == cs || leaving.contains(other) || excluded.contains(other);
            !is_leaving && repair::standing(&self.fleet, *other).answers()
        };

        let end = keys::replica(cs, VolumeId(volume.0.saturating_add(1)), 0);
        let rows = kv.scan(&keys::replica(cs, volume, from), &end, chunks_max);
        let dropping = chunks::dropping(&self.tx, volume);
        let mut next = from;
        for (key, _) in &rows {
            let index = keys::number(key, 13);
            next = index + 1;
            let chunk = chunks::chunk(&self.tx, volume, index).expect("the index by server names chunks that exist");
            // The last current replica stays in any case.
            let would_leave = chunk.currents().any(|own| own == cs) && chunk.current() > 1;
            let is_short = chunk.currents().filter(remains).count() < usize::from(chunk.minimum);
            if would_leave && is_short && !dropping.contains(&index) {
                return MinimumCheck::Broken;
            }
        }
        if rows.len() == chunks_max { MinimumCheck::KeptBefore(next) } else { MinimumCheck::Kept }
    }
}
