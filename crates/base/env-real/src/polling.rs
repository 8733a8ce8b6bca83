//! Polling: after a turn, the thread looks for more work for a while instead of sleeping.
//!
//! A task keeps yielding, so that the runtime asks epoll for events without blocking. That covers sockets. Between two
//! yields it looks at the disks' completions and at the rings of busy links, whose peers then need no doorbell. By
//! default only data frames start it, for as long as the [`Policy`] says, and the thread offers its core to others
//! before each look.

mod load;
mod policy;

use crate::reactor::Reactor;
use crate::shared_memory::stream::LocalStream;
use crate::{clock, event_loop};
use cairn_types::{Duration, Instant};
use cairn_wire::Process;
use cairn_wire::frame::FrameKind;
use policy::{Phase, Policy};
use std::cell::Cell;
use std::rc::{Rc, Weak};
use tokio::sync::Notify;

/// Microseconds to poll after every turn, for dedicated cores. 0 switches all polling off.
const VARIABLE: &str = "CAIRN_POLL_US";
/// After so long without data frames, requests in flight count as lost with their link.
const RECOUNT_AFTER: Duration = Duration::from_millis(100);

thread_local! {
    static IS_POLLING: Cell<bool> = const { Cell::new(false) };
}

/// Whether a reactor keeps this thread from sleeping at present. A front end can then watch its own queues for free.
pub fn is_polling() -> bool {
    IS_POLLING.get()
}

#[derive(Default)]
pub(crate) enum Mode {
    #[default]
    Off,
    Fixed(Duration),
    Adaptive(Policy),
}

/// Whether a reactor polls, and which rings.
#[derive(Default)]
pub(crate) struct Poller {
    pub(crate) mode: Mode,
    /// Their readers ask for no doorbell. Unless `until` is set, they are let go at the end of the turn.
    streams: Vec<Weak<LocalStream>>,
    /// A link has carried a data frame since the end of the last turn, so a turn is due.
    has_traffic: bool,
    /// Data requests without a reply, in either direction. It only chooses the [`Phase`].
    in_flight: u32,
    traffic_at: Instant,
    until: Option<Instant>,
    begun: Rc<Notify>,
}

impl Poller {
    /// Notes a frame that was queued or received, and its link's stream if that is local. A turn must follow, or be
    /// under way.
    pub(crate) fn note_frame(&mut self, kind: FrameKind, stream: Option<&Rc<LocalStream>>) {
        match kind {
            FrameKind::Data => {
                self.in_flight = self.in_flight.saturating_add(1);
                stream.inspect(|stream| stream.count_request());
            }
            FrameKind::DataReply => self.in_flight = self.in_flight.saturating_sub(1),
            _ => return,
        }
        self.has_traffic = true;
        if let Some(stream) = stream.filter(|stream| stream.reads_ring() && stream.begin_polling()) {
            self.streams.push(Rc::downgrade(stream));
        }
    }

    /// Decides whether to poll after the turn that began at `began`.
    pub(crate) fn end_turn(&mut self, began: Instant) {
        let has_traffic = std::mem::take(&mut self.has_traffic);
        if has_traffic {
            event_loop::note_traffic(began);
        }
        let until = match &mut self.mode {
            Mode::Off => None,
            Mode::Fixed(period) => Some(clock::monotonic() + *period),
            Mode::Adaptive(_) if !has_traffic => return,
            Mode::Adaptive(policy) => {
                let now = clock::monotonic();
                if now.saturating_since(std::mem::replace(&mut self.traffic_at, now)) > RECOUNT_AFTER {
                    self.in_flight = 0;
                }
                let phase = if self.in_flight > 0 { Phase::InFlight } else { Phase::Answered };
                policy.end_wait(began);
                policy.begin_wait(now, phase, load::has_spare_core).map(|window| now + window)
            }
        };
        match until {
            None => self.stop(),
            Some(until) if self.until.replace(until).is_none() => self.begun.notify_one(),
            Some(_) => {}
        }
    }

    /// A timer has woken the thread `late`. That is what a wake-up costs on this host, unless the thread was polling.
    pub(crate) fn note_wake_up(&mut self, late: Duration) {
        if let (Mode::Adaptive(policy), None) = (&mut self.mode, self.until) {
            policy.note_wake_up(late);
        }
    }

    /// Looks at the rings once. False when the time is up.
    fn poll(&mut self, is_idle: bool) -> bool {
        let mut now = clock::monotonic();
        if let Mode::Adaptive(policy) = &mut self.mode
            && is_idle
            && self.until.is_some_and(|until| now < until)
        {
            // The peer, or the kernel's worker for the disk, may be waiting for this core.
            std::thread::yield_now();
            let before = std::mem::replace(&mut now, clock::monotonic());
            policy.has_yielded(now, now.saturating_since(before));
        }
        if !self.has_traffic && self.until.is_none_or(|until| until <= now) {
            self.stop();
            return false;
        }
        self.streams.retain(|stream| stream.upgrade().inspect(|stream| stream.poll()).is_some());
        true
    }

    fn stop(&mut self) {
        self.until = None;
        self.streams.drain(..).filter_map(|stream| stream.upgrade()).for_each(|stream| stream.end_polling());
    }
}

/// Starts polling as the environment asks for it.
pub(crate) fn start<P: Process + 'static>(reactor: &Reactor<P>) {
    let state = &mut *reactor.0.state();
    let text = std::env::var_os(VARIABLE).filter(|text| !text.is_empty());
    state.links.poller.mode = match text.map(|text| text.to_str().and_then(|text| text.parse::<u32>().ok())) {
        None => Mode::Adaptive(Policy::default()),
        Some(Some(0)) => return,
        Some(Some(microseconds)) => Mode::Fixed(Duration::from_micros(microseconds.into())),
        Some(None) => {
            state.log(&format!("{VARIABLE} is ignored: it is not a number of microseconds"));
            Mode::Adaptive(Policy::default())
        }
    };
    reactor.0.spawn(poll(reactor.clone(), Rc::clone(&state.links.poller.begun)));
}

async fn poll<P: Process + 'static>(reactor: Reactor<P>, begun: Rc<Notify>) {
    let poll_rings = || reactor.0.state().links.poller.poll(!reactor.0.is_turn_due());
    loop {
        begun.notified().await;
        while poll_rings() {
            IS_POLLING.set(true);
            reactor.0.poll_disks();
            event_loop::yield_now().await;
        }
        IS_POLLING.set(false);
    }
}
