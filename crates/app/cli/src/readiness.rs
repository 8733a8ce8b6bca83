//! Tells systemd when a gateway serves, as sd_notify(3) describes, so that the host's mounts of it start afterwards.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

const WAIT_VARIABLE: &str = "CAIRN_START_WAIT_SECONDS";

static IS_SERVING: Mutex<bool> = Mutex::new(false);
static STARTED: Condvar = Condvar::new();

/// Reports that this process accepts connections and serves its exports.
pub fn report_serving() {
    let mut is_serving = IS_SERVING.lock().unwrap_or_else(PoisonError::into_inner);
    *is_serving = true;
    STARTED.notify_all();
    notify("READY=1\nSTATUS=Serving");
}

/// Lets the boot go on after the time that the unit allows, even if the cluster is still down. systemd's own timeout
/// would kill the process, which may already serve some of its volumes.
pub fn limit_wait() {
    let Ok(text) = std::env::var(WAIT_VARIABLE) else { return };
    let Ok(seconds) = text.parse() else {
        return eprintln!("warning: {WAIT_VARIABLE} is ignored, because {text:?} is not a number of seconds");
    };
    let wait = move || {
        let guard = IS_SERVING.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = STARTED.wait_timeout_while(guard, Duration::from_secs(seconds), |is_serving| !*is_serving);
        let (is_serving, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if !*is_serving {
            eprintln!("warning: not serving after {seconds} s; the units that are ordered after this one start now");
            notify("READY=1\nSTATUS=Not serving yet: waiting for the cluster");
        }
    };
    if let Err(error) = std::thread::Builder::new().spawn(wait) {
        eprintln!("warning: could not start a thread: {error}");
    }
}

fn notify(message: &str) {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET")
        && let Err(error) = send(&socket, message)
    {
        eprintln!("warning: could not notify systemd at {}: {error}", socket.display());
    }
}

fn send(socket: &OsStr, message: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address).map(drop)
}
