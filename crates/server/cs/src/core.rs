//! The chunk server as a sans-IO process around the chunk store.
//!
//! Where things are: this file holds the state, the step function and the traffic with the store; [`data`] the request
//! path of reads and writes; [`flush`] what makes them durable; [`calls`] the rare calls; [`control`] operations that
//! change a chunk's or volume's rules and therefore wait for its writes; [`rebuild`] and [`peers`] the copying of
//! chunks from other servers; [`mds`] the link to the metadata servers; [`orders`] what they order; [`scrub`] the
//! background check; [`check`] and [`repair`] damaged replicas; [`stall`] disks that do not answer;
//! [`network`] probes; [`upkeep`] compaction and discards.
//! The whole is described in `docs/design/chunk-server.md`.

mod busy;
mod calls;
mod check;
mod comparison;
mod completeness;
mod control;
mod data;
mod flush;
mod frozen;
mod mds;
mod network;
mod orders;
mod pacing;
mod peers;
mod rebuild;
mod repair;
mod scrub;
mod stall;
mod throttle;
mod upkeep;
mod volume;

use crate::blocks::{clear_blocks, merge_runs, no_blocks, set_blocks};
use crate::lineage::Lineage;
use crate::links::{Caller, Links};
use crate::tag::{ChunkTag, CopyState};
use cairn_stdx::planted;
use cairn_stdx::{FixedMap, Rng, Slab};
use cairn_store::{Notice, OpenError, OpenReport, Store, StoreError, StoreOutput, StoreReply, StoreRequest};
use cairn_types::{ChunkId, ClusterId, CsId, Duration, Epoch, Instant, Level, Sequence, VolumeId, format_size};
use cairn_wire::data::LINK_WINDOW;
use cairn_wire::flow::Transfer;
use cairn_wire::mds::{CsFlags, CsStats, Location};
use cairn_wire::reach::{ECHO_ID, Reporter};
use cairn_wire::{DiskIndex, Effects, Event, Frame, FrameKind, LinkId, NetEffect, NetEvent, Now, Process};
use data::DataCall;
use flush::{FlushWaiter, Flushes};
pub use scrub::SCRUB_RATE_DEFAULT;
use stall::Stall;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
pub use throttle::Throttle;
pub use upkeep::UpkeepConfig;
use volume::Volume;

/// The disk with the copy of the index, for a store that has one.
pub(crate) const INDEX_DISK: DiskIndex = DiskIndex(2);
/// Settled marks that only crept forward are told to the store this often.
const SETTLE_EVERY: Duration = Duration::from_millis(100);
/// A settled mark that leapt this far is told at once.
const SETTLE_LEAP: u64 = 1024;
/// Clients have more requests than this in flight: background work steps back.
pub const BUSY_DEPTH: u32 = 16;
/// Volume states kept; beyond it idle ones are dropped and looked up again when needed.
const VOLUMES_MAX: usize = 65_536;
/// How long a volume must be idle before its state may be dropped.
const VOLUME_IDLE: Duration = Duration::from_secs(600);
/// All of them are looked at, so not in every turn.
const VOLUMES_SWEEP: Duration = Duration::from_secs(10);
/// Damaged blocks remembered for the next heartbeats.
const DAMAGED_MAX: usize = 1024;
/// Frames that may wait on one link while the store opens and the metadata servers have not admitted it.
const EARLY_MAX: usize = LINK_WINDOW;

/// What a chunk server is told at its start.
#[derive(Clone, Debug)]
pub struct CsConfig {
    /// Its id; none before it first registered.
    pub cs: Option<CsId>,
    /// The release level it runs at.
    pub level: Level,
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// Uuid of its store.
    pub store: [u8; 16],
    /// Where clients reach it.
    pub addr: SocketAddr,
    pub location: Location,
    /// Tier, 0 to 3.
    pub tier: u8,
    /// Repository directory, for listings.
    pub repository: String,
    /// Addresses of metadata servers, as people told them.
    pub mds: Vec<SocketAddr>,
    /// Addresses of all metadata servers, as they told them last ([`CsCore::mds_servers`]): tried before the others.
    pub mds_known: Vec<SocketAddr>,
    /// Make every write durable before its answer.
    pub durable_always: bool,
    /// Chunks the scrub verifies a minute; zero switches it off.
    pub scrub_chunks_per_minute: u32,
}

/// What the store said when it opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartReport {
    /// Drawn for this start; tells clients that the server restarted.
    pub boot: u64,
    /// Copies held.
    pub chunks: u64,
    /// Copies that were being rebuilt.
    pub rebuilding: u64,
    /// Groups of the store's log replayed since its last checkpoint.
    pub groups_replayed: u64,
    /// The log ended in an incomplete group that no flush had covered.
    pub torn_tail: bool,
}

/// What to do when the store answers a token.
#[derive(Debug)]
enum Pending {
    /// Nothing beyond noticing a failed disk.
    Nothing,
    /// A client's write or unmap.
    Write(data::WriteInFlight),
    /// A client's or another server's read.
    Read(data::ReadInFlight),
    /// A flush; these wait for it.
    Flush { waiters: Vec<FlushWaiter>, issued: Instant },
    /// A control operation of a volume.
    Control { volume: VolumeId, done: control::Done },
    /// Blocks copied by a rebuild.
    Repair { volume: VolumeId, chunk: ChunkId, attempt: u64, first_block: u32, block_count: u32 },
    /// A listing of blocks.
    List(calls::Listing),
    /// The checkpoint before a planned stop.
    Stop,
    /// The store takes the rest of a disk that has grown.
    Grow,
    /// The label of the store: a start begins, or was acknowledged.
    Label { acknowledged: bool },
    /// A step of compaction.
    Compact,
    /// A step of the scrub.
    Verify { chunk: ChunkId },
    /// What a client could not read is looked at closely.
    Search,
    /// A piece of a copy that the metadata servers want to know readable.
    Check { chunk: ChunkId, first_block: u32 },
    /// Blocks of a copy under rebuild that no source knows: are they here?
    Own { chunk: ChunkId, attempt: u64, blocks: (u32, u32) },
}

/// A copy that is being rebuilt; see [`CopyState::Rebuilding`].
#[derive(Clone, Debug)]
struct Copy {
    base: Option<cairn_types::ChunkVersion>,
    joined: cairn_types::ChunkVersion,
    /// Runs of blocks to fetch whatever their version says.
    suspects: Vec<(u32, u32)>,
    /// Those that clients wrote since it joined, in epochs that have ended. The holder that took over has compared
    /// them, unless this server was left out: the next rebuild fetches them.
    doubts: Vec<(u32, u32)>,
    /// One bit a block: a client wrote it, or it was copied, since this server joined the replica set.
    fresh: Vec<u64>,
    /// Those of them that no source could give, and that nobody wrote since.
    lost: BTreeSet<u32>,
}

impl Copy {
    /// These blocks are on their way to the store.
    fn take(&mut self, first: u32, count: u32) {
        set_blocks(&mut self.fresh, first, count);
        self.lost.extract_if(first..first + count, |_| true).for_each(drop);
    }

    /// They did not get there.
    fn miss(&mut self, first: u32, count: u32) {
        self.take(first, count);
        clear_blocks(&mut self.fresh, first, count);
    }

    /// Nobody has this block: there is no more to be done for it than for one that is here.
    fn give_up(&mut self, block: u32) {
        self.take(block, 1);
        self.lost.insert(block);
    }

    /// Blocks that were given up are to be fetched after all, whether a source lists them as changed or not. False when
    /// there are none.
    fn ask_again(&mut self) -> bool {
        let lost = std::mem::take(&mut self.lost);
        let mut suspects = std::mem::take(&mut self.suspects);
        lost.iter().for_each(|block| clear_blocks(&mut self.fresh, *block, 1));
        suspects.extend(lost.iter().map(|block| (*block, 1)));
        self.suspects = merge_runs(suspects);
        !lost.is_empty()
    }
}

/// The chunk server.
pub struct CsCore {
    config: CsConfig,
    rng: Rng,
    boot: u64,
    store: Store,
    store_out: StoreOutput,
    /// By token of the request to the store.
    pending: Slab<Pending>,
    /// Requests given to the store since it last ended a turn.
    submitted: u64,
    opened: Option<StartReport>,
    /// Where the store stands in its history, as it is durable.
    lineage: Lineage,
    /// The metadata servers know this start as the one that follows the last; nothing is served before.
    admitted: bool,
    /// Why the disk is out of use.
    failed: Option<String>,
    /// It is out of use only because it did not answer in time.
    stall: Option<Stall>,
    fatal_told: bool,
    /// A layer below has failed and has set the flags. Failed requests then say nothing about the disk.
    failed_below: bool,
    disk_answers: u64,
    stop_ready: bool,
    links: Links,
    early: BTreeMap<LinkId, VecDeque<Frame>>,
    next_link: u64,
    volumes: FixedMap<VolumeId, Volume>,
    volumes_swept: Instant,
    copies: BTreeMap<ChunkId, Copy>,
    flushes: Flushes,
    settle_dirty: Vec<VolumeId>,
    settle_at: Option<Instant>,
    /// Client requests the store works on or that wait behind a control operation.
    client_depth: u32,
    pacer: pacing::Pacer,
    /// Reads for the rebuilds of other servers: what the store works on, in blocks, and what waits.
    repairs_out: u32,
    repairs_waiting: VecDeque<DataCall>,
    busy: busy::Busy,
    hot: busy::Hot,
    rebuilds: rebuild::Rebuilds,
    peers: peers::Peers,
    mds: mds::MdsLink,
    reporter: Reporter,
    scrub: scrub::Scrub,
    upkeep: upkeep::Upkeep,
    checks: check::Checks,
    counters: CsStats,
    /// Bytes read for rebuilds on other servers, and bytes written by rebuilds here.
    repair_bytes: (u64, u64),
    armed: Option<Instant>,
}

impl CsCore {
    /// A chunk server around a store that has not been started yet.
    pub fn new(config: CsConfig, mut store: Store, mut rng: Rng) -> Self {
        store.on_dropped_log(Lineage::after_dropped_log);
        let boot = rng.next_u64() | 1;
        let mds = mds::MdsLink::new(config.cs, config.mds_known.clone());
        Self {
            mds,
            reporter: Reporter::default(),
            boot,
            upkeep: upkeep::Upkeep::new(store.options().is_rotational),
            store,
            store_out: StoreOutput::default(),
            pending: Slab::default(),
            submitted: 0,
            opened: None,
            lineage: Lineage::default(),
            admitted: false,
            failed: None,
            stall: None,
            fatal_told: false,
            failed_below: false,
            disk_answers: 0,
            stop_ready: false,
            links: Links::default(),
            early: BTreeMap::new(),
            next_link: 1,
            volumes: FixedMap::default(),
            volumes_swept: Instant(0),
            copies: BTreeMap::new(),
            flushes: Flushes::default(),
            settle_dirty: Vec::new(),
            settle_at: None,
            client_depth: 0,
            pacer: pacing::Pacer::default(),
            repairs_out: 0,
            repairs_waiting: VecDeque::new(),
            busy: busy::Busy::default(),
            hot: busy::Hot::default(),
            rebuilds: rebuild::Rebuilds::default(),
            peers: peers::Peers::default(),
            scrub: scrub::Scrub::default(),
            checks: check::Checks::default(),
            counters: CsStats::default(),
            repair_bytes: (0, 0),
            armed: None,
            config,
            rng,
        }
    }

    /// What the store said when it opened; none before.
    pub fn start_report(&self) -> Option<&StartReport> {
        self.opened.as_ref()
    }

    /// Id given by the metadata servers; the shell writes it down when it changes.
    pub fn id(&self) -> Option<CsId> {
        self.mds.cs()
    }

    /// Addresses of all metadata servers, as they told them last; the shell writes them down when they change, for the
    /// next start.
    pub fn mds_servers(&self) -> &[SocketAddr] {
        self.mds.servers()
    }

    /// Numbers of the disks of all chunk servers that do not have their first one; none until the metadata servers told
    /// them. The shell writes them down, for a recovery after all metadata were lost.
    pub fn replaced_disks(&self) -> Option<&[(CsId, u32)]> {
        self.mds.disks()
    }

    /// True once the metadata servers know this start as the one that follows the last: nothing is served before.
    pub fn is_admitted(&self) -> bool {
        self.admitted
    }

    /// True when the metadata servers know how much of the store is durable: an older copy would be found out.
    pub fn is_durable_told(&self) -> bool {
        self.admitted && self.mds.marked() >= self.store.durable_lsn()
    }

    /// How much of its log the metadata servers have heard of from this process.
    pub fn told_lsn(&self) -> u64 {
        self.mds.marked()
    }

    /// Number drawn at this start.
    pub fn boot(&self) -> u64 {
        self.boot
    }

    /// Why the disk is out of use, if it is.
    pub fn failed(&self) -> Option<&str> {
        self.failed.as_deref()
    }

    /// The store, for checkers and screens.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// True while a copy is being rebuilt and serves nothing.
    pub fn is_rebuilding(&self, chunk: ChunkId) -> bool {
        self.copies.contains_key(&chunk)
    }

    /// Figures as told to the metadata servers.
    pub fn stats(&self) -> CsStats {
        let store = self.store.stats();
        CsStats {
            capacity: store.capacity_bytes,
            used: store.used_bytes,
            chunks: store.chunks,
            queue_depth: self.client_depth + self.repairs_waiting.len() as u32,
            ..self.counters
        }
    }

    /// Bytes read for rebuilds on other servers, and bytes written by rebuilds here.
    pub fn repair_bytes(&self) -> (u64, u64) {
        self.repair_bytes
    }

    /// See [`Store::note_dropped_below`].
    pub(crate) fn note_dropped_below(&mut self) {
        self.store.note_dropped_below();
    }

    /// Sets the memory of the store.
    pub fn set_store_memory(&mut self, bytes: u64) {
        self.store.set_memory(bytes);
    }

    /// Has the store take the rest of a disk that has this size now, durably. Only an admitted server may.
    pub fn grow(&mut self, now: Now, device_size: u64, out: &mut Effects) {
        assert!(self.admitted, "nothing is written before the start is admitted");
        self.submit(Pending::Grow, StoreRequest::Grow { device_size });
        self.turn(now, out);
    }

    /// Begins a planned stop: leaves a checkpoint behind, so that the next start has nothing to replay.
    pub fn prepare_stop(&mut self, now: Now, out: &mut Effects) {
        if self.opened.is_none() || self.failed.is_some() {
            self.stop_ready = true;
            return;
        }
        self.upkeep.config = None;
        self.mds_last_mark(now, out);
        self.submit(Pending::Stop, StoreRequest::Checkpoint);
        self.turn(now, out);
    }

    /// True when a planned stop has nothing more to wait for.
    pub fn is_ready_to_stop(&self) -> bool {
        let is_at_rest = !self.upkeep.is_compacting && self.store.is_index_copy_idle();
        self.failed.is_some() || (self.stop_ready && is_at_rest && !self.mds.is_telling())
    }

    fn submit(&mut self, pending: Pending, request: StoreRequest) {
        let token = self.pending.insert(pending);
        self.submitted += 1;
        self.store.submit(token, request, &mut self.store_out);
    }

    /// Sends the store's disk requests out and takes its answers until it has no more.
    fn pump(&mut self, now: Now, out: &mut Effects) {
        loop {
            out.disk.extend(self.store_out.disk.drain(..).map(|request| (DiskIndex(0), request)));
            out.disk.extend(self.store_out.index_copy.drain(..).map(|request| (INDEX_DISK, request)));
            if let Some(opened) = self.store_out.opened.take() {
                match opened {
                    Ok(report) => self.on_opened(now, report, out),
                    Err(error) => {
                        let reason = why_not_opened(&self.config.repository, &error);
                        self.stop(reason, out);
                    }
                }
            }
            for notice in std::mem::take(&mut self.store_out.notices) {
                self.on_notice(now, notice, out);
            }
            if self.store_out.done.is_empty() {
                return;
            }
            let mut done = std::mem::take(&mut self.store_out.done);
            for (token, result) in done.drain(..) {
                self.on_done(now, token, result, out);
            }
            if self.store_out.done.is_empty() {
                self.store_out.done = done;
            }
        }
    }

    fn stop(&mut self, reason: String, out: &mut Effects) {
        if !std::mem::replace(&mut self.fatal_told, true) {
            out.fatal = Some(reason);
        }
    }

    fn on_opened(&mut self, now: Now, report: OpenReport, out: &mut Effects) {
        let mut chunks = 0;
        for (chunk, info) in self.store.chunks() {
            chunks += 1;
            let tag = ChunkTag::decode(&info.tag).unwrap_or_else(|error| {
                // Whatever the copy was, it is not trusted: it serves nothing until the metadata servers rebuild it.
                out.log.push(format!("{chunk}: {error}; the replica is waiting to be rebuilt"));
                let state = CopyState::Rebuilding { base: None, joined: cairn_types::ChunkVersion(0) };
                ChunkTag { state, ..ChunkTag::whole() }
            });
            if let CopyState::Rebuilding { base, mut joined } = tag.state {
                if info.version < joined && !planted!("cs_half_begun_rebuild_goes_on") {
                    // A crash cut its beginning short: what is unsettled here may be from before. The order that comes
                    // again begins it anew.
                    joined = cairn_types::ChunkVersion(0);
                }
                // The tag does not tell one from the other.
                let suspects = tag.suspects.clone();
                let doubts = tag.suspects;
                let fresh = no_blocks(info.block_count);
                let lost = BTreeSet::new();
                let mut copy = Copy { base, joined, suspects, doubts, fresh, lost };
                // Unsettled writes were taken after the rebuild began: older ones were forgotten then.
                for entry in self.store.tail(info.volume).filter(|entry| entry.chunk == chunk) {
                    copy.take(entry.first_block, entry.block_count);
                    if entry.given_up {
                        copy.give_up(entry.first_block);
                    }
                }
                self.copies.insert(chunk, copy);
            }
        }
        let rebuilding = self.copies.len() as u64;
        let groups_replayed = report.groups_replayed;
        let torn_tail = report.torn_tail;
        out.log.push(format!(
            "the chunk store is open: {chunks} replicas, {rebuilding} of them being rebuilt; {groups_replayed} \
             groups replayed{}",
            if torn_tail { ", an unfinished one dropped" } else { "" }
        ));
        self.opened = Some(StartReport { boot: self.boot, chunks, rebuilding, groups_replayed, torn_tail });
        // The store opens only when everything it recovered is durable.
        self.flushes.durable_lsn = report.lsn;
        self.scrub.begin(now);
        self.lineage = Lineage::decode(&self.store.label());
        if self.lineage.begin(self.rng.next_u64() | 1, report.recovered_lsn) {
            self.write_label(self.lineage, false)
        } else {
            self.mds.begin(now)
        }
    }

    /// Makes a label durable; what it says counts once it is.
    fn write_label(&mut self, lineage: Lineage, acknowledged: bool) {
        let request = StoreRequest::SetLabel { label: lineage.encode() };
        self.submit(Pending::Label { acknowledged }, request);
    }

    fn on_label(&mut self, now: Now, acknowledged: bool, result: &Result<StoreReply, StoreError>, out: &mut Effects) {
        match (acknowledged, result) {
            (false, Ok(_)) => self.mds.begin(now),
            (false, Err(error)) => {
                // It is not known whether the nonce is on the disk, so nobody may hear of it.
                self.stop(format!("the chunk store cannot be written: {error}"), out);
            }
            (true, Ok(_)) => {
                self.lineage = self.lineage.acknowledge(self.mds.disk);
                self.mds.label_written();
            }
            // The disk has failed: the cluster hears so, and the pending nonce or the new one is on the disk.
            (true, Err(_)) => self.mds.label_written(),
        }
    }

    /// True when requests are judged, if only to say that the disk failed. Until the metadata servers have admitted
    /// this start the store may be an older copy of itself.
    fn is_open(&self) -> bool {
        self.opened.is_some() && (self.admitted || self.failed.is_some())
    }

    /// Requests that came before this server was open.
    fn take_early(&mut self, now: Now, out: &mut Effects) {
        for (link, frames) in std::mem::take(&mut self.early) {
            for frame in frames {
                self.on_frame(now, link, frame, out);
            }
        }
    }

    fn on_notice(&mut self, now: Now, notice: Notice, out: &mut Effects) {
        match notice {
            Notice::Corrupt { chunk, blocks } => {
                self.counters.flags = self.counters.flags.with(CsFlags::DAMAGED);
                let news = blocks.iter().find(|block| !self.checks.knows(chunk, **block));
                self.note_damaged(chunk, news.or(blocks.first()).copied().unwrap_or(0), out);
            }
            Notice::Stopped { what } => self.note_failed(now, what, out),
            Notice::IndexCopyFailed(error) => {
                out.log.push(format!("the copy of the index is out of use until the next start: {error}"));
            }
            Notice::ReadFailed(error) => out.log.push(format!("the disk failed to read: {error}")),
        }
    }

    fn note_damaged(&mut self, chunk: ChunkId, block: u32, out: &mut Effects) {
        self.counters.corruptions += 1;
        if self.checks.is_news(chunk, block) && self.mds.note_damaged(chunk, block) {
            out.log.push(format!("{chunk}: block {block} is damaged here"));
        }
    }

    /// Remembers that the disk is out of use; everything is refused from now on.
    fn note_failed(&mut self, now: Now, what: String, out: &mut Effects) {
        if self.failed.is_some() {
            return;
        }
        let then = match self.stall {
            Some(_) => "this server will exit when the disk responds again, so that it can be restarted",
            None => "it serves nothing until it is repaired and restarted",
        };
        out.log.push(format!("the disk of this chunk server failed: {what}; {then}"));
        self.failed = Some(what);
        self.mds.heartbeat_now();
        for volume in self.volumes_with_waiters() {
            self.drain(now, volume, out);
        }
        self.fail_rebuilds();
        for waiter in std::mem::take(&mut self.flushes.waiters) {
            self.refuse(waiter.caller, cairn_wire::data::DataStatus::DiskFailed, 0, out);
        }
    }

    fn volumes_with_waiters(&self) -> Vec<VolumeId> {
        // Sorted, so that the order of answers does not depend on the map.
        let mut ids: Vec<VolumeId> =
            self.volumes.iter().filter(|(_, volume)| !volume.waiting.is_empty()).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    fn on_done(&mut self, now: Now, token: u64, result: Result<StoreReply, StoreError>, out: &mut Effects) {
        let pending = self.pending.remove(token).expect("the store answers each token once");
        if let Err(StoreError::Failed { what }) = &result {
            self.note_failed(now, what.clone(), out);
        }
        match pending {
            Pending::Nothing => {}
            Pending::Stop => self.stop_ready = true,
            Pending::Grow => out.log.push(match result {
                Ok(_) => format!("the chunk store has grown to {}", format_size(self.store.stats().size_bytes)),
                Err(error) => format!("the chunk store cannot grow: {error}"),
            }),
            Pending::Label { acknowledged } => self.on_label(now, acknowledged, &result, out),
            Pending::Write(write) => self.on_written(now, write, result, out),
            Pending::Read(read) => self.on_read(now, read, result, out),
            Pending::Flush { waiters, issued } => self.on_flushed(waiters, issued, result, out),
            Pending::Control { volume, done } => self.on_control_done(now, volume, done, result, out),
            Pending::Repair { volume, chunk, attempt, first_block, block_count } => {
                self.on_repaired(now, volume, chunk, attempt, (first_block, block_count), result, out);
            }
            Pending::List(listing) => self.on_listed(listing, result, out),
            Pending::Verify { chunk } => self.on_verified(chunk, result, out),
            Pending::Compact => self.on_compacted(now.mono, &result),
            Pending::Search => self.on_searched(),
            Pending::Check { chunk, first_block } => self.on_checked(now, chunk, first_block, result),
            Pending::Own { chunk, attempt, blocks } => self.on_own_read(now, (chunk, attempt), blocks, result, out),
        }
    }

    fn settle_if_due(&mut self, now: Now) {
        if self.settle_at.is_none_or(|at| now.mono < at) {
            return;
        }
        self.settle_at = None;
        let mut dirty = std::mem::take(&mut self.settle_dirty);
        for id in dirty.drain(..) {
            self.settle_volume(id);
        }
        self.settle_dirty = dirty;
    }

    fn settle_volume(&mut self, id: VolumeId) {
        let Some(volume) = self.volumes.get_mut(&id) else { return };
        volume.settle_queued = false;
        // Operations of the line change tags, and so may this; `on_control_done` goes on.
        if volume.settled <= volume.settle_sent || volume.controls > 0 || self.failed.is_some() {
            return;
        }
        if !std::mem::replace(&mut volume.doubts_noted, true) {
            self.note_doubts(id);
        }
        let volume = self.volumes.get_mut(&id).expect("looked up above");
        if volume.controls > 0 && !planted!("cs_settles_before_doubts_are_durable") {
            // The store takes a mark into its next checkpoint at once: it must not be there before the tags are.
            return;
        }
        volume.settle_sent = volume.settled;
        let request = StoreRequest::Settle { volume: id, epoch: volume.fenced, sequence: volume.settled };
        self.submit(Pending::Nothing, request);
    }

    /// Writes of a volume up to this mark are settled.
    fn settled_mark(&self, id: VolumeId) -> (Epoch, Sequence) {
        let told = self.volumes.get(&id).map(|volume| (volume.fenced, volume.settled));
        // Of an epoch without a mark nothing follows for those before.
        told.filter(|mark| mark.1.0 > 0).unwrap_or_default().max(self.store.settled(id))
    }

    /// Takes a settled mark of the volume's current epoch.
    fn note_settled(&mut self, now: Now, id: VolumeId, settled: Sequence, at_once: bool) {
        let Some(volume) = self.volumes.get_mut(&id) else { return };
        volume.settled = volume.settled.max(settled);
        if volume.settled <= volume.settle_sent {
            return;
        }
        if at_once || volume.settled.0 - volume.settle_sent.0 >= SETTLE_LEAP {
            self.settle_volume(id);
        } else if !volume.settle_queued {
            volume.settle_queued = true;
            self.settle_dirty.push(id);
            self.settle_at.get_or_insert(now.mono + SETTLE_EVERY);
        }
    }

    fn on_net(&mut self, now: Now, event: NetEvent, out: &mut Effects) {
        match event {
            _ if self.reporter.has(event.link()) => self.reporter.on_event(now.mono, &event, out),
            NetEvent::Up { link, peer, .. } if link.is_accepted() => self.links.up(link, peer),
            NetEvent::Up { link, level, .. } => {
                if !self.mds_up(now, link, level, out) {
                    self.peer_up(now, link, level, out);
                }
            }
            NetEvent::Down { link, .. } if link.is_accepted() => {
                self.links.down(link);
                self.early.remove(&link);
            }
            NetEvent::Down { link, reason } => {
                if !self.mds_down(now, link, &reason, out) {
                    self.peer_down(now, link, &reason.to_string(), out);
                }
            }
            NetEvent::Frame { link, frame } => self.on_frame(now, link, frame, out),
        }
    }

    fn on_frame(&mut self, now: Now, link: LinkId, frame: Frame, out: &mut Effects) {
        if !link.is_accepted() {
            if !self.mds_frame(now, link, &frame, out) {
                self.peer_frame(now, link, frame, out);
            }
            return;
        }
        if !self.links.is_up(link) {
            return;
        }
        if frame.id == ECHO_ID {
            return self.echo(link, &frame, out);
        }
        if !self.is_open() {
            let queue = self.early.entry(link).or_default();
            queue.push_back(frame);
            assert!(queue.len() <= EARLY_MAX + 1, "a link with too many early frames was not closed");
            if queue.len() > EARLY_MAX {
                self.close(link, "more requests than its window while this server starts", out);
            }
            return;
        }
        let caller = Caller { link, id: frame.id };
        match frame.kind {
            FrameKind::Data => match cairn_wire::data::DataRequest::decode(&frame.prefix, frame.payload.len()) {
                Ok(request) => {
                    if self.admit(caller, out) {
                        let call = DataCall { caller, request, payload: frame.payload, arrived: now.mono };
                        self.data_call(now, call, out);
                    }
                }
                Err(error) => self.close(link, &error.to_string(), out),
            },
            FrameKind::CsCall => match cairn_wire::decode("chunk server call", &frame.prefix) {
                Ok(request) => self.cs_call(now, caller, request, out),
                Err(error) => self.close(link, &error.to_string(), out),
            },
            kind => self.close(link, &format!("unexpected frame of kind {kind:?}"), out),
        }
    }

    /// Counts a request against its link's window; false when the link had to be closed.
    fn admit(&mut self, caller: Caller, out: &mut Effects) -> bool {
        let Some(link) = self.links.get_mut(caller.link) else { return false };
        let spoke = link.session.is_some() || matches!(link.peer, cairn_types::NodeId::Cs(_));
        link.outstanding += 1;
        let outstanding = link.outstanding;
        if !spoke {
            self.close(caller.link, "a request before the hello of its session", out);
            return false;
        }
        if outstanding > LINK_WINDOW {
            self.close(caller.link, "more requests outstanding than its window", out);
            return false;
        }
        true
    }

    fn close(&mut self, link: LinkId, reason: &str, out: &mut Effects) {
        if let Some(gone) = self.links.get(link) {
            out.log.push(format!("closing the link from {:?}: {reason}", gone.peer));
        }
        self.links.down(link);
        self.early.remove(&link);
        out.net.push(NetEffect::Close { link });
    }

    fn new_link(&mut self) -> LinkId {
        let link = LinkId(self.next_link);
        self.next_link += 1;
        link
    }

    fn turn(&mut self, now: Now, out: &mut Effects) {
        if self.is_open() && !self.early.is_empty() {
            self.take_early(now, out);
        }
        if self.opened.is_some() {
            self.reporter.expire(now.mono, false, out);
            self.mds_turn(now, out);
            self.watch_peers(now, out);
            self.rebuild_turn(now, out);
            self.check_turn(now, out);
            self.scrub_turn(now);
            self.upkeep_turn(now.mono);
            self.settle_if_due(now);
        }
        loop {
            if self.opened.is_some() {
                self.flush_if_due(now);
            }
            self.store.turn(&mut self.store_out);
            let before = self.submitted;
            self.pump(now, out);
            let more = !self.flushes.waiters.is_empty() && !self.flushes.is_running && self.failed.is_none();
            if self.submitted == before && !more {
                break;
            }
        }
        if self.failed.is_none() {
            self.flushes.assert_bound();
        }
        self.forget_idle_volumes(now);
        self.end_after_stall(now, out);
        self.arm(now, out);
    }

    fn forget_idle_volumes(&mut self, now: Now) {
        if self.volumes.len() <= VOLUMES_MAX || now.mono < self.volumes_swept + VOLUMES_SWEEP {
            return;
        }
        self.volumes_swept = now.mono;
        let durable = self.flushes.durable_lsn;
        self.volumes.retain(|_, volume| !volume.is_idle(now.mono, VOLUME_IDLE, durable));
    }

    fn arm(&mut self, now: Now, out: &mut Effects) {
        if self.opened.is_none() {
            return;
        }
        let next = [
            self.flushes.wake_at().filter(|_| self.failed.is_none()),
            self.settle_at,
            self.store.wants_turn().then_some(now.mono),
            self.mds.wake_at(),
            self.reporter.wake_at(self.can_report()),
            self.peers.wake_at(),
            self.rebuilds.wake_at(),
            self.scrub.wake_at(),
            self.upkeep_at(),
            self.checks.wake_at(),
            self.stall.as_ref().and_then(Stall::ends_at).filter(|_| !self.fatal_told),
        ]
        .into_iter()
        .flatten()
        .min();
        let Some(next) = next else { return };
        let next = next.max(now.mono + Duration::from_micros(100));
        if self.armed.is_none_or(|armed| armed <= now.mono || next < armed) {
            self.armed = Some(next);
            out.wake_at(next);
        }
    }
}

impl Process for CsCore {
    fn step(&mut self, now: Now, event: Event, out: &mut Effects) {
        self.busy.pass(now.mono, self.client_depth > 0);
        match event {
            Event::Start => self.store.start(&mut self.store_out),
            Event::Net(event) => self.on_net(now, event, out),
            Event::Disk(INDEX_DISK, done) => self.store.index_copy_done(done, &mut self.store_out),
            Event::Disk(_, done) => self.on_disk(now, done, out),
            Event::Timer => self.armed = None,
            Event::Turn => {
                self.turn(now, out);
                return;
            }
        }
        self.pump(now, out);
    }

    fn observe_links(&mut self, now: Now, transfer: &dyn Fn(LinkId) -> Option<Transfer>) {
        self.mds.observe(now.mono, transfer);
        for source in self.peers.observe(now.mono, transfer) {
            self.rebuilds.note_progress(now.mono, source);
        }
    }
}

/// What the operator reads when the store cannot be opened, and what to do.
fn why_not_opened(dir: &str, error: &OpenError) -> String {
    let dir = cairn_types::text::shell_quote(dir);
    match error {
        // The store may well be whole: removing the server would throw good copies away.
        OpenError::WrongCluster { .. } | OpenError::WrongStore { .. } => format!(
            "`cs.conf` in {dir} does not belong to the store beside it: {error}; was another disk mounted, or was \
             one of the two copied there? `cairn doctor cs {dir}` identifies the store. Restore the right file; \
             remove this server with `cairn cs delete -f` only if its store is lost"
        ),
        OpenError::Io(_) | OpenError::Failed { .. } | OpenError::Truncated { .. } => {
            let cause = std::error::Error::source(error).map(|cause| format!(": {cause}")).unwrap_or_default();
            format!(
                "the chunk store in {dir} cannot be opened: {error}{cause}. It may be intact, so do not remove this \
                 server yet: check the disk, its cable and its device name, then start this server again"
            )
        }
        error => format!(
            "the chunk store cannot be opened: {error}; `cairn doctor cs {dir}` shows the damage. If it persists, \
             remove this server with `cairn cs delete -f` and create a new one: chunks that have another replica are \
             rebuilt from it, and data that would be lost is listed first. `cairn cs salvage` can save that"
        ),
    }
}
