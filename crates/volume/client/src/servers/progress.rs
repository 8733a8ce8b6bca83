//! Tells a slow link from a silent server, by the counters of the transport.
//!
//! The host of a stopped server goes on acknowledging until its buffers are full. So acknowledgements count only while
//! they are of the oldest unanswered request.

use super::{Servers, State};
use cairn_stdx::planted;
use cairn_types::{Duration, Instant};
use cairn_wire::LinkId;
use cairn_wire::flow::Transfer;

/// A link's counters are sampled once a request has been outstanding for this long, and at most this often.
const LOOK_AFTER: Duration = Duration::from_millis(20);
/// The client counts as congested for this long after a sample showed a backlog.
const CONGESTED_FOR: Duration = Duration::from_secs(2);

/// The last sample of a link's counters.
#[derive(Clone, Copy)]
pub(super) struct LinkSample {
    transfer: Transfer,
    /// The value of `Server::sent_bytes` at the time of the sample.
    sent_bytes: u64,
    last_frame: Instant,
}

impl LinkSample {
    /// How many of the bytes that were sent have reached the server's host.
    fn delivered(&self) -> u64 {
        self.sent_bytes.saturating_sub(self.transfer.unacknowledged)
    }
}

#[derive(Default)]
pub(super) struct Congestion {
    looked: Instant,
    until: Instant,
}

impl Servers {
    /// True while requests or answers queue on a link that moves. The bottleneck may be this host's own port, and then
    /// any of its links can be starved for seconds.
    pub(crate) fn is_congested(&self, now: Instant) -> bool {
        now < self.congestion.until
    }

    pub(crate) fn observe(&mut self, now: Instant, transfer: &dyn Fn(LinkId) -> Option<Transfer>) {
        if now < self.congestion.looked + LOOK_AFTER || planted!("timeout_ignores_progress") {
            return;
        }
        self.congestion.looked = now;
        for server in &mut self.servers {
            let before = server.look.take();
            let (State::Up { link }, Some(oldest)) = (server.state, server.oldest()) else { continue };
            let end = oldest.end;
            let is_due = now >= oldest.at + LOOK_AFTER;
            let Some(transfer) = is_due.then(|| transfer(link)).flatten() else { continue };
            server.redial.observe(now, Some(transfer).filter(|_| server.is_watched(now)));
            let look = LinkSample { transfer, sent_bytes: server.sent_bytes, last_frame: server.last_frame };
            server.look = Some(look);
            let Some(before) = before else { continue };
            let has_sent = transfer.acknowledged > before.transfer.acknowledged;
            let is_receiving = transfer.received > before.transfer.received && look.last_frame == before.last_frame;
            if is_receiving || (has_sent && end > before.delivered()) {
                server.heard = now;
                server.oldest_since = now;
                server.silent_before_switch = None;
            }
            if is_receiving || (has_sent && look.delivered() < before.sent_bytes) {
                self.congestion.until = now + CONGESTED_FOR;
            }
        }
    }
}
