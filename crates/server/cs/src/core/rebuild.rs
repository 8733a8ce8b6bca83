//! Making or freshening a copy from other servers, while clients go on writing to it (rule 12).
//!
//! A copy under rebuild has two sets of blocks: *fresh* ones, which a client wrote or which were copied since this
//! server joined the replica set, and the rest, which may be stale. The source lists what changed since the copy was
//! whole (its base); every listed block that is not fresh is read from the source and stored. From the moment the copy
//! accepts writes of the new version, every new write reaches it directly, so what is copied once stays right. Fresh
//! blocks are remembered in memory; after a restart the unsettled tail tells them, because what was settled is on the
//! source too. Which source a block comes from, where they differ: [`tails`].
//!
//! The tag says that a copy is being rebuilt, durably and before its version changes, so a crash never makes it
//! current.

mod copying;
pub(super) mod lost;
pub(super) mod storing;
mod tails;

use super::CHECKED_MAX;
use super::control::{Audience, Control};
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
use lost::Bad;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use tails::Tails;

/// Rebuilds that run at a time, beside [`BLOCKED_COPIES_EXTRA`]. Most of the time of a small one is waiting: for the
/// metadata servers, for a flush.
pub const REBUILDS_MAX: usize = 32;
/// Rebuilds that wait for their turn; the metadata servers repeat what does not fit.
pub const REBUILDS_WAITING_MAX: usize = 1024;
// Each may have a listing under way beside the reads that fill half of a link's window.
const _: () = assert!(REBUILDS_MAX + BLOCKED_COPIES_EXTRA as usize <= cairn_wire::data::LINK_WINDOW / 2);
/// Reads under way for one rebuild.
const READS_MAX: u32 = 4;
/// Damaged blocks of one source that are left for the next; beyond it the source is left as a whole.
const LEFT_MAX: u32 = 256;
/// Blocks of one read: 512 KiB, or less so that two fit into the window.
const READ_BLOCKS: u32 = 128;
/// One of so many reads is of the rebuild that began first, however urgent others are: none waits for ever.
const FAIR_EVERY: u64 = 16;
/// A source that is not at the version yet is asked again after this time.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// A source that gave nothing for this long is given up.
const SOURCE_PATIENCE: Duration = Duration::from_secs(5);
/// Once all were asked in vain it is given this many times as long: a disk may take seconds to say that it cannot read.
const LAST_TIMES: u32 = 3;
/// One that answers others meanwhile is busy: it is given this many times as long.
const BUSY_TIMES: u32 = 12;
/// With no source left all are asked again after this time,
const ROUND_AFTER: Duration = Duration::from_secs(1);
/// until none of them has given a block for this long. By then the metadata servers know which of them are gone: told
/// earlier, they would take the fault for this server's and give up its old copy.
const ORDER_PATIENCE: Duration = Duration::from_secs(10);

/// An order to rebuild, with this server's part of the entry looked up.
#[derive(Clone, Debug)]
pub(super) struct RebuildOrder {
    pub entry: ChunkEntry,
    pub volume: VolumeId,
    pub block_count: u32,
    pub sources: Vec<(CsId, SocketAddr)>,
    pub joined: ChunkVersion,
    /// A source is known to have had its copy.
    pub created: bool,
    /// Those with a lower one come first.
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
    /// A block that nobody can give, with the checksum it had: zero when nobody knows.
    Lost {
        checksum: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// The copy is made ready to accept writes.
    Beginning,
    /// Blocks are copied.
    Copying,
    /// The tag that says so and the flush behind it are on their way.
    Ending,
}

struct Job {
    order: RebuildOrder,
    /// Rises with each that begins.
    number: u64,
    phase: Phase,
    source: usize,
    /// Where one source has a later write than another. A round of its own finds that out, before the first block.
    tails: Tails,
    /// Sources for whose broken link a round was begun anew.
    relinked: BTreeSet<SocketAddr>,
    /// Sources of this round that have no such chunk.
    absent: usize,
    /// Blocks the present source has damaged: the next one is asked for them when all others are here.
    left: u32,
    /// Sources of this round that gave all but damaged blocks and those left for a source with a higher write.
    spared: usize,
    /// What any source ever had damaged. Each is asked for it, whether it lists it as changed or not.
    bad: BTreeMap<u32, Bad>,
    own: lost::Own,
    /// The first block that nobody had, once the copy is complete.
    lost: Option<u32>,
    /// The sources of the order with which it was completed: each was asked for what the others lack.
    asked_all: Vec<CsId>,
    /// All sources were asked in vain before.
    again: bool,
    /// Rises with every change of source, so that late answers of the old one are known.
    attempt: u64,
    /// Where to ask on for changed or unsettled blocks; none when all are known.
    list_from: Option<u32>,
    listing: bool,
    work: VecDeque<BlockRange>,
    /// Fetched after what changed, which mostly names the same blocks.
    suspects: Vec<(u32, u32)>,
    reads: u32,
    asked: u32,
    writes: u32,
    /// It would read if there were room in the window.
    starved: bool,
    /// The same for the window of the link to its source.
    queued: bool,
    /// The block after the last one that was asked for.
    asked_end: u32,
    /// A client write failed after its blocks were taken for fresh: list once more before the end.
    recheck: bool,
    retry_at: Option<Instant>,
    progress: Instant,
    /// How often the source was given longer since then.
    busy: u32,
    /// When a source last gave a block.
    given: Instant,
    reason: String,
}

impl RebuildOrder {
    /// Brings the copy to the version of this order.
    fn raise(&self) -> Control {
        let ChunkEntry { chunk, version, .. } = self.entry;
        let replicas = self.entry.replicas.clone();
        Control::Raise { chunk, since: self.joined, version, replicas, audience: Audience::None }
    }
}

impl Job {
    /// True when more blocks are to be listed, and nothing is asked for or being stored.
    fn awaits_nothing(&self) -> bool {
        self.list_from.is_some() && !self.listing && self.work.is_empty() && self.reads == 0 && self.writes == 0
    }

    fn source_addr(&self) -> Option<SocketAddr> {
        self.order.sources.get(self.source).map(|source| source.1)
    }

    /// How long a source may give nothing.
    fn patience(&self) -> Duration {
        if self.again { SOURCE_PATIENCE * LAST_TIMES } else { SOURCE_PATIENCE }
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
    /// Something ended: jobs that wait for room in the window may go on.
    moved: bool,
    tidy_at: Option<Instant>,
    /// The sources of copies that were completed with lost blocks, for orders that are repeated.
    sources_of: BTreeMap<ChunkId, Vec<CsId>>,
}

impl Rebuilds {
    pub(super) fn wake_at(&self) -> Option<Instant> {
        if self.jobs.is_empty() {
            return self.tidy_at;
        }
        let jobs = self.jobs.values().flat_map(|job| [job.retry_at, Some(job.progress + job.patience())]);
        jobs.flatten().chain(self.tidy_at).min()
    }

    /// The volume of a chunk of which a copy is being made, perhaps not there yet.
    pub(super) fn volume_of(&self, chunk: ChunkId) -> Option<VolumeId> {
        self.jobs.get(&chunk).map(|job| job.order.volume)
    }

    /// A copy up to this version is to be deleted: an order to make it that still waits is void.
    pub(super) fn withdraw(&mut self, chunk: ChunkId, version: ChunkVersion) {
        self.waiting.retain(|order| order.entry.chunk != chunk || order.entry.version > version);
    }

    /// See [`Job::recheck`].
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

    /// Blocks on their way.
    fn under_way(&self) -> u32 {
        self.storing + self.jobs.values().map(|job| job.asked).sum::<u32>()
    }

    /// The next order to begin with, if there is a place: the most urgent, and of these the first. For one for which
    /// writes wait there are more places.
    fn next_order(&mut self) -> Option<RebuildOrder> {
        let (at, next) = self.waiting.iter().enumerate().min_by_key(|(_, order)| order.priority)?;
        let extra = if next.priority == PRIORITY_BLOCKED { BLOCKED_COPIES_EXTRA as usize } else { 0 };
        if self.jobs.len() >= REBUILDS_MAX + extra {
            return None;
        }
        self.waiting.remove(at)
    }

    /// Where jobs wait for room in the window, the lowest rank comes first: the most urgent, and of these the first.
    fn rank(&self, job: &Job) -> (u8, u64) {
        let priority = if self.reads.is_multiple_of(FAIR_EVERY) { PRIORITY_BLOCKED } else { job.order.priority };
        (priority, job.number)
    }

    /// An answer is on its way from this source, so the rebuilds that wait for it make progress.
    pub(super) fn note_progress(&mut self, now: Instant, source: SocketAddr) {
        let waits = |job: &&mut Job| job.source_addr() == Some(source) && (job.reads > 0 || job.listing || job.queued);
        self.jobs.values_mut().filter(waits).for_each(|job| (job.progress, job.given) = (now, now));
    }

    /// True when a job that comes before this one waits for the link to the same source.
    fn is_queued_behind(&self, job: &Job) -> bool {
        let is_ahead = |other: &Job| other.source_addr() == job.source_addr() && self.rank(other) < self.rank(job);
        self.jobs.values().any(|other| other.queued && other.retry_at.is_none() && is_ahead(other))
    }

    /// True when a job that comes before this one waits for room.
    fn is_outranked(&self, chunk: ChunkId) -> bool {
        let Some(own) = self.jobs.get(&chunk).map(|job| self.rank(job)) else { return false };
        self.jobs.values().any(|job| job.starved && job.retry_at.is_none() && self.rank(job) < own)
    }

    fn job(&mut self, chunk: ChunkId, attempt: u64) -> Option<&mut Job> {
        self.jobs.get_mut(&chunk).filter(|job| job.attempt == attempt)
    }

    pub(super) fn take_ending(&mut self) -> Option<(VolumeId, Control)> {
        self.ending.take()
    }

    /// True once each time that idle links to sources are to be closed.
    pub(super) fn take_link_expiry(&mut self, now: Instant) -> bool {
        self.tidy_at.take_if(|at| now >= *at).is_some()
    }

    pub(super) fn check(&self) {
        assert!(self.ending.is_none(), "the end of a rebuild was not queued");
        for (chunk, job) in self.jobs.iter().take(CHECKED_MAX) {
            assert!(job.reads <= READS_MAX, "{chunk}: {} reads are in flight", job.reads);
            assert_eq!(job.reads == 0, job.asked == 0, "{chunk}: only reads in flight fill the window");
            assert!(!(job.starved && job.queued), "{chunk} waits for two windows");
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
                let is_later = order.entry.version > job.order.entry.version && job.phase != Phase::Beginning;
                let id = order.volume;
                let raise = is_later.then(|| order.raise());
                let asked = job.order.sources.get(job.source).copied();
                let known = std::mem::replace(&mut job.order, order).sources;
                let is_there = job.order.sources.iter().position(|source| Some(*source) == asked);
                let is_more = job.order.sources.iter().any(|source| !known.contains(source));
                let mut ask_again = || context.incomplete.get_mut(chunk).is_some_and(|copy| copy.ask_again());
                if is_same_set(&known, &job.order.sources) {
                    // The nearest come first, and those with little to do: that changes all the time.
                    job.order.sources = known;
                } else if is_more && job.phase == Phase::Copying && ask_again() {
                    // The new ones may have what was given up.
                    job.given = now.mono;
                    self.switch_source(context, now, chunk, 0, None, out);
                } else if let Some(at) = is_there {
                    job.order.sources.swap(0, at);
                    job.source = 0;
                    job.begin_round();
                } else {
                    self.switch_source(context, now, chunk, 0, None, out);
                }
                return raise.map_or(AfterOrder::Nothing, |raise| AfterOrder::Raise(id, raise));
            }
            if order.joined <= job.order.joined || job.phase == Phase::Beginning {
                return AfterOrder::Nothing;
            }
            // The server was taken out and joined anew: what it took before counts for nothing.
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

    /// Ends a rebuild without a word: it is not needed or not possible any more.
    pub(super) fn cancel(&mut self, chunk: ChunkId) {
        self.moved = true;
        self.jobs.remove(&chunk);
    }

    /// Ends a rebuild and tells why; the metadata servers order it again if they still want it.
    pub(super) fn fail(&mut self, mds: &mut MdsLink, chunk: ChunkId, error: String, out: &mut Effects) {
        let Some(job) = self.jobs.remove(&chunk) else { return };
        self.moved = true;
        out.log.push(format!("rebuilding {chunk} failed: {error}"));
        let version = job.order.entry.version;
        mds.order_done(OrderDone::new(chunk, version, OrderKind::Rebuild, Some(error)));
    }

    pub(super) fn cancel_all(&mut self) {
        self.jobs.clear();
        self.waiting.clear();
    }

    /// The copy accepts writes of the new version: copying may begin. Returns a version change to queue first.
    pub(super) fn on_prepared(&mut self, store: &Store, now: Now, chunk: ChunkId) -> Option<(VolumeId, Control)> {
        let job = self.jobs.get_mut(&chunk)?;
        job.phase = Phase::Copying;
        (job.progress, job.given) = (now.mono, now.mono);
        if store.chunk(chunk).is_some_and(|info| info.version < job.order.entry.version) {
            // A later order came while the copy was made ready.
            return Some((job.order.volume, job.order.raise()));
        }
        None
    }

    /// Every block was copied: once the writes before are answered the tag says so, and as the log is durable in its
    /// order, so is everything copied when the store has answered. Then the metadata servers are told.
    pub(super) fn finish(&mut self, chunk: ChunkId) {
        let Some(job) = self.jobs.get_mut(&chunk) else { return };
        job.phase = Phase::Ending;
        // One that a later order names is not asked any more.
        job.asked_all = job.order.sources.iter().map(|source| source.0).collect();
        let attempt = job.attempt;
        let volume = job.order.volume;
        assert!(self.ending.is_none(), "one step ends at most one rebuild");
        self.ending = Some((volume, Control::EndRebuild { chunk, attempt }));
    }

    /// The tag of a complete copy; none when a client write failed after its blocks were taken for fresh, so that the
    /// copy has to list once more.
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
            (job.phase, job.given) = (Phase::Copying, now.mono);
            // A source that was named since blocks were given up was not asked for them.
            if let Some(copy) = context.incomplete.get_mut(chunk) {
                copy.ask_again();
            }
            self.switch_source(context, now, chunk, 0, None, out);
            return None;
        }
        job.lost = context.incomplete.get(chunk).and_then(|copy| copy.lost.first().copied());
        let state = CopyState::Rebuilt { joined: job.order.joined, lost: job.lost };
        let suspects = context.incomplete.get(chunk).map(|copy| copy.doubts.clone()).unwrap_or_default();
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
        self.moved = true;
        let version = job.order.entry.version;
        let lost = job.lost;
        let sources = job.asked_all;
        out.log.push(format!("{chunk} is rebuilt at {version}"));
        mds.rely_on(store.durable_lsn());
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
        if let Some(copy) = incomplete.get_mut(chunk) {
            copy.ask_again();
        }
        let job = Job {
            order: order.clone(),
            number: self.attempts,
            phase: Phase::Beginning,
            source: 0,
            tails: Tails::new(order.sources.len()),
            relinked: BTreeSet::new(),
            absent: 0,
            left: 0,
            spared: 0,
            bad: BTreeMap::new(),
            own: lost::Own::default(),
            lost: None,
            asked_all: Vec::new(),
            again: false,
            attempt: self.attempts,
            list_from: Some(0),
            listing: false,
            work: VecDeque::new(),
            suspects: Vec::new(),
            reads: 0,
            asked: 0,
            writes: 0,
            starved: false,
            queued: false,
            asked_end: 0,
            recheck: false,
            retry_at: None,
            progress: now.mono,
            busy: 0,
            given: now.mono,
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
        self.tidy_at.get_or_insert(now.mono + Duration::from_secs(60));
        let due = self.wake_at().is_some_and(|at| now.mono >= at);
        if !std::mem::take(&mut self.moved) && !due {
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
            job.progress = now.mono;
            return None;
        }
        if job.starved {
            // It waits for others here, and not for its sources.
            job.given = job.given + now.mono.saturating_since(job.progress);
        }
        if job.writes > 0 || job.starved {
            job.progress = now.mono;
        }
        if let Some(heard) = job.source_addr().filter(|_| job.queued).and_then(|addr| context.peers.heard(addr)) {
            (job.progress, job.given) = (job.progress.max(heard), job.given.max(heard));
        }
        if now.mono >= job.progress + job.patience() {
            let addr = job.order.sources.get(job.source).map(|source| source.1);
            let heard = addr.and_then(|addr| context.peers.heard(addr)).filter(|heard| *heard > job.progress);
            if let Some(heard) = heard.filter(|_| job.busy < BUSY_TIMES && !job.tails.is_comparing()) {
                job.busy += 1;
                job.progress = heard;
            } else if heard.is_some() {
                self.next_source(context, now, chunk, None, out);
            } else if let Some(addr) = addr.filter(|_| job.reads > 0 || job.listing || job.queued) {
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
        if link.was_up && job.phase == Phase::Copying && job.relinked.insert(link.addr) {
            self.switch_source(context, now, chunk, 0, None, out);
        } else {
            self.next_source(context, now, chunk, Some(format!("the link to it ended: {reason}")), out);
        }
    }
}

/// True when a block is one of these.
fn has_block_in(block: u64, first: u32, count: u32) -> bool {
    (u64::from(first)..u64::from(first) + u64::from(count)).contains(&block)
}

fn is_same_set(some: &[(CsId, SocketAddr)], others: &[(CsId, SocketAddr)]) -> bool {
    some.len() == others.len() && some.iter().all(|source| others.contains(source))
}

fn is_zero(block: &[u8]) -> bool {
    block.iter().all(|byte| *byte == 0)
}
