//! Keeps the port of a server that may listen on any, so that a restart does not change its address.
//!
//! The file `port` lists the port that the server got first, and a spare for the starts at which another process has
//! that one.

use cairn_env_real::log::write_line;
use cairn_env_real::networks;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

const FILE: &str = "port";
/// The socket of the previous process may outlive it for a moment.
const ATTEMPTS_MAX: u32 = 20;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(25);

/// Listens on `wanted`. For port 0 it prefers the ports that are recorded in `dir`.
pub(crate) async fn listen(dir: &Path, wanted: SocketAddr) -> io::Result<TcpListener> {
    if wanted.port() != 0 {
        return networks::listen(wanted);
    }
    let path = dir.join(FILE);
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let ports = text.lines().filter_map(|line| line.trim().parse().ok());
    let recorded: Vec<u16> = ports.filter(|port| *port != 0).take(2).collect();
    for port in &recorded {
        match bind_when_free(SocketAddr::new(wanted.ip(), *port)).await {
            Ok(listener) => return Ok(listener),
            Err(error) => write_line(&format!("cannot listen on port {port} as before: {error}")),
        }
    }
    let listener = networks::listen(wanted)?;
    let first = recorded.first().map(|port| format!("{port}\n")).unwrap_or_default();
    let text = format!("{first}{}\n", listener.local_addr()?.port());
    // A full disk must not keep the server from starting.
    if let Err(error) = cairn_env_real::replace_file(&path, text.as_bytes(), 0o644) {
        write_line(&format!("save the port: {error}"));
    }
    Ok(listener)
}

async fn bind_when_free(addr: SocketAddr) -> io::Result<TcpListener> {
    for _ in 1..ATTEMPTS_MAX {
        match networks::listen(addr) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => tokio::time::sleep(ATTEMPT_PAUSE).await,
            outcome => return outcome,
        }
    }
    networks::listen(addr)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_returns_to_its_port_also_after_another_process_had_it() {
        let dir = tempfile::tempdir().unwrap();
        let start = || {
            let listening = listen(dir.path(), "127.0.0.1:0".parse().unwrap());
            cairn_env_real::block_on_local(listening).unwrap().unwrap().local_addr().unwrap().port()
        };
        let recorded = || std::fs::read_to_string(dir.path().join(FILE)).unwrap();
        assert_eq!(format!("{}\n", start()), recorded());

        // Another test may take a port that the kernel has chosen, but not a reserved one.
        let own = cairn_testkit::reserve_port();
        std::fs::write(dir.path().join(FILE), format!("{own}\n")).unwrap();
        let intruder = TcpListener::bind(("127.0.0.1", own)).unwrap();
        assert_eq!(format!("{own}\n{}\n", start()), recorded());
        drop(intruder);
        assert_eq!(start(), own);
    }
}
