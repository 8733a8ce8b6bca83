//! The byte stream of a link within one host: a Unix socket at first, and [`Rings`] once it carries data.
//!
//! The two sides agree through frames in the stream itself. Each direction moves to its ring right behind its `SWITCH`
//! frame, so no byte overtakes another. From then on the socket carries only doorbells, and its end tells that the
//! peer is gone.

use super::loans::{Loan, Loans, Place};
use super::{OwnRegion, PeerRegion, Rings, Wait, passing};
use crate::event_loop::{self, Watch};
use crate::socket;
use cairn_env::{Buf, Output};
use cairn_wire::frame::{FrameKind, write_frame};
use std::cell::{Cell, RefCell, RefMut};
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker, ready};
use tokio::io::ReadBuf;

/// Most links of one reactor that have rings.
pub const RING_LINKS_MAX: usize = 128;
/// The side that connected offers rings with this data request. A short command never gets that far.
pub const OFFER_AT_REQUEST: u64 = 32;

const VERSION: u8 = 2;
const OFFER: u8 = 1;
const DECLINE: u8 = 2;
const SWITCH: u8 = 3;
const LOAN: u8 = 4;

static RING_LINKS: AtomicU64 = AtomicU64::new(0);

/// The links of this process that receive through a ring.
pub fn ring_links() -> u64 {
    RING_LINKS.load(Ordering::Relaxed)
}

/// How many more links of a reactor may have rings.
pub type Quota = Rc<Cell<usize>>;

/// One unit of a [`Quota`].
struct Permit(Quota);

impl Permit {
    fn take(quota: &Quota) -> io::Result<Self> {
        let left = quota.get().checked_sub(1);
        quota.set(left.ok_or_else(|| io::Error::other(format!("{RING_LINKS_MAX} links have rings already")))?);
        Ok(Self(Rc::clone(quota)))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.set(self.0.get() + 1);
    }
}

#[derive(Default)]
enum Stage {
    Unasked,
    Offered(OwnRegion, Permit),
    Mapped {
        rings: Rings,
        loans: Loans,
        _permit: Permit,
    },
    /// The link stays on its socket.
    #[default]
    Declined,
}

/// What a frame of the negotiation has brought about.
pub enum Negotiated {
    /// Frames go on in the socket.
    Continue,
    /// The same, and this side cannot have rings.
    Failed(io::Error),
    /// The peer's frames go on in its ring. What the socket holds behind this frame are doorbells.
    Switched,
}

/// Both directions of a link. One task reads, and one at a time waits to write.
pub struct LocalStream {
    socket: Rc<Watch<UnixStream>>,
    /// None in a process that is not to use rings.
    quota: Option<Quota>,
    stage: RefCell<Stage>,
    fd_to_send: Cell<Option<OwnedFd>>,
    fd_received: Cell<Option<OwnedFd>>,
    /// Output up to the end of this side's `SWITCH`, once that is queued.
    socket_bytes_left: Cell<Option<usize>>,
    reads_ring: Cell<bool>,
    has_socket_ended: Cell<bool>,
    /// The reactor's poller watches the peer's ring, so the reader asks for no doorbell.
    is_polled: Cell<bool>,
    reader: Cell<Option<Waker>>,
    writer: RefCell<Option<Waker>>,
    /// Data requests, in either direction.
    requests: Cell<u64>,
    /// The payload of the next frame, which the peer has lent.
    borrowed: Cell<Option<Buf>>,
}

fn put(output: &mut Output, step: u8) {
    output.gather(|bytes| write_frame(bytes, FrameKind::Auth, 0, &[step, VERSION]));
}

impl LocalStream {
    pub fn new(socket: Rc<Watch<UnixStream>>, quota: Option<Quota>) -> Self {
        Self {
            socket,
            quota,
            stage: RefCell::new(Stage::Unasked),
            fd_to_send: Cell::new(None),
            fd_received: Cell::new(None),
            socket_bytes_left: Cell::new(None),
            reads_ring: Cell::new(false),
            has_socket_ended: Cell::new(false),
            is_polled: Cell::new(false),
            reader: Cell::new(None),
            writer: RefCell::new(None),
            requests: Cell::new(0),
            borrowed: Cell::new(None),
        }
    }

    /// Queues an offer if it is time for one.
    ///
    /// # Errors
    /// Once, if this side cannot have rings. The link stays on its socket.
    pub fn offer_if_due(&self, output: &mut Output) -> io::Result<()> {
        let stage = &mut *self.stage.borrow_mut();
        if let (Stage::Unasked, Some(quota), OFFER_AT_REQUEST..) = (&stage, &self.quota, self.requests.get()) {
            *stage = Stage::Declined;
            let permit = Permit::take(quota)?;
            *stage = Stage::Offered(self.offer(output)?, permit);
        }
        Ok(())
    }

    /// Takes the prefix of a frame of the negotiation, and queues the answer. None if the frame has no place here.
    pub fn negotiate(&self, prefix: &[u8], output: &mut Output) -> Option<Negotiated> {
        let has_switched = self.socket_bytes_left.get().is_some();
        match (prefix, self.stage.take()) {
            ([OFFER, version, ..], stage @ (Stage::Unasked | Stage::Offered(..))) => {
                let fd = self.fd_received.take();
                let Some(quota) = self.quota.as_ref().filter(|_| *version == VERSION) else {
                    put(output, DECLINE);
                    return Some(Negotiated::Continue);
                };
                match self.accept(stage, quota, fd, output) {
                    Ok(stage) => *self.stage.borrow_mut() = stage,
                    Err(error) => {
                        put(output, DECLINE);
                        return Some(Negotiated::Failed(error));
                    }
                }
                Some(Negotiated::Continue)
            }
            ([DECLINE, ..], Stage::Offered(..) | Stage::Mapped { .. }) if !has_switched => Some(Negotiated::Continue),
            ([SWITCH, VERSION], stage @ Stage::Mapped { .. }) if !self.reads_ring.get() => {
                *self.stage.borrow_mut() = stage;
                if !has_switched {
                    self.switch(output);
                }
                self.reads_ring.set(true);
                RING_LINKS.fetch_add(1, Ordering::Relaxed);
                // The peer could not ring for the room that it has made so far.
                self.wake_writer();
                Some(Negotiated::Switched)
            }
            (_, stage) => {
                *self.stage.borrow_mut() = stage;
                None
            }
        }
    }

    /// Maps the peer's region. The answer is an offer of this side, or the switch if it has made that already.
    fn accept(&self, stage: Stage, quota: &Quota, fd: Option<OwnedFd>, output: &mut Output) -> io::Result<Stage> {
        let map = || PeerRegion::map(fd.ok_or_else(|| io::Error::other("the peer's memfd has not arrived"))?);
        let (permit, peer, own) = match stage {
            Stage::Offered(own, permit) => (permit, map().inspect(|_| self.switch(output))?, own),
            _ => (Permit::take(quota)?, map()?, self.offer(output)?),
        };
        Ok(Stage::Mapped { loans: Loans::new(&own, &peer), rings: Rings::new(own, peer), _permit: permit })
    }

    fn offer(&self, output: &mut Output) -> io::Result<OwnRegion> {
        let (own, fd) = OwnRegion::create()?;
        self.fd_to_send.set(Some(fd));
        put(output, OFFER);
        Ok(own)
    }

    fn switch(&self, output: &mut Output) {
        put(output, SWITCH);
        self.socket_bytes_left.set(Some(output.len()));
    }
}

/// Payloads by reference.
impl LocalStream {
    /// Room for a payload of `len` bytes, in memory that the peer maps.
    pub fn take_loan(&self, len: usize) -> Option<Loan> {
        self.loans().filter(|_| self.reads_ring.get())?.take(len)
    }

    /// If `payload` is in a loan of this link, queues its place. The caller then sends its frame without it.
    pub fn lend(&self, payload: &[Buf], output: &mut Output) -> bool {
        let Some(Place { unit, len, number }) = self.loans().and_then(|mut loans| loans.lend(payload)) else {
            return false;
        };
        let prefix = [[LOAN, VERSION, unit, 0], len.to_le_bytes(), number.to_le_bytes()];
        output.gather(|bytes| write_frame(bytes, FrameKind::Auth, 0, prefix.as_flattened()));
        true
    }

    /// Takes the prefix of a frame that names a loan. False for any other, and for a loan that cannot be used.
    pub fn borrow(&self, prefix: &[u8]) -> bool {
        let (&[[LOAN, VERSION, unit, 0], len, number], []) = prefix.as_chunks() else { return false };
        let place = Place { unit, len: u32::from_le_bytes(len), number: u32::from_le_bytes(number) };
        let payload = self.loans().filter(|_| self.reads_ring.get()).and_then(|loans| loans.borrow(place));
        payload.is_some() && self.borrowed.replace(payload).is_none()
    }

    /// The payload that the peer has lent for this frame.
    pub fn take_borrowed(&self) -> Option<Buf> {
        self.borrowed.take()
    }

    fn loans(&self) -> Option<RefMut<'_, Loans>> {
        let loans = RefMut::filter_map(self.stage.borrow_mut(), |stage| match stage {
            Stage::Mapped { loans, .. } => Some(loans),
            _ => None,
        });
        loans.ok()
    }
}

impl LocalStream {
    pub fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let out = buffer.initialize_unfilled();
        let polled = if self.reads_ring.get() { self.poll_ring(cx, out) } else { self.poll_socket(cx, out) };
        polled.map_ok(|count| buffer.advance(count))
    }

    pub fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match (self.socket_bytes_left.get(), slices) {
            (None, _) | (_, []) => self.send(slices),
            (Some(0), _) => self.write_ring(slices),
            (Some(left), [first, ..]) => {
                let count = self.send(&[IoSlice::new(&first[..first.len().min(left)])])?;
                self.socket_bytes_left.set(Some(left - count));
                Ok(count)
            }
        }
    }

    /// Waits until a write may take something again.
    pub async fn writable(&self) -> io::Result<()> {
        if !self.writes_ring() {
            return socket::unix_writable(&self.socket).await;
        }
        if self.rings().is_ready(Wait::Room) || !self.rings().ask_for_doorbell(Wait::Room) {
            // A peer that always makes a little room must not keep this thread from its other tasks.
            event_loop::yield_now().await;
            return Ok(());
        }
        let mut has_waited = false;
        poll_fn(|cx| {
            if std::mem::replace(&mut has_waited, true) {
                return Poll::Ready(Ok(()));
            }
            self.writer.replace(Some(cx.waker().clone()));
            Poll::Pending
        })
        .await
    }

    pub fn shutdown(&self) -> io::Result<()> {
        self.socket.get_ref().shutdown(std::net::Shutdown::Write)
    }

    pub fn reads_ring(&self) -> bool {
        self.reads_ring.get()
    }

    fn writes_ring(&self) -> bool {
        self.socket_bytes_left.get() == Some(0)
    }

    fn rings(&self) -> RefMut<'_, Rings> {
        RefMut::map(self.stage.borrow_mut(), |stage| match stage {
            Stage::Mapped { rings, .. } => rings,
            _ => unreachable!("a stream keeps its rings from its switch on"),
        })
    }

    fn send(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if let Some(fd) = self.fd_to_send.take() {
            match passing::send(self.socket.get_ref(), slices, Some(fd.as_fd())) {
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    self.fd_to_send.set(Some(fd));
                    return Err(error);
                }
                // The kernel may refuse only the descriptor. The peer then declines the offer.
                Err(_) => {}
                sent => return sent,
            }
        }
        passing::send(self.socket.get_ref(), slices, None)
    }

    fn poll_socket(&self, cx: &mut Context<'_>, out: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            let readiness = ready!(self.socket.poll_ready(cx))?;
            match passing::receive(self.socket.get_ref(), out) {
                Ok(passing::Received { count, fd, was_cut_short }) => {
                    if 0 < count && count < out.len() && !was_cut_short {
                        readiness.clear();
                    }
                    if fd.is_some() {
                        self.fd_received.set(fd);
                    }
                    return Poll::Ready(Ok(count));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => readiness.clear(),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    fn write_ring(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let rings = &mut *self.rings();
        let count = rings.write(slices).map_err(io::Error::other)?;
        if count == 0 {
            return Err(ErrorKind::WouldBlock.into());
        }
        self.ring_doorbell(rings, Wait::Data)?;
        Ok(count)
    }

    /// Ready with zero once the socket has ended and the ring is empty.
    fn poll_ring(&self, cx: &mut Context<'_>, out: &mut [u8]) -> Poll<io::Result<usize>> {
        let rings = &mut *self.rings();
        loop {
            if rings.is_ready(Wait::Data) {
                let count = rings.read(out).map_err(io::Error::other)?;
                self.ring_doorbell(rings, Wait::Room)?;
                // Doorbells are not read for as long as data keeps coming.
                if self.writer.borrow().is_some() && rings.is_ready(Wait::Room) {
                    self.wake_writer();
                }
                return Poll::Ready(Ok(count));
            }
            if self.has_socket_ended.get() {
                return Poll::Ready(Ok(0));
            }
            if self.poll_doorbells(cx, rings)?.is_pending()
                && (self.is_polled.get() || rings.ask_for_doorbell(Wait::Data))
            {
                self.reader.set(Some(cx.waker().clone()));
                return Poll::Pending;
            }
        }
    }

    fn poll_doorbells(&self, cx: &mut Context<'_>, rings: &mut Rings) -> Poll<io::Result<()>> {
        let readiness = ready!(self.socket.poll_ready(cx))?;
        let mut doorbells = [0; 64];
        match (&mut self.socket.get_ref()).read(&mut doorbells) {
            Ok(0) => self.has_socket_ended.set(true),
            Ok(count) => {
                if count < doorbells.len() {
                    readiness.clear();
                }
                rings.count_doorbells(count).map_err(io::Error::other)?;
                self.wake_writer();
            }
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock => readiness.clear(),
                ErrorKind::Interrupted => {}
                // The peer has left with doorbells unread.
                ErrorKind::ConnectionReset => self.has_socket_ended.set(true),
                _ => return Poll::Ready(Err(error)),
            },
        }
        Poll::Ready(Ok(()))
    }

    fn ring_doorbell(&self, rings: &mut Rings, wait: Wait) -> io::Result<()> {
        // Before the end of this side's `SWITCH`, the byte would land among its frames.
        if !self.writes_ring() || !rings.owes_doorbell(wait) {
            return Ok(());
        }
        loop {
            let Err(error) = self.send(&[IoSlice::new(&[0])]) else { return Ok(()) };
            match error.kind() {
                ErrorKind::Interrupted => {}
                // A full socket has doorbells enough, and the reader reports a peer that is gone.
                ErrorKind::WouldBlock | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => return Ok(()),
                _ => return Err(error),
            }
        }
    }

    fn wake_writer(&self) {
        self.writer.take().into_iter().for_each(Waker::wake);
    }
}

/// What the poller needs.
impl LocalStream {
    /// Counts a data request in either direction.
    pub fn count_request(&self) {
        self.requests.set(self.requests.get() + 1);
    }

    /// The caller watches the ring with [`LocalStream::poll`] until [`LocalStream::end_polling`]. False if it does
    /// so already.
    pub fn begin_polling(&self) -> bool {
        self.rings().cancel_doorbell(Wait::Data);
        !self.is_polled.replace(true)
    }

    /// Wakes the reader if the ring has something for it.
    pub fn poll(&self) {
        if self.rings().is_ready(Wait::Data) {
            self.reader.take().into_iter().for_each(Waker::wake);
        }
    }

    pub fn end_polling(&self) {
        self.is_polled.set(false);
        if !self.rings().ask_for_doorbell(Wait::Data) {
            self.poll();
        }
    }
}

impl Drop for LocalStream {
    fn drop(&mut self) {
        RING_LINKS.fetch_sub(self.reads_ring.get().into(), Ordering::Relaxed);
    }
}
