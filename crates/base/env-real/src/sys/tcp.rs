//! Counters and options of TCP sockets.

use super::{check, set_option};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

/// `struct tcp_info` as far as `tcpi_snd_wnd`, which stays zero before Linux 5.4. That of libc may end earlier.
#[repr(C)]
#[derive(Default)]
pub struct TcpInfo {
    state_to_retransmits: [u8; 3],
    probes: u8,
    backoff_to_ato: [u32; 3],
    snd_mss: u32,
    rcv_mss: u32,
    unacked: u32,
    sacked_to_rcv_ssthresh: [u32; 10],
    rtt_us: u32,
    rttvar_to_reord_seen: [u64; 19],
    rcv_ooopack: u32,
    snd_wnd: u32,
}
const _: () = assert!(size_of::<TcpInfo>() == 232);

impl TcpInfo {
    pub fn of(fd: BorrowedFd<'_>) -> io::Result<Self> {
        let mut info = Self::default();
        let mut size = size_of::<Self>() as libc::socklen_t;
        let target = (&raw mut info).cast();
        // SAFETY: the pointers and the size describe `info` and `size`, which live through the call.
        check(unsafe { libc::getsockopt(fd.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, target, &raw mut size) })?;
        Ok(info)
    }

    /// True when queued bytes wait for the peer to read, and not for the network.
    pub fn is_window_closed(&self) -> bool {
        self.unacked == 0 && self.probes == 0 && self.snd_wnd < self.snd_mss
    }

    pub fn round_trip(&self) -> Duration {
        Duration::from_micros(self.rtt_us.into())
    }
}

/// Bytes that were written, and that the peer's host has not acknowledged.
pub fn unacknowledged(fd: BorrowedFd<'_>) -> io::Result<u64> {
    let mut size: libc::c_int = 0;
    // SAFETY: on a socket this request is SIOCOUTQ, which writes one int.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCOUTQ, &raw mut size) })?;
    Ok(size.unsigned_abs().into())
}

/// Bytes that have arrived and were not read.
pub fn unread(fd: BorrowedFd<'_>) -> io::Result<u64> {
    let mut size: libc::c_int = 0;
    // SAFETY: on a socket this request is SIOCINQ, which writes one int.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), libc::FIONREAD, &raw mut size) })?;
    Ok(size.unsigned_abs().into())
}

/// Lets a socket of either family bind an address that no interface has at present.
pub fn allow_absent_address(fd: BorrowedFd<'_>) -> io::Result<()> {
    set_option(fd, libc::IPPROTO_IP, libc::IP_FREEBIND, 1)
}

/// Lets connections from a bound address to different peers share a port, as those from an unbound socket do.
pub fn choose_port_at_connect(fd: BorrowedFd<'_>) -> io::Result<()> {
    set_option(fd, libc::IPPROTO_IP, libc::IP_BIND_ADDRESS_NO_PORT, 1)
}

/// Makes the close of a socket drop what it has not sent.
pub fn reset_on_close(fd: BorrowedFd<'_>) -> io::Result<()> {
    let linger = libc::linger { l_onoff: 1, l_linger: 0 };
    let size = size_of::<libc::linger>() as libc::socklen_t;
    let value = (&raw const linger).cast();
    // SAFETY: the pointer and size describe `linger`, which lives through the call.
    check(unsafe { libc::setsockopt(fd.as_raw_fd(), libc::SOL_SOCKET, libc::SO_LINGER, value, size) })
}

/// Drops every packet that arrives for a socket, as a failed switch does.
#[cfg(test)]
pub fn drop_all_packets(fd: BorrowedFd<'_>) -> io::Result<()> {
    let mut reject = libc::sock_filter { code: (libc::BPF_RET | libc::BPF_K) as u16, jt: 0, jf: 0, k: 0 };
    let program = libc::sock_fprog { len: 1, filter: &raw mut reject };
    let size = size_of::<libc::sock_fprog>() as libc::socklen_t;
    let value = (&raw const program).cast();
    // SAFETY: the kernel copies `program` and its one instruction, which live through the call.
    check(unsafe { libc::setsockopt(fd.as_raw_fd(), libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, value, size) })
}
