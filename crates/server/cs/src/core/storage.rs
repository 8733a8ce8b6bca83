//! The chunk store, and what to do when each of its requests completes.

use super::calls::Listing;
use super::control::Done;
use super::data::{ReadInFlight, WriteInFlight, weight};
use super::flush::{FlushWaiter, Flushes};
use super::rebuild::lost::OwnRead;
use super::rebuild::storing::CopyInFlight;
use super::traffic::Traffic;
use super::{CHECKED_MAX, INDEX_DISK};
use crate::blocks::merge_runs;
use crate::lineage::Lineage;
use cairn_env::{DiskDone, DiskOp, DiskRequest, IoId};
use cairn_stdx::Slab;
use cairn_store::{Store, StoreOutput, StoreRequest};
use cairn_types::{BLOCK_SIZE, ChunkId, Epoch, Instant, Sequence, VolumeId};
use cairn_wire::{DiskIndex, ReadForLink};

/// What to do when the store answers a token.
#[derive(Debug)]
pub(super) enum Pending {
    /// Only a failure of the disk matters.
    Nothing,
    Write(WriteInFlight),
    Read(ReadInFlight),
    /// The waiters are answered when the flush completes.
    Flush {
        waiters: Vec<FlushWaiter>,
        issued: Instant,
    },
    Control {
        volume: VolumeId,
        done: Done,
    },
    /// Blocks copied by a rebuild.
    Repair(CopyInFlight),
    List(Listing),
    /// The checkpoint before a planned stop.
    Stop,
    /// The store takes the rest of a disk that has grown.
    Grow,
    /// The label of the store: a start begins, or was acknowledged.
    Label {
        acknowledged: bool,
    },
    Compact,
    /// A step of the scrub.
    Verify {
        chunk: ChunkId,
    },
    /// A step of the scrub that belongs to no replica.
    Scrub,
    /// The search for the bad blocks in a range that a client could not read.
    Search,
    /// A read for an ordered check or repair.
    Check {
        chunk: ChunkId,
        first_block: u32,
    },
    /// Another attempt at a block that a check could not read.
    Retry {
        chunk: ChunkId,
        block: u32,
    },
    /// A rebuild's read of blocks whose content no source knows.
    Own(OwnRead),
}

impl Pending {
    /// True for a client's read, write or flush, whose end gives the background duties nothing urgent to do.
    pub(super) fn is_for_client(&self) -> bool {
        match self {
            Self::Write(_) | Self::Flush { .. } => true,
            Self::Read(read) => !read.repair,
            _ => false,
        }
    }
}

/// One of the device reads that a client's read takes.
struct Piece<'a> {
    token: u64,
    position: u32,
    disk: DiskIndex,
    io: IoId,
    len: u32,
    read: &'a ReadInFlight,
}

pub(super) struct Storage {
    store: Store,
    output: StoreOutput,
    /// Indexed by the token of the request.
    pending: Slab<Pending>,
    /// Requests submitted since the start.
    submitted: u64,
}

impl Storage {
    pub(super) fn new(store: Store) -> Self {
        Self { store, output: StoreOutput::default(), pending: Slab::default(), submitted: 0 }
    }

    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    /// For settings. Requests go through [`Self::submit`].
    pub(super) fn store_mut(&mut self) -> &mut Store {
        &mut self.store
    }

    /// What the store has produced and the core has yet to take.
    pub(super) fn output(&mut self) -> &mut StoreOutput {
        &mut self.output
    }

    pub(super) fn submitted(&self) -> u64 {
        self.submitted
    }

    pub(super) fn start(&mut self) {
        self.store.start(&mut self.output);
    }

    pub(super) fn keep_order(&mut self, now: Instant, may_move: bool) {
        self.store.keep_order(now, may_move, &mut self.output);
    }

    pub(super) fn turn(&mut self) {
        self.store.turn(&mut self.output);
    }

    pub(super) fn disk_done(&mut self, done: DiskDone) {
        self.store.disk_done(done, &mut self.output);
    }

    pub(super) fn index_copy_done(&mut self, done: DiskDone) {
        self.store.index_copy_done(done, &mut self.output);
    }

    /// The large reads of clients whose blocks all come from these requests of the store.
    pub(super) fn reads_for_links(&self, requests: &[(DiskIndex, DiskRequest)]) -> Vec<ReadForLink> {
        let size = |read: &ReadInFlight| read.block_count * BLOCK_SIZE as u32;
        let mut pieces = Vec::new();
        for (disk, request) in requests {
            if let DiskOp::Read { len, .. } = request.op
                && *disk != INDEX_DISK
                && let Some((token, position)) = self.store.piece_of_read(request.io)
                && let Some(Pending::Read(read)) = self.pending.get(token)
                && !read.repair
                && size(read) >= ReadForLink::SIZE_MIN
            {
                pieces.push(Piece { token, position, disk: *disk, io: request.io, len, read });
            }
        }
        pieces.sort_unstable_by_key(|piece| (piece.token, piece.position));
        let has_no_holes = |all: &&[Piece<'_>]| all.iter().map(|piece| piece.len).sum::<u32>() == size(all[0].read);
        let for_link = |all: &[Piece<'_>]| ReadForLink {
            disk: all[0].disk,
            pieces: all.iter().map(|piece| (piece.io, piece.len)).collect(),
            link: all[0].read.caller.link,
        };
        pieces.chunk_by(|a, b| a.token == b.token).filter(has_no_holes).map(for_link).collect()
    }

    pub(super) fn complete(&mut self, token: u64) -> Pending {
        self.pending.remove(token).expect("the store answers each token once")
    }

    /// Compares the requests in flight with the counts that their owners keep.
    pub(super) fn check(&self, flushes: &Flushes, traffic: &Traffic) {
        if self.pending.len() > CHECKED_MAX {
            return;
        }
        let mut flush_count = 0;
        let mut client_count = 0;
        let mut repair_blocks = 0;
        for (_, pending) in self.pending.iter().take(self.pending.len()) {
            match pending {
                Pending::Flush { .. } => flush_count += 1,
                Pending::Read(read) if read.repair => repair_blocks += weight(read.block_count),
                Pending::Read(_) | Pending::Write(_) => client_count += 1,
                _ => {}
            }
        }
        assert_eq!(flush_count, u32::from(flushes.is_running()), "flushes at the store");
        assert_eq!(repair_blocks, traffic.repair_blocks(), "blocks of repair reads at the store");
        assert!(client_count <= traffic.client_depth(), "the queue depth omits a request at the store");
    }

    pub(super) fn submit(&mut self, pending: Pending, request: StoreRequest) {
        let token = self.pending.insert(pending);
        self.submitted += 1;
        self.store.submit(token, request, &mut self.output);
    }

    /// The new lineage takes effect only when the label is durable.
    pub(super) fn write_label(&mut self, lineage: Lineage, acknowledged: bool) {
        let request = StoreRequest::SetLabel { label: lineage.encode() };
        self.submit(Pending::Label { acknowledged }, request);
    }

    /// True while a later write to any of these blocks is in flight. Only afterwards is it known which of them this
    /// write may still change.
    pub(super) fn is_overtaken(&self, chunk: ChunkId, run: (u32, u32), sequence: Sequence) -> bool {
        self.pending.iter().any(|(_, pending)| match pending {
            Pending::Write(write) => {
                write.chunk == chunk
                    && write.sequence > sequence
                    && write.first_block < run.0 + run.1
                    && run.0 < write.first_block + write.block_count
            }
            // Blocks that a rebuild copies may carry the mark of a later write.
            Pending::Repair(CopyInFlight { chunk: copied, first_block, block_count, .. }) => {
                *copied == chunk && *first_block < run.0 + run.1 && run.0 < first_block + block_count
            }
            _ => false,
        })
    }

    /// The first run of blocks that this write or a later one has not reached yet.
    pub(super) fn first_new_run(&self, chunk: ChunkId, run: (u32, u32), mark: (Epoch, Sequence)) -> Option<(u32, u32)> {
        let is_new = |block: &u32| self.store.tail_latest(chunk, *block).is_none_or(|latest| latest < mark);
        let end = run.0 + run.1;
        let first = (run.0..end).find(is_new)?;
        let count = (first..end).take_while(is_new).count() as u32;
        Some((first, count))
    }

    /// Runs of blocks of a chunk with unsettled writes.
    pub(super) fn tail_runs(&self, id: VolumeId, chunk: ChunkId) -> Vec<(u32, u32)> {
        let entries = self.store.tail(id).filter(|entry| entry.chunk == chunk);
        merge_runs(entries.map(|entry| (entry.first_block, entry.block_count)).collect())
    }
}
