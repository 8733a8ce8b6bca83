//! The socket on which a process is asked to replace itself.
//!
//! A signal would kill a process of a release that does not expect it. Such a process simply has no socket.

use crate::channel::Channel;
use crate::message::{Message, Method, Offer};
use crate::transfer::{Request, Successor};
use crate::{Error, Format, Result, systemd};
use cairn_env_real::log::write_line;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;

const GREETING_MAX: Duration = Duration::from_secs(2);
const REPLACEMENT_MAX: Duration = Duration::from_secs(90);
/// The usual cause of a failed accept is a lack of descriptors.
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

/// The successors that were started for this process.
pub struct Requests(mpsc::Receiver<Successor>);

impl Requests {
    /// Waits for a successor that is ready for the state. It is cancel-safe.
    pub async fn next(&mut self) -> Successor {
        match self.0.recv().await {
            Some(successor) => successor,
            None => std::future::pending().await,
        }
    }
}

/// Offers [`Method::HandOver`]. Call it once, when the process serves.
pub fn listen(format: Format, cluster: &str) -> Requests {
    let executable = installed();
    let (sender, receiver) = mpsc::channel(1);
    let start = move |request: Request| {
        if std::process::id() == 1 {
            return request.refuse(&"its container would end with it");
        }
        let mut words = std::env::args_os();
        let mut command = Command::new(&executable);
        // The mount helper is recognized by its name.
        command.arg0(words.next().unwrap_or_default()).args(words);
        if let Some(successor) = Successor::start(command, format, request)
            && let Err(unsent) = sender.try_send(successor)
        {
            unsent.into_inner().refuse(&"the process is stopping, or is being replaced already");
        }
    };
    serve(Method::HandOver, format.kind, cluster, Box::new(start));
    Requests(receiver)
}

/// The path from which this process was started. It may have been replaced while the process waited for its cluster.
fn installed() -> PathBuf {
    // Without it, a request fails with the error of the start.
    let path = std::env::current_exe().unwrap_or_default();
    path.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map_or_else(|| path.clone(), PathBuf::from)
}

/// Offers [`Method::Restart`] or [`Method::Exit`]. Only the first call counts.
pub fn offer(method: Method, kind: &str, cluster: &str) {
    let exit = move |request: Request| {
        if method != Method::Exit {
            return request.refuse(&"it has nothing to hand over; restart it");
        }
        request.grant(None);
        terminate(std::process::id()).expect("a process may signal itself");
    };
    // A command may start over while it waits for its cluster.
    static OFFERED: Once = Once::new();
    OFFERED.call_once(|| serve(method, kind, cluster, Box::new(exit)));
}

/// While it exists, this process answers every caller with a refusal.
pub struct Veto(String);

impl Veto {
    pub fn new(reason: String) -> Self {
        vetoes().push(reason.clone());
        Self(reason)
    }
}

impl Drop for Veto {
    fn drop(&mut self) {
        let mut vetoes = vetoes();
        if let Some(index) = vetoes.iter().position(|reason| *reason == self.0) {
            vetoes.remove(index);
        }
    }
}

fn vetoes() -> MutexGuard<'static, Vec<String>> {
    static REASONS: Mutex<Vec<String>> = Mutex::new(Vec::new());
    REASONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sends SIGTERM. A process that was told to stop during its hand-over passes that on to its successor.
#[expect(unsafe_code, reason = "the standard library sends no SIGTERM")]
pub fn terminate(pid: u32) -> io::Result<()> {
    // SAFETY: a plain system call.
    if unsafe { libc::kill(pid.cast_signed(), libc::SIGTERM) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Containers may share the abstract sockets of the host, and have process ids of their own.
fn address(pid: u32) -> io::Result<SocketAddr> {
    let namespace = std::fs::metadata("/proc/self/ns/pid").map_or(0, |namespace| namespace.ino());
    SocketAddr::from_abstract_name(format!("cairn/hand-over/1/{namespace}/{pid}"))
}

/// A process without the socket still serves its users, so a failure is only logged.
#[expect(clippy::disallowed_methods, reason = "a thread that only waits for requests")]
fn serve(method: Method, kind: &str, cluster: &str, handle: Box<dyn Fn(Request) + Send>) {
    let notifies_systemd = systemd::is_listening();
    let offer = Message::Offer(Offer { kind: kind.to_owned(), cluster: cluster.to_owned(), method, notifies_systemd });
    let accept = move |listener: UnixListener| {
        for stream in listener.incoming() {
            match stream.map(|stream| greet(Channel(stream), &offer)) {
                Ok(Ok(request)) => handle(request),
                // Most callers only read the offer.
                Ok(Err(_)) => {}
                Err(_) => std::thread::sleep(ACCEPT_RETRY),
            }
        }
    };
    let listener = address(std::process::id()).and_then(|address| UnixListener::bind_addr(&address));
    let thread = std::thread::Builder::new().name("cairn-hand-over".to_owned());
    if let Err(error) = listener.and_then(|listener| thread.spawn(move || accept(listener))) {
        write_line(&format!("an upgrade cannot replace this process, which has no control socket: {error}"));
    }
}

fn greet(caller: Channel, offer: &Message) -> Result<Request> {
    caller.set_timeout(GREETING_MAX)?;
    // SAFETY: geteuid has no preconditions.
    #[expect(unsafe_code, reason = "the standard library does not tell the user id")]
    let owner = unsafe { libc::geteuid() };
    let refusal = if [0, owner].contains(&caller.peer()?.uid) {
        vetoes().first().cloned()
    } else {
        Some("only root and its own user may replace it".to_owned())
    };
    if let Some(reason) = refusal {
        caller.send(&Message::Refused { reason: reason.clone() })?;
        return Err(Error::Refused(reason));
    }
    caller.send(offer)?;
    match caller.receive()? {
        Message::Replace { may_disconnect, is_main } => Ok(Request { caller, may_disconnect, is_main }),
        _ => Err(Error::Unexpected),
    }
}

/// Another process of this host that can be replaced. All methods block.
#[derive(Clone, Debug)]
pub struct Process {
    pub pid: u32,
    pub offer: Offer,
}

impl Process {
    /// Reads the offer of a process, which does not disturb it. `None` if it makes none.
    pub fn find(pid: u32) -> Result<Option<Self>> {
        match connect(pid) {
            Ok((_, offer)) => Ok(Some(Self { pid, offer })),
            Err(Error::Io(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns when the process has ended, with the id of its successor if it has started one. `is_main` says that it
    /// is the main process of a unit. `may_disconnect` lets it close the connections that it cannot pass on.
    pub fn replace(&self, is_main: bool, may_disconnect: bool) -> Result<Option<u32>> {
        let (channel, _) = connect(self.pid)?;
        channel.set_timeout(REPLACEMENT_MAX)?;
        channel.send(&Message::Replace { may_disconnect, is_main })?;
        let Message::Replaced { pid } = channel.receive()? else { return Err(Error::Unexpected) };
        match channel.receive() {
            Err(Error::Ended) => Ok(pid),
            Err(error) => Err(error),
            Ok(_) => Err(Error::Unexpected),
        }
    }
}

fn connect(pid: u32) -> Result<(Channel, Offer)> {
    let channel = Channel(UnixStream::connect_addr(&address(pid)?)?);
    // Anybody can bind an abstract name.
    if u32::try_from(channel.peer()?.pid) != Ok(pid) {
        return Err(Error::Refused("another process has taken its control socket".to_owned()));
    }
    channel.set_timeout(GREETING_MAX)?;
    match channel.receive()? {
        Message::Offer(offer) => Ok((channel, offer)),
        _ => Err(Error::Unexpected),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_found_only_after_its_offer_and_not_during_a_veto() {
        let find = || Process::find(std::process::id());
        assert!(find().unwrap().is_none());
        offer(Method::Restart, "vhost", "stor1");
        let veto = Veto::new("a guest is fenced".to_owned());
        assert!(matches!(find(), Err(Error::Refused(_))));
        drop(veto);
        assert_eq!(find().unwrap().unwrap().offer.method, Method::Restart);
    }
}
