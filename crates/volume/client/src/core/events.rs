//! What the core does with pushes, answers, timers and the events of chunk servers.

use super::{ClientCore, Completion, Notice, VolumeHandle};
use crate::config::RELEASE_BATCH;
use crate::frozen;
use crate::servers::{HeldUp, ServerEvent};
use crate::session::Waiter;
use crate::snapshots;
use crate::timers::Timer;
use crate::volume::VolumeTimer;
use cairn_env::block::BlockError;
use cairn_types::{ClientId, Duration};
use cairn_wire::mds::{HeardLog, MdsError, MdsReply, MdsRequest, Push};
use cairn_wire::{Effects, Now};
use std::collections::BTreeSet;

const TOPOLOGY_EVERY: Duration = Duration::from_millis(500);
/// A timer this late means that this process was not running.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(1);

impl ClientCore {
    fn is_release_due(&self) -> bool {
        self.release.len() >= if self.releasing == 0 { 1 } else { RELEASE_BATCH }
    }

    pub(super) fn send_releases(&mut self, now: Now, out: &mut Effects) {
        while self.is_release_due() {
            self.releasing += 1;
            let count = self.release.len().min(RELEASE_BATCH);
            let keys: Vec<u64> = self.release.drain(..count).collect();
            let (mut ctx, volumes) = self.ctx(now, out);
            let leases = keys
                .iter()
                .filter_map(|key| volumes.get(*key))
                .map(|volume| (volume.lease.id(), volume.lease.epoch()))
                .collect();
            ctx.call(MdsRequest::LeaseRelease { leases }, Waiter::Released(keys));
        }
    }

    fn on_push(&mut self, now: Now, push: Push, out: &mut Effects) {
        match &push {
            Push::LeaseRecall { volume, wanted } => {
                if let Some(&key) = self.by_id.get(volume) {
                    let held = self.volumes.get_mut(key).expect("the table names living volumes");
                    if held.handles.count() == 0 {
                        held.handles.request_release();
                        self.after_volume_event(now, out, key);
                    } else {
                        self.done.push(Completion::Notice(Notice::Recall(VolumeHandle(key), *wanted)));
                    }
                }
            }
            Push::Resized { volume, size } => {
                if let Some(&key) = self.by_id.get(volume) {
                    self.with_volume(now, out, key, |volume, ctx| volume.set_size(ctx, *size));
                    self.done.push(Completion::Notice(Notice::Resized(VolumeHandle(key), *size)));
                }
            }
            Push::CheckNetwork => return self.check_network(now.mono),
            Push::TopologyChanged => self.servers.topology_changed(),
            Push::MapChanged { volume } => {
                if let Some(&key) = self.by_id.get(volume) {
                    self.with_volume(now, out, key, |volume, ctx| volume.on_map_changed(ctx));
                }
            }
            Push::DirectorySnapshot(news) => snapshots::hear(&mut self.ctx(now, out).0, *news),
            Push::OrdersWaiting | Push::DirectoryRecall { .. } | Push::Quota(_) => {}
            Push::PassRules(_) | Push::RelayPassRules(_) => {}
        }
        self.done.push(Completion::Notice(Notice::Push(push)));
    }

    fn on_answer(&mut self, now: Now, waiter: Waiter, result: Result<MdsReply, MdsError>, out: &mut Effects) {
        match waiter {
            Waiter::User(done) => self.done.push(Completion::Call(done, result)),
            Waiter::Volume(key, call) => {
                self.with_volume(now, out, key, |volume, ctx| volume.on_mds(ctx, call, result))
            }
            Waiter::Topology => {
                self.topology_asked = false;
                let mut topology = std::mem::take(&mut self.topology);
                if let Ok(MdsReply::Topology { revision, mds, cs, .. }) = result {
                    let (mut ctx, _) = self.ctx(now, out);
                    ctx.session.learn_servers(mds.iter().map(|info| info.addr).collect());
                    ctx.servers.learn(&mut ctx.io, topology.update(revision, cs));
                }
                self.topology = topology;
            }
            Waiter::Heard(log) => {
                let (mut ctx, _) = self.ctx(now, out);
                ctx.servers.on_heard(&mut ctx.io, &log, &result);
            }
            Waiter::Reported(logs, marks) => {
                let (mut ctx, _) = self.ctx(now, out);
                logs.iter().for_each(|log| ctx.servers.on_heard(&mut ctx.io, log, &result));
                self.on_reported(now, marks, result.is_ok(), out);
            }
            Waiter::Released(keys) => {
                self.releasing -= 1;
                if let Err(error) = result {
                    out.log.push(format!("leases were not released: {error}"));
                }
                keys.into_iter().for_each(|key| self.remove_volume(now, out, key));
            }
            Waiter::Locality => self.locality.answered(now.mono, result),
            Waiter::Slow => self.slow_reports.answered(),
            Waiter::Passes => self.on_passes(now, result, out),
            Waiter::Network => self.on_network_answer(now, result, out),
            Waiter::AtLevel(call) => {
                let (mut ctx, _) = self.ctx(now, out);
                ctx.session.on_level(&mut ctx.io, *call, result);
            }
            Waiter::Guard(client) => {
                let (mut ctx, _) = self.ctx(now, out);
                ctx.session.on_guard(&mut ctx.io, client, result);
            }
            Waiter::Nobody | Waiter::Open | Waiter::Renew => {}
        }
    }

    /// Processes queued answers and events until none is left, then requests the next wake-up.
    pub(super) fn settle(&mut self, now: Now, out: &mut Effects) {
        loop {
            // The leader hears of a suspect before it is asked to remove it.
            self.report_network(now, out);
            // This comes first, so that the calls that failed with the session are not mistaken for a take-over.
            if let Some(client) = self.session.ended.take() {
                self.session_ended(now, client, out);
            } else if let Some((waiter, result)) = self.session.answers.pop_front() {
                self.on_answer(now, waiter, result, out);
            } else if let Some(request) = self.servers.ask_for_passes() {
                self.ctx(now, out).0.call(request, Waiter::Passes);
            } else if let Some(push) = self.session.pushes.pop_front() {
                self.on_push(now, push, out);
            } else if let Some(event) = self.servers.events.pop_front() {
                self.on_server_event(now, event, out);
            } else if let Some(HeldUp { write, cs, lag }) = self.servers.held_up.pop_front() {
                let write = write.and_then(|(key, index)| {
                    self.volumes.get(key).map(|volume| (volume.lease.id(), volume.lease.epoch(), index))
                });
                self.slow_reports.add(now.mono, cs, lag, write);
            } else if let Some(request) = self.slow_reports.next_request() {
                self.ctx(now, out).0.call(request, Waiter::Slow);
            } else if self.is_release_due() {
                self.send_releases(now, out);
            } else if let Some(keys) = self.log_reports.begin() {
                self.report_logs(now, keys, out);
            } else if !self.volumes.is_empty()
                && let Some(request) = self.locality.next_request(now.mono)
            {
                self.ctx(now, out).0.call(request, Waiter::Locality);
            } else {
                break;
            }
        }
        self.note_session();
        self.ask_topology(now, out);
        self.continue_shutdown(now, out);
        self.request_wake(out);
    }

    pub(super) fn request_wake(&mut self, out: &mut Effects) {
        if let Some(at) = self.timers.next_wake_request() {
            self.next_wake = Some(at);
            out.wake_at(at);
        }
    }

    /// Fences every volume of the session. Only a new lease request shows whether another client has taken one over.
    pub(super) fn session_ended(&mut self, now: Now, client: ClientId, out: &mut Effects) {
        self.done.push(Completion::Notice(Notice::SessionEnded));
        let held: Vec<u64> = self.volumes.keys().into_iter().filter(|key| self.is_held(*key)).collect();
        out.log.push(match self.session.revoked() {
            Some(_) => format!(
                "session {client} was revoked by an operator, and the leases of {} open volumes with it; this \
                 process has no access to the cluster until it is restarted",
                held.len()
            ),
            None => format!(
                "session {client} expired, because this process was suspended or could not reach the metadata \
                 servers for too long; the leases of {} open volumes expired with it",
                held.len()
            ),
        });
        for key in held {
            self.with_volume(now, out, key, |volume, ctx| volume.die(ctx, BlockError::Fenced));
        }
    }

    pub(super) fn is_held(&self, key: u64) -> bool {
        self.volumes.get(key).is_some_and(|volume| volume.lease.death().is_none() && !volume.lease.is_acquiring())
    }

    fn note_session(&mut self) {
        let linked = self.session.is_linked();
        let failures = self.session.failed_attempts;
        if linked != std::mem::replace(&mut self.known_linked, linked) && linked {
            // Notifications may have been missed while the link was down.
            self.servers.recheck_down_servers();
            self.done.push(Completion::Notice(Notice::Linked));
        }
        if failures != std::mem::replace(&mut self.known_failures, failures) && failures > 0 {
            self.done.push(Completion::Notice(Notice::Unlinked));
        }
        if let Some(error) = self.session.refused.take() {
            self.done.push(Completion::Notice(Notice::Refused(error)));
        }
        let client = self.session.client();
        if client != self.known_client {
            self.known_client = client;
            if let (Some(client), Some(cluster)) = (client, self.session.cluster()) {
                self.servers.set_session(client);
                self.servers.wants_topology = true;
                self.topology.begin_session();
                self.done.push(Completion::Notice(Notice::Session(client, cluster)));
            }
        }
    }

    fn ask_topology(&mut self, now: Now, out: &mut Effects) {
        let due = self.topology_at.is_none_or(|at| now.mono.saturating_since(at) >= TOPOLOGY_EVERY);
        let is_wanted = self.servers.wants_topology || self.servers.lacks_address;
        if is_wanted && !self.topology_asked && due && !self.is_shutting_down() {
            self.servers.wants_topology = false;
            self.servers.lacks_address = false;
            self.topology_asked = true;
            self.topology_at = Some(now.mono);
            let request = self.topology.request();
            let (mut ctx, _) = self.ctx(now, out);
            ctx.call(request, Waiter::Topology);
        }
    }

    /// Reports the current log positions of all chunk servers, which cover the settled writes, to the metadata servers.
    fn report_logs(&mut self, now: Now, keys: BTreeSet<u64>, out: &mut Effects) {
        let marks = keys.into_iter().filter_map(|key| Some((key, self.volumes.get(key)?.pending_report()?.mark)));
        let marks: Vec<(u64, u64)> = marks.collect();
        let logs = self.servers.unreported_logs();
        if marks.is_empty() || logs.is_empty() {
            return self.on_reported(now, marks, true, out);
        }
        let (mut ctx, _) = self.ctx(now, out);
        ctx.call(ctx.servers.report_of(logs.clone()), Waiter::Reported(logs, marks));
    }

    fn on_reported(&mut self, now: Now, marks: Vec<(u64, u64)>, is_heard: bool, out: &mut Effects) {
        self.log_reports.answered();
        for (key, mark) in marks {
            if is_heard {
                self.with_volume(now, out, key, |volume, ctx| volume.on_reported(ctx, mark))
            } else {
                self.log_reports.want(now.mono, &mut self.timers, key, false)
            }
        }
    }

    fn on_server_event(&mut self, now: Now, event: ServerEvent, out: &mut Effects) {
        if let ServerEvent::Heard(number, process) = event {
            let log = HeardLog { now: process.unwrap_or(0), ..self.servers.heard(number) };
            let (mut ctx, _) = self.ctx(now, out);
            return ctx.call(ctx.servers.report_of(vec![log]), Waiter::Heard(log));
        }
        for key in self.volumes.keys() {
            self.with_volume(now, out, key, |volume, ctx| volume.on_server(ctx, event));
        }
        self.with_frozen(now, out, |frozen, ctx| frozen.on_server(ctx, event));
        if let ServerEvent::Up(number, _) = event {
            let (mut ctx, _) = self.ctx(now, out);
            ctx.servers.resume(&mut ctx.io, number);
        }
    }

    pub(super) fn on_timer(&mut self, now: Now, out: &mut Effects) {
        let slept = self.next_wake.take().is_some_and(|at| now.mono.saturating_since(at) > PAUSE_THRESHOLD);
        self.timers.woken();
        while let Some(timer) = self.timers.due(now.mono) {
            let (mut ctx, _) = self.ctx(now, out);
            match timer {
                Timer::Session => ctx.session.tick(&mut ctx.io, slept, ctx.servers.is_congested(now.mono)),
                Timer::Server(number) => ctx.servers.tick(&mut ctx.io, number, slept),
                Timer::Volume(key) => self.on_volume_timer(now, key, VolumeTimer::Tick, out),
                Timer::Acquire(key) => self.on_volume_timer(now, key, VolumeTimer::Acquire, out),
                Timer::Chunk(key, index) => self.on_volume_timer(now, key, VolumeTimer::Chunk(index), out),
                Timer::Part(key, part) => self.on_volume_timer(now, key, VolumeTimer::Part(part), out),
                Timer::Minimum(key, index) => self.on_volume_timer(now, key, VolumeTimer::Minimum(index), out),
                Timer::Flush(key, op, slot) => self.on_volume_timer(now, key, VolumeTimer::Flush { op, slot }, out),
                Timer::Reconcile(key) => self.on_volume_timer(now, key, VolumeTimer::Reconcile, out),
                Timer::Probe(key) => self.on_volume_timer(now, key, VolumeTimer::Probe, out),
                Timer::LogReport => self.log_reports.on_timer(),
                Timer::Removed => ctx.session.recall_removed(),
                Timer::LateReads => self.move_late_reads(now, out),
                Timer::Network => self.on_network_timer(now, out),
                Timer::Idle => self.release_idle(now, out),
                Timer::Shutdown => self.on_shutdown_timer(now, out),
            }
        }
    }

    fn on_volume_timer(&mut self, now: Now, key: u64, timer: VolumeTimer, out: &mut Effects) {
        self.with_volume(now, out, key, |volume, ctx| volume.on_timer(ctx, timer));
    }

    fn move_late_reads(&mut self, now: Now, out: &mut Effects) {
        let (mut ctx, _) = self.ctx(now, out);
        for late in ctx.servers.find_late_reads(&mut ctx.io) {
            match late.owner.volume {
                frozen::OWNER => self.with_frozen(now, out, |frozen, ctx| frozen.on_late_read(ctx, late)),
                key => self.with_volume(now, out, key, |volume, ctx| volume.on_late_read(ctx, late)),
            }
        }
    }
}
