//! Whether servers accept connections from this machine.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

/// How long a server may take to accept a connection.
const CONNECT_PATIENCE: Duration = Duration::from_secs(2);
/// Servers tried at a time.
const TRIED_AT_ONCE_MAX: usize = 64;

/// A server's name and address.
pub type Named = (String, SocketAddr);

pub use cairn_admin::cluster::accepts;

/// A line for each address that does not accept a connection.
pub fn unreachable(servers: &[Named]) -> Vec<String> {
    let try_one = |(name, addr): &Named| {
        let error = cairn_env_real::networks::connect_blocking(addr, CONNECT_PATIENCE).err()?;
        let why = match error.kind() {
            ErrorKind::ConnectionRefused => "nothing listens there: the server is stopped, or has another address",
            ErrorKind::NetworkUnreachable => "this host has no route to that network",
            ErrorKind::HostUnreachable => "no host has that address: it is down, or has a new one",
            ErrorKind::TimedOut => {
                "no answer: its host is down or has a new address, or packets are dropped on the way"
            }
            _ => &error.to_string(),
        };
        Some(format!("this machine cannot reach {name} at {addr} ({why})"))
    };
    let mut lines = Vec::new();
    for some in servers.chunks(TRIED_AT_ONCE_MAX) {
        std::thread::scope(|scope| {
            let tries: Vec<_> = some.iter().map(|server| scope.spawn(move || try_one(server))).collect();
            lines.extend(tries.into_iter().filter_map(|tried| tried.join().ok().flatten()));
        });
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_cannot_be_reached_is_named() {
        let open = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let closed = SocketAddr::from(([127, 0, 0, 1], cairn_testkit::reserve_port()));
        let lines = unreachable(&[("CS#1025".into(), open.local_addr().unwrap()), ("CS#1026".into(), closed)]);
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(lines[0].contains(&format!("cannot reach CS#1026 at {closed}")), "{lines:?}");
    }
}
