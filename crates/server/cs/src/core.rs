//! The chunk server as a sans-IO process around the chunk store.
//!
//! Each concern has an owner with private state, which borrows the other parts that it needs:
//!
//! | Owner | Concern |
//! |---|---|
//! | `Storage` | The store, and the requests in flight at it |
//! | `Admission` | The boot number, and whether the cluster has accepted this start |
//! | `Health` | Failures and stalls of the disk |
//! | `Links` | Accepted connections, their sessions and windows |
//! | `Volumes` | Epochs, settled marks, and the queue of each volume |
//! | `IncompleteReplicas` | Which replicas are being rebuilt, and which of their blocks are up to date |
//! | `Flushes` | Making answered writes durable |
//! | `Traffic` | Queue depth, counters, and the window for rebuilds |
//! | `Rebuilds`, `Peers` | Copying replicas from other servers, and the links to those |
//! | `MdsLink` | Registration, heartbeats and reports |
//! | `Scrub`, `Checks` | Finding damage, and repairing it in place |
//! | `Upkeep` | Compaction and discards |
//! | `Duties` | Whether a turn visits the background work |
//!
//! [`CsCore`] dispatches events, and runs the sequences that span owners: reads and writes in `data`, other requests in
//! `calls`, operations that wait for a volume's writes in `control`, the cluster's `orders`, and `transfers`.
//! The whole is described in `docs/design/chunk-server.md`.

mod admission;
mod api;
mod busy;
mod calls;
mod check;
mod comparison;
mod completeness;
mod control;
mod data;
mod duties;
mod flush;
mod health;
mod incomplete;
mod mds;
mod orders;
mod pacing;
mod pass_relay;
mod peers;
mod rebuild;
mod scrub;
mod storage;
mod throttle;
mod traffic;
mod transfers;
mod upkeep;
mod volume;
mod volumes;

use crate::lineage::Lineage;
use crate::links::{Caller, LinkIds, Links};
use admission::Admission;
use cairn_stdx::Rng;
use cairn_store::{Notice, OpenError, OpenReport, Store, StoreError, StoreReply};
use cairn_types::{ChunkId, ClusterId, CsId, Duration, Instant, Level, NodeId, format_size};
use cairn_wire::data::DataStatus;
use cairn_wire::flow::Transfer;
use cairn_wire::mds::{CsFlags, Location};
use cairn_wire::pass::HostKey;
use cairn_wire::reach::ECHO_ID;
use cairn_wire::{DiskIndex, Effects, Event, Frame, FrameKind, LinkId, NetEffect, NetEvent, Now, Process};
use check::Checks;
use data::DataCall;
use duties::Duties;
use flush::Flushes;
use health::Health;
use incomplete::IncompleteReplicas;
use mds::MdsLink;
use pass_relay::PassRelay;
use peers::Peers;
use rebuild::Rebuilds;
pub use scrub::SCRUB_RATE_DEFAULT;
use scrub::Scrub;
use std::net::SocketAddr;
use storage::{Pending, Storage};
pub use throttle::Throttle;
use traffic::Traffic;
use upkeep::Upkeep;
pub use upkeep::UpkeepConfig;
use volumes::Volumes;

/// The disk with the copy of the index, for a store that has one.
pub(crate) const INDEX_DISK: DiskIndex = DiskIndex(2);
/// With more client requests in flight than this, background work yields.
pub const BUSY_DEPTH: u32 = 16;
/// Entries of one collection that a `check()` looks at, since the simulator calls it after every step.
pub(crate) const CHECKED_MAX: usize = 8;

#[derive(Clone, Debug)]
pub struct CsConfig {
    /// Its id; none before it first registered.
    pub cs: Option<CsId>,
    pub level: Level,
    pub cluster: ClusterId,
    pub store: [u8; 16],
    /// Where clients reach it.
    pub addr: SocketAddr,
    pub location: Location,
    /// Tier, 0 to 3.
    pub tier: u8,
    /// Repository directory, for listings.
    pub repository: String,
    /// The configured addresses of metadata servers.
    pub mds: Vec<SocketAddr>,
    /// The last list of metadata servers from the cluster ([`CsCore::mds_servers`]). They are tried before `mds`.
    pub mds_known: Vec<SocketAddr>,
    /// Make every write durable before its answer.
    pub durable_always: bool,
    /// Chunks the scrub verifies a minute; zero switches it off.
    pub scrub_chunks_per_minute: u32,
}

/// The state in which the store was found at the start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartReport {
    /// Random for each start, so that clients notice a restart.
    pub boot: u64,
    /// The number of replicas in the store.
    pub chunks: u64,
    /// Replicas that were being rebuilt.
    pub rebuilding: u64,
    /// Groups of the store's log replayed since its last checkpoint.
    pub groups_replayed: u64,
    /// The log ended in an incomplete group that no flush had covered.
    pub torn_tail: bool,
}

/// The state machine of a chunk server. The [module's page](self) lists its parts.
pub struct CsCore {
    config: CsConfig,
    rng: Rng,
    admission: Admission,
    storage: Storage,
    health: Health,
    links: Links,
    link_ids: LinkIds,
    volumes: Volumes,
    incomplete: IncompleteReplicas,
    flushes: Flushes,
    traffic: Traffic,
    rebuilds: Rebuilds,
    peers: Peers,
    pass_relay: PassRelay,
    mds: MdsLink,
    scrub: Scrub,
    upkeep: Upkeep,
    checks: Checks,
    duties: Duties,
    opened: Option<StartReport>,
    archive_needs: u64,
    /// The checkpoint of a planned stop is written.
    stop_ready: bool,
    /// When the timer fires that the shell was last asked for.
    armed: Option<Instant>,
}

impl CsCore {
    /// A chunk server around a store that has not been started yet.
    pub fn new(config: CsConfig, mut store: Store, mut rng: Rng) -> Self {
        store.on_dropped_log(Lineage::after_dropped_log);
        Self {
            admission: Admission::new(&mut rng),
            mds: MdsLink::new(&config),
            scrub: Scrub::new(config.scrub_chunks_per_minute),
            upkeep: Upkeep::new(store.options().is_rotational),
            storage: Storage::new(store),
            health: Health::default(),
            links: Links::default(),
            link_ids: LinkIds::default(),
            volumes: Volumes::default(),
            incomplete: IncompleteReplicas::default(),
            flushes: Flushes::default(),
            traffic: Traffic::default(),
            rebuilds: Rebuilds::default(),
            peers: Peers::default(),
            pass_relay: PassRelay::default(),
            checks: Checks::default(),
            duties: Duties::default(),
            opened: None,
            archive_needs: 0,
            stop_ready: false,
            armed: None,
            config,
            rng,
        }
    }

    /// Sends the store's disk requests out and takes its answers until it has no more.
    #[inline]
    fn pump(&mut self, now: Now, out: &mut Effects) {
        if !self.storage.output().is_empty() {
            self.take_output(now, out);
        }
    }

    fn take_output(&mut self, now: Now, out: &mut Effects) {
        loop {
            self.send_disk_requests(out);
            if self.storage.output().opened.is_some() || !self.storage.output().notices.is_empty() {
                self.take_news(now, out);
            }
            if self.storage.output().done.is_empty() {
                return;
            }
            let mut done = std::mem::take(&mut self.storage.output().done);
            for (token, result) in done.drain(..) {
                self.on_done(now, token, result, out);
            }
            if self.storage.output().done.is_empty() {
                self.storage.output().done = done;
            }
        }
    }

    fn send_disk_requests(&mut self, out: &mut Effects) {
        let first = out.disk.len();
        let output = self.storage.output();
        if !output.disk.is_empty() {
            out.disk.extend(output.disk.drain(..).map(|request| (DiskIndex(0), request)));
        }
        if !output.index_copy.is_empty() {
            out.disk.extend(output.index_copy.drain(..).map(|request| (INDEX_DISK, request)));
        }
        // A journal gives the store's requests other ids.
        if out.disk.len() > first && !self.upkeep.has_journal() {
            let reads = self.storage.reads_for_links(&out.disk[first..]).into_iter();
            out.reads_for_links.extend(reads.filter(|read| self.links.passes(read.link).is_none()));
        }
    }

    #[cold]
    fn take_news(&mut self, now: Now, out: &mut Effects) {
        self.duties.wake();
        match self.storage.output().opened.take() {
            Some(Ok(report)) => self.on_opened(now, report, out),
            Some(Err(error)) => {
                let reason = why_not_opened(&self.config.repository, &error);
                self.health.exit(reason, out);
            }
            None => {}
        }
        for notice in std::mem::take(&mut self.storage.output().notices) {
            self.on_notice(now, notice, out);
        }
    }

    fn on_opened(&mut self, now: Now, report: OpenReport, out: &mut Effects) {
        let chunks = self.incomplete.load(self.storage.store(), out);
        let rebuilding = self.incomplete.count() as u64;
        let groups_replayed = report.groups_replayed;
        let torn_tail = report.torn_tail;
        out.log.push(format!(
            "the chunk store is open: {chunks} replicas, {rebuilding} of them being rebuilt; {groups_replayed} \
             groups replayed{}",
            if torn_tail { ", an unfinished one dropped" } else { "" }
        ));
        self.opened = Some(StartReport { boot: self.admission.boot(), chunks, rebuilding, groups_replayed, torn_tail });
        // The store opens only when everything it recovered is durable.
        self.flushes.on_store_opened(report.lsn);
        self.scrub.begin(now);
        if self.admission.begin(self.storage.store(), &mut self.rng, report.recovered_lsn) {
            self.storage.write_label(self.admission.lineage(), false)
        } else {
            self.mds.begin(now)
        }
    }

    fn on_label(&mut self, now: Now, acknowledged: bool, result: &Result<StoreReply, StoreError>, out: &mut Effects) {
        match (acknowledged, result) {
            (false, Ok(_)) => self.mds.begin(now),
            (false, Err(error)) => {
                // The nonce may not be durable, so the server must not register with it.
                self.health.exit(format!("the chunk store cannot be written: {error}"), out);
            }
            (true, Ok(_)) => {
                self.admission.on_acknowledged(self.mds.disk());
                self.mds.label_written();
            }
            // The disk has failed, which the next heartbeat reports. The old label and the new one are both valid.
            (true, Err(_)) => self.mds.label_written(),
        }
    }

    /// True once requests are answered, if only with a disk error. Until the metadata servers have admitted this start,
    /// the store may be an older copy of itself.
    fn is_open(&self) -> bool {
        self.opened.is_some() && (self.admission.is_admitted() || self.health.is_failed())
    }

    /// Processes the requests that arrived before the server was ready.
    fn process_held_frames(&mut self, now: Now, out: &mut Effects) {
        for (link, frames) in self.links.take_held_frames() {
            for frame in frames {
                self.on_frame(now, link, frame, out);
            }
        }
    }

    fn on_notice(&mut self, now: Now, notice: Notice, out: &mut Effects) {
        match notice {
            Notice::Corrupt { chunk, blocks } => {
                self.health.raise_flags(CsFlags::DAMAGED);
                let unreported = blocks.iter().find(|block| !self.checks.knows(chunk, **block));
                self.note_damaged(chunk, unreported.or(blocks.first()).copied().unwrap_or(0), out);
            }
            Notice::Stopped { what } => self.note_failed(now, what, out),
            Notice::IndexCopyFailed(error) => {
                out.log.push(format!("the copy of the index is out of use until the next start: {error}"));
            }
            Notice::PageRepaired { structure, offset } => {
                self.health.count_corruption();
                out.log.push(format!("the {structure} is damaged at byte {offset}; repairing it from its other copy"));
            }
            Notice::PageLost { structure, offset } => {
                self.health.count_corruption();
                self.health.raise_flags(CsFlags::DAMAGED);
                out.log.push(format!(
                    "the {structure} is damaged at byte {offset}, and so is its other copy. The store may not open \
                     again: replace this server before it restarts"
                ));
            }
            Notice::RegionsDiffer { count, offset } => out.log.push(format!(
                "the scrub searches for damaged blocks in {count} regions of the disk, the first at byte {offset}"
            )),
            Notice::FormatChanged { version } => {
                out.log.push(format!("the chunk store has format {version} now"));
            }
            Notice::ReadFailed(error) => out.log.push(format!("the disk failed to read: {error}")),
        }
    }

    fn note_damaged(&mut self, chunk: ChunkId, block: u32, out: &mut Effects) {
        self.health.count_corruption();
        if self.checks.record_damage(chunk, block) && self.mds.note_damaged(chunk, block) {
            out.log.push(format!("{chunk}: block {block} is damaged here"));
        }
    }

    /// If these blocks were reported as lost, another report has the replica checked again.
    fn note_intact(&mut self, chunk: ChunkId, first_block: u32, block_count: u32) {
        if let Some(block) = self.checks.read_intact(chunk, first_block, block_count) {
            self.mds.note_damaged(chunk, block);
        }
    }

    /// Remembers that the disk is out of use; everything is refused from now on.
    fn note_failed(&mut self, now: Now, what: String, out: &mut Effects) {
        if self.health.is_failed() {
            return;
        }
        self.health.set_failed(what, out);
        self.mds.heartbeat_now();
        for volume in self.volumes.with_waiters() {
            self.drain(now, volume, out);
        }
        self.rebuilds.cancel_all();
        for waiter in self.flushes.take_waiters() {
            self.links.refuse(waiter.caller, DataStatus::DiskFailed, 0, out);
        }
    }

    fn on_done(&mut self, now: Now, token: u64, result: Result<StoreReply, StoreError>, out: &mut Effects) {
        let pending = self.storage.complete(token);
        if result.is_err() || !pending.is_for_client() {
            self.duties.wake();
        }
        if let Err(StoreError::Failed { what }) = &result {
            self.note_failed(now, what.clone(), out);
        }
        match pending {
            Pending::Nothing => {}
            Pending::Stop => self.stop_ready = true,
            Pending::Grow => out.log.push(match result {
                Ok(_) => {
                    format!("the chunk store has grown to {}", format_size(self.storage.store().stats().size_bytes))
                }
                Err(error) => format!("the chunk store cannot grow: {error}"),
            }),
            Pending::Label { acknowledged } => self.on_label(now, acknowledged, &result, out),
            Pending::Write(write) => self.on_written(now, write, result, out),
            Pending::Read(read) => self.on_read(now, read, result, out),
            Pending::Flush { waiters, issued } => self.on_flushed(waiters, issued, result, out),
            Pending::Control { volume, done } => self.on_control_done(now, volume, done, result, out),
            Pending::Repair(write) => self.on_copy_stored(now, write, result, out),
            Pending::List(listing) => self.on_listed(listing, result, out),
            Pending::Verify { chunk } => {
                if let Some(block) = self.scrub.on_verified(&mut self.health, chunk, result, out) {
                    self.note_damaged(chunk, block, out);
                }
            }
            Pending::Scrub => self.scrub.on_scrubbed(self.storage.store(), result, out),
            Pending::Compact => self.upkeep.on_compacted(self.storage.store(), now.mono, &result),
            Pending::Search => self.scrub.on_searched(),
            Pending::Check { chunk, first_block } => {
                self.checks.on_checked(self.storage.store(), &mut self.mds, now, chunk, first_block, result)
            }
            Pending::Retry { chunk, block } => {
                if result.is_ok() {
                    self.note_intact(chunk, block, 1);
                }
                self.checks.retries.on_read(now.mono, chunk, matches!(result, Err(StoreError::Io(_))));
            }
            Pending::Own(read) => self
                .step_rebuild(now, out, |rebuilds, context, out| rebuilds.on_own_read(context, now, read, result, out)),
        }
    }

    fn on_net(&mut self, now: Now, event: NetEvent, out: &mut Effects) {
        let is_request =
            matches!(&event, NetEvent::Frame { link, frame } if link.is_accepted() && frame.kind == FrameKind::Data);
        if is_request {
            self.duties.note_traffic()
        } else {
            self.duties.wake()
        }
        match event {
            NetEvent::Frame { link, frame } if is_request => self.on_frame(now, link, frame, out),
            _ if self.mds.is_probe(event.link()) => self.mds.on_probe_event(now.mono, &event, out),
            _ if self.pass_relay.has(event.link()) => {
                if let Some((cs, generation)) = self.pass_relay.on_event(&event, self.links.pass_rules(), out) {
                    self.mds.report_enforced(now, cs, generation, out);
                }
            }
            NetEvent::Up { link, peer, .. } if link.is_accepted() => self.links.up(link, peer),
            NetEvent::Up { link, peer: NodeId::Cs(found), .. } if self.peers.is_misrouted(link, found) => {
                out.net.push(NetEffect::Close { link });
                self.on_peer_down(now, link, &format!("{found} answers at its address"), out);
            }
            NetEvent::Up { link, .. } => {
                if !self.mds.on_link_up(now, link, out) {
                    self.on_peer_up(now, link, out);
                }
            }
            NetEvent::Down { link, .. } if link.is_accepted() => self.links.down(link),
            NetEvent::Down { link, reason } => {
                let (mds, mut context) = self.mds_with_context();
                if !mds.on_link_down(&mut context, now, link, &reason, out) {
                    self.on_peer_down(now, link, &reason.to_string(), out);
                }
            }
            NetEvent::Frame { link, frame } => self.on_frame(now, link, frame, out),
        }
    }

    fn on_frame(&mut self, now: Now, link: LinkId, frame: Frame, out: &mut Effects) {
        if !link.is_accepted() {
            if self.mds.is_link(link) {
                self.on_mds_frame(now, &frame, out);
            } else {
                self.on_peer_frame(now, link, frame, out);
            }
            return;
        }
        if !self.links.is_up(link) {
            return;
        }
        if let Some(host) = HostKey::announced_by(&frame) {
            return self.links.limit(link, host, self.admission.boot(), out);
        }
        if frame.id == ECHO_ID {
            return self.links.echo(link, &frame, out);
        }
        if !self.is_open() {
            return self.links.hold(link, frame, out);
        }
        let caller = Caller { link, id: frame.id };
        match frame.kind {
            FrameKind::Data => match cairn_wire::data::DataRequest::decode(&frame.prefix, frame.payload.len()) {
                Ok(mut request) => {
                    if self.links.admit(caller, out) {
                        if let Some(passes) = self.links.passes(link)
                            && let Err(status) = passes.screen_data(self.storage.store(), &mut request, &frame.payload)
                        {
                            return self.links.refuse(caller, status, 0, out);
                        }
                        let call = DataCall { caller, request, payload: frame.payload, arrived: now.mono };
                        self.data_call(now, call, out);
                    }
                }
                Err(error) => self.links.close(link, &error.to_string(), out),
            },
            FrameKind::CsCall => match cairn_wire::decode("chunk server call", &frame.prefix) {
                Ok(request) => self.cs_call(now, caller, request, out),
                Err(error) => self.links.close(link, &error.to_string(), out),
            },
            kind => self.links.close(link, &format!("unexpected frame of kind {kind:?}"), out),
        }
    }

    fn turn(&mut self, now: Now, out: &mut Effects) {
        let is_full = self.duties.take_due(now.mono) || self.rebuilds.is_running() || !self.is_open();
        if is_full {
            self.visit_duties(now, out);
        } else {
            self.upkeep.keep_order(&mut self.storage, &self.admission, &self.health, now.mono);
            self.links.is_catching_up = self.storage.store().is_catching_up();
        }
        loop {
            if self.opened.is_some() {
                self.flushes.start_if_due(&mut self.storage, &self.health, now);
            }
            self.storage.turn();
            let before = self.storage.submitted();
            self.pump(now, out);
            let more = self.flushes.is_wanted() && !self.health.is_failed();
            if self.storage.submitted() == before && !more {
                break;
            }
        }
        if !self.health.is_failed() {
            self.flushes.assert_bound();
        }
        if is_full {
            self.volumes.evict_idle(&self.flushes, now);
            self.health.exit_after_stall(&self.config, now, out);
            self.arm_for_duties(now, out);
        } else {
            let store = self.storage.store();
            let mut next = if store.wants_turn() { now.mono } else { self.duties.wake_at() };
            next = store.keep_order_at().map_or(next, |at| at.min(next));
            self.arm(now, next, out);
        }
    }

    #[inline(never)]
    fn visit_duties(&mut self, now: Now, out: &mut Effects) {
        if self.is_open() && self.links.has_held_frames() {
            self.process_held_frames(now, out);
        }
        if self.opened.is_some() {
            let (mds, mut context) = self.mds_with_context();
            mds.turn(&mut context, now, out);
            self.peers.watch(&mut self.link_ids, now, out);
            self.rebuild_turn(now, out);
            if self.checks.turn(&mut self.storage, &mut self.mds, &self.health, &self.traffic, now) {
                self.fetch_for_repair(now, out);
            }
            self.scrub.turn(&mut self.storage, &mut self.rng, &self.health, &self.traffic, now);
            self.upkeep.turn(&mut self.storage, &self.admission, &self.health, &self.traffic, &self.rebuilds, now.mono);
            self.links.is_catching_up = self.storage.store().is_catching_up();
            self.volumes.settle_if_due(&mut self.storage, &mut self.incomplete, &self.health, now);
        }
    }

    #[inline(never)]
    fn arm_for_duties(&mut self, now: Now, out: &mut Effects) {
        if self.opened.is_none() {
            return;
        }
        let next = [
            self.flushes.wake_at().filter(|_| !self.health.is_failed()),
            self.volumes.wake_at(),
            self.storage.store().wants_turn().then_some(now.mono),
            self.mds.wake_at(),
            self.mds.network_report_at(),
            self.peers.wake_at(),
            self.rebuilds.wake_at(),
            self.scrub.wake_at(),
            self.upkeep.wake_at(&self.admission, &self.health),
            self.storage.store().keep_order_at(),
            self.checks.wake_at(),
            self.health.wake_at(),
        ]
        .into_iter()
        .flatten()
        .min();
        if let Some(next) = next {
            self.arm(now, next, out);
        }
    }

    fn arm(&mut self, now: Now, next: Instant, out: &mut Effects) {
        let next = next.max(now.mono + Duration::from_micros(100));
        if self.armed.is_none_or(|armed| armed <= now.mono || next < armed) {
            self.armed = Some(next);
            out.wake_at(next);
        }
    }
}

impl Process for CsCore {
    fn step(&mut self, now: Now, event: Event, out: &mut Effects) {
        self.traffic.advance_clock(now.mono);
        match event {
            Event::Start => self.storage.start(),
            Event::Net(event) => self.on_net(now, event, out),
            Event::Disk(INDEX_DISK, done) => self.storage.index_copy_done(done),
            Event::Disk(_, done) => {
                if done.result.is_ok() {
                    self.duties.note_traffic()
                } else {
                    self.duties.wake()
                }
                self.health.on_disk(&mut self.storage, now, done, out);
            }
            Event::Timer => {
                self.armed = None;
                self.duties.wake();
            }
            Event::Turn => {
                self.turn(now, out);
                return;
            }
        }
        self.pump(now, out);
    }

    fn check_invariants(&self) {
        self.storage.check(&self.flushes, &self.traffic);
        self.health.check(self.storage.store());
        self.admission.check();
        self.links.check();
        self.volumes.check();
        self.incomplete.check();
        self.flushes.check();
        self.traffic.check();
        self.rebuilds.check();
        self.peers.check();
        self.mds.check();
        self.scrub.check();
        self.upkeep.check();
        self.checks.check();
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
        // The store may be intact, and removing the server would discard good replicas.
        OpenError::WrongCluster { .. } | OpenError::WrongStore { .. } => format!(
            "`cs.conf` in {dir} does not belong to the store beside it: {error}; was another disk mounted, or was \
             one of the two copied there? `cairn doctor cs {dir}` identifies the store. Restore the right file; \
             remove this server with `cairn cs delete -f` only if its store is lost"
        ),
        OpenError::Io(_) | OpenError::Failed { .. } | OpenError::Truncated { .. } => {
            let cause = std::error::Error::source(error).map(|cause| format!(": {cause}")).unwrap_or_default();
            format!(
                "the chunk store in {dir} cannot be opened: {error}{cause}. It may be intact, so do not remove this \
                 server yet: check the disk, its cable and its device name, then start this server again. If a \
                 bad sector remains, `cairn cs salvage` keeps the rest"
            )
        }
        error => format!(
            "the chunk store cannot be opened: {error}; `cairn doctor cs {dir}` shows the damage. If it persists, \
             remove this server with `cairn cs delete -f` and create a new one: chunks that have another replica are \
             rebuilt from it, and data that would be lost is listed first. `cairn cs salvage` can save that"
        ),
    }
}
