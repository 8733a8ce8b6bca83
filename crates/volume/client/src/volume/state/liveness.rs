//! Finds out which servers still answer, before a failed one is reported to the metadata servers.
//!
//! One round runs at a time. A server that fails during a round joins it.

use super::lease::Lease;
use super::server_slots::{Fence, ServerSlots};
use crate::io::Ctx;
use crate::servers::CallFor;
use crate::timers::Timer;
use crate::volume::next::Next;
use cairn_types::{CsId, Duration, Instant};
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use std::collections::BTreeSet;

/// How long servers may take to answer a probe. It is shorter than
/// [`RECONNECT_WITHIN`](crate::config::RECONNECT_WITHIN), so a server that answers has outlived every server that is
/// declared failed during the round.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// One round of probes, and the failures that wait for its result.
struct ProbeRound {
    begun: Instant,
    failed: Vec<u16>,
    /// Those without an answer yet.
    asked: BTreeSet<u16>,
    answering: Vec<CsId>,
}

const _: () = assert!(PROBE_TIMEOUT.as_millis() < crate::config::RECONNECT_WITHIN.as_millis());

#[derive(Default)]
pub(crate) struct LivenessProbe {
    round: Option<ProbeRound>,
}

impl LivenessProbe {
    /// Ends the round if no answer is outstanding. Returns the slots that failed, and the servers that answered.
    pub(crate) fn take_finished(&mut self) -> Option<(Vec<u16>, Vec<CsId>)> {
        let round = self.round.take_if(|round| round.asked.is_empty())?;
        Some((round.failed, round.answering))
    }

    fn start_round(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, servers: &ServerSlots, failed: u16) -> Next {
        let may_answer = |slot: &u16| {
            let server = servers.server(*slot);
            server.fence == Fence::Yes && !server.failing && !ctx.servers.is_connecting(server.number)
        };
        let asked: BTreeSet<u16> = servers.all_slots().filter(may_answer).collect();
        // A page past the end of the tail serves as a ping: every server answers it at once.
        let request = CsRequest::Tail { volume: lease.id(), epoch: lease.epoch(), skip: u64::MAX };
        for slot in &asked {
            servers.cs_call(ctx, lease, *slot, &request, CallFor::RollCall);
        }
        self.round = Some(ProbeRound { begun: ctx.io.now, failed: vec![failed], asked, answering: Vec::new() });
        ctx.io.timers.after(ctx.io.now, PROBE_TIMEOUT, Timer::Probe(lease.key()));
        Next::CheckProbe
    }

    pub(crate) fn on_probe_answer(
        &mut self,
        servers: &ServerSlots,
        slot: u16,
        result: Result<CsReply, CsError>,
    ) -> Next {
        if let Err(CsError::StaleEpoch { .. }) = result {
            return Next::TakenOver;
        }
        let cs = servers.server(slot).cs;
        let Some(round) = &mut self.round else { return Next::Wait };
        if round.asked.remove(&slot) && result.is_ok() {
            round.answering.push(cs);
        }
        Next::CheckProbe
    }

    /// Ends the round. Any frame since its start counts as an answer, because a busy server's probe may still be
    /// queued.
    pub(crate) fn on_probe_timeout(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, servers: &ServerSlots) -> Next {
        let Some(round) = self.round.as_mut().filter(|round| ctx.io.now >= round.begun + PROBE_TIMEOUT) else {
            return Next::Wait;
        };
        let begun = round.begun;
        let late = std::mem::take(&mut round.asked);
        late.iter().for_each(|slot| servers.cancel_probe(ctx, lease, *slot));
        let is_alive = |slot: &u16| ctx.servers.was_heard_since(servers.server(*slot).number, begun);
        let heard: Vec<CsId> = late.into_iter().filter(is_alive).map(|slot| servers.server(slot).cs).collect();
        self.round.as_mut().expect("just seen").answering.extend(heard);
        Next::CheckProbe
    }

    /// Starts a round for a failed server, or adds it to the one in progress.
    pub(crate) fn add_failure(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        servers: &mut ServerSlots,
        slot: u16,
    ) -> Next {
        if servers.server(slot).failing {
            return Next::Wait;
        }
        if servers.server(slot).next_report_at.is_some_and(|until| ctx.io.now < until) {
            // It was reported just now and had to stay in a set. A later tick reports it again.
            servers.server_mut(slot).fail_again = true;
            return Next::Wait;
        }
        let server = servers.server_mut(slot);
        server.failing = true;
        let cs = server.cs;
        if server.needed.is_empty() {
            ctx.log(format!("{cs} failed for {}: asking to continue without it", lease.id()));
        }
        let Some(round) = &mut self.round else { return self.start_round(ctx, lease, servers, slot) };
        round.failed.push(slot);
        round.answering.retain(|other| *other != cs);
        if round.asked.remove(&slot) {
            servers.cancel_probe(ctx, lease, slot);
            Next::CheckProbe
        } else {
            Next::Wait
        }
    }

    pub(crate) fn check(&self) {
        let Some(round) = &self.round else { return };
        assert!(!round.asked.is_empty(), "a probe that has all its answers was not reported");
        assert!(!round.failed.is_empty(), "a probe runs although no server has failed");
        assert!(round.failed.iter().all(|slot| !round.asked.contains(slot)), "a probe waits for a failed server");
    }
}
