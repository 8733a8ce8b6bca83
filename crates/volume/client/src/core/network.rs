//! Hands the events of links to their users, and tells the leader what this client sees of the network.
//!
//! A client reports only while it has trouble, so an idle one sends nothing.

use super::ClientCore;
use super::forwarding_stalls::ForwardingStalls;
use crate::frozen;
use crate::io::LinkUse;
use crate::session::Waiter;
use crate::timers::Timer;
use cairn_types::{Duration, Instant, NodeId, VolumeId};
use cairn_wire::mds::network::{NetworkReply, PROBES_MAX, Report, Waiting};
use cairn_wire::mds::{MdsError, MdsReply};
use cairn_wire::reach::Reporter;
use cairn_wire::{Effects, Frame, LinkId, NetEvent, Now};

/// A request is reported from this age on.
const WAITING_AFTER: Duration = Duration::from_secs(5);
/// New suspects are reported at once, and those that stay unresponsive at this interval.
const SUSPECTS_EVERY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct NetworkReports {
    reporter: Reporter,
    armed: Option<Instant>,
    next_suspects: Instant,
    forwarding: ForwardingStalls,
    is_check_due: bool,
    is_isolated: bool,
    /// What the last report said.
    told_waiting: bool,
    told_relayed: bool,
}

impl ClientCore {
    pub(super) fn on_net(&mut self, now: Now, event: NetEvent, out: &mut Effects) {
        let Some(usage) = self.links.of(event.link()) else {
            return self.network.reporter.on_event(now.mono, &event, out);
        };
        let (mut ctx, _) = self.ctx(now, out);
        if let NetEvent::Down { link, .. } = event {
            ctx.io.links.gone(link);
        }
        match (event, usage) {
            (NetEvent::Up { link, peer, .. }, LinkUse::Mds) => ctx.session.on_up(&mut ctx.io, link, peer),
            (NetEvent::Down { link, reason }, LinkUse::Mds) => ctx.session.on_down(&mut ctx.io, link, reason),
            (NetEvent::Frame { link, frame }, LinkUse::Mds) => ctx.session.on_frame(&mut ctx.io, link, &frame),
            (NetEvent::Up { link, peer, .. }, LinkUse::Server(number)) => {
                ctx.servers.on_up(&mut ctx.io, number, link, peer);
            }
            (NetEvent::Down { link, reason }, LinkUse::Server(number)) => {
                ctx.servers.on_link_down(&mut ctx.io, number, link, &reason.to_string());
            }
            (NetEvent::Frame { link, frame }, LinkUse::Server(number)) => {
                self.on_server_frame(now, number, link, frame, out);
            }
        }
    }

    fn on_server_frame(&mut self, now: Now, number: u32, link: LinkId, frame: Frame, out: &mut Effects) {
        let (mut ctx, _) = self.ctx(now, out);
        let Some((owner, answer)) = ctx.servers.on_frame(&mut ctx.io, number, link, frame) else { return };
        if owner.volume == frozen::OWNER {
            self.with_frozen(now, out, |frozen, ctx| frozen.on_answer(ctx, owner, answer));
        } else {
            let (mut ctx, volumes) = self.ctx(now, out);
            if let Some(volume) = volumes.get_mut(owner.volume) {
                volume.on_answer(&mut ctx, owner, answer);
            }
            self.after_volume_event(now, out, owner.volume);
        }
    }

    pub(super) fn on_passes(&mut self, now: Now, answer: Result<MdsReply, MdsError>, out: &mut Effects) {
        let (mut ctx, _) = self.ctx(now, out);
        ctx.servers.on_passes(&mut ctx.io, answer);
    }

    fn oldest_request(&self, now: Instant) -> Option<Waiting> {
        let of_volumes =
            self.volumes.iter().filter_map(|(_, volume)| Some((volume.waiting_since()?, volume.lease.id())));
        let own = of_volumes.chain(self.frozen.unserved_since(now));
        let (since, volume) = own.chain(self.network.forwarding.oldest(now)).min()?;
        let age = now.saturating_since(since);
        (age >= WAITING_AFTER).then(|| Waiting { volume, seconds: u32::try_from(age.as_secs()).unwrap_or(u32::MAX) })
    }

    /// Runs once a second while this client has a volume.
    pub(super) fn look_for_waiting_requests(&mut self, now: Instant) {
        if self.oldest_request(now).is_some() != self.network.told_waiting {
            self.network.reporter.report_soon(now);
        }
    }

    pub(crate) fn note_forwarding_stalls(&mut self, now: Now, volume: VolumeId, out: &mut Effects) {
        self.network.forwarding.note(now.mono, volume);
        self.look_for_waiting_requests(now.mono);
        self.settle(now, out);
    }

    pub(crate) fn note_forwarding_works(&mut self, volume: VolumeId) {
        self.network.forwarding.end(volume);
    }

    /// True while the leader finds that this client reaches no running chunk server on another host.
    pub fn is_isolated(&self) -> bool {
        self.network.is_isolated
    }

    /// Gives up all leases as if the session had expired, and opens another; see
    /// [`crate::LocalClient::abandon_session`].
    pub fn abandon_session(&mut self, now: Now, out: &mut Effects) {
        let (mut ctx, _) = self.ctx(now, out);
        ctx.session.abandon(&mut ctx.io);
        self.settle(now, out);
    }

    pub(super) fn check_network(&mut self, now: Instant) {
        self.network.is_check_due = true;
        self.network.reporter.report_soon(now);
    }

    /// Sends a report if one is due.
    pub(super) fn report_network(&mut self, now: Now, out: &mut Effects) {
        let Some(client) = self.session.client().filter(|_| !self.is_shutting_down()) else { return };
        let has_suspects = !self.servers.suspects.is_empty() && now.mono >= self.network.next_suspects;
        let is_relayed = self.session.is_relayed();
        if has_suspects || (is_relayed && !self.network.told_relayed) {
            self.network.reporter.report_soon(now.mono);
        }
        if self.network.reporter.is_due(now.mono) {
            let suspects = std::mem::take(&mut self.servers.suspects).into_iter().take(PROBES_MAX).collect();
            let waiting = self.oldest_request(now.mono);
            self.network.next_suspects = now.mono + SUSPECTS_EVERY;
            self.network.told_waiting = waiting.is_some();
            self.network.told_relayed = is_relayed;
            let wants_witnesses = std::mem::take(&mut self.network.is_check_due) || self.network.is_isolated;
            let report = Report {
                reporter: NodeId::Client(client),
                probes: Vec::new(),
                suspects,
                waiting,
                is_relayed,
                wants_witnesses,
            };
            let request = self.network.reporter.begin(now.mono, report);
            self.ctx(now, out).0.call(request, Waiter::Network);
        }
        if let Some(at) = self.network.reporter.wake_at(true)
            && self.network.armed.is_none_or(|armed| at < armed)
        {
            self.network.armed = Some(at);
            self.timers.after(now.mono, at.saturating_since(now.mono), Timer::Network);
        }
    }

    pub(super) fn on_network_answer(&mut self, now: Now, answer: Result<MdsReply, MdsError>, out: &mut Effects) {
        let mut is_followed_up = false;
        if let Ok(MdsReply::Network(NetworkReply::Assignment(assignment))) = &answer {
            self.network.is_isolated = assignment.is_isolated.unwrap_or(self.network.is_isolated);
            is_followed_up = assignment.again_ms.is_some();
        }
        // Only a later answer ends the isolation.
        if self.network.is_isolated && !is_followed_up {
            self.network.reporter.report_soon(now.mono);
        }
        let links = &mut self.links;
        if self.network.reporter.answered(now.mono, answer, &mut || links.new_id(), out) {
            let (mut ctx, _) = self.ctx(now, out);
            ctx.session.leave_relay(&mut ctx.io);
        }
    }

    pub(super) fn on_network_timer(&mut self, now: Now, out: &mut Effects) {
        self.network.armed = None;
        self.network.reporter.expire(now.mono, self.servers.is_congested(now.mono), out);
    }

    pub(super) fn stop_probes(&mut self, out: &mut Effects) {
        self.network.reporter.stop(out);
    }
}
