//! Moves links within one host to rings in shared memory, where large payloads can be lent.

use super::{Link, Links};
use crate::clock;
use crate::reactor::State;
use crate::shared_memory::loans::Loan;
use crate::shared_memory::stream::{LocalStream, Negotiated, Quota, RING_LINKS_MAX};
use crate::socket::{self, ReadHalf, WriteHalf};
use cairn_wire::frame::{Frame, FrameKind};
use cairn_wire::{LinkError, LinkId, Process};
use std::cell::Cell;
use std::io;
use std::ops::ControlFlow;
use std::rc::Rc;

/// What the links of a reactor may have of rings. None with `CAIRN_LINKS=unix`.
pub(super) struct RingQuota(Option<Quota>);

impl Default for RingQuota {
    fn default() -> Self {
        Self(socket::allows_rings().then(|| Rc::new(Cell::new(RING_LINKS_MAX))))
    }
}

impl RingQuota {
    /// Makes a Unix socket ready for rings.
    pub(super) fn prepare(&self, halves: (ReadHalf, WriteHalf)) -> (ReadHalf, WriteHalf) {
        match halves {
            (ReadHalf::Unix(socket), _) => {
                let stream = Rc::new(LocalStream::new(socket, self.0.clone()));
                (ReadHalf::Local(Rc::clone(&stream)), WriteHalf::Local(stream))
            }
            other => other,
        }
    }
}

impl Links {
    pub(crate) fn ring_links(&self) -> usize {
        let sockets = self.table.values().filter_map(|entry| entry.socket.as_deref());
        sockets.filter(|socket| matches!(socket, WriteHalf::Local(stream) if stream.reads_ring())).count()
    }

    /// Room for a payload in memory that the peer of this link maps.
    pub(crate) fn take_loan(&self, link: LinkId, len: usize) -> Option<Loan> {
        self.table.get(&link)?.local_stream()?.take_loan(len)
    }
}

impl Link {
    fn local_stream(&self) -> Option<&LocalStream> {
        match self.socket.as_deref()? {
            WriteHalf::Local(stream) => Some(stream),
            _ => None,
        }
    }
}

/// Offers rings on a link that this side has opened, if it is time for that. The caller writes the link.
pub(super) fn offer_rings(link: LinkId, entry: &mut Link) -> io::Result<()> {
    match entry.socket.as_deref() {
        Some(WriteHalf::Local(stream)) if !link.is_accepted() => stream.offer_if_due(&mut entry.output),
        _ => Ok(()),
    }
}

/// Gives a frame the payload that the peer has lent right before it, if any.
#[inline]
pub(super) fn attach_loan(entry: &Link, frame: &mut Frame) -> Result<(), LinkError> {
    let Some(payload) = entry.local_stream().and_then(LocalStream::take_borrowed) else { return Ok(()) };
    if frame.kind != FrameKind::DataReply || !frame.payload.is_empty() {
        return Err("the peer lent a payload for a frame that takes none".into());
    }
    frame.payload = payload;
    Ok(())
}

/// Takes a frame of the handshake's kind on a link that is up. Breaks when the peer's frames go on in its ring.
pub(super) fn negotiate<P: Process>(
    state: &mut State<P>,
    link: LinkId,
    prefix: &[u8],
) -> Result<ControlFlow<()>, LinkError> {
    let lender = state.links.table.get(&link).filter(|entry| entry.may_lend).and_then(Link::local_stream);
    if lender.is_some_and(|stream| stream.borrow(prefix)) {
        return Ok(ControlFlow::Continue(()));
    }
    let negotiated = state.links.table.get_mut(&link).and_then(|entry| {
        let Some(WriteHalf::Local(stream)) = entry.socket.as_deref() else { return None };
        if !std::mem::replace(&mut entry.is_dirty, true) {
            state.links.dirty.push(link);
        }
        stream.negotiate(prefix, &mut entry.output)
    });
    match negotiated {
        None => return Err("the peer sent a handshake frame after the handshake".into()),
        Some(Negotiated::Switched) => return Ok(ControlFlow::Break(())),
        Some(Negotiated::Failed(error)) => log_fallback(state, &error),
        Some(Negotiated::Continue) => {}
    }
    Ok(ControlFlow::Continue(()))
}

pub(super) fn log_fallback<P: Process>(state: &mut State<P>, error: &io::Error) {
    if state.limiter.allows(clock::monotonic()) {
        state.log(&format!("a link on this host uses its socket instead of shared memory: {error}"));
    }
}
