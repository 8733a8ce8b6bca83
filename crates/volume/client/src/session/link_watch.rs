//! What a session does about a link that stalls: a second connection, and then another metadata server as a relay.

use super::{CONNECT_MAX, Link, Pending, Session};
use crate::io::{Io, LinkUse};
use cairn_types::{ClientId, Duration, Instant};
use cairn_wire::flow::Transfer;
use cairn_wire::mds::services::ServiceRequest;
use cairn_wire::mds::{Call, MdsRequest};
use cairn_wire::reach::{ECHO_ID, LOOK_EVERY, RELAY_ID, RedialStep};
use cairn_wire::{FrameKind, LinkId};
use std::net::SocketAddr;

/// Slightly less than the interval between checks.
const WATCH_AFTER: Duration = Duration::from_millis(100);
/// The leader holds a call of the change feed for a second.
const FEED_WATCH_AFTER: Duration = Duration::from_millis(1500);
/// Followers go on naming a leader that is cut off until they have elected another, within this time.
const ELECTION_TIME: Duration = Duration::from_secs(5);
const DOUBTED_CONNECT_MAX: Duration = Duration::from_millis(400);

impl Pending {
    fn is_feed(&self) -> bool {
        matches!(self.request, MdsRequest::Service(ServiceRequest::Changes { .. } | ServiceRequest::Watch { .. }))
            || matches!(self.request, MdsRequest::Archive(cairn_wire::mds::archive::ArchiveRequest::Entries { .. }))
    }
}

impl Session {
    /// The server that is being tried.
    pub(super) fn present_addr(&self) -> Option<SocketAddr> {
        self.addrs.get(self.next_addr.checked_rem(self.addrs.len())?).copied()
    }

    /// For a connection attempt that has begun at `since`.
    pub(super) fn connect_timeout(&self, since: Instant) -> Duration {
        let is_doubted =
            self.left.is_some_and(|(addr, at)| Some(addr) == self.present_addr() && since < at + ELECTION_TIME);
        if is_doubted { DOUBTED_CONNECT_MAX } else { CONNECT_MAX }
    }

    /// True while a follower passes the calls on to the leader.
    pub(crate) fn is_relayed(&self) -> bool {
        self.detour.is_relayed()
    }

    fn is_watched(&self, now: Instant) -> bool {
        let Link::Up { heard, .. } = self.link else { return false };
        let is_late = |call: &Pending| {
            let timeout = if call.is_feed() { FEED_WATCH_AFTER } else { WATCH_AFTER };
            call.sent_at.is_some_and(|sent| now >= sent.max(heard) + timeout)
        };
        now >= heard + WATCH_AFTER && self.calls.values().any(is_late)
    }

    /// When this call triggers a check of the link. An idle client is not woken for its feed or for a renewal.
    pub(super) fn look_at(&self, call: &Pending, now: Instant) -> Option<Instant> {
        let is_routine = call.is_feed() || call.request == MdsRequest::SessionRenew;
        (!is_routine || self.redial.stuck_for(now).is_some()).then_some(now + LOOK_EVERY)
    }

    pub(crate) fn observe(&mut self, now: Instant, transfer: &dyn Fn(LinkId) -> Option<Transfer>) {
        // Only before the session's own tick, since the counters cost a system call.
        let is_due = self.tick_at.is_some_and(|at| now >= at);
        if let Link::Up { link, .. } = self.link
            && is_due
        {
            self.redial.observe(now, self.is_watched(now).then(|| transfer(link)).flatten());
        }
    }

    /// Follows each tick at which the link is up and this host's port is not congested.
    pub(super) fn watch_link(&mut self, io: &mut Io<'_>) {
        let (Link::Up { link, .. }, Some(addr)) = (self.link, self.present_addr()) else { return };
        match self.redial.next_step(io.now) {
            Some(RedialStep::Ping) => send_unnumbered(io, link, ECHO_ID, MdsRequest::MdsStatus),
            Some(RedialStep::Dial) => {
                let addr = self.redial.choose(addr, self.addrs.iter().copied());
                self.redial.dialed(io.connect(addr, LinkUse::Mds), addr);
            }
            None => {}
        }
    }

    /// A second connection is up. It replaces the link, unless that has moved again.
    pub(super) fn on_second_link(&mut self, io: &mut Io<'_>, second: LinkId, addr: SocketAddr) {
        let Link::Up { link, .. } = self.link else { return io.close(second) };
        if !self.redial.should_switch(io.now) {
            return io.close(second);
        }
        io.close(link);
        self.link_ended(io);
        if let Some(first_addr) = self.present_addr().filter(|first_addr| *first_addr != addr) {
            self.detour.note_unreachable(io.now, first_addr);
            self.left = Some((first_addr, io.now));
            self.next_addr = self.place_of(addr);
        }
        self.link = Link::Connecting { link: second, since: io.now };
    }

    /// The server has not answered in time.
    pub(super) fn note_silent(&mut self, now: Instant) {
        match self.present_addr() {
            Some(addr) if self.redial.stuck_for(now).is_some() => self.detour.note_unreachable(now, addr),
            Some(addr) => self.detour.note_silent(now, addr),
            None => {}
        }
    }

    pub(super) fn stop_redial(&mut self, io: &mut Io<'_>) {
        for link in self.redial.reset() {
            io.close(link);
        }
    }

    /// All calls are to be sent again over the next link.
    pub(super) fn link_ended(&mut self, io: &mut Io<'_>) {
        self.stop_redial(io);
        self.detour.link_ended(io.now);
        self.requeue_all();
    }

    /// Comes before all calls on a new link.
    pub(super) fn ask_for_relay(&mut self, io: &mut Io<'_>, link: LinkId) {
        let request = self.present_addr().and_then(|addr| self.detour.first_request(io.now, addr));
        if let Some(request) = request {
            send_unnumbered(io, link, RELAY_ID, request);
        }
    }

    /// A probe has reached the leader, so the follower is asked where that is.
    pub(crate) fn leave_relay(&mut self, io: &mut Io<'_>) {
        let Link::Up { link, .. } = self.link else { return };
        if !self.is_relayed() {
            return;
        }
        io.close(link);
        self.link_ended(io);
        self.detour.forget();
        self.link = Link::Down { retry_at: io.now };
        self.pump(io);
    }
}

fn send_unnumbered(io: &mut Io<'_>, link: LinkId, id: u64, request: MdsRequest) {
    let call = Call { session: ClientId(0), sequence: 0, acknowledged: 0, wall_ns: io.wall.as_nanos(), request };
    io.out.send(link, FrameKind::MdsCall, id, cairn_wire::encode(&call));
}
