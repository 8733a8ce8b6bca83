//! Handles failed servers and replicas (rule 3).
//!
//! One call to the metadata servers removes a failed server from every replica set of the volume. The remaining
//! replicas of each changed chunk are raised to its new version. Writes in progress then complete against the new sets.
//!
//! A server leaves a set only if another server with a current replica is known to be alive. So the others are probed
//! first, and the call lists those that answered. A client that is partitioned, or whose servers all lost power at
//! once, removes none of them. Otherwise the last one would hold the only valid replica. If a server must stay, its
//! requests wait, and the probe repeats every second.

use super::map::{RETRY_LATER, RETRY_SOON};
use super::state::server_slots::Fence;
use super::{Volume, VolumeCall};
use crate::io::Ctx;
use crate::servers::{Ask, CallFor, ServerEvent};
use cairn_stdx::planted;
use cairn_types::Duration;
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};
use std::collections::BTreeSet;

/// A server that had to stay in a set is reported again when another holder of its chunks answers, or after this time,
/// because the replicas may have moved.
const NEEDED_FOR: Duration = Duration::from_secs(10);

impl Volume {
    pub(crate) fn on_server(&mut self, ctx: &mut Ctx<'_>, event: ServerEvent) {
        let (ServerEvent::Lost(number)
        | ServerEvent::Up(number, _)
        | ServerEvent::Unreachable(number)
        | ServerEvent::Down(number)
        | ServerEvent::Heard(number, _)
        | ServerEvent::Removed(number)) = event;
        let Some(slot) = self.servers.slot_by_number(number) else { return };
        if self.lease.death().is_some() {
            return;
        }
        match event {
            ServerEvent::Lost(_) => self.move_reads(ctx, slot),
            ServerEvent::Up(_, boot) => {
                // A settled mark that is still unanswered may not hold for a restarted server.
                self.settlement.cancel_settles(ctx, &self.lease, &self.servers, slot);
                let server = self.servers.server_mut(slot);
                server.needs_settle = true;
                server.next_report_at = None;
                if std::mem::take(&mut server.fail_again) && server.fence == Fence::No {
                    // It failed while it was asked to fence, and chunks may wait for that.
                    self.servers.ask_fence(ctx, &self.lease, slot);
                }
                let server = self.servers.server_mut(slot);
                if server.fence == Fence::Yes {
                    server.is_excluded = false;
                    server.needed.clear();
                    if std::mem::replace(&mut server.boot, boot) != boot {
                        self.on_restarted(ctx, slot);
                    }
                }
            }
            ServerEvent::Unreachable(_) => self.on_unreachable(ctx, slot),
            ServerEvent::Down(_) => self.skip_servers_found_down(ctx),
            ServerEvent::Removed(_) => {
                let lost = self.chunks.on_removed(ctx, &mut self.servers);
                self.drive_busy(ctx, lost);
            }
            // The core handles this event itself.
            ServerEvent::Heard(..) => {}
        }
        self.pump(ctx);
    }

    /// A restarted server may have lost what it had not flushed, so its unsettled writes are resent (rule 7).
    pub(super) fn on_restarted(&mut self, ctx: &mut Ctx<'_>, slot: u16) {
        // It may have forgotten the settled mark. Sending that again saves the next holder work.
        self.servers.server_mut(slot).sent_mark = 0;
        self.tracker.restarted(slot);
        let mut chunks = self.parts.forget_answers(slot);
        if planted!("restart_not_sent_again") {
            // The planted bug assumes that the other replicas are enough.
            self.chunks.indexes().for_each(|index| self.tracker.retarget(*index, |other| other != slot));
        }
        let kept = self.tracker.kept_on(slot);
        if !kept.is_empty() {
            let cs = self.servers.server(slot).cs;
            ctx.log(format!(
                "{cs} restarted: {} unsettled writes of {} are sent to it again",
                kept.len(),
                self.lease.id()
            ));
        }
        chunks.append(&mut self.parts.resend(&mut self.chunks, &mut self.tracker, kept, Some(slot)));
        // It would answer its outstanding reads without the writes that it has lost.
        self.move_reads(ctx, slot);
        chunks.sort_unstable();
        chunks.dedup();
        for index in chunks {
            self.drive(ctx, index);
        }
        self.abort_reconcile(ctx);
    }

    /// Fails the servers that are known to be down, once the others are fenced. Only fenced servers count in a liveness
    /// probe.
    pub(super) fn skip_servers_found_down(&mut self, ctx: &mut Ctx<'_>) {
        let is_down = |slot: &u16| ctx.servers.is_found_down(self.servers.server(*slot).number);
        let down: Vec<u16> = self.servers.all_slots().filter(is_down).collect();
        if !self
            .servers
            .all_slots()
            .any(|slot| !down.contains(&slot) && self.servers.server(slot).fence == Fence::Asked)
        {
            for slot in down {
                self.on_unreachable(ctx, slot);
            }
        }
    }

    fn on_unreachable(&mut self, ctx: &mut Ctx<'_>, slot: u16) {
        self.servers.cancel_unneeded_fence(ctx, &self.lease, &self.chunks, slot);
        let mine = ctx.servers.asked(self.servers.server(slot).number, self.lease.key());
        self.settlement.cancel_settles(ctx, &self.lease, &self.servers, slot);
        let needed = mine.iter().any(|ask| match ask {
            Ask::Write { .. } | Ask::Flush { .. } | Ask::Confirm { .. } => true,
            Ask::Call(call) => matches!(call, CallFor::Fence | CallFor::Prepare { .. } | CallFor::Tail),
            // A read from fixed sources would return to this server for as long as it is in the set.
            Ask::Read { part } => self.parts.has_sources(*part),
        });
        if needed {
            self.fail_server(ctx, slot);
        } else {
            // The replicas may have moved.
            for ask in mine {
                if let Ask::Read { part } = ask
                    && let Some(index) = self.parts.get(part).map(|part| part.index)
                {
                    self.chunks.refresh(ctx, &self.lease, index);
                }
            }
            self.move_reads(ctx, slot);
        }
    }

    /// Starts to take a server out of all replica sets of the volume.
    pub(super) fn fail_server(&mut self, ctx: &mut Ctx<'_>, slot: u16) {
        self.fold();
        self.probe.add_failure(ctx, &self.lease, &mut self.servers, slot).run(self, ctx);
    }

    /// Reports the failed servers to the metadata servers once the liveness probe has finished.
    pub(super) fn report_failed_servers(&mut self, ctx: &mut Ctx<'_>) {
        let Some((failed, answering)) = self.probe.take_finished() else {
            return;
        };
        let now = ctx.io.now;
        for slot in failed {
            let server = self.servers.server_mut(slot);
            let must_stay = !server.needed.is_empty()
                && !server.needed.iter().any(|cs| answering.contains(cs))
                && now.saturating_since(server.needed_since) < NEEDED_FOR;
            if must_stay {
                self.continue_without(ctx, slot, Vec::new());
                continue;
            }
            let cs = server.cs;
            let answering = answering.clone();
            let request = MdsRequest::ReplicaFailed {
                volume: self.lease.id(),
                epoch: self.lease.epoch(),
                cs,
                chunks: Vec::new(),
                answering,
            };
            ctx.call(request, self.lease.waiter(VolumeCall::Failed { slot, index: None }));
        }
    }

    /// Handles the answer to the report of a failed server, or with `index` of one failed replica.
    pub(super) fn on_failed(
        &mut self,
        ctx: &mut Ctx<'_>,
        slot: u16,
        index: Option<u64>,
        result: Result<MdsReply, MdsError>,
    ) {
        let (entries, needed) = match result {
            Ok(MdsReply::Excluded { entries, needed }) => (entries, needed),
            other => {
                ctx.log(format!(
                    "{} stays in the replica sets of {}: {other:?}",
                    self.servers.server(slot).cs,
                    self.lease.id()
                ));
                match index {
                    Some(index) => {
                        let chunk = self.chunks.chunk(index);
                        chunk.failing = false;
                        chunk.fetch = true;
                        self.chunks.delay_chunk(ctx, &self.lease, index, RETRY_LATER);
                    }
                    None => self.servers.server_mut(slot).failing = false,
                }
                return;
            }
        };
        // The answer also lists unchanged chunks, so only newer versions are adopted.
        let mut changed = Vec::new();
        let mut listed = BTreeSet::new();
        for entry in entries {
            let Some(chunk) = self.chunks.get(&entry.index) else { continue };
            listed.insert(entry.index);
            if chunk.entry.as_ref().is_none_or(|known| known.version < entry.version) {
                changed.push(entry.index);
                self.chunks.adopt_entry(ctx, &mut self.parts, &mut self.servers, &mut self.tracker, entry, false);
            }
        }
        if index.is_none() {
            // The answer has a size limit. Busy chunks that it omits are fetched separately.
            self.chunks.invalidate_on(slot, &listed, &mut changed);
        }
        match index {
            Some(index) => {
                let chunk = self.chunks.chunk(index);
                chunk.failing = false;
                let has_left = chunk.entry.as_ref().is_none_or(|entry| entry.rep(slot).is_none());
                let is_planted = planted!("dropped_replica_pauses_writer");
                if changed.contains(&index) || (has_left && !is_planted) {
                    return self.drive(ctx, index);
                }
                // The replica was deleted, and the map has moved on. Or it is the last current one, and stays.
                chunk.fetch = true;
                chunk.ineffective_reports = chunk.ineffective_reports.saturating_add(1);
                match chunk.ineffective_reports {
                    _ if is_planted => self.chunks.delay_chunk(ctx, &self.lease, index, RETRY_LATER),
                    1 => self.drive(ctx, index),
                    count => self.chunks.delay_chunk(
                        ctx,
                        &self.lease,
                        index,
                        (RETRY_SOON * (1 << (count - 2).min(5))).min(RETRY_LATER),
                    ),
                }
            }
            None => {
                self.servers.note_needed(ctx, &self.lease, slot, needed);
                self.continue_without(ctx, slot, changed);
            }
        }
    }

    /// Continues after a server has left all replica sets, except for those in which it is the last reachable replica.
    fn continue_without(&mut self, ctx: &mut Ctx<'_>, slot: u16, mut touched: Vec<u64>) {
        self.settlement.cancel_settles(ctx, &self.lease, &self.servers, slot);
        let until = ctx.io.now + RETRY_LATER;
        let server = self.servers.server_mut(slot);
        server.failing = false;
        server.next_report_at = Some(until);
        server.is_excluded = true;
        if server.fence == Fence::Asked {
            server.fence = Fence::No;
        }
        let number = server.number;
        let needed = server.needed.clone();
        touched.append(&mut std::mem::take(&mut server.chunks));
        // Reads are moved afterwards. Those whose only replica is on this server return to it, and must not be
        // cancelled.
        ctx.servers.cancel(number, self.lease.key(), |ask| ask.read_part().is_none());
        self.move_reads(ctx, slot);
        touched.append(&mut self.parts.unsend(slot));
        touched.append(&mut self.chunks.restart_preparations());
        self.chunks.drop_uncreated(ctx, &self.lease, &self.servers, slot);
        touched.sort_unstable();
        touched.dedup();
        if needed.is_empty() || self.lease.is_clean() {
            self.reconciler.forget_tail(ctx, &self.lease, &mut self.chunks, &mut self.servers, slot).run(self, ctx);
        } else {
            self.abort_reconcile(ctx);
        }
        for index in touched {
            self.drive(ctx, index);
        }
        // Where the server stays in a set it is used again as soon as it is back.
        self.recheck_flushes(ctx, Some(slot));
        if self.lease.is_fencing() && !needed.is_empty() {
            // Its tail must be read before the volume opens, even if it was fenced before.
            self.servers.server_mut(slot).fence = Fence::No;
            // Some of the others may have received their replicas since the lease was granted.
            for cs in needed {
                let slot = self.servers.slot_of(ctx, cs);
                self.servers.ask_fence(ctx, &self.lease, slot);
            }
        }
        self.check_fenced(ctx);
    }
}
