//! The open store. The engine holds the state, the queues and everything in flight. This file has device requests,
//! flushes, leaf loads and fatal errors. The pipelines are in `stage`, `write`, `read` and `checkpoint`.

use crate::api::{Notice, OpenReport, StoreError, StoreOptions, StoreOutput, StoreReply, StoreRequest};
use crate::checkpoint::Checkpoint;
use crate::chunks::NOT_CACHED;
use crate::compaction::debt::Debt;
use crate::compaction::pace::Pace;
use crate::deletions::Deletions;
use crate::deltas::sweep::Sweep;
use crate::index_page::{IndexPage, IndexRequest};
use crate::layout::group::RecordWriter;
use crate::layout::superblock::ChainPosition;
use crate::layout::{GROWTH_BYTES_MIN, LEAF_BLOCKS, SLOT, SLOT_U64, SLOTS_MAX, SUPERBLOCK_SLOTS};
use crate::paging::PageLoad;
use crate::read::{ReadKind, ReadOp};
use crate::scrub::disk_order::DiskScrub;
use crate::scrub::leaves::LeafCheck;
use crate::scrub::mirrors::MirrorScrub;
use crate::settling::Settling;
use crate::stage::Mutation;
use crate::state::State;
use crate::tree::Tree;
use crate::write::{Group, SpareLists};
use cairn_env::{Buf, BufMut, DiskDone, DiskError, DiskErrorKind, DiskOp, DiskRequest, IoId};
use cairn_stdx::{FixedMap, planted};
use cairn_types::{ChunkId, ClusterId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// What a device request in flight is for.
pub(crate) enum Io {
    Group {
        number: u64,
    },
    Flush,
    Leaf {
        chunk: ChunkId,
        number: u32,
    },
    /// A read of a superblock that tests whether the disk works, after a leaf could not be read.
    Probe {
        chunk: ChunkId,
        number: u32,
    },
    /// A page of the chunk table.
    Page {
        number: u32,
    },
    Read {
        read: u64,
        piece: u32,
    },
    /// Slots of a checkpoint, and the leaves among them.
    Checkpoint {
        slots: usize,
        leaves: Vec<(ChunkId, u32)>,
    },
    /// A dummy read whose completion gives the checkpoint another turn.
    Resume,
    /// One copy of a page that the scrub verifies.
    MirroredPage {
        page: usize,
        slot: u64,
    },
    PageRepair,
    /// A leaf that a scrub verifies although it is in memory.
    LeafCheck(LeafCheck),
    /// A run of the region that the scrub verifies.
    Region {
        first_slot: u64,
    },
}

/// The operation that waits for a leaf.
pub(crate) enum Waiter {
    Mutation(u64),
    Read(u64),
    Sweep,
    Scrub,
}

struct FlushInFlight {
    /// Groups up to this one were complete when the flush was issued.
    covers: u64,
    for_checkpoint: bool,
}

/// An answer that waits until a group is durable.
pub(crate) struct AwaitingFlush {
    pub lsn: u64,
    pub token: u64,
    /// None: answer with [`StoreReply::Flushed`].
    pub reply: Option<StoreReply>,
}

/// The recovered state from which an engine starts.
pub(crate) struct EngineSeed {
    pub options: StoreOptions,
    pub cluster: ClusterId,
    pub store_uuid: [u8; 16],
    pub state: State,
    pub trees: Vec<Tree>,
    pub chain: ChainPosition,
    pub generation: u64,
    pub chain_groups: u64,
    pub chain_blocks: u64,
    pub next_io: u64,
    pub superblocks_bad: u32,
}

/// Concurrent leaf reads that only deletions wait for.
const BACKGROUND_LOADS_MAX: usize = 64;
/// Leaves that a scrub reads together on a hard disk, if they lie within this many slots.
const READ_AHEAD_LEAVES_MAX: u32 = 32;
const READ_AHEAD_SLOTS_MAX: u64 = 1024;

/// A leaf that is waited for.
#[derive(Default)]
struct Load {
    waiters: Vec<Waiter>,
    /// The read has been issued.
    is_issued: bool,
    /// The read has low priority, because it is for a deletion.
    background: bool,
    /// The disk failed to read it.
    failed: Option<DiskError>,
    /// One read has already returned a wrong checksum.
    had_bad_checksum: bool,
    is_for_scrub: bool,
}

pub(crate) struct Engine {
    pub(crate) options: StoreOptions,
    pub(crate) cluster: ClusterId,
    pub(crate) store_uuid: [u8; 16],
    pub(crate) state: State,
    pub(crate) trees: Vec<Tree>,
    /// The number of the newest durable checkpoint.
    pub(crate) generation: u64,
    next_io: u64,
    pub(crate) ios: FixedMap<u64, Io>,
    /// Set when the store has stopped permanently.
    pub(crate) failed: Option<String>,
    /// The report to give once the first group of this session is durable.
    opening: Option<OpenReport>,

    pub(crate) fifo: VecDeque<Mutation>,
    pub(crate) staged: BTreeMap<ChunkId, VecDeque<Mutation>>,
    pub(crate) deletions: Deletions,
    pub(crate) creating: BTreeSet<ChunkId>,
    pub(crate) next_mutation: u64,
    pub(crate) settling: Settling,
    pub(crate) groups: VecDeque<Group>,
    /// The end of the log after the last group that was formed.
    pub(crate) formed: ChainPosition,
    /// The end of the log after the last group that was applied.
    pub(crate) applied: ChainPosition,
    pub(crate) header_pool: Vec<BufMut>,
    pub(crate) record_pool: RecordWriter,
    pub(crate) spare: SpareLists,
    pub(crate) inflight_new: u64,
    pub(crate) inflight_leaves: u64,
    /// Blocks of the deferred writes that are not answered yet. Their slots are reserved.
    pub(crate) deferred_blocks: u64,
    pub(crate) sweep: Sweep,
    pub(crate) debt: Debt,
    pub(crate) pace: Pace,
    pub(crate) mirror_scrub: MirrorScrub,
    pub(crate) disk_scrub: DiskScrub,
    pub(crate) verify_reads: u64,
    pub(crate) leaf_checks: usize,
    /// Groups and blocks since the last checkpoint snapshot.
    pub(crate) chain_groups: u64,
    pub(crate) chain_blocks: u64,

    pub(crate) durable: u64,
    flush: Option<FlushInFlight>,
    pub(crate) awaiting_flush: VecDeque<AwaitingFlush>,

    pub(crate) checkpoint: Option<Checkpoint>,
    pub(crate) checkpoint_requested: bool,
    /// Checkpoints to write so that every copy of the superblock is good again.
    pub(crate) superblocks_bad: u32,
    pub(crate) checkpoint_waiters: Vec<u64>,
    /// Free slots after the last checkpoint.
    pub(crate) free_mark: u64,

    /// The size that the next checkpoint gives the store, if that is larger.
    pub(crate) slots_wanted: u64,
    /// The format of the next checkpoint.
    pub(crate) format_wanted: u16,

    pub(crate) page_loads: BTreeMap<u32, PageLoad>,
    loads: BTreeMap<(ChunkId, u32), Load>,
    pub(crate) leaf_hits: u64,
    pub(crate) leaf_misses: u64,
    pub(crate) page_misses: u64,
    /// Loads for deletions that have not been issued yet.
    background_queue: VecDeque<(ChunkId, u32)>,
    /// Loads for deletes in flight.
    background: usize,
    /// Reads of a superblock in progress; none may be written meanwhile.
    probes_in_flight: u32,
    pub(crate) reads: BTreeMap<u64, ReadOp>,
    pub(crate) next_read: u64,
    pub(crate) zeros: Buf,
}

impl Engine {
    pub(crate) fn new(seed: EngineSeed, report: OpenReport) -> Self {
        let format_wanted = seed.state.format_version;
        let free_mark = seed.state.space.free();
        Self {
            options: seed.options,
            cluster: seed.cluster,
            store_uuid: seed.store_uuid,
            state: seed.state,
            trees: seed.trees,
            generation: seed.generation,
            next_io: seed.next_io,
            ios: FixedMap::default(),
            failed: None,
            opening: Some(report),
            fifo: VecDeque::new(),
            staged: BTreeMap::new(),
            deletions: Deletions::default(),
            creating: BTreeSet::new(),
            next_mutation: 1,
            settling: Settling::default(),
            groups: VecDeque::new(),
            formed: seed.chain,
            applied: seed.chain,
            header_pool: Vec::new(),
            record_pool: RecordWriter::default(),
            spare: SpareLists::default(),
            inflight_new: 0,
            inflight_leaves: 0,
            deferred_blocks: 0,
            sweep: Sweep::default(),
            debt: Debt::default(),
            pace: Pace::default(),
            mirror_scrub: MirrorScrub::default(),
            disk_scrub: DiskScrub::default(),
            verify_reads: 0,
            leaf_checks: 0,
            chain_groups: seed.chain_groups,
            chain_blocks: seed.chain_blocks,
            durable: 0,
            flush: None,
            awaiting_flush: VecDeque::new(),
            checkpoint: None,
            checkpoint_requested: false,
            superblocks_bad: seed.superblocks_bad,
            checkpoint_waiters: Vec::new(),
            free_mark,
            slots_wanted: 0,
            format_wanted,
            page_loads: BTreeMap::new(),
            loads: BTreeMap::new(),
            leaf_hits: 0,
            leaf_misses: 0,
            page_misses: 0,
            background_queue: VecDeque::new(),
            background: 0,
            probes_in_flight: 0,
            reads: BTreeMap::new(),
            next_read: 1,
            zeros: Buf::zeroed(SLOT * crate::api::REQUEST_BLOCKS_MAX as usize),
        }
    }

    /// True until the first group of this session is durable.
    pub(crate) fn is_opening(&self) -> bool {
        self.opening.is_some()
    }

    pub(crate) fn issue(&mut self, io: Io, op: DiskOp, out: &mut StoreOutput) {
        let id = self.next_io;
        self.next_io += 1;
        self.ios.insert(id, io);
        out.disk.push(DiskRequest { io: IoId(id), op });
    }

    /// Says which pages of the index the request just issued reads or writes.
    pub(crate) fn name_pages(&self, pages: &[IndexPage], is_for_scrub: bool, out: &mut StoreOutput) {
        if self.options.index_copy_bytes > 0 {
            out.index.push(IndexRequest { io: IoId(self.next_io - 1), pages: pages.to_vec(), is_for_scrub });
        }
    }

    /// Starts a request whose chunk, if it has one here, is open.
    pub(crate) fn dispatch(&mut self, token: u64, request: StoreRequest, out: &mut StoreOutput) {
        self.settling.finish_before(&request, &mut self.state);
        match request {
            StoreRequest::Read { chunk, first_block, block_count } => {
                self.submit_read(token, chunk, first_block, block_count, ReadKind::Data { labelled: false }, out);
            }
            StoreRequest::ReadLabelled { chunk, first_block, block_count } => {
                self.submit_read(token, chunk, first_block, block_count, ReadKind::Data { labelled: true }, out);
            }
            StoreRequest::Verify { chunk, from_block, limit } => {
                self.submit_read(token, chunk, from_block, limit.max(1), ReadKind::Verify, out);
            }
            StoreRequest::ChangedSince { chunk, version, from_block, limit } => {
                let kind = ReadKind::Changed { since: version, limit };
                self.submit_read(token, chunk, from_block, u32::MAX, kind, out);
            }
            StoreRequest::Locate { chunk, first_block } => {
                self.submit_read(token, chunk, first_block, LEAF_BLOCKS, ReadKind::Locate, out);
            }
            StoreRequest::ScrubMirrors => self.scrub_mirrors(token, out),
            StoreRequest::ScrubDisk { begins_pass } => self.scrub_disk(token, begins_pass, out),
            StoreRequest::Flush => self.request_flush(token, out),
            StoreRequest::Settle { volume, epoch, sequence } => {
                self.settling.add(volume, (epoch, sequence), &mut self.state);
                out.done.push((token, Ok(StoreReply::Done)));
            }
            StoreRequest::Grow { device_size } if device_size / SLOT_U64 > SLOTS_MAX => {
                out.done.push((token, Err(StoreError::Invalid { what: "a store has at most 4 PiB" })));
            }
            StoreRequest::Grow { device_size } if device_size < self.state.slot_count * SLOT_U64 + GROWTH_BYTES_MIN => {
                out.done.push((token, Err(StoreError::Invalid { what: "a store grows by at least 1 MiB" })));
            }
            StoreRequest::Grow { device_size } => {
                self.slots_wanted = self.slots_wanted.max(device_size / SLOT_U64);
                self.checkpoint_waiters.push(token);
            }
            StoreRequest::Checkpoint => self.checkpoint_waiters.push(token),
            change => self.submit_change(token, change, out),
        }
    }

    /// End of a reactor turn: forms groups, starts checkpoints and flushes.
    pub(crate) fn turn(&mut self, out: &mut StoreOutput) {
        if self.failed.is_some() {
            return;
        }
        self.state.space.reclaim();
        self.settling.end_turn(&mut self.state);
        self.step_sweep(out);
        self.form_groups(out);
        if self.step_checkpoint(out) {
            // Resume what waited for the checkpoint. Another one starts only in the next turn, because checkpoints free
            // nothing while a slow read keeps slots in quarantine.
            self.step_sweep(out);
            self.form_groups(out);
            // With no request in flight there is no such read, and no completion would trigger that turn.
            if self.ios.is_empty() {
                self.step_checkpoint(out);
            }
        }
        self.issue_flush(out);
        self.enforce_memory_limit();
        self.state.trim_cache();
        self.close_pages();
    }

    /// True while a request waits for a leaf of this chunk, or for another request of it.
    pub(crate) fn is_awaited(&self, chunk: ChunkId) -> bool {
        self.staged.contains_key(&chunk) || self.loads.range((chunk, 0)..=(chunk, u32::MAX)).next().is_some()
    }

    fn issue_flush(&mut self, out: &mut StoreOutput) {
        if self.flush.is_some() || self.failed.is_some() {
            return;
        }
        let for_checkpoint = self.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.wants_flush());
        let wanted = self.awaiting_flush.front().is_some_and(|waiting| waiting.lsn <= self.applied.group);
        let opening = self.opening.is_some() && self.groups.is_empty();
        if for_checkpoint || wanted || opening {
            self.flush = Some(FlushInFlight { covers: self.applied.group, for_checkpoint });
            self.issue(Io::Flush, DiskOp::Flush, out);
        }
    }

    fn flush_done(&mut self, out: &mut StoreOutput) {
        let flush = self.flush.take().expect("a flush completes once");
        let covers = if planted!("store_flush_covers_later") { self.applied.group } else { flush.covers };
        self.durable = self.durable.max(covers);
        if flush.for_checkpoint {
            self.checkpoint_flushed();
        }
        if self.durable > 0
            && self.durable >= self.applied.group
            && let Some(mut report) = self.opening.take()
        {
            report.lsn = self.durable;
            out.opened = Some(Ok(report));
        }
        self.answer_flushed(out);
    }

    pub(crate) fn answer_flushed(&mut self, out: &mut StoreOutput) {
        while self.awaiting_flush.front().is_some_and(|waiting| waiting.lsn <= self.durable) {
            let waiting = self.awaiting_flush.pop_front().expect("looked at above");
            out.done.push((waiting.token, Ok(waiting.reply.unwrap_or(StoreReply::Flushed { lsn: self.durable }))));
        }
    }

    /// Answers once all writes that were answered before it are durable.
    pub(crate) fn request_flush(&mut self, token: u64, out: &mut StoreOutput) {
        let lsn = self.applied.group;
        self.awaiting_flush.push_back(AwaitingFlush { lsn, token, reply: None });
        self.answer_flushed(out);
    }

    /// `spare` is the intact copy of the page that a scrub has read.
    pub(crate) fn disk_done(&mut self, done: DiskDone, spare: Option<Buf>, out: &mut StoreOutput) {
        // A stopped store forgot what it had in flight.
        let Some(io) = self.ios.remove(&done.io.0) else { return };
        match (io, done.result) {
            (Io::Group { number }, Ok(_)) => self.group_written(number, out),
            (Io::Flush, Ok(_)) => self.flush_done(out),
            (Io::Checkpoint { slots, leaves }, Ok(_)) => self.checkpoint_written(slots, &leaves),
            (Io::Resume, result) => {
                out.notices.extend(result.err().map(Notice::ReadFailed));
                self.checkpoint_written(0, &[]);
            }
            (Io::Flush, Err(_)) if planted!("store_retry_fsync") => {
                self.flush_done(out);
            }
            (Io::MirroredPage { page, slot }, result) => self.mirrored_page_read(page, slot, result, spare, out),
            (Io::LeafCheck(check), result) => self.leaf_checked(check, &result, out),
            (Io::Region { first_slot }, result) => self.region_run_read(first_slot, result, out),
            (Io::PageRepair, Ok(_)) => self.mirror_scrub.request_done(&mut self.state.space, out),
            (Io::Group { .. } | Io::Flush | Io::PageRepair | Io::Checkpoint { .. }, Err(error)) => {
                self.stop(error.to_string(), out)
            }
            (Io::Leaf { chunk, number }, result) => {
                match spare.filter(|_| self.is_leaf_damaged(chunk, number, &result)) {
                    Some(spare) => {
                        out.notices.extend(result.err().map(Notice::ReadFailed));
                        self.end_load(chunk, number, Ok(Some(spare)), out);
                        self.repair_leaf(chunk, number, out);
                    }
                    None => self.leaf_loaded(chunk, number, result, out),
                }
            }
            (Io::Page { number }, result) => self.page_read(number, result, out),
            (Io::Probe { chunk, number }, result) => self.probe_read(chunk, number, result, out),
            (Io::Read { read, piece }, result) => self.read_done(read, piece, result, out),
        }
    }

    /// Stops permanently: a write or flush failed, so what the device holds is unknown (I12). Everything waiting fails,
    /// and everything later too, until the store is reopened and the log has been verified.
    pub(crate) fn stop(&mut self, what: String, out: &mut StoreOutput) {
        if self.failed.is_some() {
            return;
        }
        let error = StoreError::Failed { what: what.clone() };
        let mut tokens: Vec<u64> = Vec::new();
        tokens.extend(self.awaiting_flush.drain(..).map(|waiting| waiting.token));
        for group in self.groups.drain(..) {
            tokens.extend(group.finished.iter().map(|mutation| mutation.token));
        }
        tokens.extend(self.fifo.drain(..).map(|mutation| mutation.token));
        tokens.extend(std::mem::take(&mut self.deletions).into_tokens());
        tokens.extend(std::mem::take(&mut self.staged).into_values().flatten().map(|mutation| mutation.token));
        tokens.extend(std::mem::take(&mut self.reads).into_values().map(|read| read.token));
        tokens.extend(std::mem::take(&mut self.page_loads).into_values().flat_map(PageLoad::into_tokens));
        tokens.extend(std::iter::from_fn(|| self.pace.next_held()).map(|answer| answer.token));
        tokens.extend(self.mirror_scrub.token.take());
        tokens.extend(self.disk_scrub.token.take());
        tokens.append(&mut self.checkpoint_waiters);
        tokens.extend(self.checkpoint.take().into_iter().flat_map(|checkpoint| checkpoint.tokens));
        out.done.extend(tokens.into_iter().map(|token| (token, Err(error.clone()))));
        out.notices.push(Notice::Stopped { what: what.clone() });
        if self.opening.take().is_some() {
            out.opened = Some(Err(crate::api::OpenError::Failed { what: what.clone() }));
        }
        self.ios.clear();
        self.loads.clear();
        self.background_queue.clear();
        self.background = 0;
        self.probes_in_flight = 0;
        self.flush = None;
        self.failed = Some(what);
    }

    /// Requests leaf `number` of `chunk` for `waiter`. Returns true if it must wait; otherwise the leaf is pinned or
    /// does not exist. Deletions have low priority, since deleting a large volume reads tens of thousands of leaves.
    pub(crate) fn acquire_leaf(
        &mut self,
        chunk: ChunkId,
        number: u32,
        waiter: Waiter,
        is_foreground: bool,
        out: &mut StoreOutput,
    ) -> bool {
        let reference = self.state.chunks.get(chunk).expect("caller checked").open().leaves[number as usize];
        if reference.cached != NOT_CACHED {
            self.leaf_hits += 1;
            self.state.cache.pin(reference.cached, 1);
            return false;
        }
        if reference.slot == 0 {
            return false;
        }
        self.leaf_misses += u64::from(!matches!(waiter, Waiter::Sweep));
        let load = self.loads.entry((chunk, number)).or_default();
        load.waiters.push(waiter);
        if is_foreground {
            self.issue_leaf_load(chunk, number, false, out);
        } else if load.waiters.len() == 1 {
            self.background_queue.push_back((chunk, number));
            self.issue_background_loads(out);
        }
        true
    }

    /// Reads a leaf that is waited for, unless that is in progress.
    fn issue_leaf_load(&mut self, chunk: ChunkId, number: u32, background: bool, out: &mut StoreOutput) {
        let Some(load) = self.loads.get_mut(&(chunk, number)).filter(|load| !load.is_issued) else { return };
        load.is_issued = true;
        load.background = background;
        self.background += usize::from(background);
        self.read_leaf(chunk, number, out);
    }

    fn read_leaf(&mut self, chunk: ChunkId, number: u32, out: &mut StoreOutput) {
        // The slot is stable: a leaf moves only after a change, which needs this read first.
        let leaf = self.state.chunks.get(chunk).expect("a load keeps its chunk").open().leaves[number as usize];
        self.issue(Io::Leaf { chunk, number }, DiskOp::Read { offset: leaf.slot * SLOT_U64, len: SLOT as u32 }, out);
        let is_for_scrub = self.loads[&(chunk, number)].is_for_scrub;
        self.name_pages(&[IndexPage::leaf(chunk, number, leaf.checksum)], is_for_scrub, out);
    }

    /// Begins to read leaf `first`, and those after it that cost no seek. Nothing waits for these yet.
    pub(crate) fn load_for_scrub(&mut self, chunk: ChunkId, first: u32, out: &mut StoreOutput) {
        let count_max = if self.options.is_rotational { READ_AHEAD_LEAVES_MAX } else { 1 };
        for number in first..first + count_max {
            let leaves = &self.state.chunks.get(chunk).expect("caller checked").open().leaves;
            let Some(leaf) = leaves.get(number as usize) else { return };
            let is_near = leaf.slot.abs_diff(leaves[first as usize].slot) <= READ_AHEAD_SLOTS_MAX;
            if leaf.slot == 0 || leaf.cached != NOT_CACHED || !is_near {
                return;
            }
            self.loads.entry((chunk, number)).or_default().is_for_scrub = true;
            self.issue_leaf_load(chunk, number, false, out);
        }
    }

    fn issue_background_loads(&mut self, out: &mut StoreOutput) {
        while self.background < BACKGROUND_LOADS_MAX
            && let Some((chunk, number)) = self.background_queue.pop_front()
        {
            self.issue_leaf_load(chunk, number, true, out);
        }
    }

    /// Undoes one pin, when the leaf exists.
    pub(crate) fn release_leaf(&mut self, chunk: ChunkId, number: u32) {
        let Some(owner) = self.state.chunks.get(chunk) else { return };
        let handle = owner.open().leaves[number as usize].cached;
        if handle != NOT_CACHED {
            self.state.cache.unpin(handle);
        }
    }

    fn leaf_loaded(&mut self, chunk: ChunkId, number: u32, result: Result<Buf, DiskError>, out: &mut StoreOutput) {
        let error = match result {
            Ok(bytes) => {
                let load = self.loads.get_mut(&(chunk, number)).expect("a load has waiters");
                // Read it once more. It may be intact on the disk, and the next change would make the loss permanent.
                if !self.state.is_leaf(chunk, number, &bytes) && !std::mem::replace(&mut load.had_bad_checksum, true) {
                    return self.read_leaf(chunk, number, out);
                }
                return self.end_load(chunk, number, Ok(Some(bytes)), out);
            }
            Err(error) => error,
        };
        out.notices.push(Notice::ReadFailed(error.clone()));
        let load = self.loads.get_mut(&(chunk, number)).expect("a load has waiters");
        let is_needed = load.waiters.iter().any(|waiter| match waiter {
            Waiter::Mutation(_) | Waiter::Sweep => true,
            Waiter::Scrub => false,
            // Without a listing, a rebuild could copy nothing from this replica.
            Waiter::Read(read) => self.reads.get(read).is_some_and(ReadOp::is_list),
        });
        // A deferred write has changed the leaf already, and its blocks must be readable.
        let is_needed = is_needed || self.state.deltas.has_leaf(chunk, number);
        // A timeout is not data loss, and a reader can use another replica.
        if error.kind != DiskErrorKind::Io || !is_needed {
            return self.end_load(chunk, number, Err(error), out);
        }
        // A chunk with an unreadable leaf must still be deletable. The slots of that leaf are leaked.
        if self.staged.get(&chunk).and_then(|queue| queue.front()).is_some_and(Mutation::is_delete) {
            return self.end_load(chunk, number, Ok(None), out);
        }
        // Any other change makes the loss permanent, so it is confirmed first.
        if load.failed.replace(error).is_none() {
            return self.read_leaf(chunk, number, out);
        }
        self.probes_in_flight += 1;
        let slot = SUPERBLOCK_SLOTS[(self.generation % 2) as usize][0];
        self.issue(Io::Probe { chunk, number }, DiskOp::Read { offset: slot * SLOT_U64, len: SLOT as u32 }, out);
    }

    /// True while a superblock is being read and must not be written.
    pub(crate) fn reads_superblock(&self) -> bool {
        self.probes_in_flight > 0
    }

    /// Ends the probe after a leaf was unreadable twice. If the disk reads other slots, the leaf is lost. If not, the
    /// disk may recover.
    fn probe_read(&mut self, chunk: ChunkId, number: u32, result: Result<Buf, DiskError>, out: &mut StoreOutput) {
        self.probes_in_flight -= 1;
        let load = self.loads.get_mut(&(chunk, number)).expect("a load has waiters");
        let error = load.failed.take().expect("that is why the superblock was read");
        self.end_load(chunk, number, result.map(|_| None).map_err(|_| error), out);
    }

    /// Ends a load with the leaf's bytes, with none if it is lost, or with a temporary error.
    fn end_load(&mut self, chunk: ChunkId, number: u32, found: Result<Option<Buf>, DiskError>, out: &mut StoreOutput) {
        let Load { waiters, background, is_for_scrub, .. } =
            self.loads.remove(&(chunk, number)).expect("a load has waiters");
        self.background -= usize::from(background);
        self.issue_background_loads(out);
        if let Ok(bytes) = &found {
            out.notices.extend(self.state.install_leaf(chunk, number, bytes.as_deref()));
            let handle = self.state.chunks.get(chunk).expect("installed above").open().leaves[number as usize].cached;
            self.state.cache.pin(handle, waiters.len() as u32);
            self.state.cache.set_scrubbed(handle, is_for_scrub && waiters.is_empty());
        }
        let error = found.err();
        let mut pump = false;
        for waiter in waiters {
            match waiter {
                Waiter::Read(read) => self.read_leaf_ready(read, number, error.clone(), out),
                Waiter::Sweep => self.sweep_leaf_ready(chunk, number, error.is_none()),
                Waiter::Scrub => self.scrub_leaf_ready(chunk, number, error.as_ref(), out),
                Waiter::Mutation(id) => {
                    self.mutation_leaf_ready(chunk, id, number, error.clone());
                    pump = true;
                }
            }
        }
        if pump {
            self.pump_chunk(chunk, out);
        }
    }
}
