//! The server's core: events in, effects out.

use crate::accusations::Accusations;
use crate::admission::Admission;
use crate::applying::Applying;
use crate::archive::{self, ArchiveSource};
use crate::backup::Backups;
use crate::base::{Base, BaseError, store};
use crate::calls::{Calls, send_answer};
use crate::checkpoint::{Checkpoint, decode_members};
use crate::clocks::Clocks;
use crate::comparison::Pace;
use crate::contests::{self, Contests, reported_dead};
use crate::context::context;
use crate::directory_leases::DirectoryLeases;
use crate::enforcement::Enforcement;
use crate::feed::Feed;
use crate::free_space::FreeSpace;
use crate::group::Group;
use crate::idle::{IDLE_PERIOD, IdleTimer};
use crate::image::Images;
use crate::leader_tasks::LeaderTasks;
use crate::liveness::Liveness;
use crate::lost_writes::LostWritesReporter;
use crate::marks::Marks;
use crate::membership::Membership;
use crate::network::{Network, Relays};
use crate::probe::Probes;
use crate::raise::Raise;
use crate::reports::Reports;
use crate::ticks::Ticks;
use cairn_consensus::{Change, Committed, CommittedKind, Consensus, OpenError, Opened, Output, SnapshotMeta, WentBack};
use cairn_meta::Overlay;
use cairn_meta::{Command, CommandError, Meta, MetaEffect, Recipient};
use cairn_stdx::Rng;
use cairn_types::{ClusterId, Duration, Instant, Level, MdsId, NodeId};
use cairn_wire::mds::{CsOrder, MdsError, MdsInfo, MdsReply, Push};
use cairn_wire::{DiskIndex, Effects, Event, FrameKind, LinkId, NetEvent, Now, Process};
use std::net::SocketAddr;

/// The one disk of a metadata server: its log.
const LOG_DISK: DiskIndex = DiskIndex(0);
/// How often the write of a received piece of an image is polled.
const IMAGE_PERIOD: Duration = Duration::from_millis(2);

/// The configuration of a metadata server.
#[derive(Clone, Debug)]
pub struct MdsConfig {
    pub id: MdsId,
    /// The level it runs at.
    pub level: Level,
    pub cluster: ClusterId,
    pub cluster_name: String,
    pub addr: SocketAddr,
    /// Its repository directory, for `list-services`.
    pub repository: String,
    /// The servers that were known at its creation, including itself. The replicated state overrides them.
    pub servers: Vec<MdsInfo>,
    /// New addresses that override the replicated state, until a leader has recorded them.
    pub moved: Vec<(MdsId, SocketAddr)>,
    /// It is the first server of a new cluster: proposes the bootstrap command while the state is empty.
    pub bootstrap: bool,
    pub log: cairn_consensus::Config,
    /// Memtable size that starts a checkpoint.
    pub checkpoint_bytes: usize,
}

impl MdsConfig {
    pub(crate) fn node(&self) -> NodeId {
        NodeId::Mds(self.id)
    }
}

/// What a metadata server has done since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// Commands that it has committed as the leader.
    pub commits: u64,
    pub log_bytes: u64,
    /// Reads of the state that it has answered.
    pub reads: u64,
}

/// The metadata server as a pure state machine.
pub struct MdsCore {
    pub(crate) config: MdsConfig,
    pub(crate) consensus: Consensus,
    pub(crate) meta: Meta,
    pub(crate) calls: Calls,
    pub(crate) leader_tasks: LeaderTasks,
    pub(crate) contests: Contests,
    pub(crate) enforcement: Enforcement,
    pub(crate) ticks: Ticks,
    pub(crate) raise: Raise,
    pub(crate) liveness: Liveness,
    pub(crate) accusations: Accusations,
    pub(crate) admission: Admission,
    pub(crate) applying: Applying,
    pub(crate) group: Group,
    pub(crate) checkpoint: Checkpoint,
    pub(crate) images: Images,
    pub(crate) backups: Backups,
    pub(crate) free_space: FreeSpace,
    pub(crate) probes: Probes,
    pub(crate) network: Network,
    pub(crate) relays: Relays,
    pub(crate) clocks: Clocks,
    pub(crate) feed: Feed,
    pub(crate) archive: ArchiveSource,
    pub(crate) directory_leases: DirectoryLeases,
    pub(crate) reports: Reports,
    pub(crate) pace: Pace,
    pub(crate) marks: Marks,
    pub(crate) work: Work,
    pub(crate) refused: u64,
    pub(crate) idle: IdleTimer,
    pub(crate) membership: Membership,
    pub(crate) leading: bool,
    /// The image is lost and the log is compacted, so another server must send the state.
    pub(crate) state_lost: bool,
    pub(crate) lost_writes: LostWritesReporter,
    /// Last log index applied here, whatever kind of entry it was.
    pub(crate) applied: u64,
    rng: Rng,
    pub(crate) out: Output,
    pub(crate) open: bool,
    /// The log or the image is not for this release: nothing more is applied, and the process ends.
    cannot_read: bool,
}

impl MdsCore {
    /// A server that has not started. `rng` is seeded by the shell or the simulator.
    pub fn new(config: MdsConfig, base: impl Base, rng: Rng) -> Self {
        Self::with_base(config, Box::new(base), rng)
    }

    fn with_base(config: MdsConfig, base: Box<dyn Base>, rng: Rng) -> Self {
        let applied = base.mark().index;
        Self {
            consensus: Consensus::new(config.log.clone()),
            meta: Meta::open_at(Box::new(Overlay::new(base)), config.level),
            calls: Calls::default(),
            leader_tasks: LeaderTasks::default(),
            contests: Contests::default(),
            enforcement: Enforcement::default(),
            ticks: Ticks::default(),
            raise: Raise::default(),
            liveness: Liveness::default(),
            accusations: Accusations::default(),
            admission: Admission::default(),
            applying: Applying::default(),
            group: Group::new(config.id, &config.servers, &config.moved),
            checkpoint: Checkpoint::default(),
            images: Images::default(),
            backups: Backups::default(),
            free_space: FreeSpace::default(),
            probes: Probes::default(),
            network: Network::default(),
            relays: Relays::default(),
            clocks: Clocks::default(),
            feed: Feed::starting_at(applied),
            archive: ArchiveSource::starting_at(applied),
            directory_leases: DirectoryLeases::default(),
            reports: Reports::default(),
            pace: Pace::default(),
            marks: Marks::default(),
            work: Work::default(),
            refused: 0,
            idle: IdleTimer::default(),
            membership: Membership::default(),
            leading: false,
            state_lost: false,
            lost_writes: LostWritesReporter::default(),
            applied,
            rng,
            out: Output::default(),
            open: false,
            cannot_read: false,
            config,
        }
    }

    /// The replicated state, for checkers and status output.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    pub fn into_meta(self) -> Meta {
        self.meta
    }

    /// The consensus node, for checkers and status output.
    pub fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// True while this server leads.
    pub fn is_leader(&self) -> bool {
        self.leading
    }

    /// What it has done since it started.
    pub fn work(&self) -> Work {
        self.work
    }

    /// Calls that it has refused for overload since it started.
    pub fn refused_calls(&self) -> u64 {
        self.refused
    }

    /// The counted work of applying and reading since it started, in about microseconds.
    pub fn effort(&self) -> u64 {
        self.applying.effort()
    }

    /// Last log index applied here.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Carries out what consensus wants, and applies a slice of what it has committed.
    pub(crate) fn drain(&mut self, now: Now, effects: &mut Effects) {
        let mut out = std::mem::take(&mut self.out);
        for request in out.disk.drain(..) {
            effects.disk.push((LOG_DISK, request));
        }
        // A server that is leaving must still hear of the change before the group forgets it.
        let changes = out.committed.iter().any(|committed| !matches!(committed.kind, CommittedKind::Command(_)));
        // Applying may take long. Only the answer to a single call is worth sending first.
        if changes || !self.leading || out.committed.len() > 1 {
            self.send_raft(&mut out, effects);
        }
        if let Some(back) = out.went_back.take() {
            self.log_went_back(&back, effects);
        }
        if let Some(next) = out.hangs.take() {
            effects.log.push(format!(
                "the disk of the metadata log has not responded for two seconds: transferring leadership to {next}, \
                 which has the whole log; check the disk of {}",
                self.config.repository
            ));
        }
        if let Some(opened) = out.opened.take() {
            self.opened(opened, effects);
        }
        if let Some(error) = out.failed.take() {
            effects.fatal = Some(format!(
                "the disk of the metadata log failed ({error}); the other servers continue. Replace the disk, then \
                 remove this server with `cairn mds delete {}` and create a new one",
                self.config.id.0
            ));
        }
        self.applying.extend(out.committed.drain(..));
        if let Some(role) = out.role.take() {
            self.idle.note_activity(now);
            let begins = role.we_are_leader && !self.leading;
            self.applying.role_changed(begins, self.applied);
            if !role.we_are_leader {
                self.admission = Admission::default();
            }
            self.apply_slice(now, effects);
            self.role_changed(now, role.we_are_leader && self.leading, effects);
        }
        self.apply_slice(now, effects);
        if self.applying.finish_catching_up(self.applied) {
            self.role_changed(now, true, effects);
        }
        self.consensus.applied(self.applied);
        // Replies to callers go first, because they are waiting and the followers are not.
        self.send_raft(&mut out, effects);
        for token in out.dropped.drain(..) {
            self.answer_call(now, token, &Err(MdsError::Unknown), effects);
            self.marks.answer_marks(&self.meta, token, false, effects);
        }
        for (token, index) in out.read_ready.drain(..) {
            self.read_ready(now, token, index, effects);
        }
        for token in out.read_dropped.drain(..) {
            let error =
                MdsError::Unavailable("no quorum: a majority of the metadata servers is unreachable".to_owned());
            self.calls.drop_read(token, &error, effects);
        }
        for wanted in out.snapshot_wanted.drain(..) {
            self.images.image_wanted(&mut context!(self), &wanted, effects);
        }
        if let Some(meta) = out.snapshot_prepared.take() {
            self.images.image_prepared(&mut self.meta, &meta, effects);
        }
        self.answer_reads(now, effects);
        self.feed.wake(&self.meta, now.mono, self.applied, effects);
        self.archive.wake(&self.meta, now.mono, effects);
        self.out = out;
    }

    fn apply_slice(&mut self, now: Now, effects: &mut Effects) {
        while !self.cannot_read
            && let Some(committed) = self.applying.next()
        {
            let before = store(&self.meta).operations();
            self.apply(now, committed, effects);
            self.applying.count_entry(store(&self.meta).operations() - before);
        }
    }

    fn send_raft(&mut self, out: &mut Output, effects: &mut Effects) {
        for (to, bytes) in out.send.drain(..) {
            self.group.send(to, bytes, effects);
        }
    }

    /// Opens the log, which consensus validates against the position of the image.
    fn start_log(&mut self) {
        let mark = store(&self.meta).base().mark();
        let rng = &mut self.rng;
        let out = &mut self.out;
        match decode_members(&mark.members) {
            _ if mark.index == 0 => self.consensus.start_without_state(rng, out),
            Some(members) => {
                let image = SnapshotMeta { index: mark.index, term: mark.term, members };
                self.consensus.start_at(image, rng, out);
            }
            None => self.consensus.start(mark.index, rng, out),
        }
    }

    /// Reports that the disk has lost acknowledged entries. No data is lost, because this server catches up from the
    /// others first.
    fn log_went_back(&mut self, back: &WentBack, effects: &mut Effects) {
        let WentBack { term, last, promised_term, promised, known_by } = back;
        self.lost_writes.note(cairn_meta::LostWrites { found_index: *last, acknowledged_index: *promised });
        effects.log.push(format!(
            "THE DISK OF THIS METADATA SERVER LOST WHAT IT HAD WRITTEN: its log ends at entry {last} of term {term}, \
             but {known_by} knows of entry {promised} of term {promised_term}. The other servers will send the \
             missing entries, and until then it votes only for servers that have them. Do not trust the disk of {}: \
             replace it, then remove this server with `cairn mds delete {}` and create a new one",
            self.config.repository, self.config.id.0
        ));
    }

    fn opened(&mut self, opened: Result<Opened, OpenError>, effects: &mut Effects) {
        match opened {
            Ok(report) => {
                self.open = true;
                let cut = if report.cut_bytes > 0 { " after truncating a torn last group" } else { "" };
                effects.log.push(format!(
                    "log opened{cut}: term {}, entries {} to {}, state at {}",
                    report.term, report.base, report.last, self.applied
                ));
                self.detect_lost_state(effects);
            }
            // The image is older than the start of the log, so another server must send a newer one. The log says
            // whether there are others, since the image may predate them.
            Err(error @ OpenError::StateBehindLog { others_vote: true, .. }) => {
                let what = format!("it was rolled back: {error}");
                crate::base::abandon_image(BaseError { what, no_room: false, damaged: true });
            }
            Err(error) => {
                effects.fatal = Some(format!(
                    "metadata log in {}: {error}. The other metadata servers have all the metadata: remove this one \
                     with `cairn mds delete {}` and create a new one; if there is no other, see `cairn metadata \
                     recover`",
                    self.config.repository, self.config.id.0
                ));
            }
        }
    }

    /// A server whose log was compacted and that has no image gets its state from another one, if there is another.
    fn detect_lost_state(&mut self, effects: &mut Effects) {
        let status = self.consensus.status();
        self.state_lost = status.state_lost;
        if !self.state_lost {
            return;
        }
        if status.members.voters.keys().all(|mds| *mds == self.config.id) {
            effects.fatal = Some(format!(
                "the metadata image in {} is lost or damaged, and no other metadata server has the state: restore \
                 it with `cairn metadata recover`, from the newest backup if there is one (guide: disaster.md); \
                 keep the directory",
                self.config.repository
            ));
            return;
        }
        let text = "the metadata image of this server is lost, but its log and votes are intact: requesting the \
             image from the leader";
        effects.log.push(text.to_owned());
    }

    fn apply(&mut self, now: Now, committed: Committed, effects: &mut Effects) {
        assert!(committed.index == self.applied + 1, "I11: entry {} follows {}", committed.index, self.applied);
        let command = match &committed.kind {
            CommittedKind::Command(bytes) => match Command::decode(bytes, self.config.level) {
                Ok(command) => Some(command),
                Err(error) => return self.cannot_apply(committed.index, &error, effects),
            },
            CommittedKind::Noop | CommittedKind::Change { .. } => None,
        };
        self.applied = committed.index;
        let is_lasting = command.as_ref().is_some_and(|(_, command)| command.is_lasting());
        let mut archived = Vec::new();
        match committed.kind {
            CommittedKind::Noop => {}
            CommittedKind::Change { change, members } => {
                effects.log.push(match change {
                    Change::AddVoter(member) => format!("{} is a voter", member.id),
                    Change::AddLearner(member) => format!("{} is a learner", member.id),
                    Change::Remove(id) => format!("{id} has left the group"),
                });
                self.members_changed(change, &members, effects);
            }
            CommittedKind::Command(bytes) => {
                if self.leading {
                    self.work.commits += 1;
                    self.work.log_bytes += bytes.len() as u64;
                }
                let (level, command) = command.expect("decoded above");
                archived = self.meta.archived_form(&command).map_or(bytes, |other| other.encode_at(level));
                let moves = matches!(command, Command::MdsMoved { .. });
                let dead = reported_dead(&command);
                let caller = contests::caller(&command);
                if !matches!(command, Command::Tick { .. }) {
                    self.idle.note_activity(now);
                }
                let pass_generation = self.meta.pass_rules().map(|rules| rules.generation);
                let mut applied = match committed.token {
                    Some(token) => {
                        self.admission.applied(token);
                        if self.ticks.apply(now.mono, token) {
                            effects.wake_at(now.mono);
                        }
                        self.meta.apply(committed.index, level, command)
                    }
                    None => self.meta.apply_unanswered(committed.index, level, command),
                };
                self.feed.record(committed.index, self.meta.take_changes());
                if let Some(rules) = self.meta.pass_rules().filter(|rules| Some(rules.generation) != pass_generation)
                    && self.has_current_state()
                {
                    self.calls.tell_all_pass_rules(rules, effects);
                }
                if moves {
                    // After a restart, the image and the earlier entries have told the old address.
                    self.group.refresh(&self.meta);
                }
                if let Some(token) = committed.token {
                    if let Ok(MdsReply::Orders(orders)) = &mut applied.reply {
                        orders.push(CsOrder::Level(self.meta.level()));
                        orders.extend(self.archive.order(&self.meta, now.mono));
                    }
                    if let (Err(MdsError::Held { volume, holder, .. }), Some(caller)) = (&applied.reply, caller) {
                        self.contests.note_refusal(*holder, (caller, *volume), now.mono);
                    }
                    self.raise_applied(now, token, &applied.reply);
                    self.answer_call(now, token, &applied.reply, effects);
                    self.marks.answer_marks(&self.meta, token, true, effects);
                }
                for effect in applied.effects {
                    let is_take_over = matches!(effect, MetaEffect::SessionEnded(client) if dead == Some(client));
                    if is_take_over && self.leading {
                        self.leader_tasks.count_take_over();
                    }
                    self.meta_effect(now, effect, effects);
                }
            }
        }
        self.archive.record(archive::Entry {
            index: committed.index,
            term: committed.term,
            digest: self.meta.state_hash(),
            bytes: archived,
            is_lasting,
            applied_at: now.mono,
        });
    }

    /// Stops applying entries, because this release cannot read the state.
    pub(crate) fn stop_applying(&mut self) {
        self.cannot_read = true;
    }

    /// Stops at an entry that cannot be decoded, since skipping it would diverge from the other servers. A release that
    /// can read it continues from here.
    fn cannot_apply(&mut self, index: u64, error: &CommandError, effects: &mut Effects) {
        self.stop_applying();
        let what = format!("entry {index} of the metadata log");
        effects.fatal = Some(match error {
            CommandError::Level { found, .. } => self.level_gate().too_new(&what, *found),
            CommandError::Malformed(error) => format!(
                "{what} in {} cannot be read: {error}. This server is stopping before it diverges from the others; \
                 they continue",
                self.config.repository
            ),
        });
    }

    fn meta_effect(&mut self, now: Now, effect: MetaEffect, effects: &mut Effects) {
        match effect {
            MetaEffect::Event(event) if self.leading => {
                // An audit event may name files and objects, which not every reader of the log may know.
                let text = if event.code.starts_with("API-") { "see `cairn event list --audit`" } else { &event.text };
                effects.log.push(format!("{} {text}", event.code));
            }
            MetaEffect::Push { to: Recipient::Everyone, push: Push::TopologyChanged } if self.leading => {
                self.leader_tasks.topology_changed();
                self.leader_tasks.push_topology(&self.calls, now, effects);
            }
            MetaEffect::Push { to, push } if self.leading => self.calls.push(to, &push, effects),
            MetaEffect::SessionEnded(client) if self.leading => {
                self.leader_tasks.session_ended(&mut context!(self), &mut self.contests, now, client, effects)
            }
            MetaEffect::MdsAdmitted(info) => self.group.set_address(&info),
            // Followers ignore these. A new leader finds the ended sessions in the state.
            MetaEffect::Event(_) | MetaEffect::Push { .. } | MetaEffect::SessionEnded(_) => {}
        }
    }

    fn role_changed(&mut self, now: Now, leading: bool, effects: &mut Effects) {
        if leading == self.leading {
            return;
        }
        self.leading = leading;
        if leading {
            effects
                .log
                .push(format!("elected leader of the metadata servers in term {}", self.consensus.status().term));
            self.begin_to_lead(now);
            let status = self.consensus.status();
            // What is not applied yet may open a session.
            let has_holders = self.meta.sessions().next().is_some() || status.last > self.applied + 1;
            self.directory_leases = DirectoryLeases::new(now.mono, status.term, has_holders);
            self.free_space.begin_to_lead();
            self.stop_receiving(effects);
        } else {
            effects.log.push("no longer the leader of the metadata servers".to_owned());
            for reply_to in self.directory_leases.abandon() {
                send_answer(reply_to, &Err(context!(self).not_leader()), effects);
            }
            self.calls.lost_leadership(effects);
        }
    }

    pub(crate) fn net(&mut self, now: Now, event: NetEvent, effects: &mut Effects) {
        let Some(event) = self.network_event(now, event, effects) else { return };
        match event {
            NetEvent::Up { link, .. } if self.probes.has(link) => self.probes.reached(link, effects),
            NetEvent::Down { link, reason } if self.probes.has(link) => {
                self.probes.failed(link, reason.to_string(), effects);
            }
            NetEvent::Up { link, peer: NodeId::Mds(found), .. } if self.group.is_misrouted(link, found) => {
                effects.log.push(format!("{found} answers at an address of another metadata server"));
                self.close(link, effects);
            }
            NetEvent::Up { link, peer, level } => {
                self.group.link_up(link);
                if !link.is_accepted() {
                    self.clocks.broadcast_soon();
                }
                self.calls.link_up(link, peer, level);
            }
            NetEvent::Down { link, .. } => self.link_down(now, link),
            NetEvent::Frame { link, ref frame } if self.intercept_limited(link, frame, effects) => {}
            NetEvent::Frame { link, frame } => match frame.kind {
                FrameKind::MdsCall => self.call(now, link, frame.id, &frame.prefix, effects),
                FrameKind::Raft => self.raft_frame(link, &frame.prefix, effects),
                FrameKind::MdsReply => self.peer_replied(link, &frame.prefix, effects),
                FrameKind::Image => self.image_frame(link, frame.id, &frame.prefix, effects),
                other => {
                    effects.log.push(format!("link {link:?} sent an unexpected frame of kind {other:?}"));
                    self.close(link, effects);
                }
            },
        }
    }

    pub(crate) fn close(&mut self, link: LinkId, effects: &mut Effects) {
        effects.net.push(cairn_wire::NetEffect::Close { link });
        self.calls.forget_link(link);
        self.images.link_down(link);
        self.group.forget_link(link);
    }

    fn timer(&mut self, now: Now, effects: &mut Effects) {
        self.ticks.woken(now.mono);
        // One wake-up serves several Raft ticks and the periodic tasks.
        let tick = self.config.log.tick.as_nanos() as u64;
        for before in (0..(IDLE_PERIOD.as_nanos() as u64).div_ceil(tick)).rev() {
            self.consensus.tick(Instant(now.mono.0.saturating_sub(before * tick)), &mut self.rng, &mut self.out);
        }
        self.drain(now, effects);
        if !self.open {
            return;
        }
        self.group.reconnect(now.mono, effects);
        if self.images.writing() {
            self.poll_images(effects);
        }
        self.retry_parked_calls(now, effects);
        self.network.expire_own_probes(now.mono, effects);
        if let Some(passed) = self.leader_tasks.due(now.mono, self.idle.period(now)) {
            if self.applying.last().is_none() && self.meta.collect_census() || store(&self.meta).is_flushing() {
                self.idle.note_activity(now);
            }
            self.directory_leases.expire(now.mono);
            self.backups.expire(now.mono);
            self.reports.expire(now.mono);
            self.probes.expire(now.mono, effects);
            self.expire_relays(now, effects);
            self.clocks.broadcast(&context!(self), now.mono, effects);
            self.poll_checkpoint(effects);
            self.poll_images(effects);
            self.poll_condition(now, effects);
            self.marks.propose_marks(&mut context!(self), effects);
            if self.leading {
                self.run_leader_tasks(now, passed, effects);
            }
        }
    }
}

impl Process for MdsCore {
    fn step(&mut self, now: Now, event: Event, effects: &mut Effects) {
        if self.cannot_read {
            return;
        }
        let now = self.clocks.correct(self.config.id, now);
        let ends_turn = matches!(event, Event::Turn);
        match event {
            Event::Start => {
                self.idle.note_activity(now);
                if let Some(level) = self.meta.too_new() {
                    self.cannot_read = true;
                    effects.fatal = Some(self.level_gate().too_new("the metadata image", level));
                    return;
                }
                self.start_log();
                self.group.refresh(&self.meta);
            }
            Event::Disk(_, done) => self.consensus.disk_done(now.mono, done, &mut self.out),
            Event::Net(event) => self.net(now, event, effects),
            Event::Timer => self.timer(now, effects),
            Event::Turn => {
                self.pace.end_turn(now.mono);
                self.consensus.turn(&mut self.out);
            }
        }
        self.drain(now, effects);
        if ends_turn {
            self.applying.end_turn();
            // Before the end of the turn, a timer would find the slice used up, and only ask for another timer.
            if self.applying.last().is_some() || self.calls.has_ready(self.applied) {
                effects.wake_at(now.mono);
            }
        }
        if !self.open {
            // Disk completions wake the core while the log is read. The periodic tasks are overdue, so a timer would
            // spin.
            return;
        }
        let duty = self.leader_tasks.next(self.idle.period(now)).max(now.mono);
        let duty = if self.images.writing() { duty.min(now.mono + IMAGE_PERIOD) } else { duty };
        let duty = self.directory_leases.next_poll(now.mono).map_or(duty, |look| look.min(duty));
        effects.wake_at(self.consensus.next_tick().map_or(duty, |tick| duty.min(tick + self.idle.period(now))));
    }

    fn check_invariants(&self) {
        if self.cannot_read {
            // The server has stopped in the middle of a step.
            return;
        }
        self.applying.check(self.applied);
        self.calls.check();
        self.marks.check();
        self.reports.check();
        self.relays.check();
        self.group.check();
        self.images.check();
        self.checkpoint.check(&self.meta);
        self.backups.check();
        self.clocks.check();
        self.liveness.check();
        self.accusations.check(&self.calls);
        self.leader_tasks.check();
        self.contests.check(&self.leader_tasks);
        self.membership.check(self.applied);
        self.free_space.check();
        self.probes.check();
        self.feed.check(self.applied);
        self.archive.check(self.applied);
        self.admission.check();
        self.ticks.check();
        self.directory_leases.check();
        self.network.check();
    }
}

#[cfg(test)]
mod accusation_tests;
#[cfg(test)]
mod image_tests;
#[cfg(test)]
mod leader_tests;
#[cfg(test)]
mod limited_tests;
#[cfg(test)]
mod scale_tests;
#[cfg(test)]
mod tests;
