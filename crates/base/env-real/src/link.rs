//! Links: sockets between processes, from handshake to end.
//!
//! Each link has one task that reads; writing happens in the turn, straight to the socket. Only when a socket is full,
//! or the link has had its time, does a second task write the rest. A link has one entry in [`Links`] from its
//! [`Connect`](cairn_wire::NetEffect) (or, if accepted, from its `Up`) until it ends, and whoever removes the entry
//! ends its tasks: so nothing happens on a link after its `Down`, and nothing at all after a `Close`. Until the turn
//! that carries a `Close` out, [`Closing`] keeps from the process what still comes. A busy client lets other
//! threads drive its sockets ([`offload`]).

mod admission;
mod local;
mod networks;
mod offload;
mod receive;

pub(crate) use offload::{offloaded_frames, offloaded_links};

use crate::clock;
use crate::cutter::Cutter;
use crate::networks::{KeeperTask, LinkEnd, accept_spare, first_success, is_spare};
use crate::polling::Poller;
use crate::reactor::{Identity, Inner, State};
use crate::socket::{self, Listener, ReadHalf, Socket, WriteHalf};
use crate::sys;
use crate::tls::Session;
use crate::trust::Admission;
use crate::trust::Trust;
use cairn_env::{Bufs, Output};
use cairn_macros::boxed;
use cairn_wire::auth::{AuthError, Challenge, Initiator, Peer, Responder, Verdict};
use cairn_wire::flow::Transfer;
use cairn_wire::frame::{FRAME_PAYLOAD_MAX, FRAME_PREFIX_MAX, Frame, FrameKind, write_frame, write_frame_head};
use cairn_wire::pass::HostKey;
use cairn_wire::{Event, LinkError, LinkId, NetEffect, NetEvent, Now, Process};
use std::cell::RefMut;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::task::AbortHandle;

/// Bytes one link may read before the others have their turn.
const READ_BUDGET: usize = 1 << 20;
/// How long one link may write before the others and the timers have their turn. A sender that encrypts more slowly
/// than its peer reads never finds the socket full.
const WRITE_TIME: cairn_types::Duration = cairn_types::Duration::from_millis(2);
/// Links that are accepted in one round of the runtime. Hundreds of handshakes at once would hold up timers and frames.
const ACCEPTS_AT_ONCE: u64 = 8;
/// After an accept that failed for want of descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// A refused peer has this long to read why.
const REFUSAL_LINGER: Duration = Duration::from_secs(1);
const HANDSHAKE_BUFFER: usize = 4096;
/// Slices given to one system call.
const SLICES_MAX: usize = 64;
/// Pieces of a payload up to this size are copied: a slice of their own would cost more.
const COPIED_MAX: usize = 2 << 10;

#[derive(Default)]
struct Link {
    /// `None` until the connection is established.
    socket: Option<Rc<WriteHalf>>,
    /// Why the peer was let in; none while connecting.
    admission: Option<Admission>,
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
    table: BTreeMap<LinkId, Link>,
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
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let count = output.slices(&mut slices);
        match socket.try_write_vectored(&slices[..count]) {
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

/// Waits until it is worth going on with a flush that has `stopped`.
async fn wait_to_write(socket: &WriteHalf, stopped: &Flush) {
    if *stopped == Flush::Paused {
        tokio::task::yield_now().await;
    } else if socket.writable().await.is_err() {
        // An error of the link shows itself in the write that follows; a descriptor that is missing comes back.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

impl Links {
    /// Queues a frame; false when the link is not up.
    pub(crate) fn send(&mut self, link: LinkId, kind: FrameKind, id: u64, prefix: &[u8], mut payload: Bufs) -> bool {
        let Some(entry) = self.table.get_mut(&link).filter(|entry| entry.socket.is_some()) else { return false };
        entry.socket.iter().for_each(|socket| socket.claim(&mut payload));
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
        self.count_frame(link, kind);
        self.count_load(link, kind);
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
        while let Some((&link, _)) = self.table.first_key_value() {
            self.close(link);
        }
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
        self.links.contains(&link)
    }
}

/// Accepted sockets whose peers have not proven themselves, the oldest first, with the tasks that wait for them.
pub(crate) type Handshakes = BTreeMap<u64, AbortHandle>;

/// Keeps a handshake among the [`Handshakes`] until it ends.
struct Handshaking<P: Process>(Rc<Inner<P>>, u64);

impl<P: Process> Drop for Handshaking<P> {
    fn drop(&mut self) {
        self.0.handshakes.borrow_mut().remove(&self.1);
    }
}

/// Both halves of a socket during the handshake.
struct Shaker {
    read: ReadHalf,
    write: WriteHalf,
    cutter: Cutter,
    /// Present after a TLS handshake.
    session: Option<Session>,
    admission: Admission,
    /// The peer has sent something.
    heard: bool,
    /// It has closed the link without a word.
    knocked: bool,
    /// It has a nonce, which tells this link from all others.
    challenge: Vec<u8>,
    end: LinkEnd,
}

impl Shaker {
    fn new(socket: Socket) -> Result<Self, LinkError> {
        let (read, write) = socket.prepare().map_err(|error| format!("prepare the socket: {error}"))?;
        let cutter = Cutter::default();
        let admission = Admission::Plain;
        Ok(Self {
            read,
            write,
            cutter,
            session: None,
            admission,
            heard: false,
            knocked: false,
            challenge: Vec::new(),
            end: LinkEnd::Acceptor,
        })
    }

    async fn send(&mut self, prefix: &[u8]) -> Result<(), LinkError> {
        let mut bytes = Vec::new();
        write_frame(&mut bytes, FrameKind::Auth, 0, prefix);
        Ok(self.write.write_all(&bytes).await.map_err(|error| format!("send handshake: {error}"))?)
    }

    /// The next frame; bytes behind it stay for later.
    async fn receive(&mut self) -> Result<Vec<u8>, LinkError> {
        let mut buffer = [0u8; HANDSHAKE_BUFFER];
        loop {
            let held = self.cutter.restore(&mut buffer);
            let mut bytes = &buffer[..held];
            if let Some(frame) = self.cutter.next(&mut bytes).map_err(|error| error.to_string())? {
                self.cutter.keep(bytes);
                return Ok(frame.prefix.into_vec());
            }
            let held = self.cutter.restore(&mut buffer);
            let count = self.read.read(&mut buffer[held..]).await.map_err(|error| format!("receive: {error}"))?;
            self.cutter.keep(&buffer[..held + count]);
            if count == 0 {
                self.knocked = !self.heard;
                return Err("the peer closed the link during the handshake".into());
            }
            self.heard = true;
        }
    }

    /// Tells the peer why it is refused and waits a little for it to hear, or a reset would destroy the message.
    async fn refuse(&mut self, prefix: &[u8]) {
        if self.send(prefix).await.is_ok() && self.write.shutdown().await.is_ok() {
            let mut rest = [0u8; HANDSHAKE_BUFFER];
            let listen = async { while self.read.read(&mut rest).await.is_ok_and(|count| count > 0) {} };
            let _ = tokio::time::timeout(REFUSAL_LINGER, listen).await;
        }
    }

    /// The side that connected.
    #[boxed]
    async fn initiate(&mut self, local: &dyn LocalNode) -> Result<Peer, LinkError> {
        let Identity { key, cluster_name, cluster, node } = local.identity().clone();
        let us = Peer { node, level: crate::release_level() };
        let trust = local.trust();
        let password = trust.password();
        if self.session.as_ref().is_some_and(|session| trust.roster().is_expelled(&session.peer)) {
            return Err(admission::expelled());
        }
        let key = self.session.as_ref().map_or(key, |session| admission::session_key(password.as_ref(), session));
        let initiator = Initiator::new(key, &cluster_name, cluster, us, sys::random_bytes());
        self.send(&initiator.hello()).await?;
        let challenge = self.receive().await?;
        let (proof, proven) = initiator.challenged(&challenge).map_err(admission::from_stranger)?;
        self.challenge = challenge;
        let decoy = self.session.as_ref().and_then(|session| admission::decoy_proof(local, session));
        self.send(&decoy.unwrap_or(proof)).await?;
        let verdict = self.receive().await?;
        let (peer, theirs) = match &self.session {
            None => proven.judged(&verdict).map_err(admission::from_stranger)?,
            Some(session) => {
                self.admission = admission::admit_responder(trust, session, password, &proven, &verdict).await?;
                proven.responder()
            }
        };
        admission::check_responder(&self.admission, local, peer.node)?;
        // Another link may have taught us a cluster meanwhile; two of one name must not mix.
        let ours = *local.identity().cluster.get_or_insert(theirs);
        if ours != theirs {
            return Err(AuthError::ClusterId { theirs, ours }.into());
        }
        Ok(peer)
    }

    /// The side that listens.
    #[boxed]
    async fn respond(&mut self, local: &dyn LocalNode) -> Result<Peer, LinkError> {
        let hello = self.receive().await?;
        self.require_tls(local.trust()).await?;
        let Identity { key, cluster_name, cluster, node } = local.identity().clone();
        let Some(cluster) = cluster else {
            let error = AuthError::Malformed("this node has not joined its cluster yet".to_owned());
            self.refuse(&cairn_wire::encode(&Challenge::Refuse(error.clone()))).await;
            return Err(error.into());
        };
        let us = Peer { node, level: crate::release_level() };
        let (challenge, responder) = Responder::answer(&key, &cluster_name, cluster, us, sys::random_bytes(), &hello);
        let mut responder = match responder {
            Ok(responder) => responder,
            Err(error) => {
                self.refuse(&challenge).await;
                return Err(error.into());
            }
        };
        self.send(&challenge).await?;
        self.challenge = challenge;
        let proof = self.receive().await?;
        let (verdict, judged) = match &self.session {
            None => {
                let (verdict, judged) = responder.judge(&proof);
                (verdict, judged.map_err(LinkError::from))
            }
            Some(session) => match admission::admit_initiator(local.trust(), session, &mut responder, &proof).await {
                Ok(admission) => {
                    self.admission = admission;
                    let (verdict, peer) = responder.accept();
                    admission::check_initiator(&self.admission, local, peer.node)?;
                    (verdict, Ok(peer))
                }
                Err(error) => {
                    let refusal = admission::refusal_for(local.trust(), session);
                    (cairn_wire::encode(&Verdict { proof: Err(refusal) }), Err(error))
                }
            },
        };
        match judged {
            Ok(peer) => self.send(&verdict).await.map(|()| peer),
            Err(error) => {
                self.refuse(&verdict).await;
                Err(error)
            }
        }
    }
}

/// What a handshake needs of a reactor, so that it is not compiled for each type of process.
trait LocalNode {
    fn identity(&self) -> RefMut<'_, Identity>;
    fn trust(&self) -> &Trust;
    fn checks_rights(&self) -> bool;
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
        let task = crate::spawn_local(async move {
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
        state.links.insert(link, None, Some(task.abort_handle()));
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
        let reader = crate::spawn_local(async move {
            let Err(reason) = inner.read_link(link, read, cutter).await;
            inner.link_down(link, reason);
        });
        entry.keeper = keeper;
        entry.socket = Some(Rc::new(write));
        let limited_key = match &admission {
            Admission::Limited(key, _) => Some(HostKey::parse(key).expect("a fingerprint has 64 digits")),
            _ => None,
        };
        entry.admission = Some(admission);
        entry.reader = Some(reader.abort_handle());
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
                tokio::task::yield_now().await;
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
            budget = budget.saturating_sub(ready!(received)?);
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
            local::offer_rings(state, link);
            if let Some(entry) = state.links.table.get_mut(&link) {
                entry.is_dirty = false;
                if let Some(offloaded) = &entry.offloaded {
                    offloaded.wake();
                } else if entry.writer.is_none() {
                    self.flush_link(state, link);
                }
                self.check_output(state, link);
            }
        }
        state.links.dirty = dirty;
    }

    fn flush_link(self: &Rc<Self>, state: &mut State<P>, link: LinkId) {
        let Some(entry) = state.links.table.get_mut(&link) else { return };
        let Some(socket) = &entry.socket else { return };
        match flush_briefly(socket, &mut entry.output) {
            Flush::Done => {}
            stopped @ (Flush::Full | Flush::Paused) => {
                let inner = Rc::clone(self);
                let socket = Rc::clone(socket);
                let writer = crate::spawn_local(async move { inner.write_rest(link, socket, stopped).await });
                entry.writer = Some(writer.abort_handle());
            }
            Flush::Failed(reason) => self.fail_link(state, link, reason),
        }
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
    frame: Frame,
) -> Result<ControlFlow<()>, LinkError> {
    if frame.kind == FrameKind::Auth {
        return local::negotiate(state, link, &frame.prefix);
    }
    state.links.count_frame(link, frame.kind);
    state.links.count_load(link, frame.kind);
    state.stats.frames_in += 1;
    state.step(now, Event::Net(NetEvent::Frame { link, frame }));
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
