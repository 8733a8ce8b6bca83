//! Servers and copies that fail (rule 3).
//!
//! A failed server is taken out of every replica set of the volume by one call to the metadata servers. What the answer
//! changes is raised on the remaining replicas; then writes under way count the new sets.
//!
//! It leaves a set only when another server with a current copy is known to be there. So the others are heard first,
//! within a round trip, and the call names who answered. A client that is cut off, or whose servers all lost power at
//! once, takes none of them out: else the last one would be all that counts, and lost with it what the others have.
//! Where the server stays, its requests wait, and the others are heard again each second.

use super::{Fence, State, Volume, VolumeCall};
use crate::io::Ctx;
use crate::servers::{Ask, CallFor, ServerEvent};
use crate::timers::Timer;
use cairn_stdx::planted;
use cairn_types::{CsId, Duration, Instant};
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};
use std::collections::BTreeSet;

const SOON: Duration = Duration::from_millis(50);
const LATER: Duration = Duration::from_secs(1);
/// How long other servers may take to say that they are there. It is shorter than the time after which a server counts
/// as failed ([`RECONNECT_WITHIN`](crate::config::RECONNECT_WITHIN)): who answers has outlived every server that fails
/// until the call ends.
const ROLL_CALL: Duration = Duration::from_millis(400);
const _: () = assert!(ROLL_CALL.as_millis() < crate::config::RECONNECT_WITHIN.as_millis());
/// The metadata servers are asked again about a server that had to stay when one of those that were needed answers; and
/// after this time, as copies may be elsewhere by then.
const NEEDED_FOR: Duration = Duration::from_secs(10);

/// Which servers are still there, now that some are not.
pub(super) struct RollCall {
    begun: Instant,
    failed: Vec<u16>,
    /// Those without an answer yet.
    asked: BTreeSet<u16>,
    answering: Vec<CsId>,
}

impl Volume {
    fn slot_by_number(&self, number: u32) -> Option<u16> {
        self.servers.iter().position(|server| server.number == number).map(|slot| slot as u16)
    }

    /// News of a server.
    pub(crate) fn on_server(&mut self, ctx: &mut Ctx<'_>, event: ServerEvent) {
        let (ServerEvent::Lost(number)
        | ServerEvent::Up(number, _)
        | ServerEvent::Unreachable(number)
        | ServerEvent::Down(number)
        | ServerEvent::Heard(number, _)
        | ServerEvent::Removed(number)) = event;
        let Some(slot) = self.slot_by_number(number) else { return };
        if self.death().is_some() {
            return;
        }
        match event {
            ServerEvent::Lost(_) => self.move_reads(ctx, slot),
            ServerEvent::Up(_, boot) => {
                // What a settled mark said when it was sent may not be true of the process that hears it now.
                self.give_up_settles(ctx, slot);
                let server = self.server_mut(slot);
                server.doubts = true;
                server.spared_until = None;
                if std::mem::take(&mut server.fail_again) && server.fence == Fence::No {
                    // It failed while it was asked to fence, and chunks may wait for that.
                    self.ask_fence(ctx, slot);
                }
                let server = self.server_mut(slot);
                if server.fence == Fence::Yes {
                    server.excused = false;
                    server.needed.clear();
                    if std::mem::replace(&mut server.boot, boot) != boot {
                        self.on_restarted(ctx, slot);
                    }
                }
            }
            ServerEvent::Unreachable(_) => self.on_unreachable(ctx, slot),
            ServerEvent::Down(_) => self.skip_servers_found_down(ctx),
            ServerEvent::Removed(_) => self.on_removed(ctx),
            // Between the core and the metadata servers.
            ServerEvent::Heard(..) => {}
        }
        self.pump(ctx);
    }

    /// The server runs anew: what it had not flushed may be gone, so every unsettled write it had is sent to it again
    /// (rule 7).
    pub(super) fn on_restarted(&mut self, ctx: &mut Ctx<'_>, slot: u16) {
        // It may have forgotten the settled mark, which is no loss but work for the next holder: tell it again.
        self.server_mut(slot).told = 0;
        self.tracker.restarted(slot);
        let mut chunks = self.forget_answers(slot);
        if planted!("restart_not_sent_again") {
            // The mistake: what the other replicas have is taken for enough.
            self.chunks.keys().for_each(|index| self.tracker.retarget(*index, |other| other != slot));
        }
        let kept = self.tracker.kept_on(slot);
        if !kept.is_empty() {
            let cs = self.server(slot).cs;
            ctx.log(format!("{cs} restarted: {} unsettled writes of {} are sent to it again", kept.len(), self.id));
        }
        chunks.append(&mut self.revive(kept, Some(slot)));
        // What it was asked to read before it died it would answer from what the power cut left.
        self.move_reads(ctx, slot);
        chunks.sort_unstable();
        chunks.dedup();
        for index in chunks {
            self.drive(ctx, index);
        }
        self.abort_reconcile(ctx);
    }

    /// Goes on without the servers that are known to be down, as soon as the others are fenced: only those count in the
    /// roll call.
    pub(super) fn skip_servers_found_down(&mut self, ctx: &mut Ctx<'_>) {
        let is_down = |slot: &u16| ctx.servers.is_found_down(self.server(*slot).number);
        let down: Vec<u16> = self.all_slots().filter(is_down).collect();
        if !self.all_slots().any(|slot| !down.contains(&slot) && self.server(slot).fence == Fence::Asked) {
            down.into_iter().for_each(|slot| self.on_unreachable(ctx, slot));
        }
    }

    fn on_unreachable(&mut self, ctx: &mut Ctx<'_>, slot: u16) {
        self.give_up_unneeded_fence(ctx, slot);
        let mine = ctx.servers.asked(self.server(slot).number, self.key);
        self.give_up_settles(ctx, slot);
        let needed = mine.iter().any(|ask| match ask {
            Ask::Write { .. } | Ask::Flush { .. } | Ask::Confirm { .. } => true,
            Ask::Call(call) => matches!(call, CallFor::Fence | CallFor::Prepare { .. } | CallFor::Tail),
            // It would go to the same server again for as long as that is in the set.
            Ask::Read { part } => self.has_sources(*part),
        });
        if needed {
            self.fail_server(ctx, slot);
        } else {
            // Perhaps the copies are elsewhere by now.
            for ask in mine {
                if let Ask::Read { part } = ask
                    && let Some(index) = self.parts.get(part).map(|part| part.index)
                {
                    self.refresh(ctx, index);
                }
            }
            self.move_reads(ctx, slot);
        }
    }

    /// A reader does without the fence of a server, unless a chunk waits for it.
    fn give_up_unneeded_fence(&mut self, ctx: &mut Ctx<'_>, slot: u16) {
        let server = self.server(slot);
        let waits = |index: &u64| self.chunks.get(index).is_some_and(|chunk| !chunk.ready);
        if self.needs_one_fence && server.fence == Fence::Asked && !server.chunks.iter().any(waits) {
            ctx.servers.cancel(server.number, self.key, |ask| *ask == Ask::Call(CallFor::Fence));
            let server = self.server_mut(slot);
            server.fence = Fence::No;
            server.chunks.clear();
        }
    }

    /// A settled mark that does not arrive is no loss: the next holder settles what is left.
    fn give_up_settles(&mut self, ctx: &mut Ctx<'_>, slot: u16) {
        let is_settle = |ask: &Ask| *ask == Ask::Call(CallFor::Settle);
        let given_up = ctx.servers.take_back(self.server(slot).number, self.key, is_settle).len() as u32;
        self.settles_unanswered = self.settles_unanswered.checked_sub(given_up).expect("each settle is counted");
    }

    /// Takes a server out of all replica sets of the volume.
    pub(super) fn fail_server(&mut self, ctx: &mut Ctx<'_>, slot: u16) {
        if self.server(slot).failing {
            return;
        }
        if self.server(slot).spared_until.is_some_and(|until| ctx.io.now < until) {
            // It was given up just now, and is in use again because it stayed in a set: not asked about at once again.
            self.server_mut(slot).fail_again = true;
            return;
        }
        let server = self.server_mut(slot);
        server.failing = true;
        let cs = server.cs;
        if server.needed.is_empty() {
            ctx.log(format!("{cs} failed for {}: asking to continue without it", self.id));
        }
        let Some(call) = &mut self.roll_call else { return self.begin_roll_call(ctx, slot) };
        call.failed.push(slot);
        call.answering.retain(|other| *other != cs);
        if call.asked.remove(&slot) {
            self.take_back_question(ctx, slot);
            self.check_roll_call(ctx);
        }
    }

    fn begin_roll_call(&mut self, ctx: &mut Ctx<'_>, failed: u16) {
        let may_answer = |slot: &u16| {
            let server = self.server(*slot);
            server.fence == Fence::Yes && !server.failing && !ctx.servers.is_connecting(server.number)
        };
        let asked: BTreeSet<u16> = self.all_slots().filter(may_answer).collect();
        // A page of the tail past its end: what every server answers to the holder, and at once.
        let request = CsRequest::Tail { volume: self.id, epoch: self.epoch, skip: u64::MAX };
        for slot in &asked {
            self.cs_call(ctx, *slot, &request, CallFor::RollCall);
        }
        self.roll_call = Some(RollCall { begun: ctx.io.now, failed: vec![failed], asked, answering: Vec::new() });
        ctx.io.timers.after(ctx.io.now, ROLL_CALL, Timer::RollCall(self.key));
        self.check_roll_call(ctx);
    }

    pub(super) fn on_roll_call_answer(&mut self, ctx: &mut Ctx<'_>, slot: u16, result: Result<CsReply, CsError>) {
        if let Err(CsError::StaleEpoch { .. }) = result {
            return self.taken_over(ctx);
        }
        let cs = self.server(slot).cs;
        let Some(call) = &mut self.roll_call else { return };
        if call.asked.remove(&slot) && result.is_ok() {
            call.answering.push(cs);
        }
        self.check_roll_call(ctx);
    }

    /// Who has sent nothing by now is not counted on. With much to do the question may still wait for its turn.
    pub(crate) fn on_roll_call_timer(&mut self, ctx: &mut Ctx<'_>) {
        let Some(call) = self.roll_call.as_mut().filter(|call| ctx.io.now >= call.begun + ROLL_CALL) else { return };
        let begun = call.begun;
        let late = std::mem::take(&mut call.asked);
        late.iter().for_each(|slot| self.take_back_question(ctx, *slot));
        let is_there = |slot: &u16| ctx.servers.was_heard_since(self.server(*slot).number, begun);
        let heard: Vec<CsId> = late.into_iter().filter(is_there).map(|slot| self.server(slot).cs).collect();
        self.roll_call.as_mut().expect("just seen").answering.extend(heard);
        self.check_roll_call(ctx);
    }

    /// An answer that comes later would be taken for one to the next question.
    fn take_back_question(&self, ctx: &mut Ctx<'_>, slot: u16) {
        ctx.servers.cancel(self.server(slot).number, self.key, |ask| *ask == Ask::Call(CallFor::RollCall));
    }

    /// Tells the metadata servers once nobody is left to hear.
    fn check_roll_call(&mut self, ctx: &mut Ctx<'_>) {
        let Some(RollCall { failed, answering, .. }) = self.roll_call.take_if(|call| call.asked.is_empty()) else {
            return;
        };
        let now = ctx.io.now;
        for slot in failed {
            let server = self.server_mut(slot);
            let must_stay = !server.needed.is_empty()
                && !server.needed.iter().any(|cs| answering.contains(cs))
                && now.saturating_since(server.needed_since) < NEEDED_FOR;
            if must_stay {
                self.go_on_without(ctx, slot, Vec::new());
                continue;
            }
            let cs = server.cs;
            let answering = answering.clone();
            let request =
                MdsRequest::ReplicaFailed { volume: self.id, epoch: self.epoch, cs, chunks: Vec::new(), answering };
            ctx.call(request, self.waiter(VolumeCall::Failed { slot, index: None }));
        }
    }

    /// Time to ask once more about servers that failed and were still needed.
    pub(super) fn fail_spared(&mut self, ctx: &mut Ctx<'_>) {
        for slot in self.all_slots() {
            let server = self.server_mut(slot);
            if server.fail_again && server.spared_until.is_none_or(|until| ctx.io.now >= until) {
                server.fail_again = false;
                self.fail_server(ctx, slot);
            }
        }
    }

    /// Takes one copy out: it is stale, lost or damaged.
    pub(super) fn fail_copy(&mut self, ctx: &mut Ctx<'_>, slot: u16, index: u64) {
        let cs = self.server(slot).cs;
        let chunk = self.chunk(index);
        let Some(entry) = &chunk.entry else { return };
        let name = entry.chunk;
        chunk.ready = false;
        if chunk.failing {
            return;
        }
        chunk.failing = true;
        ctx.log(format!("the replica of {name} on {cs} is unusable: asking to continue without it"));
        let chunks = vec![name];
        let answering = Vec::new();
        let request = MdsRequest::ReplicaFailed { volume: self.id, epoch: self.epoch, cs, chunks, answering };
        ctx.call(request, self.waiter(VolumeCall::Failed { slot, index: Some(index) }));
    }

    /// The metadata servers decided.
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
                ctx.log(format!("{} stays in the replica sets of {}: {other:?}", self.server(slot).cs, self.id));
                match index {
                    Some(index) => {
                        let chunk = self.chunk(index);
                        chunk.failing = false;
                        chunk.fetch = true;
                        self.delay_chunk(ctx, index, LATER);
                    }
                    None => self.server_mut(slot).failing = false,
                }
                return;
            }
        };
        // The answer names every chunk asked about, changed or not: only another version is news.
        let mut changed = Vec::new();
        let mut told = BTreeSet::new();
        for entry in entries {
            let Some(chunk) = self.chunks.get(&entry.index) else { continue };
            told.insert(entry.index);
            if chunk.entry.as_ref().is_none_or(|known| known.version < entry.version) {
                changed.push(entry.index);
                self.adopt_entry(ctx, entry, false);
            }
        }
        if index.is_none() {
            // An answer holds only so many entries; what did not fit is fetched where it matters now.
            for (index, chunk) in &mut self.chunks {
                let stands = chunk.entry.as_ref().is_some_and(|entry| entry.rep(slot).is_some());
                if stands && !told.contains(index) && (chunk.active > 0 || chunk.unsettled > 0) {
                    chunk.fetch = true;
                    changed.push(*index);
                }
            }
        }
        match index {
            Some(index) => {
                let chunk = self.chunk(index);
                chunk.failing = false;
                let has_left = chunk.entry.as_ref().is_none_or(|entry| entry.rep(slot).is_none());
                let is_planted = planted!("dropped_replica_pauses_writer");
                if changed.contains(&index) || (has_left && !is_planted) {
                    return self.drive(ctx, index);
                }
                // The replica was deleted, and the map has moved on. Or it is the last current one, and stays.
                chunk.fetch = true;
                chunk.vain_reports = chunk.vain_reports.saturating_add(1);
                match chunk.vain_reports {
                    _ if is_planted => self.delay_chunk(ctx, index, LATER),
                    1 => self.drive(ctx, index),
                    count => self.delay_chunk(ctx, index, (SOON * (1 << (count - 2).min(5))).min(LATER)),
                }
            }
            None => {
                self.note_needed(ctx, slot, needed);
                self.go_on_without(ctx, slot, changed);
            }
        }
    }

    /// The server had to stay where one of `needed` has to answer first.
    fn note_needed(&mut self, ctx: &mut Ctx<'_>, slot: u16, needed: Vec<CsId>) {
        let volume = self.id;
        let now = ctx.io.now;
        let server = self.server_mut(slot);
        if server.needed.is_empty() && !needed.is_empty() {
            let names: Vec<String> = needed.iter().map(CsId::to_string).collect();
            ctx.log(format!(
                "{} is unreachable, and {volume} has chunks with no other reachable replica: waiting for one of {}",
                server.cs,
                names.join(", ")
            ));
        }
        (server.needed, server.needed_since) = (needed, now);
    }

    /// The server has left all sets of the volume, but those where it is needed.
    fn go_on_without(&mut self, ctx: &mut Ctx<'_>, slot: u16, mut touched: Vec<u64>) {
        self.give_up_settles(ctx, slot);
        let until = ctx.io.now + LATER;
        let server = self.server_mut(slot);
        server.failing = false;
        server.spared_until = Some(until);
        server.excused = true;
        if server.fence == Fence::Asked {
            server.fence = Fence::No;
        }
        let number = server.number;
        let needed = server.needed.clone();
        touched.append(&mut std::mem::take(&mut server.chunks));
        // Reads move last: where this server keeps the only copy they go to it again, and must not be cancelled with
        // the rest.
        ctx.servers.cancel(number, self.key, |ask| ask.read_part().is_none());
        self.move_reads(ctx, slot);
        touched.append(&mut self.unsend(slot));
        touched.append(&mut self.restart_preparations());
        self.give_up_uncreated(ctx, slot);
        touched.sort_unstable();
        touched.dedup();
        if needed.is_empty() || self.clean {
            self.forget_tail(ctx, slot);
        } else {
            self.abort_reconcile(ctx);
        }
        for index in touched {
            self.drive(ctx, index);
        }
        // Where the server stays in a set it is used again as soon as it is back.
        self.recheck_flushes(ctx, Some(slot));
        if self.state == State::Fencing && !needed.is_empty() {
            // What it has is to be known before the volume opens, even if it was fenced before.
            self.server_mut(slot).fence = Fence::No;
            // Some of the others may have got their copies since the lease was granted.
            for cs in needed {
                let slot = self.slot_of(ctx, cs);
                self.ask_fence(ctx, slot);
            }
        }
        self.check_fenced(ctx);
    }
}
