//! The public interface of the store: opening, requests, completions, and getters that answer from memory.

use crate::api::{OpenError, StoreError, StoreOptions, StoreOutput, StoreRequest, StoreStats};
use crate::chunks::{ChunkInfo, OPEN_CHUNK_BYTES};
use crate::compaction::Compactor;
use crate::compaction::returner::Returner;
use crate::deltas::logs::LOG_COUNT;
use crate::discard::{DiscardStep, Discarder};
use crate::engine::Engine;
use crate::index_copy::IndexCopy;
use crate::layout::SLOT_U64;
use crate::leaf::Entry;
use crate::recovery::{Losses, OPEN_AT_START_MAX, Progress, Recovery};
use crate::volumes::TailEntry;
use cairn_env::DiskDone;
use cairn_types::{ChunkId, Duration, Epoch, Instant, Sequence, VolumeId};

enum Phase {
    New,
    Opening(Box<Recovery>),
    Running(Box<Engine>),
    Refused,
}

impl Phase {
    fn may_have(&self, chunk: ChunkId) -> bool {
        !matches!(self, Self::Running(engine) if engine.state.chunks.get(chunk).is_none())
    }
}

/// One store on one disk: a core without IO. See the crate for how to drive it.
pub struct Store {
    device_size: u64,
    options: StoreOptions,
    losses: Losses,
    phase: Phase,
    compactor: Compactor,
    returner: Returner,
    discarder: Discarder,
    index_copy: Option<Box<IndexCopy>>,
}

impl Store {
    /// A store on a device of `device_size` bytes, not open yet.
    pub fn new(device_size: u64, options: StoreOptions) -> Self {
        let index_copy = (options.index_copy_bytes > 0).then(|| Box::new(IndexCopy::new(options.index_copy_bytes)));
        Self {
            device_size,
            options,
            losses: Losses::default(),
            phase: Phase::New,
            compactor: Compactor::default(),
            returner: Returner::default(),
            discarder: Discarder::default(),
            index_copy,
        }
    }

    /// If opening drops the end of the log, `note` changes the label before the evidence is overwritten. What was
    /// dropped may have been flushed: damage there looks like a write that a crash cut short.
    pub fn on_dropped_log(&mut self, note: fn([u8; crate::LABEL_BYTES]) -> [u8; crate::LABEL_BYTES]) {
        self.losses.note = Some(note);
    }

    /// The device has dropped its last writes in the same way. It counts only while the store is opening.
    pub fn note_dropped_below(&mut self) {
        if let Phase::Opening(recovery) = &mut self.phase {
            recovery.losses.is_below = true;
        }
    }

    /// Makes opening truncate a damaged log instead of failing. The store may then lack flushed writes.
    pub fn accept_losses(&mut self) {
        self.losses.is_salvage = true;
    }

    /// Tells a salvage that a journal has lost records, perhaps while it copied them to the disk. `remains` are the
    /// slots that it could still supply. The log is cut off at the first later group that lacks data, flushed or not.
    pub fn note_lost_journal(&mut self, remains: impl IntoIterator<Item = u64>) {
        self.losses.journal_remains = Some(remains.into_iter().collect());
    }

    /// Begins to open the store; `StoreOutput::opened` tells how it ended.
    pub fn start(&mut self, out: &mut StoreOutput) {
        assert!(matches!(self.phase, Phase::New), "a store is started once");
        match Recovery::new(self.options.clone(), self.device_size, out) {
            Ok(mut recovery) => {
                recovery.losses = std::mem::take(&mut self.losses);
                self.phase = Phase::Opening(Box::new(recovery));
            }
            Err(error) => self.refuse(error, out),
        }
    }

    fn refuse(&mut self, error: OpenError, out: &mut StoreOutput) {
        self.phase = Phase::Refused;
        out.disk.clear();
        out.index.clear();
        out.opened = Some(Err(error));
    }

    fn engine(&self) -> Option<&Engine> {
        match &self.phase {
            Phase::Running(engine) => Some(engine),
            _ => None,
        }
    }

    /// Takes a request; its answer carries `token`, perhaps within this call. Call [`turn`](Self::turn) afterwards,
    /// once for as many requests as came together. The highest 2^17 tokens are the store's own.
    pub fn submit(&mut self, token: u64, request: StoreRequest, out: &mut StoreOutput) {
        let Phase::Running(engine) = &mut self.phase else {
            out.done.push((token, Err(StoreError::NotOpen)));
            return;
        };
        if let Some(what) = &engine.failed {
            out.done.push((token, Err(StoreError::Failed { what: what.clone() })));
            return;
        }
        if engine.is_opening() {
            out.done.push((token, Err(StoreError::NotOpen)));
            return;
        }
        if matches!(request, StoreRequest::Compact) {
            self.compactor.begin_step(token, engine, out);
        } else {
            self.compactor.observe(token, &request, engine);
            self.returner.observe(token, &request);
            engine.submit(token, request, out);
        }
        self.compactor.take_answers(engine, out);
        self.returner.take_answers(engine, out);
        self.route_index(out);
    }

    fn route_index(&mut self, out: &mut StoreOutput) {
        let generation = self.engine().map_or(0, |engine| engine.generation);
        if let Some(copy) = &mut self.index_copy {
            copy.route(generation, &|chunk| self.phase.may_have(chunk), out);
        }
    }

    /// A request of [`StoreOutput::index_copy`] completed.
    pub fn index_copy_done(&mut self, done: DiskDone, out: &mut StoreOutput) {
        match self.index_copy.as_mut().and_then(|copy| copy.done(done, out)) {
            Some(read) => self.disk_done(read, out),
            None => self.route_index(out),
        }
    }

    /// False while the copy of the index is behind. A planned stop waits for it, to make the next start fast.
    pub fn is_index_copy_idle(&self) -> bool {
        self.index_copy.as_ref().is_none_or(|copy| copy.is_idle())
    }

    /// Ends the current pass of compaction, and opens the zones that it was emptying.
    pub fn cancel_compaction(&mut self) {
        if let Phase::Running(engine) = &mut self.phase {
            self.compactor.cancel(&mut engine.state.space.busy);
        }
    }

    /// With [`StoreOptions::keeps_homes`], call this before each [`turn`](Self::turn), and at [`Self::keep_order_at`].
    /// It samples the layout. If it `may_move` data, it returns blocks home and paces the answers to small writes.
    pub fn keep_order(&mut self, now: Instant, may_move: bool, out: &mut StoreOutput) {
        let Phase::Running(engine) = &mut self.phase else { return };
        if engine.options.keeps_homes && engine.failed.is_none() && !engine.is_opening() {
            self.returner.turn(now, may_move, &mut self.compactor, engine, out);
            self.compactor.take_answers(engine, out);
            self.returner.take_answers(engine, out);
            self.route_index(out);
        }
    }

    pub fn keep_order_at(&self) -> Option<Instant> {
        self.returner.wake_at(self.engine().filter(|engine| engine.failed.is_none())?)
    }

    /// True while blocks are on their way home. A planned stop waits for them.
    pub fn is_returning(&self) -> bool {
        self.returner.is_moving()
    }

    /// True while returns may delay the answers of a disk that is healthy.
    pub fn is_catching_up(&self) -> bool {
        self.returner.is_catching_up()
    }

    /// The estimated time to read all chunks from the otherwise idle disk, as rebuilds do.
    pub fn rebuild_time(&self) -> Duration {
        Duration::from_secs(self.engine().map_or(0, |engine| self.returner.rebuild_seconds(engine)))
    }

    /// Looks for a zone that has stayed empty since the last pass over all zones.
    pub fn begin_discard(&mut self) -> DiscardStep {
        match &mut self.phase {
            Phase::Running(engine) if engine.failed.is_none() && !engine.is_opening() => self.discarder.begin(engine),
            _ => DiscardStep::PassEnded,
        }
    }

    /// The device has ended the discard of [`DiscardStep::Range`], or refused it. Call [`turn`](Self::turn) afterwards.
    pub fn end_discard(&mut self, has_succeeded: bool) {
        if let Phase::Running(engine) = &mut self.phase {
            self.discarder.end(&mut engine.state.space, has_succeeded);
        }
    }

    /// The options, including later changes.
    pub fn options(&self) -> &StoreOptions {
        &self.options
    }

    /// Changes [`StoreOptions::memory_bytes_max`], and gives an eighth of it to the leaf pointers of chunks in use.
    pub fn set_memory(&mut self, bytes: u64) {
        self.options.memory_bytes_max = bytes;
        self.options.open_chunks_max = (bytes / 8 / OPEN_CHUNK_BYTES).max(OPEN_AT_START_MAX);
        match &mut self.phase {
            Phase::Opening(recovery) => recovery.options.clone_from(&self.options),
            Phase::Running(engine) => engine.options.clone_from(&self.options),
            Phase::New | Phase::Refused => {}
        }
    }

    /// Gives an open store [the newest format](crate::FORMAT_VERSION), with two checkpoints from the next turn on.
    pub fn upgrade_format(&mut self) {
        if let Phase::Running(engine) = &mut self.phase {
            engine.upgrade_format();
        }
    }

    /// Call this every few seconds. While few writes are deferred, the deltas are merged bit by bit, which makes the
    /// counts of used space exact and the next start short.
    pub fn merge_if_idle(&mut self, now: Instant) {
        if let Phase::Running(engine) = &mut self.phase {
            engine.merge_if_idle(now);
        }
    }

    /// End of a reactor turn: forms group writes from what was submitted since, issues flushes, moves checkpoints on.
    /// Call it after every batch of `submit` and `disk_done`.
    pub fn turn(&mut self, out: &mut StoreOutput) {
        if let Phase::Running(engine) = &mut self.phase {
            engine.turn(out);
            while self.compactor.take_answers(engine, out) || self.returner.take_answers(engine, out) {
                engine.turn(out);
            }
        }
        self.route_index(out);
    }

    /// The token of the request for whose blocks this device read is, and its position among the reads of that request.
    /// None for a read of the index.
    pub fn piece_of_read(&self, io: cairn_env::IoId) -> Option<(u64, u32)> {
        let engine = self.engine()?;
        let crate::engine::Io::Read { read, piece } = engine.ios.get(&io.0)? else { return None };
        Some((engine.reads.get(read)?.token, *piece))
    }

    /// True if [`Store::turn`] has work that no disk completion will trigger.
    pub fn wants_turn(&self) -> bool {
        let Some(engine) = self.engine() else { return false };
        engine.failed.is_none() && (engine.settling.is_pending() || engine.sweep.wants_turn)
    }

    /// A disk request completed.
    pub fn disk_done(&mut self, done: DiskDone, out: &mut StoreOutput) {
        let spare = self.index_copy.as_mut().and_then(|copy| copy.observe(&done, &|chunk| self.phase.may_have(chunk)));
        match &mut self.phase {
            Phase::Opening(recovery) => match recovery.disk_done(done, out) {
                Ok(Progress::Going) => {}
                Ok(Progress::Open(engine)) => self.phase = Phase::Running(engine),
                Err(error) => self.refuse(error, out),
            },
            Phase::Running(engine) => {
                engine.disk_done(done, spare, out);
                self.compactor.take_answers(engine, out);
                self.returner.take_answers(engine, out);
            }
            Phase::New | Phase::Refused => {}
        }
        self.route_index(out);
    }

    /// Why the store has stopped, if it has.
    pub fn failure(&self) -> Option<&str> {
        self.engine().and_then(|engine| engine.failed.as_deref())
    }

    pub fn chunk(&self, chunk: ChunkId) -> Option<&ChunkInfo> {
        Some(&self.engine()?.state.chunks.get(chunk)?.info)
    }

    /// All chunks, by volume.
    pub fn chunks(&self) -> impl Iterator<Item = (ChunkId, &ChunkInfo)> + '_ {
        self.engine().into_iter().flat_map(|engine| engine.state.chunks.iter().map(|(id, chunk)| (id, &chunk.info)))
    }

    /// Chunks of one volume, in order of their ids.
    pub fn chunks_of(&self, volume: VolumeId) -> impl Iterator<Item = (ChunkId, &ChunkInfo)> + '_ {
        self.engine().into_iter().flat_map(move |engine| {
            let chunks = &engine.state.chunks;
            chunks.of_volume(volume).map(|id| (id, &chunks.get(id).expect("listed chunks exist").info))
        })
    }

    /// Volumes with a fence, a settled mark or a tail, ascending from the one after `after`.
    pub fn volumes(&self, after: VolumeId) -> impl Iterator<Item = VolumeId> + '_ {
        self.engine().into_iter().flat_map(move |engine| engine.state.volumes.ids_after(after))
    }

    /// The lowest epoch that may write to a volume; none when it was never fenced. Counts a fence from its submission.
    pub fn fence(&self, volume: VolumeId) -> Option<Epoch> {
        let known = self.engine()?.state.volumes.get(volume)?;
        (known.fence > Epoch(0)).then_some(known.fence)
    }

    /// Unsettled writes of a volume, by epoch and sequence. A write is listed once it is applied; one that is to be
    /// durable is answered only after the flush that follows.
    pub fn tail(&self, volume: VolumeId) -> impl Iterator<Item = TailEntry> + '_ {
        self.engine().into_iter().flat_map(move |engine| engine.state.volumes.tail(volume))
    }

    /// Runs of blocks of a chunk that have the same highest unsettled write, ascending: first block, end, that write.
    pub fn tail_runs(&self, chunk: ChunkId) -> impl Iterator<Item = (u32, u32, (Epoch, Sequence))> + '_ {
        self.engine()
            .and_then(|engine| engine.state.chunks.get(chunk)?.if_open())
            .into_iter()
            .flat_map(|chunk| chunk.tail.spans())
    }

    /// Epoch and sequence of the highest unsettled write of a block.
    pub fn tail_latest(&self, chunk: ChunkId, block: u32) -> Option<(Epoch, Sequence)> {
        self.engine()?.state.chunks.get(chunk)?.if_open()?.tail.latest(block)
    }

    /// The CRC-64 of a block, even a damaged one. None if it is unknown, or its leaf is not in memory; a read loads the
    /// leaf.
    pub fn checksum(&self, chunk: ChunkId, block: u32) -> Option<u64> {
        self.entry(chunk, block)?.known_checksum()
    }

    /// True if a block was [declared lost](StoreRequest::GiveUp) and not written since, or if its leaf is not in
    /// memory.
    pub fn is_given_up(&self, chunk: ChunkId, block: u32) -> bool {
        self.entry(chunk, block).is_none_or(Entry::is_given_up)
    }

    /// As [`Self::is_given_up`], but false if the leaf is not in memory.
    pub fn is_known_given_up(&self, chunk: ChunkId, block: u32) -> bool {
        self.entry(chunk, block).is_some_and(Entry::is_given_up)
    }

    /// True for a damaged block whose checksum is lost too; false while that part of the index is not in memory.
    pub fn is_unknown(&self, chunk: ChunkId, block: u32) -> bool {
        self.entry(chunk, block).is_some_and(|entry| entry.is_damaged() && entry.known_checksum().is_none())
    }

    fn entry(&self, chunk: ChunkId, block: u32) -> Option<Entry> {
        self.engine()?.state.entry(chunk, block)
    }

    /// The settled mark of a volume; zero when nothing was settled.
    pub fn settled(&self, volume: VolumeId) -> (Epoch, Sequence) {
        self.engine().and_then(|engine| engine.state.volumes.get(volume)).map_or_else(Default::default, |v| v.settled)
    }

    /// The last label from [`StoreRequest::SetLabel`] that is in the log; zeros in a new store.
    pub fn label(&self) -> [u8; crate::LABEL_BYTES] {
        self.engine().map_or([0; crate::LABEL_BYTES], |engine| engine.state.label)
    }

    /// The log sequence number up to which everything is durable.
    pub fn durable_lsn(&self) -> u64 {
        self.engine().map_or(0, |engine| engine.durable)
    }

    pub fn stats(&self) -> StoreStats {
        let Some(engine) = self.engine() else { return StoreStats::default() };
        let state = &engine.state;
        let busy = &state.space.busy;
        let has_copy = self.index_copy.as_ref().is_some_and(|copy| !copy.has_failed);
        let capacity = engine.capacity();
        let transient = state.deltas.count() + state.deltas.logs.slot_count();
        let used = state.occupied().saturating_sub(transient).min(capacity);
        StoreStats {
            capacity_bytes: capacity * SLOT_U64,
            used_bytes: used * SLOT_U64,
            free_bytes: (capacity - used) * SLOT_U64,
            data_bytes: state.mapped_blocks * SLOT_U64,
            chunks: state.chunks.len(),
            tail_entries: state.volumes.tail_len(),
            cached_leaves: state.cache.len() as u64,
            leaf_bytes: state.cache.bytes(),
            leaf_bytes_max: state.cache.bytes_max(),
            leaf_hits: engine.leaf_hits,
            leaf_misses: engine.leaf_misses,
            page_misses: engine.page_misses,
            verify_reads: engine.verify_reads,
            deltas: state.deltas.count(),
            sweep_rounds: engine.sweep.restart_count / LOG_COUNT as u64,
            format_version: state.format_version,
            generation: engine.generation,
            size_bytes: state.slot_count * SLOT_U64,
            open_chunks: state.chunks.open_count(),
            memory_bytes_min: engine.fixed_bytes() + engine.options.cache_bytes.max(state.deltas.memory_bytes()),
            compacted_bytes: self.compactor.moved_bytes + self.returner.moved_bytes,
            displaced_writes: engine.debt.writes(),
            compaction_percent: self.compactor.percent(state),
            free_fragmented_percent: (100 - busy.extent_slots() * 100 / busy.free().max(1)) as u8,
            discarded_bytes: self.discarder.discarded_bytes,
            index_copy_bytes: if has_copy { self.options.index_copy_bytes } else { 0 },
            index_copy_repairs: self.index_copy.as_ref().map_or(0, |copy| copy.repairs),
        }
    }
}
