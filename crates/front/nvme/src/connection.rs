//! One TCP connection, which carries one queue: the task that reads, and the completions that answer.

use crate::authentication::Authentication;
use crate::controller::Controller;
use crate::execute::{self, FusedCompare};
use crate::input::Input;
use crate::server::Shared;
use cairn_env_real::panics::isolate;
use cairn_listen::Stranger;
use cairn_nvme_proto::{Connect, DISCOVERY_NQN, ProtocolError, Reply, Request, Session, Ticket, auth};
use cairn_target::Abort;
use futures::FutureExt;
use socket2::SockRef;
use std::cell::{Cell, OnceCell, RefCell};
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::net::{Shutdown, SocketAddr};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::Instant;

/// Rounds of reading and answering in one turn of the task; then other tasks get theirs.
const ROUNDS_MAX: usize = 16;
/// Slices given to one send.
const SLICES_MAX: usize = 32;
/// How long a closing connection may take to deliver its last replies.
const LINGER: Duration = Duration::from_secs(1);

/// Why a connection ends.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum Ending {
    #[error("the host closed the connection")]
    Closed,
    #[error("{0}")]
    Protocol(ProtocolError),
    #[error("it did not connect and authenticate a queue in time")]
    ConnectTimeout,
    #[error("there are too many connections, and it had not connected a queue")]
    Displaced,
    #[error("its keep-alive timeout expired")]
    KeepAliveExpired,
    #[error("its controller was reset or shut down")]
    Reset,
    #[error("it is no longer an allowed host")]
    AccessRevoked,
    #[error("its authentication failed: {0}")]
    Authentication(auth::Failure),
    #[error("the subsystem was stopped")]
    SubsystemStopped,
    #[error("the server is stopping")]
    ServerStopped,
    #[error("the parser has panicked")]
    Panicked,
}

pub(crate) struct Queue {
    pub id: u16,
    pub controller: Rc<Controller>,
}

pub(crate) struct Connection {
    pub server: Rc<Shared>,
    pub peer: SocketAddr,
    pub local: SocketAddr,
    /// Why it needs a secret although it comes from this host.
    pub stranger: Option<Stranger>,
    /// Present from the Connect of a host that has a secret.
    pub authentication: OnceCell<Box<Authentication>>,
    /// Set when the connection ends.
    pub abort: Abort,
    pub is_connecting: Cell<bool>,
    pub fused: Cell<Option<FusedCompare>>,
    stream: TcpStream,
    queue: OnceCell<Queue>,
    state: RefCell<State>,
    waker: RefCell<Waker>,
    /// The task is in its turn, and will send what completions leave in the output.
    in_turn: Cell<bool>,
    /// Operations that a unit has not completed.
    operations: Cell<usize>,
    is_killed: Cell<bool>,
}

struct State {
    session: Session,
    input: Input,
}

impl Connection {
    pub fn new(server: Rc<Shared>, stream: TcpStream, peer: SocketAddr) -> io::Result<Rc<Self>> {
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        Ok(Rc::new(Self {
            peer: canonical(peer),
            local: canonical(stream.local_addr()?),
            stranger: server.config.local_users.check(&stream).err(),
            authentication: OnceCell::new(),
            abort: Abort::default(),
            is_connecting: Cell::new(false),
            fused: Cell::new(None),
            stream,
            queue: OnceCell::new(),
            state: RefCell::new(State { session: Session::new(server.memory.clone()), input: Input::new() }),
            waker: RefCell::new(Waker::noop().clone()),
            in_turn: Cell::new(false),
            operations: Cell::new(0),
            is_killed: Cell::new(false),
            server,
        }))
    }

    pub fn queue(&self) -> Option<&Queue> {
        self.queue.get()
    }

    pub fn is_loopback(&self) -> bool {
        self.peer.ip().is_loopback()
    }

    pub fn has_ended(&self) -> bool {
        self.abort.is_aborted()
    }

    pub fn is_draining(&self) -> bool {
        self.has_ended() && self.operations.get() > 0
    }

    pub fn can_be_displaced(&self) -> bool {
        self.queue().is_none() && !self.is_killed.get()
    }

    /// Makes the host prove its secret before this connection joins the controller.
    pub fn require_authentication(&self, controller: Rc<Controller>, connect: Connect) {
        self.state.borrow_mut().session.awaits_proof(connect.queue_id, connect.entries);
        let authentication = Box::new(Authentication::new(controller, connect));
        assert!(self.authentication.set(authentication).is_ok(), "a connection has one Connect");
    }

    /// Makes this connection a queue of a controller.
    pub fn join(self: &Rc<Self>, controller: Rc<Controller>, connect: &Connect) {
        let Connect { queue_id, host_nqn, subsystem_nqn, .. } = connect;
        if *queue_id == 0 && subsystem_nqn != DISCOVERY_NQN {
            let id = controller.id;
            tracing::info!("host {host_nqn} at {} is connected to {subsystem_nqn} (controller {id})", self.peer);
        }
        if *queue_id == 0 {
            controller.activate();
        }
        let state = &mut *self.state.borrow_mut();
        state.session.connected(connect.queue_id, connect.entries);
        controller.queues.borrow_mut().insert(connect.queue_id, Rc::downgrade(self));
        assert!(self.queue.set(Queue { id: connect.queue_id, controller }).is_ok(), "a connection joins once");
        self.waker.borrow().wake_by_ref();
    }

    /// Takes no more commands, and closes the socket once the operations in progress have completed.
    pub fn end(&self, ending: Ending) {
        if self.has_ended() {
            return;
        }
        self.abort.abort();
        self.server.draining_operations.update(|count| count + self.operations.get());
        match (self.queue(), ending) {
            // A host closes its I/O queues first, and then shuts the controller down through the admin queue.
            (Some(Queue { id: 1.., .. }), Ending::Closed | Ending::Reset) => {}
            (Some(queue), _) => queue.controller.end(ending),
            (None, Ending::Closed | Ending::ServerStopped) => {}
            (None, _) => tracing::warn!("closed the NVMe/TCP connection from {}: {ending}", self.peer),
        }
        if let Some(authentication) = self.authentication.get().filter(|_| self.queue().is_none()) {
            authentication.abandon(ending);
        }
        self.waker.borrow().wake_by_ref();
        self.server.progress.notify_waiters();
    }

    /// Closes the socket without waiting for anything.
    pub fn kill(&self, ending: Ending) {
        self.is_killed.set(true);
        self.end(ending);
        self.server.progress.notify_waiters();
    }

    /// Counts an operation until [`Connection::complete_operation`].
    pub fn begin_operation(&self, controller: &Controller) {
        self.operations.set(self.operations.get() + 1);
        controller.operations.set(controller.operations.get() + 1);
        self.server.draining_operations.update(|count| count + usize::from(self.has_ended()));
    }

    pub fn complete_operation(&self, ticket: Ticket, reply: &Reply) {
        let controller = &self.queue().expect("operations come from queues").controller;
        self.operations.set(self.operations.get() - 1);
        controller.operations.set(controller.operations.get() - 1);
        self.server.draining_operations.update(|count| count - usize::from(self.has_ended()));
        self.complete(ticket, reply);
        if self.has_ended() {
            self.server.progress.notify_waiters();
        }
    }

    pub fn complete(&self, ticket: Ticket, reply: &Reply) {
        let State { session, input } = &mut *self.state.borrow_mut();
        session.finish(ticket, reply);
        if self.in_turn.get() || self.has_ended() {
            return;
        }
        if session.outstanding() == 0 {
            // No other reply could share this send. After an error the task tries again, and sees it too.
            let _ = self.send(session);
        }
        if !session.output().is_empty() || !input.is_empty() || session.has_waiting() {
            self.waker.borrow().wake_by_ref();
        }
    }

    /// Serves the queue until it ends.
    pub async fn run(self: Rc<Self>) {
        let connect_deadline = Instant::now() + self.server.config.connect_timeout;
        let mut timer = std::pin::pin!(tokio::time::sleep_until(connect_deadline));
        poll_fn(|cx| {
            self.waker.borrow_mut().clone_from(cx.waker());
            self.turn(cx);
            let (deadline, ending) = match self.queue() {
                None => (Some(connect_deadline), Ending::ConnectTimeout),
                Some(Queue { id: 0, controller }) => (Some(controller.deadline.get()), Ending::KeepAliveExpired),
                Some(_) => (None, Ending::Closed),
            };
            if let Some(deadline) = deadline {
                if timer.deadline() != deadline {
                    timer.as_mut().reset(deadline);
                }
                if timer.as_mut().poll(cx).is_ready() {
                    self.end(ending);
                }
            }
            if self.has_ended() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        // A host that sees one queue close sends the commands of all queues again, perhaps to another gateway.
        let is_drained = || match self.queue() {
            Some(Queue { controller, .. }) if controller.has_ended.get() => controller.operations.get() == 0,
            _ => self.operations.get() == 0,
        };
        self.server.wait_until(|| is_drained() || self.is_killed.get()).await;
        tokio::select! {
            biased;
            () = self.server.wait_until(|| self.is_killed.get()) => {}
            _ = tokio::time::timeout(LINGER, self.linger()) => {}
        }
        let _ = SockRef::from(&self.stream).shutdown(Shutdown::Both);
    }

    /// Sends what is left and waits for the host to close: closing with unread input would reset the connection, and
    /// the host might never see the last replies.
    async fn linger(&self) -> io::Result<()> {
        poll_fn(|cx| self.poll_send(cx)).await?;
        SockRef::from(&self.stream).shutdown(Shutdown::Write)?;
        loop {
            self.stream.readable().await?;
            match self.stream.try_read(&mut [0; 4096]) {
                Ok(0) => return Ok(()),
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                _ => tokio::task::yield_now().await,
            }
        }
    }

    /// One turn of the task: read, submit and send until the socket has no more to give or take.
    fn turn(self: &Rc<Self>, cx: &mut Context<'_>) {
        self.in_turn.set(true);
        if self.queue().is_some_and(|queue| queue.id != 0) {
            self.state.borrow_mut().input.enlarge(&self.server.spare_buffer);
        }
        let is_idle = (0..ROUNDS_MAX).any(|_| match self.round(cx) {
            Ok(progressed) => !progressed,
            Err(ending) => {
                self.end(ending);
                true
            }
        });
        self.state.borrow_mut().input.shrink(&self.server.spare_buffer);
        self.in_turn.set(false);
        if !is_idle {
            cx.waker().wake_by_ref();
        }
    }

    /// True when another round may find more to do.
    fn round(self: &Rc<Self>, cx: &mut Context<'_>) -> Result<bool, Ending> {
        let has_read = self.read(cx).map_err(|_| Ending::Closed)?;
        if let Some(queue) = self.queue() {
            queue.controller.check_keep_alive();
            // The commands in front of the end of the stream belong to a host that has moved on.
            let ready = self.stream.ready(Interest::READABLE).now_or_never();
            if ready.is_some_and(|ready| ready.is_ok_and(|ready| ready.is_read_closed())) {
                return Err(Ending::Closed);
            }
        }
        let unread = self.state.borrow().input.bytes().len();
        while let Some(request) = self.next_request()? {
            match (self.queue(), self.authentication.get()) {
                (None, None) => crate::admission::connect(self, request),
                (None, Some(authentication)) => authentication.execute(self, request),
                (_, Some(again)) if auth::carries_message(&request.command) => again.execute(self, request),
                (Some(Queue { id: 0, controller }), _) => controller.execute(self, request),
                (Some(Queue { controller, .. }), _) => execute::execute(self, controller, request),
            }
        }
        if self.has_ended() {
            return Ok(false);
        }
        let unsent = self.state.borrow().session.output().len();
        if let Poll::Ready(Err(_)) = self.poll_send(cx) {
            return Err(Ending::Closed);
        }
        let State { session, input } = &*self.state.borrow();
        let has_freed_memory = session.output().len() < unsent && (session.has_waiting() || !input.is_empty());
        Ok(has_read || input.bytes().len() < unread || has_freed_memory)
    }

    fn next_request(&self) -> Result<Option<Request>, Ending> {
        if self.has_ended() {
            return Ok(None);
        }
        let State { session, input } = &mut *self.state.borrow_mut();
        let mut bytes = input.bytes();
        let request = isolate("an NVMe connection", || session.receive(&mut bytes)).ok_or(Ending::Panicked)?;
        input.keep(bytes.len());
        request.map_err(Ending::Protocol)
    }

    /// Reads once: into the data that is awaited, and behind it into the receive buffer. True when bytes arrived.
    fn read(&self, cx: &mut Context<'_>) -> io::Result<bool> {
        let State { session, input } = &mut *self.state.borrow_mut();
        let payload = if input.is_empty() { session.payload_mut() } else { &mut [] };
        let awaited = payload.len();
        let space = input.space();
        let capacity = awaited + space.len();
        let mut slices = [IoSliceMut::new(payload), IoSliceMut::new(space)];
        let mut count = 0;
        while count == 0 {
            if capacity == 0 || self.stream.poll_read_ready(cx)?.is_pending() {
                return Ok(false);
            }
            // A short read has emptied the socket. Reporting it as blocked saves the call that would find that out.
            let outcome = self.stream.try_io(Interest::READABLE, || {
                count = io::Read::read_vectored(&mut &*SockRef::from(&self.stream), &mut slices)?;
                match count {
                    0 => Err(ErrorKind::UnexpectedEof.into()),
                    _ if count < capacity => Err(ErrorKind::WouldBlock.into()),
                    _ => Ok(()),
                }
            });
            match outcome {
                Err(error) if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    return Err(error);
                }
                _ => {}
            }
        }
        session.filled(count.min(awaited));
        input.filled(count.saturating_sub(awaited));
        Ok(true)
    }

    /// Sends until the output is empty, and arranges a wake-up if the socket is full before that.
    fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            match self.send(&mut self.state.borrow_mut().session) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                outcome => return Poll::Ready(outcome),
            }
            std::task::ready!(self.stream.poll_write_ready(cx))?;
        }
    }

    fn send(&self, session: &mut Session) -> io::Result<()> {
        while !session.output().is_empty() {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let filled = session.output().slices(&mut slices);
            match self.stream.try_write_vectored(&slices[..filled])? {
                0 => return Err(ErrorKind::WriteZero.into()),
                count => session.sent(count),
            }
        }
        Ok(())
    }
}
