//! Publishes the settled mark: the sequence up to which every write is durable on all its replicas.
//!
//! A chunk server lists the writes above that mark in its *tail*. It learns a mark only after the metadata servers know
//! the log positions that cover it (see [`crate::log_reports`]), unless more than `UNREPORTED_MAX` writes wait.

use super::handles::Handles;
use super::lease::Lease;
use super::server_slots::{Fence, HeldMark, ServerSlots};
use super::tracker::Tracker;
use crate::config::UNREPORTED_MAX;
use crate::io::Ctx;
use crate::servers::{Ask, CallFor};
use crate::volume::next::Next;
use cairn_stdx::planted;
use cairn_types::{ChunkId, ChunkVersion, Duration, Instant, Sequence};
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use cairn_wire::data::{DataOp, DataRequest};

/// Without traffic for this long everything unsettled is flushed and settled.
const IDLE_AFTER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Settlement {
    /// The settled mark up to which log positions are reported.
    reported: u64,
    opening_sequence: u64,
    settles_unanswered: u32,
    /// When a user last submitted anything but a read.
    last_traffic: Instant,
    /// A flush that covered the writes up to this sequence has failed, so the user knows that some may be lost.
    loss_reported_upto: u64,
}

impl Settlement {
    pub(crate) fn reported(&self) -> u64 {
        self.reported
    }

    pub(crate) fn settles_unanswered(&self) -> u32 {
        self.settles_unanswered
    }

    pub(crate) fn loss_reported_upto(&self) -> u64 {
        self.loss_reported_upto
    }

    pub(crate) fn set_reported(&mut self, mark: u64) {
        self.reported = mark;
    }

    pub(crate) fn set_loss_reported_upto(&mut self, sequence: u64) {
        self.loss_reported_upto = sequence;
    }

    pub(crate) fn note_traffic(&mut self, now: Instant) {
        self.last_traffic = now;
    }

    pub(crate) fn forget_unanswered(&mut self) {
        self.settles_unanswered = 0;
    }

    /// A request about the whole volume.
    pub(crate) fn volume_request(
        &self,
        lease: &Lease,
        servers: &ServerSlots,
        tracker: &Tracker,
        op: DataOp,
    ) -> DataRequest {
        DataRequest {
            op,
            flags: 0,
            volume: lease.id(),
            chunk: ChunkId(0),
            version: ChunkVersion(0),
            epoch: lease.epoch(),
            sequence: Sequence(0),
            settled: Sequence(self.mark_for(servers, tracker, servers.all_slots())),
            first_block: 0,
            block_count: 0,
            checksums: Default::default(),
        }
    }

    /// Flushes and settles a volume that has had no writes for a while.
    pub(crate) fn settle_if_idle(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        handles: &Handles,
        servers: &mut ServerSlots,
        tracker: &Tracker,
    ) -> Next {
        if !lease.is_open() {
            return Next::Wait;
        }
        let idle = ctx.io.now.saturating_since(self.last_traffic) >= IDLE_AFTER;
        if tracker.load().0 == 0 {
            if idle || servers.iter().any(|server| server.needs_settle) {
                self.send_settled(ctx, lease, handles, servers, tracker);
            }
            Next::Wait
        } else if idle {
            Next::FlushInBackground
        } else {
            Next::Wait
        }
    }

    /// The settled mark for the servers: writes up to it leave their tails.
    fn mark_for_servers(&self, tracker: &Tracker) -> u64 {
        let settled = tracker.settled();
        if planted!("settled_before_witnessed") {
            return settled;
        }
        self.reported.clamp(settled.saturating_sub(UNREPORTED_MAX), settled)
    }

    /// The settled mark, while writes up to it are not all reported.
    pub(crate) fn unreported(&self, lease: &Lease, tracker: &Tracker) -> Option<u64> {
        Some(tracker.settled()).filter(|settled| *settled > self.reported && lease.is_open())
    }

    /// True when the log report cannot wait: the lease is to be released, or writes come so fast that tails grow long.
    pub(crate) fn is_report_urgent(&self, handles: &Handles, tracker: &Tracker) -> bool {
        (handles.is_release_wanted() && handles.count() == 0) || tracker.settled() >= self.reported + UNREPORTED_MAX / 4
    }

    /// True when a server holds a tail that could be dropped.
    pub(crate) fn has_marks_to_send(&self, servers: &ServerSlots, tracker: &Tracker) -> bool {
        servers.all_slots().any(|slot| self.needs_mark(servers, tracker, slot))
    }

    fn needs_mark(&self, servers: &ServerSlots, tracker: &Tracker, slot: u16) -> bool {
        let server = servers.server(slot);
        let held = tracker.sent_to(slot).max(if server.tail > 0 { self.opening_sequence } else { 0 });
        let is_newer = server.sent_mark < held && server.sent_mark < self.mark_for_servers(tracker);
        server.fence == Fence::Yes && !server.is_excluded && (is_newer || (server.needs_settle && held > 0))
    }

    /// Tells the settled mark to every server that holds a tail. It says as well that nothing acknowledged is missing
    /// there, so it is told only while nothing is unsettled; requests carry it otherwise.
    pub(crate) fn send_settled(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        handles: &Handles,
        servers: &mut ServerSlots,
        tracker: &Tracker,
    ) {
        // A closed volume sends its mark only once, after the last log report.
        if tracker.load().0 > 0 || (handles.count() == 0 && self.unreported(lease, tracker).is_some()) {
            return;
        }
        let mark = self.mark_for_servers(tracker);
        for slot in servers.all_slots() {
            if self.needs_mark(servers, tracker, slot) {
                let server = servers.server_mut(slot);
                server.sent_mark = mark;
                server.needs_settle = false;
                self.settles_unanswered += 1;
                let request = CsRequest::Settle { volume: lease.id(), epoch: lease.epoch(), settled: Sequence(mark) };
                servers.cs_call(ctx, lease, slot, &request, CallFor::Settle);
            }
        }
    }

    pub(crate) fn on_settled(&mut self, result: Result<CsReply, CsError>) -> Next {
        self.settles_unanswered = self.settles_unanswered.saturating_sub(1);
        if let Err(CsError::StaleEpoch { .. }) = result { Next::TakenOver } else { Next::Wait }
    }

    /// A settled mark that does not arrive is no loss: the next holder settles what is left.
    pub(crate) fn cancel_settles(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, servers: &ServerSlots, slot: u16) {
        let is_settle = |ask: &Ask| *ask == Ask::Call(CallFor::Settle);
        let cancelled = ctx.servers.take_back(servers.server(slot).number, lease.key(), is_settle).len() as u32;
        self.settles_unanswered = self.settles_unanswered.checked_sub(cancelled).expect("each settle is counted");
    }

    /// The settled mark for a request that goes to these servers.
    pub(crate) fn mark_for(
        &self,
        servers: &ServerSlots,
        tracker: &Tracker,
        slots: impl IntoIterator<Item = u16>,
    ) -> u64 {
        let is_held = |held: &HeldMark| tracker.settled() < held.until;
        let held = slots.into_iter().filter_map(|slot| servers.server(slot).held_mark).filter(is_held);
        held.map(|held| held.mark).fold(self.mark_for_servers(tracker), u64::min)
    }

    pub(crate) fn end_opening(&mut self, tracker: &mut Tracker) {
        tracker.acknowledge(self.opening_sequence, None);
        // The opening is in no server's log, so it needs no report.
        self.reported = self.opening_sequence;
    }

    /// The first sequence stands for the opening itself. Until that ends, the mark stays at zero, so no server drops
    /// the tail of an earlier epoch.
    pub(crate) fn begin_opening(&mut self, tracker: &mut Tracker, now: Instant) {
        self.last_traffic = now;
        self.opening_sequence = tracker.issue(u64::MAX, 0);
    }

    pub(crate) fn check(&self, servers: &ServerSlots, tracker: &Tracker) {
        let settled = tracker.settled();
        let published = servers.iter().map(|server| server.sent_mark).fold(self.reported, u64::max);
        // The planted bug is there for the checker of the data to find.
        let is_sound = published <= settled || planted!("sequence_reused_after_reopen");
        assert!(is_sound, "the mark {published} was published, but only {settled} is settled");
    }
}
