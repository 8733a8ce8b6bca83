//! Keeps a server responsive while one of its steps waits for a page of the image. It repeats Raft's heartbeats, and
//! answers pings with the last known status. It decides nothing.

use crate::calls::{ReplyTo, send_answer};
use crate::core::MdsCore;
use cairn_env_real::coroutine::Standby;
use cairn_types::{Duration, Instant};
use cairn_wire::mds::{Call, MdsReply, MdsRequest};
use cairn_wire::{Effects, Event, FrameKind, LinkId, NetEvent, Now};
use std::cell::RefCell;
use std::rc::Rc;

/// The interval between two heartbeats.
const PERIOD: Duration = Duration::from_millis(200);
/// A single read that takes longer has met a disk that hangs. The others then elect a server that can work.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The same for a step of many reads.
const STEP_MAX: Duration = Duration::from_secs(4);
/// A ping is no longer than this, so nothing longer is decoded.
const PING_BYTES_MAX: usize = 48;

#[derive(Default)]
struct Known {
    heartbeats: Vec<(LinkId, Vec<u8>)>,
    status: Option<MdsReply>,
    /// When the server or its standby last sent heartbeats.
    sent_at: Instant,
    waits_since: Instant,
    refreshed: Instant,
}

#[derive(Clone, Default)]
pub(crate) struct KeepAlive(Rc<RefCell<Known>>);

impl KeepAlive {
    /// Follows each timer of the core, and each step that has closed a link.
    pub fn refresh(&self, now: Instant, core: &MdsCore) {
        let heartbeats = core.consensus.signs_of_life().into_iter();
        let heartbeats = heartbeats.filter_map(|(mds, bytes)| Some((core.group.link(mds)?, bytes))).collect();
        self.0.replace(Known {
            heartbeats,
            status: Some(core.own_status()),
            sent_at: now,
            waits_since: now,
            refreshed: now,
        });
    }
}

impl Known {
    fn is_hanging(&self, now: Instant) -> bool {
        now > self.waits_since + WAIT_MAX || now > self.refreshed + STEP_MAX
    }

    fn beat(&mut self, now: Instant, effects: &mut Effects) {
        if now >= self.sent_at + PERIOD {
            self.sent_at = now;
            self.heartbeats.iter().for_each(|(link, bytes)| effects.send(*link, FrameKind::Raft, 0, bytes.clone()));
        }
        effects.wake_at(self.sent_at + PERIOD);
    }
}

impl Standby for KeepAlive {
    fn begin(&mut self, now: Now, effects: &mut Effects) {
        let known = &mut *self.0.borrow_mut();
        known.waits_since = now.mono;
        if !known.is_hanging(now.mono) {
            known.beat(now.mono, effects);
        }
    }

    fn see(&mut self, now: Now, event: &Event, effects: &mut Effects) {
        let known = &mut *self.0.borrow_mut();
        match event {
            _ if known.is_hanging(now.mono) => {}
            Event::Timer => known.beat(now.mono, effects),
            Event::Net(NetEvent::Frame { link, frame })
                if frame.kind == FrameKind::MdsCall && frame.prefix.len() <= PING_BYTES_MAX =>
            {
                if let Ok(Call { request: MdsRequest::MdsStatus, .. }) = cairn_wire::decode("call", &frame.prefix)
                    && let Some(status) = known.status.clone()
                {
                    send_answer(ReplyTo { link: *link, id: frame.id }, &Ok(status), effects);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::{ClientId, MdsId};
    use cairn_wire::Frame;

    #[test]
    fn it_speaks_while_reads_end_and_falls_silent_when_one_hangs() {
        let status = MdsReply::MdsStatus { mds: MdsId(1), term: 2, leader: None, last: 3, committed: 3, applied: 3 };
        let known = Known { heartbeats: vec![(LinkId(1), vec![7])], status: Some(status), ..Known::default() };
        let mut keep_alive = KeepAlive(Rc::new(RefCell::new(known)));
        let at = |ms| Now { mono: Instant(0) + Duration::from_millis(ms), wall_ns: 0 };
        let sent = |keep_alive: &mut KeepAlive, ms, request: Option<MdsRequest>| {
            let event = request.map_or(Event::Timer, |request| {
                let call = Call { session: ClientId(0), sequence: 0, acknowledged: 0, wall_ns: u64::MAX, request };
                let kind = FrameKind::MdsCall;
                let prefix = cairn_wire::encode(&call);
                let frame = Frame { kind, id: 1, prefix: prefix.into(), payload: Default::default() };
                Event::Net(NetEvent::Frame { link: LinkId(9), frame })
            });
            let mut effects = Effects::default();
            keep_alive.see(at(ms), &event, &mut effects);
            effects.net.len()
        };
        keep_alive.begin(at(10), &mut Effects::default());
        assert_eq!([100, 200, 300, 1900].map(|ms| sent(&mut keep_alive, ms, None)), [0, 1, 0, 1]);
        assert_eq!(
            [MdsRequest::MdsStatus, MdsRequest::Stat].map(|request| sent(&mut keep_alive, 1950, Some(request))),
            [1, 0]
        );
        assert_eq!([None, Some(MdsRequest::MdsStatus)].map(|request| sent(&mut keep_alive, 2500, request)), [0, 0]);
        keep_alive.begin(at(2600), &mut Effects::default());
        assert_eq!([2800, 4100].map(|ms| sent(&mut keep_alive, ms, None)), [1, 0], "the step has a limit too");
    }
}
