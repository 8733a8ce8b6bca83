//! Finds out whether the path to a server carries packets as large as both ends would send.
//!
//! It sends one full TCP segment to the server's port and looks for the acknowledgement, so it needs neither ICMP nor a
//! privilege. A switch drops a frame that is too large without a word, and a router tells the kernel its MTU.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::time::Duration;

/// Time for two retransmissions, so that a single loss is not taken for a limit.
const PATIENCE: Duration = Duration::from_secs(1);
/// Every path carries this.
const SMALL_SEGMENT_BYTES: usize = 256;

/// What was found out about a path.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PathLimits {
    /// Its MTU as the kernel knows it.
    pub mtu: Option<u64>,
    /// The size of a TCP segment that is lost, although a small one arrives.
    pub lost_segment_bytes: Option<u64>,
}

struct Attempt {
    segment_bytes: usize,
    has_arrived: bool,
    mtu: Option<u64>,
}

/// It blocks for a few seconds at most. The server closes the connections, which carry no handshake.
pub(crate) fn examine(to: SocketAddr) -> PathLimits {
    let Some(full) = send(to, usize::MAX) else { return PathLimits::default() };
    let is_limit = !full.has_arrived && send(to, SMALL_SEGMENT_BYTES).is_some_and(|small| small.has_arrived);
    PathLimits { mtu: full.mtu, lost_segment_bytes: is_limit.then_some(full.segment_bytes as u64) }
}

fn send(to: SocketAddr, bytes_max: usize) -> Option<Attempt> {
    let mut stream = TcpStream::connect_timeout(&to, PATIENCE).ok()?;
    let segment_bytes = usize::try_from(option(&stream, libc::IPPROTO_TCP, libc::TCP_MAXSEG)?).ok()?.min(bytes_max);
    stream.set_write_timeout(Some(PATIENCE)).and_then(|()| stream.set_read_timeout(Some(PATIENCE))).ok()?;
    stream.write_all(&vec![0; segment_bytes]).ok()?;
    // A server that closes with unread bytes sends a reset, which acknowledges nothing.
    let was_reset = stream.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::ConnectionReset);
    let has_arrived = was_reset || unacknowledged_bytes(&stream)? == 0;
    let (level, name) =
        if to.is_ipv4() { (libc::IPPROTO_IP, libc::IP_MTU) } else { (libc::IPPROTO_IPV6, libc::IPV6_MTU) };
    Some(Attempt { segment_bytes, has_arrived, mtu: option(&stream, level, name) })
}

#[expect(unsafe_code, reason = "getsockopt(2)")]
fn option(stream: &TcpStream, level: libc::c_int, name: libc::c_int) -> Option<u64> {
    let mut value: libc::c_int = 0;
    let mut size = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: both pointers are valid for the call, and `size` is that of `value`.
    let result = unsafe { libc::getsockopt(stream.as_raw_fd(), level, name, (&raw mut value).cast(), &raw mut size) };
    u64::try_from(value).ok().filter(|_| result == 0)
}

#[expect(unsafe_code, reason = "SIOCOUTQ of tcp(7)")]
fn unacknowledged_bytes(stream: &TcpStream) -> Option<libc::c_int> {
    let mut count: libc::c_int = 0;
    // SAFETY: the call writes one int, for which the pointer is valid.
    let result = unsafe { libc::ioctl(stream.as_raw_fd(), libc::TIOCOUTQ, &raw mut count) };
    (result == 0).then_some(count)
}
