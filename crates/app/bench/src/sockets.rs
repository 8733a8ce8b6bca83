//! The connections of a process, from `/proc`.

use anyhow::{Context, Result};
use std::collections::BTreeSet;
use std::net::SocketAddr;

const TCP_ESTABLISHED: &str = "01";
const UNIX_CONNECTED: &str = "03";

/// The rows of a table in `/proc/PID/net` whose sockets the process has open, split into columns.
fn own_rows(pid: u32, table: &str, inode_column: usize) -> Result<Vec<Vec<String>>> {
    let inode = |entry: std::fs::DirEntry| {
        let target = std::fs::read_link(entry.path()).ok()?;
        Some(target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.to_owned())
    };
    let descriptors = format!("/proc/{pid}/fd");
    let table = format!("/proc/{pid}/net/{table}");
    let entries = std::fs::read_dir(&descriptors).with_context(|| format!("read {descriptors}"))?;
    let inodes: BTreeSet<String> = entries.flatten().filter_map(inode).collect();
    // The names of other processes' sockets need not be UTF-8.
    let bytes = std::fs::read(&table).with_context(|| format!("read {table}"))?;
    let text = String::from_utf8_lossy(&bytes);
    let rows = text.lines().map(|line| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
    Ok(rows.filter(|row| row.get(inode_column).is_some_and(|inode| inodes.contains(inode))).collect())
}

/// The IPv4 addresses to which the process has a TCP connection.
pub fn tcp_peers(pid: u32) -> Result<BTreeSet<SocketAddr>> {
    let peer = |row: &Vec<String>| {
        let (ip, port) = row[2].split_once(':')?;
        Some(SocketAddr::from((u32::from_str_radix(ip, 16).ok()?.to_ne_bytes(), u16::from_str_radix(port, 16).ok()?)))
    };
    Ok(own_rows(pid, "tcp", 9)?.iter().filter(|row| row[3] == TCP_ESTABLISHED).filter_map(peer).collect())
}

/// Whether the process has a connection on its abstract Unix socket `name`.
pub fn has_accepted(pid: u32, name: &str) -> Result<bool> {
    let path = format!("@{name}");
    Ok(own_rows(pid, "unix", 6)?.iter().any(|row| row[5] == UNIX_CONNECTED && row.get(7) == Some(&path)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{self as unix, UnixListener, UnixStream};

    #[test]
    fn a_socket_counts_once_it_is_connected() {
        let pid = std::process::id();
        let tcp = TcpListener::bind("127.0.0.2:0").unwrap();
        let address = tcp.local_addr().unwrap();
        let name = format!("cairn-test/{address}");
        let unix = UnixListener::bind_addr(&unix::SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        let seen = || (tcp_peers(pid).unwrap().contains(&address), has_accepted(pid, &name).unwrap());
        assert_eq!(seen(), (false, false));
        let _over_tcp = TcpStream::connect(address).unwrap();
        assert_eq!(seen(), (true, false));
        let _both_ends = (UnixStream::connect_addr(&unix.local_addr().unwrap()).unwrap(), unix.accept().unwrap());
        assert_eq!(seen(), (true, true));
    }
}
