//! A session in its full feature phase: the task that reads, and the completions that answer.

use super::access::Ends;
use super::lun::{Lun, LunState};
use super::socket::{self, Input};
use super::{SessionInfo, Shared};
use cairn_env_real::panics::isolate;
use cairn_iscsi_proto::scsi::{Attention, Outcome};
use cairn_iscsi_proto::{Aborted, Advertised, Directory, Established, Event, ProtocolError, Session};
use cairn_stdx::FixedMap;
use cairn_target::reservations::{self, Command};
use cairn_target::{Abort, Nexus, Notice};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::Shutdown;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use tokio::net::TcpStream;

/// Rounds of reading and answering in one turn of the task; then others get theirs.
const ROUNDS_MAX: usize = 16;

/// Why a session ends.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ending {
    #[error("the initiator logged out")]
    Logout(u32),
    #[error("{0}")]
    Protocol(ProtocolError),
    #[error("the connection was lost: {0}")]
    Io(io::Error),
    #[error("{0}")]
    Closed(&'static str),
}

pub(super) struct Connection {
    pub server: Rc<Shared>,
    pub login: Established,
    pub nexus: Rc<Nexus>,
    pub luns: RefCell<BTreeMap<u8, LunState>>,
    stream: TcpStream,
    ends: Ends,
    /// Never borrowed while a unit is called, because a unit may complete at once.
    state: RefCell<State>,
    /// Commands that were aborted and have not ended yet.
    aborting_count: Cell<usize>,
}

struct State {
    session: Session,
    input: Input,
    running: FixedMap<u32, Abort>,
    waker: Waker,
    /// The task is in its turn and will send what completions leave in the output.
    in_turn: bool,
    /// The first reason stays.
    ending: Option<Ending>,
}

impl Directory for Connection {
    fn targets(&self) -> Vec<Advertised> {
        self.server.advertise(&self.login.initiator, self.ends)
    }
}

impl Connection {
    pub fn new(server: &Rc<Shared>, stream: TcpStream, ends: Ends, login: Established) -> Rc<Self> {
        let state = State {
            session: Session::new(&login, server.budget.clone()),
            input: Input::new(),
            running: FixedMap::default(),
            waker: Waker::noop().clone(),
            in_turn: false,
            ending: None,
        };
        let targets = server.targets.borrow();
        let luns = login.target.iter().filter_map(|name| targets.get(name)).flat_map(|target| &target.luns);
        Rc::new(Self {
            server: Rc::clone(server),
            nexus: Rc::new(Nexus { initiator: login.initiator_port(), port: server.port }),
            luns: RefCell::new(luns.map(|(number, lun)| (*number, LunState::new(lun.clone()))).collect()),
            login,
            stream,
            ends,
            state: RefCell::new(state),
            aborting_count: Cell::new(0),
        })
    }

    pub fn target(&self) -> &str {
        self.login.target.as_deref().unwrap_or_default()
    }

    pub fn info(&self) -> SessionInfo {
        SessionInfo {
            target: self.target().to_owned(),
            initiator: self.login.initiator.clone(),
            address: self.ends.peer.to_string(),
            gateway: self.server.port,
            user: self.login.user.clone(),
        }
    }

    /// Serves the session, and returns when it has ended and none of its commands can take effect any more.
    pub async fn run(self: &Rc<Self>) {
        let who = format!("{:?} from {}", self.login.initiator, self.ends.peer);
        let is_normal = !self.target().is_empty();
        if is_normal {
            tracing::info!("{who} logged in to {}", self.target());
        }
        std::future::poll_fn(|cx| self.turn(cx)).await;
        self.abort(|_, _| true, Aborted::Silently);
        let logout = match self.state.borrow().ending.as_ref().expect("the turns end for a reason") {
            Ending::Logout(tag) => Some(*tag),
            Ending::Protocol(error) => {
                self.server.warn(format_args!("closing the session of {who}: {error}"));
                None
            }
            ending if is_normal => {
                tracing::info!("the session of {who} with {} ends: {ending}", self.target());
                None
            }
            _ => None,
        };
        if logout.is_none() {
            self.disconnect();
        }
        self.server.sessions_changed.notify_one();
        self.retire(self.luns.take().into_values().collect()).await;
        if let Some(tag) = logout {
            self.state.borrow_mut().session.answer_logout(tag);
            self.disconnect();
            if is_normal {
                tracing::info!("{who} logged out of {}", self.target());
            }
        }
    }

    /// Sends what the socket takes without waiting, and drops the rest.
    fn disconnect(&self) {
        let session = &mut self.state.borrow_mut().session;
        let _ = socket::send(&self.stream, session);
        session.sent(session.output().len());
        let _ = socket2::SockRef::from(&self.stream).shutdown(Shutdown::Both);
    }

    /// Keeps units open until the aborted commands have ended, and gives up RESERVE(6) on them.
    async fn retire(&self, luns: Vec<LunState>) {
        self.settled().await;
        for lun in luns.iter().filter(|state| state.has_reserved).filter_map(|state| state.lun.as_ref()) {
            // A refusal means that there was nothing to release.
            let _ = lun.unit.reserve(&self.nexus, Command::LegacyRelease).await;
        }
    }

    /// Waits until the aborted commands have ended.
    pub async fn settled(&self) {
        self.server.wait_until(|| self.aborting_count.get() == 0).await;
    }

    /// No further command starts.
    pub fn close(&self, ending: Ending) {
        let state = &mut *self.state.borrow_mut();
        if state.ending.is_none() {
            state.ending = Some(ending);
            state.waker.wake_by_ref();
        }
    }

    pub fn is_closing(&self) -> bool {
        self.state.borrow().ending.is_some()
    }

    /// Applies the server's current targets.
    pub fn reconfigure(self: &Rc<Self>) {
        let targets = self.server.targets.borrow();
        let Some(target) = targets.get(self.target()).filter(|_| !self.server.is_stopping.get()) else {
            return self.close(Ending::Closed("the target was stopped"));
        };
        let has_account = || self.login.user.as_ref().is_some_and(|user| target.rules.account(user).is_some());
        let is_authenticated = target.rules.accounts.is_none() || has_account();
        if !is_authenticated || target.rules.admit(&self.login.initiator, self.ends).is_err() {
            return self.close(Ending::Closed("the initiator is no longer allowed"));
        }
        if self.is_closing() {
            return;
        }
        let mut luns = self.luns.borrow_mut();
        let is_stale =
            |number: &u8, state: &mut LunState| !target.luns.get(number).is_some_and(|it| state.is(it.as_ref()));
        let removed: BTreeMap<u8, LunState> = luns.extract_if(.., is_stale).collect();
        if removed.is_empty() && luns.len() == target.luns.len() {
            return;
        }
        luns.values_mut().for_each(|state| state.attentions.raise(Attention::ReportedLunsChanged));
        for (number, lun) in &target.luns {
            luns.entry(*number).or_insert_with(|| LunState::new(lun.clone()));
        }
        self.abort(|_, lun| lun.is_some_and(|lun| removed.contains_key(&lun)), Aborted::WithStatus);
        let connection = Rc::clone(self);
        cairn_env_real::spawn_local(async move { connection.retire(removed.into_values().collect()).await });
    }

    /// The number under which this session sees a logical unit.
    pub fn number_of(&self, lun: &Rc<Lun>) -> Option<u8> {
        self.luns.borrow().iter().find(|(_, state)| state.is(Some(lun))).map(|(number, _)| *number)
    }

    pub fn raise(&self, lun: &Rc<Lun>, attention: Attention) {
        let mut luns = self.luns.borrow_mut();
        luns.values_mut().filter(|state| state.is(Some(lun))).for_each(|state| state.attentions.raise(attention));
    }

    pub fn notice(&self, lun: &Rc<Lun>, notice: &Notice) {
        let attention = match notice {
            Notice::Resized => Attention::CapacityChanged,
            Notice::PathsChanged => Attention::AccessStateChanged,
            Notice::Reservation(nexus, _) if *nexus != *self.nexus => {
                if reservations::reset_port(nexus).is_some_and(|port| port != self.server.port) {
                    self.clear_tasks(lun, true);
                }
                return;
            }
            Notice::Reservation(_, attention) => match attention {
                reservations::Attention::ReservationReleased => Attention::ReservationsReleased,
                reservations::Attention::ReservationPreempted => Attention::ReservationsPreempted,
                reservations::Attention::RegistrationPreempted => Attention::RegistrationsPreempted,
            },
        };
        self.raise(lun, attention);
    }

    /// Aborts the commands that `select` picks by tag and LUN. [`Connection::settled`] waits for their end.
    pub fn abort(&self, select: impl Fn(u32, Option<u8>) -> bool, how: Aborted) {
        let state = &mut *self.state.borrow_mut();
        for tag in state.session.abort(select, how) {
            let abort = &state.running[&tag];
            self.aborting_count.set(self.aborting_count.get() + usize::from(!abort.is_aborted()));
            abort.abort();
        }
        state.waker.wake_by_ref();
    }

    /// Registers a command that [`Connection::complete`] will end.
    pub fn begin(&self, tag: u32) -> Abort {
        self.state.borrow_mut().running.entry(tag).or_default().clone()
    }

    pub fn complete(&self, tag: u32, outcome: Outcome) {
        if self.state.borrow_mut().running.remove(&tag).is_some_and(|abort| abort.is_aborted()) {
            self.aborting_count.set(self.aborting_count.get() - 1);
            self.server.progress.notify_waiters();
        }
        self.with_session(|session| session.complete(tag, outcome));
    }

    /// Calls the session, and sees to it that its output is sent.
    pub fn with_session<T>(&self, call: impl FnOnce(&mut Session) -> T) -> T {
        let state = &mut *self.state.borrow_mut();
        let result = call(&mut state.session);
        if state.in_turn || state.ending.is_some() {
            return result;
        }
        if state.session.command_count() == 0 {
            // Nothing will come that could share this send. After an error the task tries again and sees it.
            let _ = socket::send(&self.stream, &mut state.session);
        }
        if !state.session.output().is_empty() || state.session.has_event() || !state.input.bytes().is_empty() {
            state.waker.wake_by_ref();
        }
        result
    }

    /// One turn of the task: parse, submit, send and read until the socket has no more to give or take.
    fn turn(self: &Rc<Self>, cx: &mut Context<'_>) -> Poll<()> {
        {
            let state = &mut *self.state.borrow_mut();
            state.waker.clone_from(cx.waker());
            state.in_turn = true;
        }
        let is_idle = (0..ROUNDS_MAX).any(|_| !self.round(cx));
        self.state.borrow_mut().in_turn = false;
        if self.is_closing() {
            return Poll::Ready(());
        }
        if !is_idle {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Returns true when another round may find work.
    fn round(self: &Rc<Self>, cx: &mut Context<'_>) -> bool {
        let result = self.parse().and_then(|parsed| {
            let dispatched = self.dispatch();
            let state = &mut *self.state.borrow_mut();
            if state.ending.is_some() {
                return Ok(false);
            }
            let sent = self.send(state, cx).map_err(Ending::Io)?;
            let read = self.read(state, cx).map_err(Ending::Io)?;
            Ok(parsed || dispatched || sent || read)
        });
        result.map_err(|ending| self.close(ending)).unwrap_or(false)
    }

    fn parse(&self) -> Result<bool, Ending> {
        let state = &mut *self.state.borrow_mut();
        let parsed = isolate("an iSCSI connection", || state.session.receive(state.input.bytes(), self));
        let count = parsed.ok_or(Ending::Closed("the parser has panicked"))?.map_err(Ending::Protocol)?;
        state.input.take(count);
        Ok(count > 0)
    }

    fn next_event(&self) -> Option<Event> {
        let state = &mut *self.state.borrow_mut();
        if state.ending.is_some() { None } else { state.session.next_event() }
    }

    fn dispatch(self: &Rc<Self>) -> bool {
        let mut found = false;
        while let Some(event) = self.next_event() {
            found = true;
            match event {
                Event::Command(command) => self.execute(command),
                Event::Management(request) => self.manage(request),
                Event::Logout(tag) => self.close(Ending::Logout(tag)),
            }
        }
        found
    }

    fn send(&self, state: &mut State, cx: &mut Context<'_>) -> io::Result<bool> {
        let before = state.session.output().len();
        match socket::send(&self.stream, &mut state.session) {
            Ok(()) => Ok(before > 0),
            Err(error) if is_transient(&error) => {
                Ok(self.stream.poll_write_ready(cx)?.is_ready() || state.session.output().len() != before)
            }
            Err(error) => Err(error),
        }
    }

    fn read(&self, state: &mut State, cx: &mut Context<'_>) -> io::Result<bool> {
        if state.input.is_full() || self.stream.poll_read_ready(cx)?.is_pending() {
            return Ok(false);
        }
        match state.input.read(&self.stream, &mut state.session) {
            Err(error) if !is_transient(&error) => Err(error),
            _ => Ok(true),
        }
    }
}

fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}
