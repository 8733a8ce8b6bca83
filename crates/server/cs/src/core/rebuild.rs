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

mod lost;
mod storing;
mod tails;

use super::CsCore;
use super::control::{Audience, Control};
use super::data::weight;
use super::pacing::WINDOW_MIN;
use super::peers::{Asked, Tail};
use super::repair::repair_read;
use crate::blocks::{is_in_runs, merge_runs, run_outside};
use crate::tag::{ChunkTag, CopyState};
use cairn_env::Buf;
use cairn_stdx::checksum::crc64;
use cairn_stdx::planted;
use cairn_store::ZERO_BLOCK_CHECKSUM;
use cairn_types::{BLOCK_SIZE, ChunkId, ChunkVersion, CsId, Duration, Epoch, Instant, VolumeId};
use cairn_wire::cs::{BlockRange, CsError, CsReply, CsRequest};
use cairn_wire::data::{BLOCK_UNKNOWN, DataReply, DataStatus, FLAG_ZERO};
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

/// All rebuilds.
#[derive(Default)]
pub(super) struct Rebuilds {
    jobs: BTreeMap<ChunkId, Job>,
    waiting: VecDeque<RebuildOrder>,
    attempts: u64,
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
}

/// True when a block is one of these.
fn has_block_in(block: u64, first: u32, count: u32) -> bool {
    (u64::from(first)..u64::from(first) + u64::from(count)).contains(&block)
}

impl CsCore {
    /// Takes an order; a repeated one changes nothing.
    pub(super) fn order_rebuild(&mut self, now: Now, order: RebuildOrder, out: &mut Effects) {
        let chunk = order.entry.chunk;
        if let Some(job) = self.rebuilds.jobs.get_mut(&chunk) {
            if order.joined == job.order.joined && order.entry.version >= job.order.entry.version {
                let is_later = order.entry.version > job.order.entry.version && job.phase != Phase::Beginning;
                let id = order.volume;
                let raise = is_later.then(|| order.raise());
                let asked = job.order.sources.get(job.source).copied();
                let known = std::mem::replace(&mut job.order, order).sources;
                let is_there = job.order.sources.iter().position(|source| Some(*source) == asked);
                let is_more = job.order.sources.iter().any(|source| !known.contains(source));
                let mut ask_again = || self.copies.get_mut(&chunk).is_some_and(|copy| copy.ask_again());
                if is_same_set(&known, &job.order.sources) {
                    // The nearest come first, and those with little to do: that changes all the time.
                    job.order.sources = known;
                } else if is_more && job.phase == Phase::Copying && ask_again() {
                    // The new ones may have what was given up.
                    job.given = now.mono;
                    self.turn_to(now, chunk, 0, None, out);
                } else if let Some(at) = is_there {
                    job.order.sources.swap(0, at);
                    job.source = 0;
                    job.begin_round();
                } else {
                    self.turn_to(now, chunk, 0, None, out);
                }
                if let Some(raise) = raise {
                    self.control(now, id, raise, out);
                }
                return;
            }
            if order.joined <= job.order.joined || job.phase == Phase::Beginning {
                return;
            }
            // The server was taken out and joined anew: what it took before counts for nothing.
            self.drop_rebuild(chunk);
        }
        if let Some(waiting) = self.rebuilds.waiting.iter_mut().find(|waiting| waiting.entry.chunk == chunk) {
            if (order.joined, order.entry.version) >= (waiting.joined, waiting.entry.version) {
                *waiting = order;
            }
        } else if self.rebuilds.waiting.len() < REBUILDS_WAITING_MAX {
            self.rebuilds.waiting.push_back(order);
        }
        assert!(self.rebuilds.waiting.len() <= REBUILDS_WAITING_MAX, "too many rebuilds wait");
        self.start_rebuilds(now, out);
    }

    fn start_rebuilds(&mut self, now: Now, out: &mut Effects) {
        while self.failed.is_none() {
            let Some(order) = self.rebuilds.next_order() else { return };
            self.rebuilds.attempts += 1;
            let chunk = order.entry.chunk;
            let volume = order.volume;
            if let Some(copy) = self.copies.get_mut(&chunk) {
                copy.ask_again();
            }
            let job = Job {
                order: order.clone(),
                number: self.rebuilds.attempts,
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
                attempt: self.rebuilds.attempts,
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
            self.rebuilds.jobs.insert(chunk, job);
            let count = self.rebuilds.jobs.len();
            assert!(count <= REBUILDS_MAX + BLOCKED_COPIES_EXTRA as usize, "{count} rebuilds are running");
            self.control(now, volume, Control::Rebuild(Box::new(order)), out);
        }
    }

    /// Ends a rebuild without a word: it is not needed or not possible any more.
    pub(super) fn drop_rebuild(&mut self, chunk: ChunkId) {
        self.rebuilds.moved = true;
        self.rebuilds.jobs.remove(&chunk);
    }

    /// Ends a rebuild and tells why; the metadata servers order it again if they still want it.
    pub(super) fn rebuild_failed(&mut self, chunk: ChunkId, error: String, out: &mut Effects) {
        let Some(job) = self.rebuilds.jobs.remove(&chunk) else { return };
        self.rebuilds.moved = true;
        out.log.push(format!("rebuilding {chunk} failed: {error}"));
        let version = job.order.entry.version;
        self.mds.order_done(OrderDone::new(chunk, version, OrderKind::Rebuild, Some(error)));
    }

    pub(super) fn fail_rebuilds(&mut self) {
        self.rebuilds.jobs.clear();
        self.rebuilds.waiting.clear();
    }

    /// The copy accepts writes of the new version: copying may begin.
    pub(super) fn rebuild_begun(&mut self, now: Now, chunk: ChunkId, out: &mut Effects) {
        let Some(job) = self.rebuilds.jobs.get_mut(&chunk) else { return };
        job.phase = Phase::Copying;
        (job.progress, job.given) = (now.mono, now.mono);
        if self.store.chunk(chunk).is_some_and(|info| info.version < job.order.entry.version) {
            // A later order came while the copy was made ready.
            let volume = job.order.volume;
            let raise = job.order.raise();
            self.control(now, volume, raise, out);
        }
        self.relist(chunk);
        self.advance(now, chunk, out);
    }

    /// Begins at the first block, from the present source.
    fn relist(&mut self, chunk: ChunkId) {
        let (Some(job), Some(copy)) = (self.rebuilds.jobs.get_mut(&chunk), self.copies.get(&chunk)) else { return };
        job.work.clear();
        job.suspects = copy.suspects.clone();
        job.suspects.extend(merge_runs(job.bad.keys().map(|block| (*block, 1)).collect()));
        job.plan_passing_over();
        job.list_from = Some(0);
        job.listing = false;
    }

    pub(super) fn rebuild_turn(&mut self, now: Now, out: &mut Effects) {
        if self.rebuilds.tidy_at.is_some_and(|at| now.mono >= at) {
            self.rebuilds.tidy_at = None;
            self.tidy_peers(now, out);
        }
        // Rebuilds end in many places; whatever waits has its turn here at the latest.
        self.start_rebuilds(now, out);
        if self.rebuilds.jobs.is_empty() {
            return;
        }
        self.rebuilds.tidy_at.get_or_insert(now.mono + Duration::from_secs(60));
        let due = self.rebuilds.wake_at().is_some_and(|at| now.mono >= at);
        if !std::mem::take(&mut self.rebuilds.moved) && !due {
            return;
        }
        let mut ids: Vec<ChunkId> = self.rebuilds.jobs.keys().copied().collect();
        ids.sort_by_key(|chunk| self.rebuilds.rank(&self.rebuilds.jobs[chunk]));
        for chunk in ids {
            let Some(job) = self.rebuilds.jobs.get_mut(&chunk) else { continue };
            if job.phase != Phase::Copying {
                job.progress = now.mono;
                continue;
            }
            if job.starved {
                // It waits for others here, and not for its sources.
                job.given = job.given + now.mono.saturating_since(job.progress);
            }
            if job.writes > 0 || job.starved {
                job.progress = now.mono;
            }
            if let Some(heard) = job.source_addr().filter(|_| job.queued).and_then(|addr| self.peers.heard(addr)) {
                (job.progress, job.given) = (job.progress.max(heard), job.given.max(heard));
            }
            if now.mono >= job.progress + job.patience() {
                let addr = job.order.sources.get(job.source).map(|source| source.1);
                let heard = addr.and_then(|addr| self.peers.heard(addr)).filter(|heard| *heard > job.progress);
                if let Some(heard) = heard.filter(|_| job.busy < BUSY_TIMES && !job.tails.is_comparing()) {
                    job.busy += 1;
                    job.progress = heard;
                } else if heard.is_some() {
                    self.next_source(now, chunk, None, out);
                } else if let Some(addr) = addr.filter(|_| job.reads > 0 || job.listing || job.queued) {
                    self.drop_peer(now, addr, out);
                    self.source_down(now, addr, "it is unreachable", false, out);
                } else {
                    self.next_source(now, chunk, None, out);
                }
                continue;
            }
            if job.retry_at.is_some_and(|at| now.mono >= at) {
                job.retry_at = None;
            }
            self.advance(now, chunk, out);
        }
    }

    /// Asks for as much as may be under way now.
    fn advance(&mut self, now: Now, chunk: ChunkId, out: &mut Effects) {
        let Some(job) = self.rebuilds.jobs.get(&chunk) else { return };
        if job.phase != Phase::Copying || job.retry_at.is_some() {
            return;
        }
        let is_comparing = job.tails.is_comparing();
        let Some(addr) = job.order.sources.get(job.source).map(|source| source.1) else {
            return if is_comparing {
                self.begin_copying(now, chunk, out)
            } else {
                self.sources_exhausted(now, chunk, out)
            };
        };
        let Some(version) = self.store.chunk(chunk).map(|info| info.version) else {
            return self.drop_rebuild(chunk);
        };
        let Some(base) = self.copies.get(&chunk).map(|copy| copy.base) else { return self.drop_rebuild(chunk) };
        if self.finish_copying(chunk) {
            return self.source_done(now, chunk, out);
        }
        let Some(link) = self.peer_link(now, addr, out) else {
            // Else one server that is out of reach would hold up every copy that it is a source of.
            if is_comparing && self.peers.is_silent(now, addr) {
                self.next_source(now, chunk, None, out);
            }
            return;
        };
        let job = self.rebuilds.jobs.get_mut(&chunk).expect("found above");
        let attempt = job.attempt;
        if let Some(from_block) = job.list_from.filter(|_| !job.listing && job.work.is_empty()) {
            job.listing = true;
            let request = if is_comparing {
                CsRequest::Unsettled { chunk, version, from_block }
            } else {
                CsRequest::Changed { chunk, version, after: base, from_block }
            };
            self.call_source(link, chunk, attempt, &request, out);
        }
        while let Some((first_block, block_count)) = self.next_read(now, chunk) {
            let request =
                repair_read(self.rebuilds.jobs[&chunk].order.volume, chunk, version, (first_block, block_count));
            self.ask_blocks(now, link, (attempt, Asked::Blocks { first_block, block_count }), &request, out);
        }
        // Holes cost no read; they may have been the last of the work.
        if self.finish_copying(chunk) {
            self.source_done(now, chunk, out);
        } else if self.rebuilds.jobs.get(&chunk).is_some_and(Job::awaits_nothing) {
            // Every block of this page was here already, so no answer would lead to the next page.
            self.advance(now, chunk, out);
        }
    }

    /// Everything the source has was copied: that is all, or the next source is asked for what is damaged there, or
    /// older.
    fn source_done(&mut self, now: Now, chunk: ChunkId, out: &mut Effects) {
        let fresh = self.copies.get(&chunk).map(|copy| &copy.fresh);
        let lacks = |job: &Job| job.left > 0 || fresh.is_some_and(|fresh| job.tails.lacks_any(fresh));
        match self.rebuilds.jobs.get_mut(&chunk).filter(|job| lacks(job)) {
            Some(job) => {
                job.spared += 1;
                self.next_source(now, chunk, None, out);
            }
            None => self.end_rebuild(now, chunk, out),
        }
    }

    /// No source could give what was asked. If that is because none of them has the chunk, and neither had this server,
    /// it was allocated and no write to it was ever acknowledged: then the first source creates it, empty and at the
    /// present version, and from there on it is a source like any other. Taking the absence itself for emptiness
    /// would not do: a holder with an older map could still create the chunk there and write to it without this
    /// copy.
    fn sources_exhausted(&mut self, now: Now, chunk: ChunkId, out: &mut Effects) {
        match self.rebuilds.jobs.get(&chunk).filter(|job| job.order.sources.is_empty()) {
            Some(job) if job.order.created => return self.refill(now, chunk, out),
            Some(_) => return self.accept_own_copy(now, chunk, out),
            None => {}
        }
        let version = self.store.chunk(chunk).map(|info| info.version);
        let is_new = self.copies.get(&chunk).is_some_and(|copy| copy.base.is_none());
        let Some(job) = self.rebuilds.jobs.get_mut(&chunk) else { return };
        let nowhere = job.absent > 0 && job.absent == job.order.sources.len();
        let (true, Some(version)) = (nowhere && is_new && !job.order.created, version) else {
            // The first round may take long, and skips sources that are slow or badly damaged.
            if now.mono < job.given + ORDER_PATIENCE || !job.again {
                job.again = true;
                return self.turn_to(now, chunk, 0, Some(now.mono + ROUND_AFTER), out);
            }
            let reason = job.reason.clone();
            if !self.give_up_blocks(now, chunk, out) {
                self.rebuild_failed(chunk, reason, out);
            }
            return;
        };
        (job.source, job.absent, job.listing) = (0, 0, true);
        let attempt = job.attempt;
        let addr = job.order.sources[0].1;
        let order = job.order.clone();
        let Some(link) = self.peer_link(now, addr, out) else {
            // The round begins anew when the link is up.
            self.rebuilds.jobs.get_mut(&chunk).expect("found above").listing = false;
            return;
        };
        out.log.push(format!("{chunk} was never created: it is created on {}", order.sources[0].0));
        let request = CsRequest::Create {
            chunk,
            volume: order.volume,
            layer: order.entry.layer,
            index: order.entry.index,
            block_count: order.block_count,
            version,
            epoch: Epoch(0),
        };
        self.call_source(link, chunk, attempt, &request, out);
    }

    /// True when all work is done. Lists the blocks once more if that is needed, and then it is not.
    fn finish_copying(&mut self, chunk: ChunkId) -> bool {
        let Some(job) = self.rebuilds.jobs.get_mut(&chunk) else { return false };
        if job.list_from.is_some() || job.listing || !job.work.is_empty() {
            return false;
        }
        if planted!("cs_rebuilt_before_last_block") {
            return true;
        }
        if job.reads > 0 || job.writes > 0 {
            return false;
        }
        if std::mem::take(&mut job.recheck) {
            self.relist(chunk);
            return false;
        }
        true
    }

    /// The next blocks to read, if another read may begin now. Holes on the way are unmapped.
    fn next_read(&mut self, now: Now, chunk: ChunkId) -> Option<(u32, u32)> {
        loop {
            let under_way = self.rebuilds.under_way();
            let window = self.repair_window(now);
            let full = under_way >= window || self.rebuilds.is_outranked(chunk);
            let job = self.rebuilds.jobs.get(&chunk)?;
            let is_link_full = !self.peers.has_room(job.source_addr()?) || self.rebuilds.is_queued_behind(job);
            let job = self.rebuilds.jobs.get_mut(&chunk)?;
            (job.starved, job.queued) = (false, false);
            if job.phase != Phase::Copying || job.reads >= READS_MAX || job.writes >= 2 * READS_MAX {
                return None;
            }
            let range = *job.work.front()?;
            let fresh = &self.copies.get(&chunk)?.fresh;
            let block_limit = (fresh.len() * 64) as u32;
            let end = range.first_block.saturating_add(range.block_count).min(block_limit);
            let count_max = if range.mapped { (window / 2).clamp(WINDOW_MIN, READ_BLOCKS) } else { u32::MAX / 2 };
            let Some((first, count)) = run_outside(fresh, range.first_block, end, count_max) else {
                job.work.pop_front();
                continue;
            };
            // Suspects are often among the changed blocks too. Those on their way are fresh once they are stored.
            if range.mapped && first < job.asked_end && job.reads + job.writes > 0 {
                return None;
            }
            job.starved = range.mapped && full && under_way > 0;
            job.queued = range.mapped && is_link_full && !job.starved;
            if job.starved || job.queued {
                return None;
            }
            job.asked_end = first + count;
            let done = first + count - range.first_block;
            let front = job.work.front_mut().expect("looked at above");
            front.first_block += done;
            front.block_count = front.block_count.saturating_sub(done);
            if front.block_count == 0 {
                job.work.pop_front();
            }
            if !range.mapped {
                let volume = job.order.volume;
                let attempt = job.attempt;
                job.writes += 1;
                let tail = range.tail;
                let first_block = first;
                let block_count = count;
                let content = Copied::Holes;
                self.repair(now, RepairWrite { volume, chunk, attempt, first_block, block_count, tail, content });
                continue;
            }
            job.reads += 1;
            job.asked += weight(count);
            self.rebuilds.reads += 1;
            return Some((first, count));
        }
    }

    /// The answer to a call: a list of changed or of unsettled blocks, or that the chunk was created.
    pub(super) fn on_source_reply(
        &mut self,
        now: Now,
        chunk: ChunkId,
        attempt: u64,
        reply: Result<CsReply, CsError>,
        out: &mut Effects,
    ) {
        let Some(job) = self.rebuilds.job(chunk, attempt) else { return };
        job.listing = false;
        match reply {
            Ok(CsReply::Ranges { ranges, next }) => {
                (job.progress, job.busy) = (now.mono, 0);
                let sane = next.is_none_or(|next| Some(next) > job.list_from)
                    && ranges.iter().all(|range| range.first_block.checked_add(range.block_count).is_some());
                if !sane {
                    return self.next_source(now, chunk, Some("its list of blocks is invalid".into()), out);
                }
                job.list_from = next;
                if job.tails.is_comparing() {
                    return self.on_unsettled(now, chunk, &ranges, out);
                }
                let suspects = if next.is_none() { std::mem::take(&mut job.suspects) } else { Vec::new() };
                let suspect =
                    |(first_block, block_count)| BlockRange { first_block, block_count, mapped: true, tail: None };
                let ranges = ranges.into_iter().chain(suspects.into_iter().map(suspect));
                job.work.extend(ranges.flat_map(|range| job.tails.not_passed_over(range)));
                self.advance(now, chunk, out);
            }
            // The chunk was created there.
            Ok(CsReply::Done) => {
                job.progress = now.mono;
                self.advance(now, chunk, out);
            }
            Ok(other) => self.next_source(now, chunk, Some(format!("it answered {other:?}")), out),
            Err(CsError::NoSuchChunk(_)) => {
                job.absent += 1;
                self.next_source(now, chunk, Some("it has no such chunk".to_owned()), out);
            }
            Err(CsError::VersionMismatch { .. }) => self.retry_source(now, chunk, "it is at another version"),
            Err(error) => self.next_source(now, chunk, Some(error.to_string()), out),
        }
    }

    #[expect(clippy::too_many_arguments, reason = "an answer with everything that identifies it")]
    pub(super) fn on_blocks(
        &mut self,
        now: Now,
        chunk: ChunkId,
        attempt: u64,
        blocks: (u32, u32),
        reply: DataReply,
        payload: Buf,
        out: &mut Effects,
    ) {
        self.rebuilds.moved = true;
        let Some(job) = self.rebuilds.job(chunk, attempt) else { return };
        job.reads -= 1;
        job.asked -= weight(blocks.1);
        if job.phase != Phase::Copying {
            return;
        }
        let (first_block, block_count) = blocks;
        let again = BlockRange { first_block, block_count, mapped: true, tail: None };
        let problem = match reply.status {
            DataStatus::Ok if reply.block_count != block_count => Some("it answered with other blocks".to_owned()),
            DataStatus::Ok => {
                let sums = payload.chunks_exact(BLOCK_SIZE).zip(&reply.checksums);
                let good = sums.into_iter().all(|(block, checksum)| crc64(block) == *checksum);
                (!good).then(|| format!("blocks {first_block}+{block_count} arrived damaged"))
            }
            DataStatus::VersionMismatch => {
                job.work.push_front(again);
                return self.retry_source(now, chunk, "it is at another version");
            }
            DataStatus::Corrupt if reply.detail == BLOCK_UNKNOWN && block_count > 1 => {
                self.ask_halves(now, chunk, blocks);
                return self.advance(now, chunk, out);
            }
            DataStatus::Corrupt
                if has_block_in(reply.detail, first_block, block_count) && (job.left < LEFT_MAX || job.again) =>
            {
                let bad = reply.detail as u32;
                let bad = bad..(bad + reply.block_count.max(1)).min(first_block + block_count);
                bad.clone().for_each(|block| job.note_bad(block, &reply));
                self.leave_blocks(now, chunk, bad, blocks);
                return self.advance(now, chunk, out);
            }
            status => Some(format!("it answered {status:?} for blocks {first_block}+{block_count}")),
        };
        if problem.is_some() {
            return self.next_source(now, chunk, problem, out);
        }
        (job.progress, job.given, job.busy) = (now.mono, now.mono, 0);
        let volume = job.order.volume;
        let mut at = 0usize;
        let holes = reply.flags & FLAG_ZERO != 0;
        // Zeros that were written keep their room. Suspects are asked for though they may be holes, and must need none.
        let suspects = self.copies.get(&chunk).map_or(&[][..], |copy| &copy.suspects);
        let is_hole = |index: usize| {
            reply.checksums[index] == ZERO_BLOCK_CHECKSUM
                && is_in_runs(suspects, first_block + index as u32)
                && is_zero(&payload[index * BLOCK_SIZE..][..BLOCK_SIZE])
        };
        let is_hole: Vec<bool> = (0..block_count as usize).map(|index| holes || is_hole(index)).collect();
        // The unsettled write that this very content comes from.
        let tail_of = |index: usize| reply.labels.get(index).copied().filter(|label| *label != Default::default());
        // Runs of equal kind and origin become one write each.
        while at < block_count as usize {
            let hole = is_hole[at];
            let tail = tail_of(at);
            let alike = |index: &usize| is_hole[*index] == hole && tail_of(*index) == tail;
            let len = (at..block_count as usize).take_while(alike).count();
            let content = if hole {
                Copied::Holes
            } else {
                let data = payload.slice(at * BLOCK_SIZE, len * BLOCK_SIZE);
                Copied::Data(data, reply.checksums[at..at + len].to_vec())
            };
            let first_block = first_block + at as u32;
            if let Some(job) = self.rebuilds.job(chunk, attempt) {
                job.writes += 1;
            }
            let block_count = len as u32;
            self.repair(now, RepairWrite { volume, chunk, attempt, first_block, block_count, tail, content });
            at += len;
        }
        self.advance(now, chunk, out);
    }

    /// Every block was copied: once the writes before are answered the tag says so, and as the log is durable in its
    /// order, so is everything copied when the store has answered. Then the metadata servers are told.
    fn end_rebuild(&mut self, now: Now, chunk: ChunkId, out: &mut Effects) {
        let Some(job) = self.rebuilds.jobs.get_mut(&chunk) else { return };
        job.phase = Phase::Ending;
        // One that a later order names is not asked any more.
        job.asked_all = job.order.sources.iter().map(|source| source.0).collect();
        let attempt = job.attempt;
        let volume = job.order.volume;
        self.control(now, volume, Control::EndRebuild { chunk, attempt }, out);
    }

    /// The tag of a complete copy; none when a client write failed after its blocks were taken for fresh, so that the
    /// copy has to list once more.
    pub(super) fn rebuilt_tag(&mut self, now: Now, chunk: ChunkId, attempt: u64, out: &mut Effects) -> Option<Vec<u8>> {
        let job = self.rebuilds.job(chunk, attempt)?;
        if std::mem::take(&mut job.recheck) {
            (job.phase, job.given) = (Phase::Copying, now.mono);
            // A source that was named since blocks were given up was not asked for them.
            if let Some(copy) = self.copies.get_mut(&chunk) {
                copy.ask_again();
            }
            self.turn_to(now, chunk, 0, None, out);
            return None;
        }
        job.lost = self.copies.get(&chunk).and_then(|copy| copy.lost.first().copied());
        let state = CopyState::Rebuilt { joined: job.order.joined, lost: job.lost };
        let suspects = self.copies.get(&chunk).map(|copy| copy.doubts.clone()).unwrap_or_default();
        let set_version = job.order.entry.version;
        let replicas = job.order.entry.replicas.clone();
        Some(ChunkTag { state, set_version, replicas, suspects }.encode())
    }

    pub(super) fn on_rebuilt_tag(
        &mut self,
        now: Now,
        chunk: ChunkId,
        attempt: u64,
        result: Result<(), CsError>,
        out: &mut Effects,
    ) {
        if self.rebuilds.job(chunk, attempt).is_none() {
            return;
        }
        match result {
            Ok(()) => {
                self.copies.remove(&chunk);
                let volume = self.store.chunk(chunk).map(|info| info.volume);
                if let Some(volume) = volume.and_then(|id| self.volumes.get_mut(&id)) {
                    volume.completeness.copied(chunk);
                }
                self.rebuild_told(now, chunk, out);
            }
            Err(error) => self.rebuild_failed(chunk, error.to_string(), out),
        }
    }

    fn rebuild_told(&mut self, now: Now, chunk: ChunkId, out: &mut Effects) {
        let Some(job) = self.rebuilds.jobs.remove(&chunk) else { return };
        self.rebuilds.moved = true;
        let version = job.order.entry.version;
        let lost = job.lost;
        let sources = job.asked_all;
        out.log.push(format!("{chunk} is rebuilt at {version}"));
        self.mds.rely_on(self.store.durable_lsn());
        self.rebuilds.note_sources(chunk, lost.map(|_| sources.clone()));
        self.mds.order_done(OrderDone { chunk, version, kind: OrderKind::Rebuild, error: None, lost, sources });
        self.start_rebuilds(now, out);
    }

    pub(super) fn source_up(&mut self, now: Now, addr: SocketAddr, out: &mut Effects) {
        for chunk in self.rebuilds_from(addr) {
            self.advance(now, chunk, out);
        }
    }

    /// The link to a source has ended. Where it `broke` while it worked, the round begins anew, once for each source:
    /// that may have writes that no other has.
    pub(super) fn source_down(&mut self, now: Now, addr: SocketAddr, reason: &str, broke: bool, out: &mut Effects) {
        for chunk in self.rebuilds_from(addr) {
            let Some(job) = self.rebuilds.jobs.get_mut(&chunk) else { continue };
            if broke && job.phase == Phase::Copying && job.relinked.insert(addr) {
                self.turn_to(now, chunk, 0, None, out);
            } else {
                self.next_source(now, chunk, Some(format!("the link to it ended: {reason}")), out);
            }
        }
    }

    fn rebuilds_from(&self, addr: SocketAddr) -> Vec<ChunkId> {
        let uses = |job: &Job| job.order.sources.get(job.source).is_some_and(|source| source.1 == addr);
        self.rebuilds.jobs.iter().filter(|(_, job)| uses(job)).map(|(chunk, _)| *chunk).collect()
    }

    /// Asks the same source again in a moment; its version or ours is about to change.
    fn retry_source(&mut self, now: Now, chunk: ChunkId, reason: &str) {
        if let Some(job) = self.rebuilds.jobs.get_mut(&chunk) {
            job.retry_at = Some(now.mono + RETRY_AFTER);
            // Its answer is not what is waited for.
            job.busy = BUSY_TIMES;
            job.reason = format!("source {}: {reason}", job.source);
        }
    }

    /// Goes on with the next source; without one, see [`Self::sources_exhausted`].
    fn next_source(&mut self, now: Now, chunk: ChunkId, reason: Option<String>, out: &mut Effects) {
        let Some(job) = self.rebuilds.jobs.get_mut(&chunk) else { return };
        if job.phase != Phase::Copying {
            return;
        }
        if let Some(reason) = reason {
            let name = job.order.sources.get(job.source).map(|source| source.0);
            job.reason = format!("{}: {reason}", name.unwrap_or_default());
        }
        let next = job.source + 1;
        self.turn_to(now, chunk, next, None, out);
    }

    /// Begins anew with a source; what was copied stays.
    fn turn_to(&mut self, now: Now, chunk: ChunkId, source: usize, retry_at: Option<Instant>, out: &mut Effects) {
        self.rebuilds.attempts += 1;
        let attempt = self.rebuilds.attempts;
        let Some(job) = self.rebuilds.jobs.get_mut(&chunk) else { return };
        job.source = source;
        if source == 0 {
            job.begin_round();
        }
        if job.phase != Phase::Copying {
            return;
        }
        // Writes of the old attempt still come back; a new attempt must not count them.
        job.attempt = attempt;
        job.left = 0;
        job.reads = 0;
        job.asked = 0;
        job.writes = 0;
        job.retry_at = retry_at;
        (job.starved, job.queued) = (false, false);
        (job.progress, job.busy) = (now.mono, 0);
        self.relist(chunk);
        self.advance(now, chunk, out);
    }
}

fn is_same_set(some: &[(CsId, SocketAddr)], others: &[(CsId, SocketAddr)]) -> bool {
    some.len() == others.len() && some.iter().all(|source| others.contains(source))
}

fn is_zero(block: &[u8]) -> bool {
    block.iter().all(|byte| *byte == 0)
}
