//! The link over which a gateway sends the commands of one volume to its holder.

use crate::Nexus;
use crate::gateway::Shared;
use crate::links::node_of;
use crate::message::{ForwardAnswer, ForwardReply, ForwardRequest, sealed};
use crate::pending::Pending;
use crate::reservations::Attention;
use crate::roles::HolderRecord;
use cairn_env::Buf;
use cairn_env_real::clock::monotonic;
use cairn_types::{Duration, Instant, VolumeId};
use cairn_wire::{Frame, LinkId, NetEvent};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Bytes of data in flight in both directions together. It keeps the link below the limit of its output buffer.
const WINDOW_MAX: usize = 16 << 20;
/// While it waits for an answer, a forwarder pings a holder that has been quiet for this long, and then gives it up.
const PING_AFTER: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(8);

pub(crate) struct Forwarder {
    gateway: Rc<Shared>,
    pub link: LinkId,
    holder: u64,
    attach: ForwardRequest,
    is_attached: Cell<bool>,
    sent: RefCell<BTreeMap<u64, Pending>>,
    window: Cell<usize>,
    /// When the holder was last heard, and its clock then.
    heard: Cell<(Instant, u64)>,
    /// When it was last heard or owed nothing.
    quiet_since: Cell<Instant>,
}

impl Forwarder {
    pub fn connect(gateway: Rc<Shared>, volume: VolumeId, holder: &HolderRecord, term: u64) -> Self {
        let (link, now) = (gateway.links.connect(holder.addr), monotonic());
        Self {
            attach: ForwardRequest::Attach { volume, term, gateway: gateway.id, generation: link.0 },
            gateway,
            link,
            holder: holder.gateway,
            is_attached: Cell::new(false),
            sent: RefCell::default(),
            window: Cell::new(0),
            heard: Cell::new((now, 0)),
            quiet_since: Cell::new(now),
        }
    }

    pub fn has_room(&self) -> bool {
        self.is_attached.get() && self.window.get() < WINDOW_MAX
    }

    pub fn send(&self, pending: Pending) {
        let ((action, payload), (heard, clock)) = (pending.action.encode(), self.heard.get());
        let sent_ns = clock.saturating_add(monotonic().saturating_since(heard).as_nanos() as u64);
        let (nexus, (payload, checksum)) = (Nexus::clone(&pending.nexus), sealed(&payload));
        assert!(self.is_attached.get(), "a command is forwarded before the holder has ended the earlier link");
        self.gateway.links.send(
            self.link,
            pending.id,
            &ForwardRequest::Run { nexus, sent_ns, action, checksum },
            payload,
        );
        self.window.set(self.window.get() + pending.action.size());
        self.sent.borrow_mut().insert(pending.id, pending);
    }

    /// Handles an event of the link, and returns news for an initiator, or why the link is of no more use.
    pub fn handle(&self, event: NetEvent) -> Result<Option<(Nexus, Attention)>, String> {
        match event {
            NetEvent::Up { peer, .. } if peer == node_of(self.holder) => {
                self.gateway.links.send(self.link, 0, &self.attach, Buf::default());
                Ok(None)
            }
            NetEvent::Up { .. } => Err("another process answers at its address".to_owned()),
            NetEvent::Down { reason, .. } => Err(reason.to_string()),
            NetEvent::Frame { frame, .. } => self.receive(frame),
        }
    }

    fn receive(&self, frame: Frame) -> Result<Option<(Nexus, Attention)>, String> {
        let reply: ForwardReply = cairn_wire::decode("reply", &frame.prefix).map_err(|error| error.to_string())?;
        let now = monotonic();
        self.heard.set((now, reply.now_ns));
        self.quiet_since.set(now);
        match reply.answer {
            ForwardAnswer::Attached => self.is_attached.set(true),
            ForwardAnswer::Pong => {}
            ForwardAnswer::Attention(nexus, attention) => return Ok(Some((nexus, attention))),
            answer if !answer.is_intact(&frame.payload) => return Err("its answer arrived damaged".to_owned()),
            answer => {
                let pending = self.sent.borrow_mut().remove(&frame.id).ok_or("it answered an unknown command")?;
                self.window.set(self.window.get() - pending.action.size());
                let outcome = answer.decode(pending.action.encode().0, frame.payload);
                pending.finish(outcome);
            }
        }
        Ok(None)
    }

    /// False when the holder has owed an answer for too long without a sign of life.
    pub fn is_alive(&self, now: Instant) -> bool {
        if self.is_attached.get() && self.sent.borrow().is_empty() {
            self.quiet_since.set(now);
        }
        let quiet = now.saturating_since(self.quiet_since.get());
        if self.is_attached.get() && quiet >= PING_AFTER {
            self.gateway.links.send(self.link, 0, &ForwardRequest::Ping, Buf::default());
        }
        quiet < SILENCE_MAX
    }

    /// Closes the link and returns the commands whose outcome is unknown.
    pub fn close(&self) -> BTreeMap<u64, Pending> {
        self.gateway.close(self.link);
        self.is_attached.set(false);
        self.sent.take()
    }
}
