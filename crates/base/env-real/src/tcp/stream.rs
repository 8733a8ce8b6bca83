//! A byte stream that can move to another TCP connection. Design: `docs/design/two-networks.md`.
//!
//! Each written byte is in the sender's copy until the receiver's kernel has acknowledged it. A paused stream
//! believes no further acknowledgement. So once both ends have paused, each byte is either in that copy or can be
//! read from the old socket.

use crate::event_loop::Watch;
use crate::sys::tcp::{self, TcpInfo};
use crate::{clock, socket};
use cairn_types::{Duration, Instant};
use cairn_wire::flow::Transfer;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use tokio::io::ReadBuf;
use tokio::sync::Notify;

/// The kernel is asked for its acknowledgements whenever so much more was written.
const TRIM_EVERY_BYTES: u64 = 128 << 10;
/// More than the buffers of two sockets hold.
const BACKLOG_SIZE_MAX: usize = 256 << 20;

pub(crate) struct Stream {
    state: Mutex<State>,
    /// Wakes the writers at the end of a pause.
    pub(super) resumed: Notify,
    activity: Notify,
}

enum Phase {
    Running,
    Paused { since: Instant },
    Failed { reason: String },
}

/// The offsets count from the first byte of the stream: `acknowledged <= sent <= written`.
struct State {
    socket: Arc<TcpStream>,
    phase: Phase,
    /// It keeps a copy of what it writes, and pauses when its path fails.
    is_movable: bool,
    is_active: bool,
    written: u64,
    /// What the present socket has taken. It is behind `written` only after a move.
    sent: u64,
    acknowledged: u64,
    trimmed_at: u64,
    /// The last bytes before `written`.
    retained: VecDeque<u8>,
    received: u64,
    /// Taken from earlier sockets, and not read yet.
    backlog: VecDeque<u8>,
    reader: Waker,
}

/// True for an error that says nothing of the process at the other end.
pub(crate) fn is_path_failure(error: &io::Error) -> bool {
    use ErrorKind::{HostUnreachable, NetworkDown, NetworkUnreachable, TimedOut};
    matches!(error.kind(), TimedOut | HostUnreachable | NetworkUnreachable | NetworkDown)
}

impl Stream {
    pub fn new(socket: TcpStream) -> Self {
        let state = State {
            socket: Arc::new(socket),
            phase: Phase::Running,
            is_movable: false,
            is_active: false,
            written: 0,
            sent: 0,
            acknowledged: 0,
            trimmed_at: 0,
            retained: VecDeque::new(),
            received: 0,
            backlog: VecDeque::new(),
            reader: Waker::noop().clone(),
        };
        Self { state: Mutex::new(state), resumed: Notify::new(), activity: Notify::new() }
    }

    pub fn socket(&self) -> Arc<TcpStream> {
        Arc::clone(&self.state().socket)
    }

    pub fn set_movable(&self, is_movable: bool) {
        self.state().is_movable = is_movable;
    }

    /// `watch` is the reader's registration with its runtime.
    pub fn poll_read(
        &self,
        watch: &mut Option<Watch<Arc<TcpStream>>>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let state = &mut *self.state();
        if !state.backlog.is_empty() {
            let size = state.backlog.read(buffer.initialize_unfilled())?;
            buffer.advance(size);
            return Poll::Ready(Ok(()));
        }
        state.reader.clone_from(cx.waker());
        if !state.is_running()? {
            return Poll::Pending;
        }
        watch.take_if(|watch| !Arc::ptr_eq(watch.get_ref(), &state.socket));
        let watch = match watch {
            Some(watch) => watch,
            none => none.insert(Watch::readable(Arc::clone(&state.socket))?),
        };
        let filled_before = buffer.filled().len();
        let outcome = std::task::ready!(socket::poll_watched(watch, &*state.socket, cx, buffer));
        state.received += (buffer.filled().len() - filled_before) as u64;
        self.note_activity(state);
        if outcome.as_ref().is_err_and(|error| state.pause_on(error)) { Poll::Pending } else { Poll::Ready(outcome) }
    }

    /// Sends what the socket takes at once, behind all that a move has left to send again.
    pub fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let state = &mut *self.state();
        if !state.is_running()? {
            return Err(ErrorKind::WouldBlock.into());
        }
        self.note_activity(state);
        let outcome = state.resend().and_then(|()| state.write(slices));
        outcome.map_err(|error| if state.pause_on(&error) { ErrorKind::WouldBlock.into() } else { error })
    }

    /// Sends what a move has left. True when the rest waits for room in the socket.
    pub fn resend(&self) -> bool {
        let state = &mut *self.state();
        matches!(state.phase, Phase::Running)
            && state.resend().is_err_and(|error| !state.pause_on(&error) && error.kind() == ErrorKind::WouldBlock)
    }

    pub fn shutdown(&self) -> io::Result<()> {
        self.resend();
        self.state().socket.shutdown(Shutdown::Write)
    }

    pub fn transfer(&self) -> Transfer {
        let state = &mut *self.state();
        state.trim();
        Transfer {
            acknowledged: state.acknowledged,
            unacknowledged: state.written - state.acknowledged,
            received: state.received + tcp::unread(state.socket.as_fd()).unwrap_or(0),
        }
    }

    pub fn tcp_info(&self) -> TcpInfo {
        TcpInfo::of(self.state().socket.as_fd()).unwrap_or_default()
    }

    /// Returns at once while a movable stream has bytes in flight or a move has not ended, and else with its next use.
    pub async fn wait_for_activity(&self) {
        {
            let state = &mut *self.state();
            let has_bytes_in_flight = state.is_movable && state.acknowledged < state.written;
            if has_bytes_in_flight || state.sent < state.written || matches!(state.phase, Phase::Paused { .. }) {
                return;
            }
            state.is_active = false;
            state.retained.shrink_to_fit();
            state.backlog.shrink_to_fit();
        }
        self.activity.notified().await;
    }

    /// The first step of a move: stops using the socket.
    pub fn pause(&self) {
        self.state().pause();
        self.activity.notify_one();
    }

    pub fn paused_for(&self) -> Option<Duration> {
        let Phase::Paused { since } = self.state().phase else { return None };
        Some(clock::monotonic().saturating_since(since))
    }

    /// The second step, once the peer has paused too: empties the socket, and returns how much has ever arrived.
    pub fn drain(&self) -> u64 {
        let state = &mut *self.state();
        let mut buffer = [0; 16 << 10];
        // What is left behind after an error makes the peer's `resume` fail, unless the peer still has it.
        while state.backlog.len() < BACKLOG_SIZE_MAX
            && let Ok(size @ 1..) = (&*state.socket).read(&mut buffer)
        {
            state.backlog.extend(&buffer[..size]);
            state.received += size as u64;
        }
        state.received
    }

    /// The last step: goes on over `socket`, from what the peer's [`Stream::drain`] has returned.
    pub fn resume(&self, socket: TcpStream, peer_received: u64) -> io::Result<()> {
        let state = &mut *self.state();
        assert!(!state.is_running()?, "a stream is resumed without a pause");
        if !(state.written - state.retained.len() as u64..=state.written).contains(&peer_received) {
            return Err(io::Error::other("the peer asks for bytes that this side does not have"));
        }
        tcp::reset_on_close(state.socket.as_fd())?;
        state.socket = Arc::new(socket);
        state.sent = peer_received;
        state.acknowledged = peer_received;
        self.end_pause(state, Phase::Running);
        Ok(())
    }

    /// Ends the stream behind what has arrived.
    pub fn fail(&self, reason: String) {
        self.drain();
        self.end_pause(&mut self.state(), Phase::Failed { reason });
    }

    fn end_pause(&self, state: &mut State, phase: Phase) {
        state.phase = phase;
        state.reader.wake_by_ref();
        self.resumed.notify_waiters();
    }

    fn note_activity(&self, state: &mut State) {
        if state.is_movable && !state.is_active {
            state.is_active = true;
            self.activity.notify_one();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn is_running(&self) -> io::Result<bool> {
        match &self.phase {
            Phase::Running => Ok(true),
            Phase::Paused { .. } => Ok(false),
            Phase::Failed { reason } => Err(io::Error::other(reason.clone())),
        }
    }

    fn pause(&mut self) {
        if matches!(self.phase, Phase::Running) {
            self.phase = Phase::Paused { since: clock::monotonic() };
        }
    }

    /// Pauses if another path may get around this error, and returns whether it did.
    fn pause_on(&mut self, error: &io::Error) -> bool {
        let may_move = self.is_movable && is_path_failure(error);
        if may_move {
            self.pause();
        }
        may_move
    }

    fn write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let size = match slices {
            [only] => (&*self.socket).write(only)?,
            _ => (&*self.socket).write_vectored(slices)?,
        };
        self.written += size as u64;
        self.sent = self.written;
        if !self.is_movable {
            self.retained.clear();
            return Ok(size);
        }
        let mut left = size;
        for slice in slices {
            let part = &slice[..left.min(slice.len())];
            self.retained.extend(part);
            left -= part.len();
        }
        if self.written >= self.trimmed_at + TRIM_EVERY_BYTES {
            self.trim();
        }
        Ok(size)
    }

    fn resend(&mut self) -> io::Result<()> {
        while self.sent < self.written {
            let start = self.retained.len() - (self.written - self.sent) as usize;
            self.sent += (&*self.socket).write(&self.retained.make_contiguous()[start..])? as u64;
        }
        Ok(())
    }

    /// Drops the copy of what the peer's kernel has.
    fn trim(&mut self) {
        if matches!(self.phase, Phase::Running)
            && let Ok(queued) = tcp::unacknowledged(self.socket.as_fd())
        {
            // The queue may also hold the last message of a move.
            self.acknowledged = self.acknowledged.max(self.sent.saturating_sub(queued));
            let needed = (self.written - self.acknowledged) as usize;
            self.retained.drain(..self.retained.len().saturating_sub(needed));
            self.trimmed_at = self.written;
        }
    }
}
