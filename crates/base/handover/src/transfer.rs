//! The two ends of a hand-over: a two-phase commit that the old process decides.

use crate::channel::{Channel, STATE_SIZE_MAX};
use crate::message::Message;
use crate::{Descriptors, Error, Format, Result, systemd};
use cairn_env_real::log::write_line;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

/// Set for a successor, to the id of its predecessor. Their socket is then its standard input.
const PREDECESSOR_VARIABLE: &str = "CAIRN_PREDECESSOR";
/// The old process still serves during this time.
const START_MAX: Duration = Duration::from_secs(30);
/// Users wait during this time, which must be well below the term of a session.
const CONFIRM_MAX: Duration = Duration::from_secs(5);

/// A caller that waits for this process to be replaced.
pub(crate) struct Request {
    pub caller: Channel,
    pub may_disconnect: bool,
    pub is_main: bool,
}

impl Request {
    pub fn refuse(self, reason: &dyn Display) {
        write_line(&format!("not handing over: {reason}"));
        // The log has the reason, even if the caller is gone.
        let _ = self.caller.send(&Message::Refused { reason: reason.to_string() });
    }

    pub fn grant(self, pid: Option<u32>) {
        let _ = self.caller.send(&Message::Replaced { pid });
        // The end of the stream tells the caller that this process has ended, and its sessions with it.
        std::mem::forget(self.caller);
    }
}

/// A new process that waits for the state of this one.
pub struct Successor {
    child: Child,
    channel: Channel,
    format: Format,
    request: Request,
}

impl Successor {
    /// Answers the request itself if the process does not become ready.
    pub(crate) fn start(command: Command, format: Format, request: Request) -> Option<Self> {
        let program = command.get_program().display().to_string();
        let successor = match spawn(command) {
            Ok((child, channel)) => Self { child, channel, format, request },
            Err(error) => {
                request.refuse(&format!("start {program}: {error}"));
                return None;
            }
        };
        match successor.wait_until_ready() {
            Ok(()) => Some(successor),
            Err(error) => {
                successor.abort(&error);
                None
            }
        }
    }

    fn wait_until_ready(&self) -> Result<()> {
        self.channel.set_timeout(START_MAX)?;
        let Message::Ready { kind, version } = self.channel.receive()? else { return Err(Error::Unexpected) };
        let own = self.format;
        if kind != own.kind || version < own.version {
            let reason = format!("it reads {kind} state {version}, and this is {} state {}", own.kind, own.version);
            return Err(Error::Refused(reason));
        }
        self.channel.set_timeout(CONFIRM_MAX)
    }

    /// True if the caller accepts that connections are closed which cannot be passed on.
    pub fn may_disconnect(&self) -> bool {
        self.request.may_disconnect
    }

    /// Tells the caller why this process goes on serving. The successor closes its session and exits.
    pub fn refuse(self, reason: &dyn Display) {
        let Self { mut child, channel, request, .. } = self;
        // If this fails, it reads the end of the stream.
        let _ = channel.send(&Message::Refused { reason: "the running process goes on serving".to_owned() });
        request.refuse(reason);
        if let Err(error) = std::thread::Builder::new().spawn(move || child.wait()) {
            write_line(&format!("cannot wait for the end of the successor: {error}"));
        }
    }

    /// Passes everything on, and returns the id of the successor. This process must then exit without using any of it.
    ///
    /// # Errors
    /// The successor is dead and has used nothing, so this process serves again. The error is logged already.
    pub async fn transfer(self, state: &impl Serialize, descriptors: &Descriptors) -> Result<u32> {
        let state = serde_json::to_vec(state).map_err(Error::Invalid);
        let descriptors = descriptors.clone();
        unblock(Box::new(move || self.conclude(state, &descriptors))).await
    }

    fn conclude(self, state: Result<Vec<u8>>, descriptors: &Descriptors) -> Result<u32> {
        if let Err(error) = state.and_then(|state| self.commit(&state, descriptors)) {
            self.abort(&error);
            return Err(error);
        }
        let pid = self.child.id();
        write_line(&format!("handed over to process {pid}"));
        self.request.grant(Some(pid));
        Ok(pid)
    }

    fn commit(&self, state: &[u8], descriptors: &Descriptors) -> Result<()> {
        self.channel.send(&Message::State { version: self.format.version, descriptors: descriptors.0.len() })?;
        self.channel.send_frame(state)?;
        self.channel.send_descriptors(descriptors)?;
        self.channel.expect(&Message::Confirm)?;
        // Before the commit: a unit that does not know its new main process would kill it.
        self.name_main_process(self.child.id())?;
        let committed = self.channel.send(&Message::Commit);
        if committed.is_err() {
            self.name_main_process(std::process::id())?;
        }
        committed
    }

    fn name_main_process(&self, pid: u32) -> io::Result<()> {
        if self.request.is_main { systemd::notify(&format!("MAINPID={pid}")) } else { Ok(()) }
    }

    fn abort(mut self, error: &Error) {
        let status = self.child.kill().and_then(|()| self.child.wait());
        let reason = match (error, status) {
            (Error::Ended, Ok(status)) => format!("the new process ended early ({status}); see the log of the old one"),
            (Error::TimedOut, _) => "the new process did not take over in time".to_owned(),
            _ => format!("the new process did not take over: {error}"),
        };
        self.request.refuse(&reason);
    }
}

/// It consumes the command, which would keep the successor's end of the socket open.
fn spawn(mut command: Command) -> io::Result<(Child, Channel)> {
    let (own, theirs) = UnixStream::pair()?;
    command.env(PREDECESSOR_VARIABLE, std::process::id().to_string()).stdin(OwnedFd::from(theirs));
    Ok((command.spawn()?, Channel(own)))
}

async fn unblock<T: Send + 'static>(work: Box<dyn FnOnce() -> Result<T> + Send>) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// The process that has started this one in order to hand over to it.
pub struct Predecessor(Arc<Channel>);

impl Predecessor {
    /// True in a successor, until its predecessor has ended.
    pub fn exists() -> bool {
        // The children of a successor inherit the variable too.
        std::env::var(PREDECESSOR_VARIABLE).is_ok_and(|pid| pid == std::os::unix::process::parent_id().to_string())
    }

    /// `None` if this process was started in another way.
    pub fn inherit() -> Result<Option<Self>> {
        if !Self::exists() {
            return Ok(None);
        }
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        Ok(Some(Self(Arc::new(Channel(socket.into())))))
    }

    /// Asks for the state. The predecessor's users wait from now on, so do everything slow before.
    pub async fn receive<T: DeserializeOwned>(&self, format: Format) -> Result<(T, Descriptors)> {
        let channel = Arc::clone(&self.0);
        let (state, descriptors) = unblock(Box::new(move || receive_state(&channel, format))).await?;
        Ok((serde_json::from_slice(&state).map_err(Error::Invalid)?, descriptors))
    }

    /// Says that this process can serve. It may use what it has received only if this succeeds.
    pub async fn confirm(self) -> Result<()> {
        unblock(Box::new(move || self.0.send(&Message::Confirm).and_then(|()| self.0.expect(&Message::Commit)))).await
    }
}

fn receive_state(channel: &Channel, format: Format) -> Result<(Vec<u8>, Descriptors)> {
    channel.send(&Message::Ready { kind: format.kind.to_owned(), version: format.version })?;
    match channel.receive()? {
        Message::State { version, descriptors } if version <= format.version => {
            let state = channel.receive_frame(STATE_SIZE_MAX)?;
            Ok((state, channel.receive_descriptors(descriptors)?))
        }
        _ => Err(Error::Unexpected),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::process::Stdio;

    const FORMAT: Format = Format { kind: "test", version: 2 };

    /// Both ends, and the caller's. A process that waits for its input stands in for the successor's.
    fn ends() -> (Successor, Predecessor, Channel) {
        let (old, new) = UnixStream::pair().unwrap();
        let (asked, caller) = UnixStream::pair().unwrap();
        let request = Request { caller: Channel(asked), may_disconnect: false, is_main: false };
        let child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let successor = Successor { child, channel: Channel(old), format: FORMAT, request };
        (successor, Predecessor(Arc::new(Channel(new))), Channel(caller))
    }

    async fn ready(successor: Successor) -> Result<Successor> {
        unblock(Box::new(move || successor.wait_until_ready().map(|()| successor))).await
    }

    #[tokio::test]
    async fn a_successor_that_confirms_gets_the_state_and_the_descriptors() {
        let (successor, predecessor, caller) = ends();
        let (mut user, served) = UnixStream::pair().unwrap();
        let mut descriptors = Descriptors::default();
        let index = descriptors.push(served.into());
        let old = async { ready(successor).await.unwrap().transfer(&index, &descriptors).await.unwrap() };
        let new = async {
            let (index, descriptors) = predecessor.receive(Format { version: 3, ..FORMAT }).await.unwrap();
            predecessor.confirm().await.unwrap();
            UnixStream::from(descriptors.get(index).unwrap()).write_all(b"new").unwrap();
        };
        let (pid, ()) = tokio::join!(old, new);
        let mut answer = [0; 3];
        user.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"new");
        assert_eq!(caller.receive().unwrap(), Message::Replaced { pid: Some(pid) });
    }

    #[tokio::test]
    async fn a_successor_that_confirms_late_is_dead_and_gets_no_commit() {
        let (successor, predecessor, caller) = ends();
        let pid = successor.child.id();
        let old = async {
            let successor = ready(successor).await.unwrap();
            successor.channel.set_timeout(Duration::from_millis(1)).unwrap();
            successor.transfer(&7, &Descriptors::default()).await
        };
        let (outcome, received) = tokio::join!(old, predecessor.receive::<u32>(FORMAT));
        assert_eq!(received.unwrap().0, 7);
        assert!(matches!(outcome, Err(Error::TimedOut)), "{outcome:?}");
        assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists());
        assert!(matches!(predecessor.confirm().await, Err(Error::Ended)));
        assert!(matches!(caller.receive(), Err(Error::Refused(_))));
    }

    #[tokio::test]
    async fn a_successor_that_cannot_read_the_state_is_refused_before_the_pause() {
        for format in [Format { version: 1, ..FORMAT }, Format { kind: "other", ..FORMAT }] {
            let (successor, predecessor, _caller) = ends();
            let (outcome, received) = tokio::join!(ready(successor), predecessor.receive::<u32>(format));
            assert!(matches!(outcome, Err(Error::Refused(_))));
            assert!(matches!(received, Err(Error::Ended)));
        }
    }
}
