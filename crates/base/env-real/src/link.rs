//! Links: sockets between processes, from handshake to end.
//!
//! Each link has one task that reads; writing happens in the turn, straight to the socket. Only when a socket is full,
//! or the link has had its time, does a second task write the rest. A link has one entry in [`Links`] from its
//! [`Connect`](cairn_wire::NetEffect) (or, if accepted, from its `Up`) until it ends, and whoever removes the entry
//! ends its tasks: so nothing happens on a link after its `Down`, and nothing at all after a `Close`. Until the turn
//! that carries a `Close` out, [`Closing`] keeps from the process what still comes. A busy client lets other
//! threads drive its sockets ([`offload`]).

mod admission;
mod handshake;
mod local;
mod networks;
mod offload;
mod receive;

pub(crate) use offload::{offloaded_frames, offloaded_links};

use crate::cutter::Cutter;
use crate::networks::{KeeperTask, accept_spare, first_success, is_spare};
use crate::polling::Poller;
use crate::reactor::{Identity, Inner, State};
use crate::socket::{self, Listener, ReadHalf, Socket, WriteHalf};
use crate::trust::{Admission, Trust};
use crate::{clock, event_loop};
use cairn_env::{Bufs, Output};
use cairn_stdx::FixedMap;
use cairn_types::NodeId;
use cairn_wire::auth::{AuthError, Peer};
use cairn_wire::flow::Transfer;
use cairn_wire::frame::{FRAME_PAYLOAD_MAX, FRAME_PREFIX_MAX, Frame, FrameKind, write_frame_head};
use cairn_wire::pass::HostKey;
use cairn_wire::{Event, LinkError, LinkId, NetEffect, NetEvent, Now, Process};
use futures::future::AbortHandle;
use handshake::{HANDSHAKE_BUFFER, LocalNode, Shaker};
use std::cell::RefMut;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// Bytes one link may read before the others have their turn.
const READ_BUDGET: usize = 1 << 20;
/// A receive counts as at least this many bytes, so a peer that always has a few more does not keep the thread either.
const RECEIVE_COST_MIN: usize = 8 << 10;
/// How long one link may write before the others and the timers have their turn. A sender that encrypts more slowly
/// than its peer reads never finds the socket full.
const WRITE_TIME: cairn_types::Duration = cairn_types::Duration::from_millis(2);
/// Links that are accepted in one round of the runtime. Hundreds of handshakes at once would hold up timers and frames.
const ACCEPTS_AT_ONCE: u64 = 8;
/// After an accept that failed for want of descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Slices given to one system call.
const SLICES_MAX: usize = 64;
/// Enough for a single request, whose send need not prepare all the others.
const SLICES_FEW: usize = 4;
/// Pieces of a payload up to this size are copied: a slice of their own would cost more.
const COPIED_MAX: usize = 2 << 10;

#[derive(Default)]
struct Link {
    /// `None` until the connection is established.
    socket: Option<Rc<WriteHalf>>,
    /// Why the peer was let in; none while connecting.
    admission: Option<Admission>,
    /// The peer is a chunk server that this side has called, so it may lend payloads.
    may_lend: bool,
    output: Output,
    is_dirty: bool,
    reader: Option<AbortHandle>,
    /// Writes what a turn has left; while it does the turn leaves the link alone.
    writer: Option<AbortHandle>,
    traffic: offload::Traffic,
    /// Set while a link thread drives the socket. It then has the output, and there is no writer.
    offloaded: Option<offload::Offloaded>,
    keeper: Option<KeeperTask>,
}

impl Link {
    fn end(&mut self) {
        self.keeper = None;
        self.reader.take().inspect(AbortHandle::abort);
        self.writer.take().inspect(AbortHandle::abort);
    }

    /// Counts a frame that was queued or received.
    fn count_frame(&mut self, kind: FrameKind, poller: &mut Poller, offload: Option<&mut offload::Offload>) {
        match self.socket.as_deref() {
            Some(WriteHalf::Local(stream)) => poller.note_frame(kind, Some(stream)),
            Some(_) => {
                poller.note_frame(kind, None);
                if let Some(offload) = offload {
                    offload.count_load(&mut self.traffic, kind);
                }
            }
            None => {}
        }
    }

    fn unsent_size(&self) -> usize {
        self.offloaded.as_ref().map_or(self.output.len(), offload::Offloaded::unsent_size)
    }

    /// Writes until the socket is full, or `size_max` bytes are left at most. A failure shows again in the next write.
    fn flush_to(&mut self, size_max: usize) {
        match (&self.socket, &self.offloaded) {
            (Some(socket), Some(offloaded)) => offloaded.flush_to(socket, size_max),
            (Some(socket), None) => drop(flush(socket, &mut self.output, |left| left.len() <= size_max)),
            (None, _) => {}
        }
    }
}

/// All links of a reactor.
#[derive(Default)]
pub(crate) struct Links {
    table: FixedMap<LinkId, Link>,
    dirty: Vec<LinkId>,
    accepted: u64,
    ring_quota: local::RingQuota,
    /// None for a reactor without link threads.
    offload: Option<offload::Offload>,
    pub(crate) poller: Poller,
}

#[derive(Debug, PartialEq)]
enum Flush {
    Done,
    Full,
    /// The socket may take more.
    Paused,
    Failed(LinkError),
}

/// Writes for about [`WRITE_TIME`] at most. One write needs no look at the clock.
fn flush_briefly(socket: &WriteHalf, output: &mut Output) -> Flush {
    let mut begun = None;
    flush(socket, output, |_| {
        let now = clock::monotonic();
        now.saturating_since(*begun.get_or_insert(now)) > WRITE_TIME
    })
}

/// Writes until nothing is left, the socket is full, or `pauses` says so between two writes.
fn flush(socket: &WriteHalf, output: &mut Output, mut pauses: impl FnMut(&Output) -> bool) -> Flush {
    let mut is_first = true;
    while !output.is_empty() {
        if !std::mem::take(&mut is_first) && pauses(output) {
            return Flush::Paused;
        }
        let written = if output.segment_count() <= SLICES_FEW {
            write_front::<SLICES_FEW>(socket, output)
        } else {
            write_front::<SLICES_MAX>(socket, output)
        };
        match written {
            Ok(0) => return Flush::Failed("send: the socket accepted no data".into()),
            Ok(sent) => output.advance(sent),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Flush::Full,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Flush::Failed(format!("send: {error}").into()),
        }
    }
    match socket.try_flush() {
        Ok(()) => Flush::Done,
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Flush::Full,
        Err(error) => Flush::Failed(format!("send: {error}").into()),
    }
}

fn write_front<const SLICES: usize>(socket: &WriteHalf, output: &Output) -> io::Result<usize> {
    let mut slices = [IoSlice::new(&[]); SLICES];
    let count = output.slices(&mut slices);
    socket.try_write_vectored(&slices[..count])
}

/// Waits until it is worth going on with a flush that has `stopped`.
async fn wait_to_write(socket: &WriteHalf, stopped: &Flush) {
    if *stopped == Flush::Paused {
        event_loop::yield_now().await;
    } else if socket.writable().await.is_err() {
        // An error of the link shows itself in the write that follows; a descriptor that is missing comes back.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

impl Links {
    /// Queues a frame; false when the link is not up.
    pub(crate) fn send(&mut self, link: LinkId, kind: FrameKind, id: u64, prefix: &[u8], mut payload: Bufs) -> bool {
        let Some(entry) = self.table.get_mut(&link) else { return false };
        let Some(socket) = &entry.socket else { return false };
        match (&**socket, &payload[..]) {
            (_, []) => {}
            (WriteHalf::Local(stream), pieces) if kind == FrameKind::DataReply => {
                if stream.lend(pieces, &mut entry.output) {
                    payload.clear();
                }
            }
            _ => socket.claim(&mut payload),
        }
        let payload_len = payload.iter().map(|buf| buf.len()).sum();
        let write = |output: &mut Output| {
            output.gather(|bytes| write_frame_head(bytes, kind, id, prefix, payload_len));
            payload.into_iter().for_each(|buf| output.put_buf(buf, COPIED_MAX));
        };
        match &entry.offloaded {
            Some(offloaded) => offloaded.append(write),
            None => write(&mut entry.output),
        }
        if !std::mem::replace(&mut entry.is_dirty, true) {
            self.dirty.push(link);
        }
        entry.count_frame(kind, &mut self.poller, self.offload.as_mut());
        true
    }

    /// The counters of a TCP link.
    pub(crate) fn transfer(&self, link: LinkId) -> Option<Transfer> {
        let entry = self.table.get(&link)?;
        let transfer = match entry.socket.as_deref()? {
            WriteHalf::Tcp(half) => half.transfer(),
            WriteHalf::Tls(half) => half.socket.transfer(),
            WriteHalf::Unix(_) | WriteHalf::Local(_) => None,
        }?;
        Some(Transfer { unacknowledged: transfer.unacknowledged + entry.unsent_size() as u64, ..transfer })
    }

    /// Ends a link without a word; what was sent before is written if the socket takes it.
    pub(crate) fn close(&mut self, link: LinkId) {
        if let Some(mut entry) = self.table.remove(&link) {
            entry.end();
            entry.flush_to(0);
        }
    }

    pub(crate) fn close_all(&mut self) {
        let links: BTreeSet<LinkId> = self.table.keys().copied().collect();
        links.into_iter().for_each(|link| self.close(link));
    }

    fn next_accepted(&mut self) -> LinkId {
        self.accepted += 1;
        LinkId(LinkId::ACCEPTED | self.accepted)
    }

    fn insert(&mut self, link: LinkId, socket: Option<Rc<WriteHalf>>, reader: Option<AbortHandle>) {
        let entry = Link { socket, reader, ..Link::default() };
        let before = self.table.insert(link, entry);
        assert!(before.is_none(), "{link:?} was used twice");
    }
}

/// Links that the process has asked to close since effects were last carried out.
#[derive(Default)]
pub(crate) struct Closing {
    links: BTreeSet<LinkId>,
    /// How many effects were looked at.
    seen: usize,
}

impl Closing {
    /// True when one of the effects that wait closes `link`. Each is looked at once.
    pub(crate) fn has(&mut self, link: LinkId, waiting: &[NetEffect]) -> bool {
        for effect in waiting.get(self.seen..).unwrap_or_default() {
            if let NetEffect::Close { link } = effect {
                self.links.insert(*link);
            }
        }
        self.seen = waiting.len();
        !self.links.is_empty() && self.links.contains(&link)
    }

    /// The effects are being carried out.
    pub(crate) fn clear(&mut self) {
        self.seen = 0;
        if !self.links.is_empty() {
            self.links.clear();
        }
    }
}

/// Accepted sockets whose peers have not proven themselves, the oldest first, with the tasks that wait for them.
pub(crate) type Handshakes = BTreeMap<u64, tokio::task::AbortHandle>;

/// Keeps a handshake among the [`Handshakes`] until it ends.
struct Handshaking<P: Process>(Rc<Inner<P>>, u64);

impl<P: Process> Drop for Handshaking<P> {
    fn drop(&mut self) {
        self.0.handshakes.borrow_mut().remove(&self.1);
    }
}

impl<P: Process + 'static> LocalNode for Inner<P> {
    fn identity(&self) -> RefMut<'_, Identity> {
        RefMut::map(self.state(), |state| &mut state.identity)
    }

    fn trust(&self) -> &Trust {
        &self.trust
    }

    fn checks_rights(&self) -> bool {
        self.state().options.checks_rights
    }
}

async fn within<T>(
    limit: Duration,
    what: &str,
    work: impl Future<Output = Result<T, LinkError>>,
) -> Result<T, LinkError> {
    tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err(format!("{what} took longer than {limit:?}").into()))
}

impl<P: Process + 'static> Inner<P> {
    /// Accepts links for ever.
    pub(crate) async fn accept_links(self: Rc<Self>, listener: Listener) {
        loop {
            let (socket, peer) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.log_limited(&format!("accept a link: {error}"));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            // A handshake takes two round trips: who has waited longest is the least likely to mean it.
            if self.handshakes.borrow().len() >= self.state().options.unauthenticated_max {
                self.log_limited("too many unfinished handshakes; closing the oldest");
                let oldest = self.handshakes.borrow_mut().pop_first();
                oldest.inspect(|(_, task)| task.abort());
            }
            let number = self.next_handshake.get();
            self.next_handshake.set(number + 1);
            let inner = Rc::clone(&self);
            let counted = Handshaking(Rc::clone(&self), number);
            let task = crate::spawn_local(async move {
                if let Err(reason) = inner.accept_link(socket, counted).await {
                    inner.log_limited(&format!("link from {peer} refused: {reason}"));
                }
            });
            self.handshakes.borrow_mut().insert(number, task.abort_handle());
            let count = self.handshakes.borrow().len();
            let count_max = self.state().options.unauthenticated_max;
            assert!(count <= count_max.max(1), "{count} handshakes are unfinished");
            if (number + 1).is_multiple_of(ACCEPTS_AT_ONCE) {
                tokio::task::yield_now().await;
            }
        }
    }

    async fn accept_link(self: &Rc<Self>, socket: Socket, counted: Handshaking<P>) -> Result<(), LinkError> {
        let limit = self.state().options.handshake_deadline;
        let handshake = async {
            let socket = match socket {
                Socket::Tcp(socket) if is_spare(&socket).await => {
                    accept_spare(socket).await.map_err(|error| format!("spare connection: {error}"))?;
                    return Ok(None);
                }
                other => other,
            };
            let mut shaker = Shaker::accepted(socket, &self.trust).await?;
            match shaker.respond(&**self).await {
                // Somebody only looked whether this port is open, as `cs create` does: not worth a line.
                Err(_) if shaker.knocked => Ok(None),
                answered => Ok(Some((answered?, shaker))),
            }
        };
        let handshake = async {
            let outcome = crate::panics::isolate_future("a handshake", Box::pin(handshake).as_mut()).await;
            outcome.unwrap_or_else(|| Err("the handshake has panicked".into()))
        };
        let Some((peer, shaker)) = within(limit, "the handshake", Box::pin(handshake)).await? else { return Ok(()) };
        self.check_admission(&shaker)?;
        drop(counted);
        let link = {
            let state = &mut *self.state();
            if state.is_stopped() {
                return Ok(());
            }
            let link = state.links.next_accepted();
            state.links.insert(link, None, None);
            link
        };
        self.link_up(link, peer, shaker);
        Ok(())
    }

    pub(crate) fn connect(self: &Rc<Self>, state: &mut State<P>, link: LinkId, addr: SocketAddr) {
        assert!(!link.is_accepted(), "{link:?} of a connect has the bit of accepted links");
        let inner = Rc::clone(self);
        let connect_limit = state.options.connect_deadline;
        let shake_limit = state.options.handshake_deadline;
        let task = event_loop::spawn_abortable(async move {
            let attempt = async |with_tls: bool| {
                let connecting =
                    async { Ok(socket::connect(addr).await.map_err(|error| format!("connect: {error}"))?) };
                let socket = within(connect_limit, "connecting", connecting).await?;
                let handshake = async {
                    let mut shaker = Shaker::connected(socket, &inner.trust, with_tls).await?;
                    let peer = shaker.initiate(&*inner).await?;
                    shaker.end = inner.dialer_of(addr, &peer);
                    inner.check_admission(&shaker).map(|()| (peer, shaker))
                };
                within(shake_limit, "the handshake", Box::pin(handshake)).await
            };
            let delay = networks::second_attempt_after(addr);
            let mut outcome = first_success(delay, async || attempt(inner.trust.roster().tls).await).await;
            if outcome.as_ref().is_err_and(|error| *error == LinkError::Auth(admission::tls_required())) {
                outcome = attempt(true).await;
            }
            match outcome {
                Ok((peer, shaker)) => inner.link_up(link, peer, shaker),
                Err(reason) => inner.link_down(link, reason),
            }
        });
        state.links.insert(link, None, Some(task));
    }

    /// The roster may have changed during the handshake.
    fn check_admission(&self, shaker: &Shaker) -> Result<(), LinkError> {
        match &shaker.admission {
            admission if self.trust.still_admits(admission) => Ok(()),
            Admission::Plain => Err(admission::tls_required().into()),
            _ => Err(AuthError::Password.into()),
        }
    }

    /// Steps `Up` and starts reading, unless the process has closed the link meanwhile.
    fn link_up(self: &Rc<Self>, link: LinkId, peer: Peer, shaker: Shaker) {
        let keeper = shaker.start_keeper(&self.trust);
        let Shaker { read, write, mut cutter, admission, .. } = shaker;
        cutter.set_authenticated();
        let state = &mut *self.state();
        let Some(entry) = state.links.table.get_mut(&link) else { return };
        let (read, write) = state.links.ring_quota.prepare((read, write));
        let inner = Rc::clone(self);
        let reader = event_loop::spawn_abortable(async move {
            let Err(reason) = inner.read_link(link, read, cutter).await;
            inner.link_down(link, reason);
        });
        entry.keeper = keeper;
        entry.may_lend = !link.is_accepted() && matches!(peer.node, NodeId::Cs(_));
        entry.socket = Some(Rc::new(write));
        let limited_key = match &admission {
            Admission::Limited(key, _) => Some(HostKey::parse(key).expect("a fingerprint has 64 digits")),
            _ => None,
        };
        entry.admission = Some(admission);
        entry.reader = Some(reader);
        state.step(clock::now(), Event::Net(NetEvent::Up { link, peer: peer.node, level: peer.level }));
        if let Some(key) = limited_key {
            state.step(clock::now(), Event::Net(key.announce(link)));
        }
        self.schedule_turn();
    }

    /// Ends a link and tells the process, unless it has closed the link itself.
    fn link_down(self: &Rc<Self>, link: LinkId, reason: LinkError) {
        let state = &mut *self.state();
        if let Some(mut entry) = state.links.table.remove(&link) {
            entry.end();
            state.step(clock::now(), Event::Net(NetEvent::Down { link, reason }));
            self.schedule_turn();
        }
    }

    /// Steps the frames of a link until it fails.
    async fn read_link(&self, link: LinkId, mut read: ReadHalf, mut cutter: Cutter) -> Result<!, LinkError> {
        self.step_kept(link, &mut cutter)?;
        loop {
            poll_fn(|cx| self.poll_link(cx, link, &mut read, &mut cutter)).await?;
            if self.state().links.wants_thread(link) {
                read = self.offload(link, read, &mut cutter).await?;
            } else {
                // A task that only wakes itself runs dozens of times before timers and sockets are looked at.
                event_loop::yield_now().await;
            }
        }
    }

    /// Steps the frames that came right behind the handshake.
    fn step_kept(&self, link: LinkId, cutter: &mut Cutter) -> Result<(), LinkError> {
        let mut kept = [0u8; HANDSHAKE_BUFFER];
        let held = cutter.restore(&mut kept);
        self.schedule_turn();
        let state = &mut *self.state();
        let now = clock::now();
        receive::cut(cutter, &kept[..held], |frame| step_frame(state, now, link, frame))
    }

    /// Reads what the socket holds and steps the process with each frame. Ready with a reason when the link has ended,
    /// and without one when it has used up its budget or is to move to a thread.
    fn poll_link(
        &self,
        cx: &mut Context<'_>,
        link: LinkId,
        read: &mut ReadHalf,
        cutter: &mut Cutter,
    ) -> Poll<Result<(), LinkError>> {
        let state = &mut *self.state();
        let mut now = None;
        let mut budget = if state.links.wants_thread(link) { 0 } else { READ_BUDGET };
        while budget > 0 {
            // Taken out so that the process can be stepped while its frames are cut.
            let mut scratch = std::mem::take(&mut state.scratch);
            let step = |frame| step_frame(state, *now.get_or_insert_with(clock::now), link, frame);
            let received = receive::poll_frames(cx, read, cutter, &mut scratch, step);
            state.scratch = scratch;
            budget = budget.saturating_sub(ready!(received)?.max(RECEIVE_COST_MIN));
            self.schedule_turn();
        }
        Poll::Ready(Ok(()))
    }

    /// A frame beyond the limits fails its link, because a peer can choose the size of some replies.
    pub(crate) fn send_frame(
        &self,
        state: &mut State<P>,
        link: LinkId,
        kind: FrameKind,
        id: u64,
        prefix: &[u8],
        payload: Bufs,
    ) {
        let payload_size: usize = payload.iter().map(|buf| buf.len()).sum();
        if prefix.len() > FRAME_PREFIX_MAX || payload_size > FRAME_PAYLOAD_MAX {
            let reason = format!("a {kind:?} frame of {} bytes is too large to send", prefix.len() + payload_size);
            if state.limiter.allows(clock::monotonic()) {
                state.log(&reason);
            }
            return self.fail_link(state, link, reason.into());
        }
        state.stats.frames_out += u64::from(state.links.send(link, kind, id, prefix, payload));
    }

    /// Writes every link that has output.
    pub(crate) fn flush_links(self: &Rc<Self>, state: &mut State<P>) {
        let mut dirty = std::mem::take(&mut state.links.dirty);
        for link in dirty.drain(..) {
            let Some(entry) = state.links.table.get_mut(&link) else { continue };
            entry.is_dirty = false;
            let offered = local::offer_rings(link, entry);
            let flushed = match (&entry.offloaded, &entry.socket, &entry.writer) {
                (Some(offloaded), ..) => {
                    offloaded.wake();
                    None
                }
                (None, Some(socket), None) => Some(flush_briefly(socket, &mut entry.output)),
                (None, ..) => None,
            };
            match flushed {
                Some(Flush::Done) => {}
                Some(Flush::Failed(reason)) => self.fail_link(state, link, reason),
                Some(stopped) => {
                    let socket = entry.socket.clone().expect("it was just written");
                    entry.writer = Some(event_loop::spawn_abortable(Rc::clone(self).write_rest(link, socket, stopped)));
                    self.check_output(state, link);
                }
                None => self.check_output(state, link),
            }
            if let Err(error) = offered {
                local::log_fallback(state, &error);
            }
        }
        state.links.dirty = dirty;
    }

    async fn write_rest(self: Rc<Self>, link: LinkId, socket: Rc<WriteHalf>, mut stopped: Flush) {
        loop {
            wait_to_write(&socket, &stopped).await;
            let state = &mut *self.state();
            let Some(entry) = state.links.table.get_mut(&link) else { return };
            match flush_briefly(&socket, &mut entry.output) {
                again @ (Flush::Full | Flush::Paused) => stopped = again,
                Flush::Done => {
                    entry.writer = None;
                    return;
                }
                Flush::Failed(reason) => {
                    self.fail_link(state, link, reason);
                    return self.schedule_turn();
                }
            }
        }
    }

    /// A peer that does not read must not fill our memory.
    fn check_output(&self, state: &mut State<P>, link: LinkId) {
        let max = state.options.output_max;
        // The peer is not to blame for what a pause has left. The link's writer meets a failure again.
        let Some(entry) = state.links.table.get_mut(&link).filter(|entry| entry.unsent_size() > max) else { return };
        entry.flush_to(max);
        let size = entry.unsent_size();
        if size > max {
            self.fail_link(
                state,
                link,
                format!("the peer does not read its socket: {size} bytes are waiting to be sent").into(),
            );
        }
    }

    /// Ends a link from within a turn; its `Down` is stepped in the next.
    fn fail_link(&self, state: &mut State<P>, link: LinkId, reason: LinkError) {
        if let Some(mut entry) = state.links.table.remove(&link) {
            entry.end();
            state.deferred.push_back(Event::Net(NetEvent::Down { link, reason }));
        }
    }

    fn log_limited(&self, line: &str) {
        let state = &mut *self.state();
        if state.limiter.allows(clock::monotonic()) {
            state.log(line);
        }
    }
}

/// Steps one frame, unless it is the link's own affair. Breaks if the bytes that were read behind it are no frames.
fn step_frame<P: Process>(
    state: &mut State<P>,
    now: Now,
    link: LinkId,
    mut frame: Frame,
) -> Result<ControlFlow<()>, LinkError> {
    if frame.kind == FrameKind::Auth {
        return local::negotiate(state, link, &frame.prefix);
    }
    let Links { table, poller, offload, .. } = &mut state.links;
    if let Some(entry) = table.get_mut(&link) {
        entry.count_frame(frame.kind, poller, offload.as_mut());
        local::attach_loan(entry, &mut frame)?;
    }
    state.stats.frames_in += 1;
    state.step(now, Event::Net(NetEvent::Frame { link, frame }));
    state.submit_reads_early(now);
    Ok(ControlFlow::Continue(()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn a_write_pauses_although_the_socket_has_room_and_goes_on_where_it_was() {
        let test = async {
            let (near, mut far) = std::os::unix::net::UnixStream::pair().unwrap();
            near.set_nonblocking(true).unwrap();
            let (_, socket) = Socket::Unix(tokio::net::UnixStream::from_std(near).unwrap()).prepare().unwrap();
            let mut output = Output::default();
            let mut sent = [0; 2 * SLICES_MAX];
            (0..sent.len() as u8).for_each(|byte| output.put_buf(cairn_env::Buf::copy_from(&[byte]), 0));
            assert_eq!((flush(&socket, &mut output, |_| true), output.len()), (Flush::Paused, SLICES_MAX));
            assert_eq!(flush(&socket, &mut output, |_| true), Flush::Done);
            far.read_exact(&mut sent).unwrap();
            assert!(sent.into_iter().eq(0..sent.len() as u8));
        };
        crate::block_on_local(test).unwrap();
    }
}
