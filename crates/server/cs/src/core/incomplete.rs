//! The replicas that are being rebuilt, and the checks that keep them from serving reads (I7).

use super::CHECKED_MAX;
use crate::blocks::{clear_blocks, empty_block_set, has_block, merge_runs, set_blocks};
use crate::tag::{ChunkTag, CopyState};
use cairn_stdx::planted;
use cairn_store::{ChunkInfo, Store};
use cairn_types::{ChunkId, ChunkVersion};
use cairn_wire::Effects;
use cairn_wire::cs::CsError;
use cairn_wire::data::{DataOp, DataRequest, DataStatus};
use cairn_wire::mds::{ChunkEntry, ChunkReport};
use std::collections::{BTreeMap, BTreeSet};

/// A replica that is being rebuilt; see [`CopyState::Rebuilding`].
#[derive(Clone, Debug)]
pub(super) struct IncompleteReplica {
    /// The version at which it was last complete; none if it began empty.
    pub base: Option<cairn_types::ChunkVersion>,
    /// The version at which this server joined the replica set.
    pub joined: cairn_types::ChunkVersion,
    /// Runs of blocks to fetch even if the source does not list them as changed.
    pub suspects: Vec<(u32, u32)>,
    /// Runs with unsettled writes of ended epochs. The next holder has reconciled them, unless it left this server out,
    /// so the next rebuild fetches them.
    pub in_doubt: Vec<(u32, u32)>,
    /// A bitmap of the blocks that were written or copied since this server joined the replica set.
    pub fresh: Vec<u64>,
    /// The fresh blocks that were declared lost and not written since.
    pub lost: BTreeSet<u32>,
}

impl IncompleteReplica {
    /// Called when a write of these blocks is submitted.
    pub(super) fn mark_fresh(&mut self, first: u32, count: u32) {
        set_blocks(&mut self.fresh, first, count);
        self.lost.extract_if(first..first + count, |_| true).for_each(drop);
    }

    /// Called when a write of these blocks has failed.
    pub(super) fn mark_stale(&mut self, first: u32, count: u32) {
        self.mark_fresh(first, count);
        clear_blocks(&mut self.fresh, first, count);
    }

    /// No source has this block. It counts as fresh, so that the rebuild can end.
    pub(super) fn mark_lost(&mut self, block: u32) {
        self.mark_fresh(block, 1);
        self.lost.insert(block);
    }

    /// Turns the lost blocks into suspects, so that they are fetched again. Returns false if there are none.
    pub(super) fn retry_lost(&mut self) -> bool {
        let lost = std::mem::take(&mut self.lost);
        let mut suspects = std::mem::take(&mut self.suspects);
        lost.iter().for_each(|block| clear_blocks(&mut self.fresh, *block, 1));
        suspects.extend(lost.iter().map(|block| (*block, 1)));
        self.suspects = merge_runs(suspects);
        !lost.is_empty()
    }

    /// Its tag as a member of the replica set of this entry.
    pub(super) fn tag(&self, entry: &ChunkEntry) -> Vec<u8> {
        let state = CopyState::Rebuilding { base: self.base, joined: self.joined };
        let suspects = merge_runs([self.suspects.as_slice(), &self.in_doubt].concat());
        ChunkTag { state, set_version: entry.version, replicas: entry.replicas.clone(), suspects }.encode()
    }
}

#[derive(Default)]
pub(super) struct IncompleteReplicas {
    replicas: BTreeMap<ChunkId, IncompleteReplica>,
}

impl IncompleteReplicas {
    /// Finds them by their tags in a store that has just opened. Returns the number of all its replicas.
    pub(super) fn load(&mut self, store: &Store, out: &mut Effects) -> u64 {
        let mut chunks = 0;
        for (chunk, info) in store.chunks() {
            chunks += 1;
            let tag = ChunkTag::decode(&info.tag).unwrap_or_else(|error| {
                // A replica with an unreadable tag serves nothing until it is rebuilt.
                out.log.push(format!("{chunk}: {error}; the replica is waiting to be rebuilt"));
                let state = CopyState::Rebuilding { base: None, joined: cairn_types::ChunkVersion(0) };
                ChunkTag { state, ..ChunkTag::whole() }
            });
            if let CopyState::Rebuilding { base, mut joined } = tag.state {
                if info.version < joined && !planted!("cs_half_begun_rebuild_goes_on") {
                    // A crash interrupted the preparation, so the tail may predate the rebuild. The repeated order
                    // starts it over.
                    joined = cairn_types::ChunkVersion(0);
                }
                // The tag stores suspects and in-doubt blocks in one list.
                let suspects = tag.suspects.clone();
                let in_doubt = tag.suspects;
                let fresh = empty_block_set(info.block_count);
                let lost = BTreeSet::new();
                let mut replica = IncompleteReplica { base, joined, suspects, in_doubt, fresh, lost };
                // These writes arrived after the rebuild began, since its start clears the tail.
                for entry in store.tail(info.volume).filter(|entry| entry.chunk == chunk) {
                    replica.mark_fresh(entry.first_block, entry.block_count);
                    if entry.given_up {
                        replica.mark_lost(entry.first_block);
                    }
                }
                self.replicas.insert(chunk, replica);
            }
        }
        chunks
    }

    pub(super) fn count(&self) -> usize {
        self.replicas.len()
    }

    pub(super) fn chunks(&self) -> impl Iterator<Item = &ChunkId> {
        self.replicas.keys()
    }

    pub(super) fn contains(&self, chunk: ChunkId) -> bool {
        self.replicas.contains_key(&chunk)
    }

    pub(super) fn get(&self, chunk: ChunkId) -> Option<&IncompleteReplica> {
        self.replicas.get(&chunk)
    }

    pub(super) fn get_mut(&mut self, chunk: ChunkId) -> Option<&mut IncompleteReplica> {
        self.replicas.get_mut(&chunk)
    }

    pub(super) fn insert(&mut self, chunk: ChunkId, replica: IncompleteReplica) {
        self.replicas.insert(chunk, replica);
    }

    pub(super) fn remove(&mut self, chunk: ChunkId) {
        self.replicas.remove(&chunk);
    }

    pub(super) fn check(&self) {
        for (chunk, replica) in self.replicas.iter().take(CHECKED_MAX) {
            for block in replica.lost.iter().take(CHECKED_MAX) {
                assert!(has_block(&replica.fresh, *block), "{chunk}: lost block {block} is still to be copied");
            }
        }
    }

    /// True during a rebuild. The tag shows its start at once, and this map only when the tag is durable.
    pub(super) fn is_incomplete(&self, chunk: ChunkId, info: &ChunkInfo) -> bool {
        self.replicas.contains_key(&chunk)
            || (ChunkTag::is_rebuilding(&info.tag) && !planted!("cs_rebuild_begins_when_durable"))
    }

    /// Version of a replica as other servers may rely on it: the base while it is being rebuilt.
    pub(super) fn trusted_version(&self, store: &Store, chunk: ChunkId, version: ChunkVersion) -> ChunkVersion {
        let is_incomplete = |info: &ChunkInfo| self.is_incomplete(chunk, info);
        match self.replicas.get(&chunk) {
            Some(replica) => replica.base.unwrap_or(ChunkVersion(0)),
            None if store.chunk(chunk).is_some_and(is_incomplete) => ChunkVersion(0),
            None => version,
        }
    }

    pub(super) fn validate_version(&self, store: &Store, chunk: ChunkId, version: ChunkVersion) -> Result<(), CsError> {
        let info = store.chunk(chunk).ok_or(CsError::NoSuchChunk(chunk))?;
        if self.is_incomplete(chunk, info) || info.version != version {
            let current = self.trusted_version(store, chunk, info.version);
            return Err(CsError::VersionMismatch { chunk, current });
        }
        Ok(())
    }

    /// Checks chunk, range and version. The error has the status and the detail of the reply.
    pub(super) fn validate_request(&self, store: &Store, request: &DataRequest) -> Result<(), (DataStatus, u64)> {
        let Some(info) = store.chunk(request.chunk) else { return Err((DataStatus::NoSuchChunk, 0)) };
        let end = request.first_block + request.block_count;
        if info.volume != request.volume || end > info.block_count {
            return Err((DataStatus::BadRequest, 0));
        }
        if info.version != request.version && !(request.op == DataOp::Read && planted!("cs_stale_copy_serves")) {
            let known =
                if request.op == DataOp::Read && self.is_incomplete(request.chunk, info) { 0 } else { info.version.0 };
            return Err((DataStatus::VersionMismatch, known));
        }
        if request.op == DataOp::Read && self.is_incomplete(request.chunk, info) {
            // A replica that is being rebuilt has the right version and not yet the right blocks.
            return Err((DataStatus::VersionMismatch, 0));
        }
        Ok(())
    }

    pub(super) fn chunk_report(&self, store: &Store, chunk: ChunkId) -> Option<ChunkReport> {
        let info = store.chunk(chunk)?;
        let version = self.trusted_version(store, chunk, info.version);
        Some(ChunkReport { chunk, version })
    }

    /// Unmarks a lost block if the store has kept its content, which it does when the checksum matches.
    pub(super) fn note_kept(&mut self, store: &Store, chunk: ChunkId, block: u32) {
        let Some(replica) = self.replicas.get_mut(&chunk).filter(|replica| replica.lost.contains(&block)) else {
            return;
        };
        // It was just changed, so that part of the index is in memory.
        if !store.is_given_up(chunk, block) {
            replica.lost.remove(&block);
        }
    }
}
