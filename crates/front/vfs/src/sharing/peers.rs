//! The links between mounts. They are those of the block gateways, authenticated with the cluster key.

use super::Holder;
use super::message::{FileAnswer, FileRequest};
use crate::core::Core;
use cairn_env::Buf;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::since;
use cairn_stdx::planted;
use cairn_target::{Links, node_of};
use cairn_types::{Duration, Instant, Level};
use cairn_wire::{Frame, LinkId, NetEvent};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::{Semaphore, oneshot};

/// Requests in flight on one link. At 1 MiB each, they stay below the limit of its output buffer.
const WINDOW_MAX: usize = 12;
/// A holder refuses a change that took longer than this to arrive (S4).
const TRANSIT_MAX: Duration = Duration::from_secs(3);
/// A link takes no new requests after this long, so that the clocks of its ends cannot drift apart.
const LINK_AGE_MAX: Duration = Duration::from_secs(30);
/// The id of a request has a counter in these low bits, and above them the age of its link in milliseconds.
const COUNTER_BITS: u32 = 32;

/// Why a request has no answer.
pub(super) enum Lost {
    NotSent,
    Unknown,
}

/// A link to a holder.
struct Peer {
    link: LinkId,
    mount: u64,
    /// When the link came up, or until then when it was asked for.
    since: Cell<Instant>,
    /// Has no permits until the link is up.
    window: Semaphore,
    sent: RefCell<BTreeMap<u64, oneshot::Sender<Frame>>>,
}

pub(crate) struct Peers {
    pub links: Links,
    holders: RefCell<Vec<Rc<Peer>>>,
    /// When each link of a guest came up. Those of release 0.2 are missing, since they do not date their requests.
    guests: RefCell<BTreeMap<LinkId, Instant>>,
    last_id: Cell<u32>,
}

impl Core {
    /// The links of this mount. It begins to listen only when a file is first shared, and tries again after a failure.
    pub(super) async fn listen(self: &Rc<Self>) -> Option<Rc<Peers>> {
        let failed = |error: &std::io::Error| self.log.line(format_args!("cannot share open files: {error}"));
        let start = async || {
            let links = self.backend.listen(self.id).await?;
            let core = Rc::downgrade(self);
            links.on_event(move |event| core.upgrade().map_or((), |core| core.link_event(event)));
            Ok(Rc::new(Peers { links, holders: RefCell::default(), guests: RefCell::default(), last_id: Cell::new(0) }))
        };
        self.peers.get_or_try_init(start).await.inspect_err(failed).ok().cloned()
    }

    fn link_event(self: &Rc<Self>, event: NetEvent) {
        let (Some(peers), link) = (self.peers.get().cloned(), event.link()) else { return };
        let holder = peers.holders.borrow().iter().find(|peer| peer.link == link).cloned();
        match (event, holder) {
            (NetEvent::Frame { frame, .. }, None) if link.is_accepted() => self.serve_guest(peers, link, frame),
            (NetEvent::Frame { frame, .. }, Some(holder)) => {
                if let Some(waiter) = holder.sent.borrow_mut().remove(&frame.id) {
                    let _ = waiter.send(frame);
                }
            }
            (NetEvent::Up { peer, .. }, Some(holder)) if peer == node_of(holder.mount) => {
                holder.since.set(monotonic());
                holder.window.add_permits(WINDOW_MAX);
            }
            (_, Some(holder)) => peers.disconnect(holder.mount),
            (NetEvent::Up { level, .. }, None) if level > Level::SERVICES => {
                peers.guests.borrow_mut().insert(link, monotonic());
            }
            (_, None) => _ = peers.guests.borrow_mut().remove(&link),
        }
    }
}

impl Peers {
    fn connect(&self, holder: Holder) -> Rc<Peer> {
        let is_old = |peer: &Peer| since(peer.since.get()) > LINK_AGE_MAX;
        let is_spent = |peer: &mut Rc<Peer>| is_old(peer) && Rc::strong_count(peer) == 1;
        let spent: Vec<Rc<Peer>> = self.holders.borrow_mut().extract_if(.., is_spent).collect();
        spent.iter().for_each(|peer| self.links.close(peer.link));
        if let Some(peer) = self.holders.borrow().iter().find(|peer| peer.mount == holder.mount && !is_old(peer)) {
            return Rc::clone(peer);
        }
        let link = self.links.connect(holder.addr);
        let peer = Rc::new(Peer {
            link,
            mount: holder.mount,
            since: Cell::new(monotonic()),
            window: Semaphore::new(0),
            sent: RefCell::default(),
        });
        self.holders.borrow_mut().push(Rc::clone(&peer));
        peer
    }

    /// True for a request of a guest that may have lost its locks, or given the request up, since it sent it.
    pub(super) fn is_late(&self, link: LinkId, id: u64) -> bool {
        let limit = Duration::from_millis(id >> COUNTER_BITS) + TRANSIT_MAX;
        self.guests.borrow().get(&link).is_some_and(|up| since(*up) > limit) && !planted!("holder_serves_late_changes")
    }

    /// Closes the link to a holder. Its requests end without an answer.
    pub(super) fn disconnect(&self, mount: u64) {
        let closed: Vec<Rc<Peer>> = self.holders.borrow_mut().extract_if(.., |peer| peer.mount == mount).collect();
        for peer in closed {
            peer.window.close();
            peer.sent.borrow_mut().clear();
            self.links.close(peer.link);
        }
    }

    pub(super) async fn ask(&self, holder: Holder, request: FileRequest, data: Buf) -> Result<(FileAnswer, Buf), Lost> {
        let (peer, begun) = (self.connect(holder), monotonic());
        let _permit = peer.window.acquire().await.map_err(|_| Lost::NotSent)?;
        // The holder cannot see this wait, in which the writer may have lost its locks.
        if request.action.changes() && since(begun) > TRANSIT_MAX {
            return Err(Lost::NotSent);
        }
        self.last_id.set(self.last_id.get().wrapping_add(1));
        let age_ms = since(peer.since.get()).as_millis() as u64;
        let (id, (waiter, answer)) = (age_ms << COUNTER_BITS | u64::from(self.last_id.get()), oneshot::channel());
        peer.sent.borrow_mut().insert(id, waiter);
        self.links.send(peer.link, id, &request, data);
        let frame = answer.await.map_err(|_| Lost::Unknown)?;
        Ok((cairn_wire::decode("answer", &frame.prefix).map_err(|_| Lost::Unknown)?, frame.payload))
    }
}
