//! Creates or updates a replica from other servers, while clients keep writing to it.
//!
//! A block is *fresh* if a client wrote it, or it was copied, since this server joined the replica set. Any other block
//! may be stale. The source lists what changed since the *base*, the version at which the replica was last complete.
//! Each listed block that is not fresh is read and stored. New writes reach the replica directly, so a block is copied
//! only once. A *round* tries the sources in order; [`tails`] chooses between sources that differ.
//!
//! The set of fresh blocks is kept in memory. After a restart it is restored from the unsettled tail, because settled
//! writes are on the source too.
//!
//! The tag marks the replica as rebuilding, durably and before its version changes, so a crash never makes it current.

mod copying;
pub(super) mod lost;
pub(super) mod storing;
mod tails;

use super::CHECKED_MAX;
use super::control::{Control, ReplyTo};
use super::health::Health;
use super::incomplete::IncompleteReplicas;
use super::mds::MdsLink;
use super::peers::{ClosedLink, Peers, Tail};
use super::storage::Storage;
use super::traffic::Traffic;
use super::volumes::Volumes;
use crate::links::LinkIds;
use crate::tag::{ChunkTag, CopyState};
use cairn_env::Buf;
use cairn_store::Store;
use cairn_types::{ChunkId, ChunkVersion, CsId, Duration, Instant, VolumeId};
use cairn_wire::cs::{BlockRange, CsError};
use cairn_wire::mds::{BLOCKED_COPIES_EXTRA, ChunkEntry, OrderDone, OrderKind, PRIORITY_BLOCKED};
use cairn_wire::{Effects, Now};
use lost::DamagedBlock;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use tails::Tails;

/// Concurrent rebuilds, besides [`BLOCKED_COPIES_EXTRA`]. A small rebuild mostly waits for flushes and for the metadata
/// servers.
pub const REBUILDS_MAX: usize = 32;
/// Rebuilds that wait for their turn; the metadata servers repeat what does not fit.
pub const REBUILDS_WAITING_MAX: usize = 1024;
// Each may have a listing in flight beside the reads that fill half of a link's window.
const _: () = assert!(REBUILDS_MAX + BLOCKED_COPIES_EXTRA as usize <= cairn_wire::data::LINK_WINDOW / 2);
/// Reads in flight for one rebuild.
const READS_MAX: u32 = 4;
/// The first round abandons a source with more damaged runs than this.
const DAMAGED_RUNS_MAX: u32 = 256;
/// Blocks of one read: 512 KiB, or less so that two fit into the window.
const READ_BLOCKS: u32 = 128;
/// One read in this many ignores priorities and goes to the oldest rebuild, so that none starves.
const FAIR_EVERY: u64 = 16;
/// A source that is not at the version yet is asked again after this time.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// A source that makes no progress for this long is skipped.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Multiplies the timeout after a failed round, since a disk may take seconds to report a read error.
const RETRY_TIMEOUT_FACTOR: u32 = 3;
/// How often the timeout is extended for a source that answers other requests meanwhile.
const EXTENSIONS_MAX: u32 = 12;
/// The pause between two rounds.
const ROUND_AFTER: Duration = Duration::from_secs(1);
/// A rebuild fails when no source has supplied a block for this long. By then the metadata servers know which sources
/// are gone. After an earlier failure they would blame this server and drop its old replica.
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);

/// A rebuild order. `joined` is the version at which this server entered the replica set.
#[derive(Clone, Debug)]
pub(super) struct RebuildOrder {
    pub entry: ChunkEntry,
    pub volume: VolumeId,
    pub block_count: u32,
    pub sources: Vec<(CsId, SocketAddr)>,
    pub joined: ChunkVersion,
    /// The chunk is known to have been created on a source.
    pub created: bool,
    /// Lower values come first.
    pub priority: u8,
}

/// Copied blocks on their way to the store.
#[derive(Debug)]
pub(super) struct RepairWrite {
    volume: VolumeId,
    chunk: ChunkId,
    attempt: u64,
    first_block: u32,
    block_count: u32,
    tail: Tail,
    content: Copied,
}

#[derive(Debug)]
enum Copied {
    /// Blocks and their checksums.
    Data(Buf, Vec<u64>),
    Holes,
    /// A block that no source can supply. Its checksum is zero if unknown.
    Lost {
        checksum: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// The replica is made ready to accept writes.
    Preparing,
    Copying,
    /// The tag that marks the replica as rebuilt is being written.
    Ending,
}

struct Job {
    order: RebuildOrder,
    /// Orders the rebuilds by their start.
    number: u64,
    phase: Phase,
    /// The index of the current source in the order.
    source: usize,
    /// The unsettled writes of each source, which a separate round collects before any block is copied.
    tails: Tails,
    /// Sources whose broken link has already restarted a round.
    reconnected: BTreeSet<SocketAddr>,
    /// Sources of this round that have no such chunk.
    absent: usize,
    /// Damaged runs at the current source. The next source is asked for them afterwards.
    damaged_runs: u32,
    /// Sources of this round that supplied everything except damaged blocks and those that are newer elsewhere.
    partial_sources: usize,
    /// Blocks that were damaged at any source. Every source is asked for them, even if it does not list them as
    /// changed.
    bad: BTreeMap<u32, DamagedBlock>,
    own: lost::Own,
    /// The first lost block, which is set at the end.
    lost: Option<u32>,
    /// The order's sources when the copying ended. Each was asked for what the others lack.
    final_sources: Vec<CsId>,
    /// A whole round has failed before.
    is_retry: bool,
    /// Increases with each change of source, so that late answers of the old one are ignored.
    attempt: u64,
    /// The first block of the next page of the listing; none after the last page.
    list_from: Option<u32>,
    listing: bool,
    work: VecDeque<BlockRange>,
    /// These runs are fetched after the changed blocks, which mostly include them.
    suspects: Vec<(u32, u32)>,
    reads: u32,
    /// The weight of the reads in flight.
    read_weight: u32,
    writes: u32,
    /// The next read waits for the server's rebuild window.
    awaits_window: bool,
    /// The next read waits for the window of the link to the source.
    awaits_link: bool,
    /// The block after the last one that was asked for.
    asked_end: u32,
    /// A write failed after its blocks were marked as fresh, so the listing must be repeated before the end.
    recheck: bool,
    retry_at: Option<Instant>,
    /// The start of the current source's timeout.
    progress_at: Instant,
    /// How often the timeout was extended since the source last answered this rebuild.
    extensions: u32,
    /// When a source last supplied a block.
    last_block_at: Instant,
    /// The last problem, which is reported if the rebuild fails.
    reason: String,
}

impl RebuildOrder {
    /// Brings the replica to the version of this order.
    fn raise(&self) -> Control {
        let ChunkEntry { chunk, version, .. } = self.entry;
        let replicas = self.entry.replicas.clone();
        Control::Raise { chunk, since: self.joined, version, replicas, reply_to: ReplyTo::None }
    }
}

impl Job {
    /// True when more blocks are to be listed, and nothing is asked for or being stored.
    fn needs_next_page(&self) -> bool {
        self.list_from.is_some() && !self.listing && self.work.is_empty() && self.reads == 0 && self.writes == 0
    }

    fn source_addr(&self) -> Option<SocketAddr> {
        self.order.sources.get(self.source).map(|source| source.1)
    }

    /// How long a source may make no progress.
    fn timeout(&self) -> Duration {
        if self.is_retry { SOURCE_TIMEOUT * RETRY_TIMEOUT_FACTOR } else { SOURCE_TIMEOUT }
    }
}

/// What a rebuild borrows to read from its sources, store the blocks and report the result.
pub(super) struct RebuildContext<'a> {
    pub storage: &'a mut Storage,
    pub volumes: &'a mut Volumes,
    pub incomplete: &'a mut IncompleteReplicas,
    pub peers: &'a mut Peers,
    pub link_ids: &'a mut LinkIds,
    pub mds: &'a mut MdsLink,
    pub traffic: &'a Traffic,
    pub health: &'a Health,
}

/// What the core has to do after a rebuild order.
pub(super) enum AfterOrder {
    Nothing,
    /// Bring the replica of a running rebuild to the order's version.
    Raise(VolumeId, Control),
    StartWaiting,
}

/// The rebuilds that run, and those that wait for a slot.
#[derive(Default)]
pub(super) struct Rebuilds {
    jobs: BTreeMap<ChunkId, Job>,
    waiting: VecDeque<RebuildOrder>,
    attempts: u64,
    /// The operation that ends a rebuild which has just copied its last block. The core queues it at once.
    ending: Option<(VolumeId, Control)>,
    /// Reads asked for so far.
    reads: u64,
    /// Copied blocks that the store is writing.
    storing: u32,
    /// A request or a rebuild has ended, so waiting rebuilds may fit into the window.
    has_freed_window: bool,
    link_expiry_at: Option<Instant>,
    /// The sources of replicas that were completed with lost blocks, for orders that are repeated.
    sources_of: BTreeMap<ChunkId, Vec<CsId>>,
}

impl Rebuilds {
    pub(super) fn wake_at(&self) -> Option<Instant> {
        if self.jobs.is_empty() {
            return self.link_expiry_at;
        }
        let jobs = self.jobs.values().flat_map(|job| [job.retry_at, Some(job.progress_at + job.timeout())]);
        jobs.flatten().chain(self.link_expiry_at).min()
    }

    /// The volume of a running rebuild, whose replica may not exist yet.
    pub(super) fn volume_of(&self, chunk: ChunkId) -> Option<VolumeId> {
        self.jobs.get(&chunk).map(|job| job.order.volume)
    }

    /// Drops a waiting order, because the replica is to be deleted up to this version.
    pub(super) fn withdraw(&mut self, chunk: ChunkId, version: ChunkVersion) {
        self.waiting.retain(|order| order.entry.chunk != chunk || order.entry.version > version);
    }

    /// Makes the rebuild repeat its listing, because a write to the replica has failed.
    pub(super) fn recheck(&mut self, chunk: ChunkId) {
        if let Some(job) = self.jobs.get_mut(&chunk) {
            job.recheck = true;
        }
    }

    pub(super) fn is_running(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// True when writes wait for one of the running rebuilds.
    pub(super) fn is_urgent(&self) -> bool {
        self.jobs.values().any(|job| job.order.priority == PRIORITY_BLOCKED)
    }

    /// The weight of all reads and writes in flight.
    fn in_flight(&self) -> u32 {
        self.storing + self.jobs.values().map(|job| job.read_weight).sum::<u32>()
    }

    /// Takes the most urgent waiting order, oldest first, if a slot is free. Orders that block writes have extra slots.
    fn next_order(&mut self) -> Option<RebuildOrder> {
        let (at, next) = self.waiting.iter().enumerate().min_by_key(|(_, order)| order.priority)?;
        let extra = if next.priority == PRIORITY_BLOCKED { BLOCKED_COPIES_EXTRA as usize } else { 0 };
        if self.jobs.len() >= REBUILDS_MAX + extra {
            return None;
        }
        self.waiting.remove(at)
    }

    /// The lowest rank gets the window first: by priority, then by age.
    fn rank(&self, job: &Job) -> (u8, u64) {
        let priority = if self.reads.is_multiple_of(FAIR_EVERY) { PRIORITY_BLOCKED } else { job.order.priority };
        (priority, job.number)
    }

    /// An answer is on its way from this source, so the rebuilds that wait for it make progress.
    pub(super) fn note_progress(&mut self, now: Instant, source: SocketAddr) {
        let waits =
            |job: &&mut Job| job.source_addr() == Some(source) && (job.reads > 0 || job.listing || job.awaits_link);
        for job in self.jobs.values_mut().filter(waits) {
            job.progress_at = now;
            job.last_block_at = now;
        }
    }

    /// True when a job that comes before this one waits for the link to the same source.
    fn is_queued_behind(&self, job: &Job) -> bool {
        let is_ahead = |other: &Job| other.source_addr() == job.source_addr() && self.rank(other) < self.rank(job);
        self.jobs.values().any(|other| other.awaits_link && other.retry_at.is_none() && is_ahead(other))
    }

    /// True when a job that comes before this one waits for room.
    fn is_outranked(&self, chunk: ChunkId) -> bool {
        let Some(own) = self.jobs.get(&chunk).map(|job| self.rank(job)) else { return false };
        self.jobs.values().any(|job| job.awaits_window && job.retry_at.is_none() && self.rank(job) < own)
    }

    fn job(&mut self, chunk: ChunkId, attempt: u64) -> Option<&mut Job> {
        self.jobs.get_mut(&chunk).filter(|job| job.attempt == attempt)
    }

    pub(super) fn take_ending(&mut self) -> Option<(VolumeId, Control)> {
        self.ending.take()
    }

    /// True once each time that idle links to sources are to be closed.
    pub(super) fn take_link_expiry(&mut self, now: Instant) -> bool {
        self.link_expiry_at.take_if(|at| now >= *at).is_some()
    }

    pub(super) fn check(&self) {
        assert!(self.ending.is_none(), "the end of a rebuild was not queued");
        for (chunk, job) in self.jobs.iter().take(CHECKED_MAX) {
            assert!(job.reads <= READS_MAX, "{chunk}: {} reads are in flight", job.reads);
            assert_eq!(job.reads == 0, job.read_weight == 0, "{chunk}: only reads in flight fill the window");
            assert!(!(job.awaits_window && job.awaits_link), "{chunk} waits for two windows");
            assert!(job.attempt <= self.attempts, "{chunk}: the number of its attempt will be used again");
        }
    }

    /// Takes an order; a repeated one changes nothing.
    pub(super) fn take_order(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        order: RebuildOrder,
        out: &mut Effects,
    ) -> AfterOrder {
        let chunk = order.entry.chunk;
        if let Some(job) = self.jobs.get_mut(&chunk) {
            if order.joined == job.order.joined && order.entry.version >= job.order.entry.version {
                let is_later = order.entry.version > job.order.entry.version && job.phase != Phase::Preparing;
                let id = order.volume;
                let raise = is_later.then(|| order.raise());
                let asked = job.order.sources.get(job.source).copied();
                let known = std::mem::replace(&mut job.order, order).sources;
                let new_position = job.order.sources.iter().position(|source| Some(*source) == asked);
                let has_new_sources = job.order.sources.iter().any(|source| !known.contains(source));
                let mut retry_lost = || context.incomplete.get_mut(chunk).is_some_and(|replica| replica.retry_lost());
                if is_same_set(&known, &job.order.sources) {
                    // The metadata servers sort sources by distance and load, so a new order of the same set is
                    // ignored.
                    job.order.sources = known;
                } else if has_new_sources && job.phase == Phase::Copying && retry_lost() {
                    // The new sources may have the lost blocks.
                    job.last_block_at = now.mono;
                    self.switch_source(context, now, chunk, 0, None, out);
                } else if let Some(at) = new_position {
                    job.order.sources.swap(0, at);
                    job.source = 0;
                    job.begin_round();
                } else {
                    self.switch_source(context, now, chunk, 0, None, out);
                }
                return raise.map_or(AfterOrder::Nothing, |raise| AfterOrder::Raise(id, raise));
            }
            if order.joined <= job.order.joined || job.phase == Phase::Preparing {
                return AfterOrder::Nothing;
            }
            // The server left the replica set and rejoined, so the progress is void.
            self.cancel(chunk);
        }
        if let Some(waiting) = self.waiting.iter_mut().find(|waiting| waiting.entry.chunk == chunk) {
            if (order.joined, order.entry.version) >= (waiting.joined, waiting.entry.version) {
                *waiting = order;
            }
        } else if self.waiting.len() < REBUILDS_WAITING_MAX {
            self.waiting.push_back(order);
        }
        assert!(self.waiting.len() <= REBUILDS_WAITING_MAX, "too many rebuilds wait");
        AfterOrder::StartWaiting
    }

    /// Ends a rebuild without a report.
    pub(super) fn cancel(&mut self, chunk: ChunkId) {
        self.has_freed_window = true;
        self.jobs.remove(&chunk);
    }

    /// Ends a rebuild and tells why; the metadata servers order it again if they still want it.
    pub(super) fn fail(&mut self, mds: &mut MdsLink, chunk: ChunkId, error: String, out: &mut Effects) {
        let Some(job) = self.jobs.remove(&chunk) else { return };
        self.has_freed_window = true;
        out.log.push(format!("rebuilding {chunk} failed: {error}"));
        let version = job.order.entry.version;
        mds.order_done(OrderDone::new(chunk, version, OrderKind::Rebuild, Some(error)));
    }

    pub(super) fn cancel_all(&mut self) {
        self.jobs.clear();
        self.waiting.clear();
    }

    /// The replica accepts writes of the new version: copying may begin. Returns a version change to queue first.
    pub(super) fn on_prepared(&mut self, store: &Store, now: Now, chunk: ChunkId) -> Option<(VolumeId, Control)> {
        let job = self.jobs.get_mut(&chunk)?;
        job.phase = Phase::Copying;
        job.progress_at = now.mono;
        job.last_block_at = now.mono;
        if store.chunk(chunk).is_some_and(|info| info.version < job.order.entry.version) {
            // A later order came while the replica was made ready.
            return Some((job.order.volume, job.order.raise()));
        }
        None
    }

    /// Requests the tag that marks the replica as rebuilt. The log becomes durable in order, so all copied blocks are
    /// durable with that tag.
    fn finish(&mut self, chunk: ChunkId) {
        let Some(job) = self.jobs.get_mut(&chunk) else { return };
        job.phase = Phase::Ending;
        // Sources that a later order adds are not asked any more.
        job.final_sources = job.order.sources.iter().map(|source| source.0).collect();
        let attempt = job.attempt;
        let volume = job.order.volume;
        assert!(self.ending.is_none(), "one step ends at most one rebuild");
        self.ending = Some((volume, Control::EndRebuild { chunk, attempt }));
    }

    /// The tag of the complete replica. If a write to it has failed meanwhile, restarts the listing and returns none.
    pub(super) fn rebuilt_tag(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        attempt: u64,
        out: &mut Effects,
    ) -> Option<Vec<u8>> {
        let job = self.job(chunk, attempt)?;
        if std::mem::take(&mut job.recheck) {
            job.phase = Phase::Copying;
            job.last_block_at = now.mono;
            // A source that was added meanwhile may have the lost blocks.
            if let Some(replica) = context.incomplete.get_mut(chunk) {
                replica.retry_lost();
            }
            self.switch_source(context, now, chunk, 0, None, out);
            return None;
        }
        job.lost = context.incomplete.get(chunk).and_then(|replica| replica.lost.first().copied());
        let state = CopyState::Rebuilt { joined: job.order.joined, lost: job.lost };
        let suspects = context.incomplete.get(chunk).map(|replica| replica.in_doubt.clone()).unwrap_or_default();
        let set_version = job.order.entry.version;
        let replicas = job.order.entry.replicas.clone();
        Some(ChunkTag { state, set_version, replicas, suspects }.encode())
    }

    /// The store has answered the tag of the complete replica. Returns true if the rebuild has succeeded.
    pub(super) fn on_rebuilt_tag(
        &mut self,
        context: &mut RebuildContext<'_>,
        chunk: ChunkId,
        attempt: u64,
        result: Result<(), CsError>,
        out: &mut Effects,
    ) -> bool {
        if self.job(chunk, attempt).is_none() {
            return false;
        }
        match result {
            Ok(()) => {
                context.incomplete.remove(chunk);
                let volume = context.storage.store().chunk(chunk).map(|info| info.volume);
                if let Some(volume) = volume.and_then(|id| context.volumes.get_mut(id)) {
                    volume.completeness.copied(chunk);
                }
                self.report_rebuilt(context.storage.store(), context.mds, chunk, out);
                true
            }
            Err(error) => {
                self.fail(context.mds, chunk, error.to_string(), out);
                false
            }
        }
    }

    fn report_rebuilt(&mut self, store: &Store, mds: &mut MdsLink, chunk: ChunkId, out: &mut Effects) {
        let Some(job) = self.jobs.remove(&chunk) else { return };
        self.has_freed_window = true;
        let version = job.order.entry.version;
        let lost = job.lost;
        let sources = job.final_sources;
        out.log.push(format!("{chunk} is rebuilt at {version}"));
        mds.require_lsn(store.durable_lsn());
        self.note_sources(chunk, lost.map(|_| sources.clone()));
        mds.order_done(OrderDone { chunk, version, kind: OrderKind::Rebuild, error: None, lost, sources });
    }

    pub(super) fn reading_from(&self, addr: SocketAddr) -> Vec<ChunkId> {
        let uses = |job: &Job| job.order.sources.get(job.source).is_some_and(|source| source.1 == addr);
        self.jobs.iter().filter(|(_, job)| uses(job)).map(|(chunk, _)| *chunk).collect()
    }

    /// Starts the next waiting rebuild if a slot is free, and returns its order.
    pub(super) fn start_next(&mut self, incomplete: &mut IncompleteReplicas, now: Now) -> Option<RebuildOrder> {
        let order = self.next_order()?;
        self.attempts += 1;
        let chunk = order.entry.chunk;
        if let Some(replica) = incomplete.get_mut(chunk) {
            replica.retry_lost();
        }
        let job = Job {
            order: order.clone(),
            number: self.attempts,
            phase: Phase::Preparing,
            source: 0,
            tails: Tails::new(order.sources.len()),
            reconnected: BTreeSet::new(),
            absent: 0,
            damaged_runs: 0,
            partial_sources: 0,
            bad: BTreeMap::new(),
            own: lost::Own::default(),
            lost: None,
            final_sources: Vec::new(),
            is_retry: false,
            attempt: self.attempts,
            list_from: Some(0),
            listing: false,
            work: VecDeque::new(),
            suspects: Vec::new(),
            reads: 0,
            read_weight: 0,
            writes: 0,
            awaits_window: false,
            awaits_link: false,
            asked_end: 0,
            recheck: false,
            retry_at: None,
            progress_at: now.mono,
            extensions: 0,
            last_block_at: now.mono,
            reason: "no source answered".to_owned(),
        };
        self.jobs.insert(chunk, job);
        let count = self.jobs.len();
        assert!(count <= REBUILDS_MAX + BLOCKED_COPIES_EXTRA as usize, "{count} rebuilds are running");
        Some(order)
    }

    /// The rebuilds to [poll](Self::poll) in this turn, by rank.
    pub(super) fn due(&mut self, now: Now) -> Vec<ChunkId> {
        if self.jobs.is_empty() {
            return Vec::new();
        }
        self.link_expiry_at.get_or_insert(now.mono + Duration::from_secs(60));
        let due = self.wake_at().is_some_and(|at| now.mono >= at);
        if !std::mem::take(&mut self.has_freed_window) && !due {
            return Vec::new();
        }
        let mut ids: Vec<ChunkId> = self.jobs.keys().copied().collect();
        ids.sort_by_key(|chunk| self.rank(&self.jobs[chunk]));
        ids
    }

    /// Handles the timeouts of a rebuild, and lets it read on. Returns a source that has become unreachable.
    pub(super) fn poll(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        out: &mut Effects,
    ) -> Option<SocketAddr> {
        let job = self.jobs.get_mut(&chunk)?;
        if job.phase != Phase::Copying {
            job.progress_at = now.mono;
            return None;
        }
        if job.awaits_window {
            // Time spent waiting for the local window does not count against the sources.
            job.last_block_at = job.last_block_at + now.mono.saturating_since(job.progress_at);
        }
        if job.writes > 0 || job.awaits_window {
            job.progress_at = now.mono;
        }
        if let Some(heard) = job.source_addr().filter(|_| job.awaits_link).and_then(|addr| context.peers.heard(addr)) {
            job.progress_at = job.progress_at.max(heard);
            job.last_block_at = job.last_block_at.max(heard);
        }
        if now.mono >= job.progress_at + job.timeout() {
            let addr = job.order.sources.get(job.source).map(|source| source.1);
            let heard = addr.and_then(|addr| context.peers.heard(addr)).filter(|heard| *heard > job.progress_at);
            if let Some(heard) = heard.filter(|_| job.extensions < EXTENSIONS_MAX && !job.tails.is_comparing()) {
                job.extensions += 1;
                job.progress_at = heard;
            } else if heard.is_some() {
                self.next_source(context, now, chunk, None, out);
            } else if let Some(addr) = addr.filter(|_| job.reads > 0 || job.listing || job.awaits_link) {
                return Some(addr);
            } else {
                self.next_source(context, now, chunk, None, out);
            }
            return None;
        }
        if job.retry_at.is_some_and(|at| now.mono >= at) {
            job.retry_at = None;
        }
        self.advance(context, now, chunk, out);
        None
    }

    /// The link to the source has ended. If it had been up, the round restarts, once for each source: that source may
    /// have writes that no other has.
    pub(super) fn on_source_down(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        link: &ClosedLink,
        reason: &str,
        out: &mut Effects,
    ) {
        let Some(job) = self.jobs.get_mut(&chunk) else { return };
        if link.was_up && job.phase == Phase::Copying && job.reconnected.insert(link.addr) {
            self.switch_source(context, now, chunk, 0, None, out);
        } else {
            self.next_source(context, now, chunk, Some(format!("the link to it ended: {reason}")), out);
        }
    }
}

fn has_block_in(block: u64, first: u32, count: u32) -> bool {
    (u64::from(first)..u64::from(first) + u64::from(count)).contains(&block)
}

fn is_same_set(some: &[(CsId, SocketAddr)], others: &[(CsId, SocketAddr)]) -> bool {
    some.len() == others.len() && some.iter().all(|source| others.contains(source))
}

fn is_zero(block: &[u8]) -> bool {
    block.iter().all(|byte| *byte == 0)
}
