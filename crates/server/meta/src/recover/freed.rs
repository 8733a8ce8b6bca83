//! Recognizes replicas of chunks that were freed before the backup, while their server was down. Their ids are below
//! the old state's next id, but are not in its chunk maps.
//!
//! That test fails for a state that was itself recovered, because chunks may be in use on servers that its recovery was
//! not given. Such a state keeps their possible ids in [`keys::UNSEEN`].
//!
//! It also fails for a backup that predates a recovery, which may have revived chunks. Their versions show that: each
//! recovery gives all chunks one new version, and keeps it in [`keys::RECOVERED`].

use super::{Claims, Listing, NO_STORE, Place, Problem, Recovery, Seen, version_after};
use crate::state::{Meta, decode_record};
use crate::storage::keys;
use crate::storage::record::{Chunk, Damage};
use crate::tx::Tx;
use cairn_types::{ChunkId, ChunkVersion, CsId};
use std::collections::{BTreeMap, BTreeSet};

/// What the old state knows of the history of chunks.
pub(super) struct Past {
    /// The first id that it had not given out.
    next_chunk: ChunkId,
    /// The version that its own recovery gave all chunks, or zero if it had none.
    recovered: ChunkVersion,
    /// The highest version of its chunks.
    highest: ChunkVersion,
    /// Blocks that replicas had lost.
    damaged: BTreeMap<(ChunkId, CsId), u32>,
    /// The ranges of chunk ids that may be in use without its knowledge, from the start to the exclusive end.
    unseen: BTreeMap<u64, u64>,
    /// Servers whose replicas it knew.
    known_servers: BTreeSet<CsId>,
    /// Servers that are given with a store it does not know.
    with_unknown_store: BTreeSet<CsId>,
}

impl Past {
    pub(super) fn of(old: &Meta) -> Self {
        let unseen = old.tx.kv().scan_table(keys::UNSEEN, usize::MAX);
        let chunks = old.tx.kv().scan_table(keys::CHUNK, usize::MAX);
        let versions = chunks.iter().map(|(_, chunk)| decode_record::<Chunk>(chunk).version);
        let block_of =
            |copy: &(ChunkId, CsId)| Some((*copy, old.tx.record::<Damage>(&keys::damaged(copy.1, copy.0))?.block));
        let known_servers = old.fleet.servers.iter().filter(|(_, server)| !server.dropped && server.store != NO_STORE);
        Self {
            next_chunk: ChunkId(old.tx.globals.next_chunk),
            recovered: old.tx.record(&[keys::RECOVERED]).unwrap_or_default(),
            highest: versions.max().unwrap_or_default(),
            damaged: old.upkeep.damaged.iter().filter_map(block_of).collect(),
            unseen: unseen.iter().map(|(key, end)| (keys::number(key, 1), decode_record(end))).collect(),
            known_servers: known_servers.map(|(cs, _)| *cs).collect(),
            with_unknown_store: BTreeSet::new(),
        }
    }

    /// The version that this recovery gives all chunks.
    pub(super) fn next_version(&self, listings: &[Listing]) -> ChunkVersion {
        let copies = listings.iter().flat_map(|listing| &listing.copies);
        let found = copies.flat_map(|copy| [copy.version, copy.set_version]);
        version_after(found.fold(self.recovered.max(self.highest), ChunkVersion::max))
    }

    /// A block that a replica had lost.
    pub(super) fn damaged(&self, chunk: ChunkId, cs: CsId) -> Option<u32> {
        self.damaged.get(&(chunk, cs)).copied()
    }

    pub(super) fn has_unknown_store(&self, cs: CsId) -> bool {
        self.with_unknown_store.contains(&cs)
    }

    pub(super) fn note_unknown_store(&mut self, cs: CsId) {
        self.with_unknown_store.insert(cs);
    }

    fn is_unseen(&self, chunk: ChunkId) -> bool {
        self.unseen.range(..=chunk.0).next_back().is_some_and(|(_, end)| chunk.0 < *end)
    }

    /// A chunk of the old state is on no server that was given: it may be on another one.
    pub(super) fn add_unseen(&mut self, chunk: ChunkId) {
        if !self.is_unseen(chunk) {
            self.unseen.insert(chunk.0, chunk.0.saturating_add(1));
        }
    }

    /// True when a chunk that the old state does not have at its place had been freed.
    fn has_freed(&self, chunk: ChunkId, seen: &[Seen<'_>]) -> bool {
        let is_of_strangers = seen.iter().all(|(cs, _)| self.has_unknown_store(*cs));
        chunk < self.next_chunk && !(is_of_strangers && self.is_unseen(chunk))
    }

    /// The id by which a chunk of the old state ranks against others at its position. Only a later allocation
    /// supersedes it, since it may have been written while a chunk with a higher id was unseen.
    pub(super) fn last_use(&self, old: &Chunk, claims: &Claims<'_>) -> ChunkId {
        let seen = claims.get(&old.id).map_or(&[][..], Vec::as_slice);
        let is_incomplete = |cs: CsId| seen.iter().any(|(other, copy)| *other == cs && !copy.whole);
        if old.currents().any(|cs| self.known_servers.contains(&cs) && !is_incomplete(cs)) {
            old.id.max(ChunkId(self.next_chunk.0.saturating_sub(1)))
        } else {
            old.id
        }
    }
}

/// True if the metadata were ever recovered. The cluster may then have chunk servers that they do not know.
pub(crate) fn was_recovered(tx: &Tx) -> bool {
    !tx.kv().scan_table(keys::UNSEEN, 1).is_empty()
}

impl Recovery<'_> {
    /// Excludes the replicas of freed chunks, and notes which ids the new state cannot account for.
    pub(super) fn leave_out_freed(&mut self, old: &BTreeMap<Place, Chunk>, places: &mut BTreeMap<Place, Claims<'_>>) {
        let recovered_since = is_recovered_since(old, places);
        self.report.shows_later_changes |= recovered_since;
        let later = version_after(self.past.recovered);
        for (place, claims) in places {
            let (volume, index) = *place;
            let known = old.get(place).map(|chunk| chunk.id);
            claims.retain(|chunk, seen| {
                let came_back = recovered_since && seen.iter().any(|(_, copy)| copy.version >= later);
                let freed = known != Some(*chunk) && !came_back && self.past.has_freed(*chunk, seen);
                if freed {
                    let servers = seen.iter().map(|(cs, _)| *cs).collect();
                    self.report.problems.push(Problem::Freed { volume, index, chunk: *chunk, servers });
                }
                !freed
            });
        }
        let complete_below = if recovered_since { 0 } else { self.past.next_chunk.0 };
        self.past.unseen.retain(|first, _| *first < complete_below);
        self.past.unseen.insert(complete_below, self.meta.tx.globals.next_chunk);
    }

    /// Keeps for the next recovery what this one could not see, and its version.
    pub(super) fn keep_unseen(&mut self) {
        self.meta.tx.put_record(&[keys::RECOVERED], &self.version);
        self.clear(keys::UNSEEN);
        for (first, end) in std::mem::take(&mut self.past.unseen) {
            self.meta.tx.put_record(&keys::one(keys::UNSEEN, first), &end);
        }
    }
}

/// True when the metadata were recovered after the old state was written, as the versions of its chunks show. That may
/// have brought back chunks which it takes for freed, and they were written since.
fn is_recovered_since(old: &BTreeMap<Place, Chunk>, places: &BTreeMap<Place, Claims<'_>>) -> bool {
    old.iter().any(|(place, chunk)| {
        let seen = places.get(place).and_then(|claims| claims.get(&chunk.id));
        seen.into_iter().flatten().any(|(_, copy)| copy.version >= version_after(chunk.version))
    })
}
