//! Messages to systemd, as sd_notify(3) describes them.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

pub(crate) fn is_listening() -> bool {
    std::env::var_os(SOCKET_VARIABLE).is_some()
}

/// Does nothing unless the unit of this process takes messages.
pub fn notify(message: &str) -> io::Result<()> {
    let Some(socket) = std::env::var_os(SOCKET_VARIABLE) else { return Ok(()) };
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&socket),
    };
    let sent = address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address));
    let explain = |error| io::Error::other(format!("could not notify systemd at {}: {error}", socket.display()));
    sent.map(drop).map_err(explain)
}
