//! The link over which a gateway sends the commands of one volume to its holder.

use crate::Nexus;
use crate::gateway::Shared;
use crate::message::{Action, ForwardAnswer, ForwardReply, ForwardRequest, sealed};
use crate::node_of;
use crate::pending::Pending;
use crate::reservations::Attention;
use crate::roles::HolderRecord;
use cairn_env::Buf;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::spawn;
use cairn_types::{Duration, Instant, VolumeId};
use cairn_wire::flow::{Ticket, WINDOW_MAX, Window};
use cairn_wire::mds::projects::Right;
use cairn_wire::{Frame, LinkId, NetEvent};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The first and smallest window, in bytes of both directions together. On a link of 0.3 Mbit/s it still arrives within
/// [`TRANSIT_MAX`](crate::holder::TRANSIT_MAX).
const WINDOW_MIN: usize = 64 << 10;
/// The largest piece of a write. One that arrives too late has crossed the link in vain.
const WRITE_PIECE_MAX: usize = 256 << 10;
/// A forwarder with outstanding commands pings a holder that has sent nothing for this long.
const PING_AFTER: Duration = Duration::from_secs(1);
/// By then a ping has had time to return.
const OVERDUE_AFTER: Duration = Duration::from_millis(1600);
const SILENCE_MAX: Duration = Duration::from_secs(8);

/// Why the link to a holder is closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkFailure {
    #[error("another process answers at its address")]
    WrongPeer,
    #[error(transparent)]
    Down(cairn_wire::LinkError),
    #[error(transparent)]
    Malformed(#[from] cairn_wire::MessageError),
    #[error("its answer arrived damaged")]
    Damaged,
    #[error("it answered an unknown command")]
    UnknownCommand,
    #[error("its host may not use the volume")]
    NoRight,
}

struct Sent {
    pending: Pending,
    at: Instant,
    /// None if it has no data, or is known to wait at the holder.
    ticket: Option<Ticket>,
}

pub(crate) struct Forwarder {
    gateway: Rc<Shared>,
    pub link: LinkId,
    holder: u64,
    volume: VolumeId,
    attach: ForwardRequest,
    is_attached: Cell<bool>,
    was_answered: Cell<bool>,
    sent: RefCell<BTreeMap<u64, Sent>>,
    /// Limits the bytes of the commands that may still be in transit.
    window: RefCell<Window>,
    /// Bytes of all unanswered commands, in both directions.
    unanswered: Cell<usize>,
    /// When the oldest unanswered ping was sent.
    pinged: Cell<Option<Instant>>,
    /// When the holder's last frame arrived, and the holder's clock in that frame.
    heard: Cell<(Instant, u64)>,
    /// When the holder last sent a frame or had no outstanding command.
    quiet_since: Cell<Instant>,
}

impl Forwarder {
    pub fn connect(gateway: Rc<Shared>, volume: VolumeId, holder: &HolderRecord, term: u64) -> Self {
        let link = gateway.links.connect(holder.addr);
        let now = monotonic();
        Self {
            attach: ForwardRequest::Attach { volume, term, gateway: gateway.id, generation: link.0 },
            gateway,
            link,
            holder: holder.gateway,
            volume,
            is_attached: Cell::new(false),
            was_answered: Cell::new(false),
            sent: RefCell::default(),
            window: RefCell::new(Window::new(WINDOW_MIN, WINDOW_MIN)),
            unanswered: Cell::new(0),
            pinged: Cell::new(None),
            heard: Cell::new((now, 0)),
            quiet_since: Cell::new(now),
        }
    }

    pub fn has_room(&self) -> bool {
        self.is_attached() && self.window.borrow().is_open() && self.unanswered.get() < WINDOW_MAX
    }

    pub fn is_attached(&self) -> bool {
        self.is_attached.get()
    }

    pub fn is_idle(&self) -> bool {
        self.sent.borrow().is_empty()
    }

    /// True if a command was answered since the last call.
    pub fn take_answered(&self) -> bool {
        self.was_answered.take()
    }

    /// Larger reads and writes are sent in pieces, so that each arrives before the holder would drop it as late.
    pub fn piece_size(&self, action: &Action) -> usize {
        (self.window.borrow().size() / 2).min(if action.changes() { WRITE_PIECE_MAX } else { usize::MAX })
    }

    /// The command is dated from `allowed`, so that the holder drops it if this process has stalled since then.
    pub fn send(&self, pending: Pending, allowed: Instant) {
        let (action, payload) = pending.action.encode();
        let (heard, clock) = self.heard.get();
        let sent_at = Instant(clock.saturating_add(allowed.saturating_since(heard).as_nanos() as u64));
        let nexus = Nexus::clone(&pending.nexus);
        let (payload, checksum) = sealed(&payload);
        assert!(self.is_attached.get(), "a command is forwarded before the holder has ended the earlier link");
        self.gateway.links.send(
            self.link,
            pending.id,
            &ForwardRequest::Run { nexus, sent_ns: sent_at, action, checksum },
            payload,
        );
        let at = monotonic();
        let size = pending.action.size();
        let ticket = (size > 0).then(|| self.window.borrow_mut().take(at, size));
        self.unanswered.set(self.unanswered.get() + size);
        self.sent.borrow_mut().insert(pending.id, Sent { pending, at, ticket });
    }

    /// Handles an event of the link. Returns a unit attention for an initiator, if any. An error ends the link.
    pub fn handle(self: &Rc<Self>, event: NetEvent) -> Result<Option<(Nexus, Attention)>, LinkFailure> {
        match event {
            NetEvent::Up { peer, .. } if peer == node_of(self.holder) => {
                self.send_attach();
                Ok(None)
            }
            NetEvent::Up { .. } => Err(LinkFailure::WrongPeer),
            NetEvent::Down { reason, .. } => Err(LinkFailure::Down(reason)),
            NetEvent::Frame { .. } if !self.may_hold() => Err(LinkFailure::NoRight),
            NetEvent::Frame { frame, .. } => self.receive(frame),
        }
    }

    /// True when the host at the other end is known to have the right to hold the volume.
    pub fn may_hold(&self) -> bool {
        self.gateway.links.known_right(self.link, self.volume) >= Some(Right::Use)
    }

    /// The right is known before the holder answers. Without it, that answer ends the link.
    fn send_attach(self: &Rc<Self>) {
        if self.may_hold() {
            return self.gateway.links.send(self.link, 0, &self.attach, Buf::default());
        }
        let this = Rc::clone(self);
        spawn(async move {
            this.gateway.links.right(this.link, this.volume).await;
            if this.gateway.is_open(this.link) {
                this.gateway.links.send(this.link, 0, &this.attach, Buf::default());
            }
        });
    }

    fn receive(&self, frame: Frame) -> Result<Option<(Nexus, Attention)>, LinkFailure> {
        let reply: ForwardReply = cairn_wire::decode("reply", &frame.prefix)?;
        let now = monotonic();
        self.heard.set((now, reply.now_ns.0));
        self.quiet_since.set(now);
        match reply.answer {
            ForwardAnswer::Attached => self.is_attached.set(true),
            ForwardAnswer::Pong => self.release_arrived(),
            ForwardAnswer::Attention(nexus, attention) => return Ok(Some((nexus, attention))),
            answer if !answer.is_intact(&frame.payload) => return Err(LinkFailure::Damaged),
            answer => {
                let sent = self.sent.borrow_mut().remove(&frame.id);
                let Sent { pending, ticket, .. } = sent.ok_or(LinkFailure::UnknownCommand)?;
                if let Some(ticket) = ticket {
                    self.window.borrow_mut().answered(now, ticket);
                }
                self.unanswered.set(self.unanswered.get() - pending.action.size());
                let outcome = answer.decode(pending.action.encode().0, frame.payload);
                self.was_answered.set(true);
                pending.finish(outcome);
            }
        }
        Ok(None)
    }

    /// What was sent before an answered ping waits for the volume, not for the link, and must not hold up the rest.
    fn release_arrived(&self) {
        let Some(pinged) = self.pinged.take() else { return };
        for sent in self.sent.borrow_mut().values_mut().filter(|sent| sent.at < pinged) {
            if let Some(ticket) = sent.ticket.take() {
                self.window.borrow_mut().cancel(ticket);
            }
        }
    }

    /// False when the holder has outstanding commands and has sent nothing for too long.
    pub fn is_alive(&self, now: Instant) -> bool {
        if self.is_attached.get() && self.sent.borrow().is_empty() {
            self.quiet_since.set(now);
        }
        let quiet = now.saturating_since(self.quiet_since.get());
        if self.is_attached.get() && quiet >= PING_AFTER {
            self.pinged.set(self.pinged.get().or(Some(now)));
            self.gateway.links.send(self.link, 0, &ForwardRequest::Ping, Buf::default());
        }
        quiet < SILENCE_MAX
    }

    /// True when the holder's silence is a reason to contest its session.
    pub fn is_overdue(&self, now: Instant) -> bool {
        now.saturating_since(self.quiet_since.get()) >= OVERDUE_AFTER
    }

    /// Closes the link and returns the commands whose outcome is unknown.
    pub fn close(&self) -> BTreeMap<u64, Pending> {
        self.gateway.close(self.link);
        self.is_attached.set(false);
        self.sent.take().into_iter().map(|(id, sent)| (id, sent.pending)).collect()
    }
}
