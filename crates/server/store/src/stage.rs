//! Stages changes before they enter a group.
//!
//! A change is *staged* until its index leaves are in memory, and then *queued*; `write` forms groups from the queue.
//! Changes of one chunk keep their order. An exclusive change (a deletion or a new version) waits for earlier ones and
//! blocks later ones.

use crate::api::{Placement, REQUEST_BLOCKS_MAX, StoreError, StoreOutput, StoreReply, StoreRequest};
use crate::chunks::{ChunkInfo, NOT_CACHED};
use crate::compaction::pace::HeldAnswer;
use crate::engine::{AwaitingFlush, Engine, Waiter};
use crate::layout::group::Stamp;
use crate::layout::superblock::LABEL_BYTES;
use crate::layout::{CHUNK_BLOCKS_MAX, LEAF_BLOCKS, SLOT, TAG_BYTES_MAX, VERSION_MAX, leaves_of};
use crate::write::LARGE_BLOCKS;
use cairn_env::Checksums;
use cairn_env::{Buf, DiskError};
use cairn_types::{ChunkId, ChunkVersion, Epoch, Reserve, VolumeId};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

pub(crate) enum Change {
    Write { stamp: Stamp, checksums: Checksums, data: Buf },
    Unmap { stamp: Stamp },
    GiveUp { stamp: Stamp, checksum: u64 },
    Create(Box<ChunkInfo>),
    Delete,
    SetVersion(ChunkVersion),
    SetTag(Vec<u8>),
    ForgetTail,
    Fence(VolumeId, Epoch),
    Forget(VolumeId),
    SetLabel([u8; LABEL_BYTES]),
}

/// A change on its way to the log.
pub(crate) struct Mutation {
    id: u64,
    pub token: u64,
    pub change: Change,
    pub chunk: ChunkId,
    pub first: u32,
    pub count: u32,
    /// Blocks already in groups.
    pub formed: u32,
    /// Leaves pinned, once acquired.
    pub leaves: Range<u32>,
    /// Leaves of the range that are not pinned: they could not be loaded, or are not needed.
    missing: Vec<u32>,
    acquired: bool,
    waiting: u32,
    pub error: Option<StoreError>,
    durable: bool,
    pub copied: bool,
    /// A write that needs no leaves, because its entries become deltas.
    pub is_deferred: bool,
    pub reserve: Reserve,
    pub placement: Placement,
}

impl Mutation {
    pub(crate) fn is_delete(&self) -> bool {
        matches!(self.change, Change::Delete)
    }

    pub(crate) fn is_exclusive(&self) -> bool {
        matches!(self.change, Change::Delete | Change::SetVersion(_))
    }

    /// Takes no space for data: may use the part of the reserve that writes may not.
    pub(crate) fn is_privileged(&self) -> bool {
        !matches!(self.change, Change::Write { .. } | Change::GiveUp { .. } | Change::Create(_))
    }

    /// Leaves that change with `blocks` blocks from `first` on, or with a new version.
    pub(crate) fn leaves_changed(&self, first: u32, blocks: u32) -> u64 {
        if matches!(self.change, Change::SetVersion(_)) {
            // `missing` is a subset of `leaves`, without duplicates.
            return (self.leaves.len() - self.missing.len()) as u64;
        }
        leaves_of(first, blocks).filter(|number| !self.missing.contains(number)).count() as u64
    }

    fn concerns_chunk(&self) -> bool {
        !matches!(self.change, Change::Fence(..) | Change::Forget(_) | Change::SetLabel(_))
    }
}

impl Engine {
    /// Takes a request that changes something.
    pub(crate) fn submit_change(&mut self, token: u64, request: StoreRequest, out: &mut StoreOutput) {
        let mutation = match self.mutation(token, request) {
            Ok(mutation) => mutation,
            Err(error) => {
                out.done.push((token, Err(error)));
                return;
            }
        };
        if let Change::Fence(volume, epoch) = mutation.change {
            let current = self.state.volumes.fence(volume);
            if epoch < current {
                out.done.push((token, Err(StoreError::StaleEpoch { volume, requested: epoch, current })));
                return;
            }
            // From now on no write of a lower epoch enters the log, even one that waits for a leaf (I5).
            self.state.volumes.raise_fence(volume, epoch);
        }
        if !mutation.is_privileged() {
            self.sweep.resume();
        }
        if !mutation.concerns_chunk() {
            self.fifo.push_back(mutation);
            return;
        }
        let chunk = mutation.chunk;
        if matches!(mutation.change, Change::Create(_)) && !self.staged.contains_key(&chunk) {
            if self.state.chunks.get(chunk).is_some() || !self.creating.insert(chunk) {
                out.done.push((token, Err(StoreError::Exists { chunk })));
            } else {
                self.fifo.push_back(mutation);
            }
            return;
        }
        let held = self.staged.contains_key(&chunk);
        let left = if held { Some(mutation) } else { self.queue_at_once(mutation) };
        if let Some(mutation) = left {
            self.staged.entry(chunk).or_default().push_back(mutation);
            self.pump_chunk(chunk, out);
        }
    }

    /// The fast path, for a chunk that is not blocked and needs no leaf read. Otherwise it returns the mutation.
    fn queue_at_once(&mut self, mut mutation: Mutation) -> Option<Mutation> {
        let may_defer = self.defers_to_cached_leaves();
        let Some(mut owner) = self.state.chunks.get_mut(mutation.chunk) else { return Some(mutation) };
        let end = mutation.first.checked_add(mutation.count);
        if mutation.is_exclusive() || owner.open().exclusive || end.is_none_or(|end| end > owner.info.block_count) {
            return Some(mutation);
        }
        let mut range = leaves_of(mutation.first, mutation.count);
        let is_cached = range.clone().all(|number| owner.open().leaves[number as usize].cached != NOT_CACHED);
        if may_defer || !is_cached {
            if self.try_defer(&mut mutation) {
                range = 0..0;
            } else if !is_cached {
                return Some(mutation);
            }
            owner = self.state.chunks.get_mut(mutation.chunk).expect("looked up above");
        }
        let leaves = &owner.open().leaves[range.start as usize..range.end as usize];
        for leaf in leaves {
            self.state.cache.pin(leaf.cached, 1);
        }
        self.leaf_hits += leaves.len() as u64;
        mutation.leaves = range;
        owner.open_mut().inflight += 1;
        mutation.acquired = true;
        self.fifo.push_back(mutation);
        None
    }

    fn mutation(&mut self, token: u64, request: StoreRequest) -> Result<Mutation, StoreError> {
        let invalid = |what| Err(StoreError::Invalid { what });
        let mut mutation = Mutation {
            id: self.next_mutation,
            token,
            change: Change::Delete,
            chunk: ChunkId(0),
            first: 0,
            count: 0,
            formed: 0,
            leaves: 0..0,
            missing: Vec::new(),
            acquired: false,
            waiting: 0,
            error: None,
            durable: true,
            copied: false,
            is_deferred: false,
            reserve: Reserve::None,
            placement: Placement::Log,
        };
        self.next_mutation += 1;
        match request {
            StoreRequest::Reserved(reserve, request) => {
                return Ok(Mutation { reserve, ..self.mutation(token, *request)? });
            }
            StoreRequest::Placed(placement, request) => {
                return Ok(Mutation { placement, ..self.mutation(token, *request)? });
            }
            StoreRequest::Write { chunk, version, epoch, sequence, first_block, checksums, data, durable, copied } => {
                let count = checksums.len();
                if count == 0 || count > REQUEST_BLOCKS_MAX as usize || data.len() != count * SLOT {
                    return invalid("a write has 1 to 256 blocks and a checksum for each");
                }
                if version.0 > VERSION_MAX {
                    return invalid("version beyond 24 bits");
                }
                if count >= LARGE_BLOCKS as usize {
                    mutation.placement = Placement::LongRuns;
                }
                let data = if data.is_aligned() { data } else { Buf::copy_from(&data) };
                mutation.chunk = chunk;
                mutation.first = first_block;
                mutation.count = count as u32;
                mutation.change = Change::Write { stamp: Stamp { version, epoch, sequence }, checksums, data };
                mutation.durable = durable;
                mutation.copied = copied;
            }
            StoreRequest::Unmap { chunk, version, epoch, sequence, first_block, block_count, durable, copied } => {
                if block_count == 0 || version.0 > VERSION_MAX {
                    return invalid("an unmap has at least one block and a version of 24 bits");
                }
                mutation.chunk = chunk;
                mutation.first = first_block;
                mutation.count = block_count;
                mutation.change = Change::Unmap { stamp: Stamp { version, epoch, sequence } };
                mutation.durable = durable;
                mutation.copied = copied;
            }
            StoreRequest::GiveUp { chunk, version, epoch, sequence, block, checksum } => {
                if version.0 > VERSION_MAX {
                    return invalid("version beyond 24 bits");
                }
                mutation.chunk = chunk;
                mutation.first = block;
                mutation.count = 1;
                mutation.change = Change::GiveUp { stamp: Stamp { version, epoch, sequence }, checksum };
                mutation.durable = false;
            }
            StoreRequest::CreateChunk { chunk, volume, layer, index, block_count, version, tag } => {
                if block_count == 0 || block_count > CHUNK_BLOCKS_MAX {
                    return invalid("a chunk has 1 to 65536 blocks");
                }
                if version.0 > VERSION_MAX || tag.len() > TAG_BYTES_MAX {
                    return invalid("a version has 24 bits, a tag 512 bytes");
                }
                let info = ChunkInfo { volume, layer, index, version, block_count, mapped_blocks: 0, tag };
                mutation.chunk = chunk;
                mutation.change = Change::Create(Box::new(info));
            }
            StoreRequest::DeleteChunk { chunk } => mutation.chunk = chunk,
            StoreRequest::SetVersion { chunk, version } => {
                if version.0 > VERSION_MAX {
                    return invalid("version beyond 24 bits");
                }
                mutation.chunk = chunk;
                mutation.change = Change::SetVersion(version);
            }
            StoreRequest::SetTag { chunk, tag } => {
                if tag.len() > TAG_BYTES_MAX {
                    return invalid("a tag has at most 512 bytes");
                }
                mutation.chunk = chunk;
                mutation.change = Change::SetTag(tag);
            }
            StoreRequest::ForgetTail { chunk } => {
                mutation.chunk = chunk;
                mutation.change = Change::ForgetTail;
            }
            StoreRequest::Fence { volume, epoch } => mutation.change = Change::Fence(volume, epoch),
            StoreRequest::SetLabel { label } => mutation.change = Change::SetLabel(label),
            StoreRequest::ForgetVolume { volume } => {
                if self.state.chunks.of_volume(volume).next().is_some() {
                    return invalid("a volume with chunks cannot be forgotten");
                }
                mutation.change = Change::Forget(volume);
            }
            _ => unreachable!("only requests that change something come here"),
        }
        Ok(mutation)
    }

    /// Moves staged mutations of `chunk` on as far as they can go.
    pub(crate) fn pump_chunk(&mut self, chunk: ChunkId, out: &mut StoreOutput) {
        let Some(mut queue) = self.staged.remove(&chunk) else { return };
        loop {
            self.acquire_in_order(chunk, &mut queue, out);
            let mut failed = false;
            while let Some(front) = queue.front() {
                let ready = if front.acquired { front.waiting == 0 } else { front.error.is_some() };
                if !ready {
                    break;
                }
                let mutation = queue.pop_front().expect("looked at above");
                if mutation.error.is_some() {
                    failed = true;
                    self.finish(mutation, 0, out);
                } else if mutation.is_delete() {
                    let owner = self.state.chunks.get(chunk).expect("acquired mutations keep their chunk");
                    self.deletions.add(mutation, owner.info.mapped_blocks, &mut self.fifo);
                } else {
                    self.fifo.push_back(mutation);
                }
            }
            // A mutation that failed may have held back the next one.
            if !failed {
                break;
            }
        }
        if !queue.is_empty() {
            self.staged.insert(chunk, queue);
        }
    }

    fn acquire_in_order(&mut self, chunk: ChunkId, queue: &mut VecDeque<Mutation>, out: &mut StoreOutput) {
        for (i, mutation) in queue.iter_mut().enumerate() {
            if mutation.acquired || mutation.error.is_some() {
                if mutation.is_exclusive() {
                    return;
                }
                continue;
            }
            let Some(owner) = self.state.chunks.get_mut(chunk) else {
                if self.creating.contains(&chunk) {
                    return;
                }
                mutation.error = Some(StoreError::NoChunk { chunk });
                continue;
            };
            let leaf_count = owner.open().leaves.len() as u32;
            match &mutation.change {
                Change::Create(_) => {
                    mutation.error = Some(StoreError::Exists { chunk });
                    continue;
                }
                Change::Delete | Change::SetVersion(_) => {
                    if i > 0 || owner.open().inflight > 0 || owner.open().exclusive {
                        return;
                    }
                    owner.open_mut().exclusive = true;
                    mutation.leaves = if mutation.is_delete() {
                        0..leaf_count
                    } else {
                        let first = owner.open().tail.spans().next().map_or(0, |(first, _, _)| first / LEAF_BLOCKS);
                        let last = owner.open().tail.spans().last().map_or(0, |(_, end, _)| end.div_ceil(LEAF_BLOCKS));
                        first..last
                    };
                }
                _ => {
                    if owner.open().exclusive {
                        return;
                    }
                    if mutation.first.checked_add(mutation.count).is_none_or(|end| end > owner.info.block_count) {
                        mutation.error = Some(StoreError::Invalid { what: "blocks beyond the end of the chunk" });
                        continue;
                    }
                    mutation.leaves = leaves_of(mutation.first, mutation.count);
                }
            }
            owner.open_mut().inflight += 1;
            mutation.acquired = true;
            // A version change concerns unsettled blocks only, and these may lie far apart.
            let unsettled: Option<BTreeSet<u32>> = matches!(mutation.change, Change::SetVersion(_)).then(|| {
                let spans = owner.open().tail.spans();
                spans.flat_map(|(first, end, _)| leaves_of(first, end - first)).collect()
            });
            if !self.try_defer(mutation) {
                self.acquire_leaves(mutation, unsettled.as_ref(), out);
            }
            if mutation.is_exclusive() {
                return;
            }
        }
    }

    /// Pins the leaves of a mutation, or those of them in `wanted`, and counts what it has to wait for.
    fn acquire_leaves(&mut self, mutation: &mut Mutation, wanted: Option<&BTreeSet<u32>>, out: &mut StoreOutput) {
        let chunk = mutation.chunk;
        let makes = matches!(mutation.change, Change::Write { .. } | Change::GiveUp { .. });
        let is_foreground = !mutation.is_delete();
        for number in mutation.leaves.clone() {
            if makes {
                self.state.ensure_new_leaf(chunk, number);
            }
            // Only a write creates a leaf, and a later write pins it itself.
            if wanted.is_some_and(|wanted| !wanted.contains(&number)) || !self.state.has_leaf(chunk, number) {
                mutation.missing.push(number);
                continue;
            }
            let waits = self.acquire_leaf(chunk, number, Waiter::Mutation(mutation.id), is_foreground, out);
            mutation.waiting += u32::from(waits);
        }
    }

    pub(crate) fn mutation_leaf_ready(&mut self, chunk: ChunkId, id: u64, number: u32, error: Option<DiskError>) {
        let queue = self.staged.get_mut(&chunk).expect("a waiting mutation is staged");
        let mutation = queue.iter_mut().find(|mutation| mutation.id == id).expect("a waiting mutation is staged");
        mutation.waiting -= 1;
        if let Some(error) = error {
            mutation.missing.push(number);
            mutation.error = Some(StoreError::Io(error));
        }
    }

    /// Returns true for a write that adds to the debt of a hard disk.
    fn count_debt(&mut self, mutation: &Mutation, out: &mut StoreOutput) -> bool {
        if mutation.error.is_some() {
            return false;
        }
        match mutation.change {
            Change::Write { .. } => {
                let is_small = mutation.count < LARGE_BLOCKS && !mutation.copied;
                is_small
                    && self.state.space.keeps_homes
                    && self.debt.add_write(mutation.chunk, mutation.first, mutation.count)
            }
            Change::Unmap { .. } => false,
            // A fence, a version or a deletion is answered after the writes before it.
            _ => {
                if mutation.is_delete() {
                    self.debt.forget(mutation.chunk);
                }
                while let Some(answer) = self.pace.next_held() {
                    self.answer_write(answer, out);
                }
                false
            }
        }
    }

    pub(crate) fn answer_write(&mut self, answer: HeldAnswer, out: &mut StoreOutput) {
        let HeldAnswer { token, lsn, is_durable } = answer;
        let reply = StoreReply::Written { lsn };
        if is_durable && lsn > self.durable {
            self.awaiting_flush.push_back(AwaitingFlush { lsn, token, reply: Some(reply) });
        } else {
            out.done.push((token, Ok(reply)));
        }
    }

    /// Ends a mutation: unpins, answers, lets the next one of its chunk continue.
    pub(crate) fn finish(&mut self, mutation: Mutation, lsn: u64, out: &mut StoreOutput) {
        let chunk = mutation.chunk;
        if mutation.is_deferred {
            self.deferred_blocks -= u64::from(mutation.count);
        }
        if mutation.acquired {
            for number in mutation.leaves.clone() {
                if !mutation.missing.contains(&number) {
                    self.release_leaf(chunk, number);
                }
            }
            if let Some(owner) = self.state.chunks.get_mut(chunk) {
                owner.open_mut().inflight -= 1;
                owner.open_mut().exclusive &= !mutation.is_exclusive();
            }
            if mutation.is_delete() {
                self.deletions.end(chunk, &mut self.fifo);
            }
        }
        if matches!(mutation.change, Change::Create(_)) && !matches!(mutation.error, Some(StoreError::Exists { .. })) {
            self.creating.remove(&chunk);
        }
        let concerns_chunk = mutation.concerns_chunk();
        let is_displacing = self.count_debt(&mutation, out);
        let reply = match mutation.change {
            Change::Write { .. } | Change::Unmap { .. } | Change::GiveUp { .. } => StoreReply::Written { lsn },
            _ => StoreReply::Done,
        };
        match mutation.error {
            Some(error) => out.done.push((mutation.token, Err(error))),
            None if is_displacing => {
                let answer = HeldAnswer { token: mutation.token, lsn, is_durable: mutation.durable };
                if let Some(answer) = self.pace.hold(answer) {
                    self.answer_write(answer, out);
                }
            }
            None if mutation.durable => {
                let waiting = AwaitingFlush { lsn, token: mutation.token, reply: Some(reply) };
                self.awaiting_flush.push_back(waiting);
            }
            None => out.done.push((mutation.token, Ok(reply))),
        }
        if concerns_chunk && !self.staged.is_empty() {
            self.pump_chunk(chunk, out);
        }
    }
}
