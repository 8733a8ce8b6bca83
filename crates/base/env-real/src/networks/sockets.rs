//! Connects and listens while either network is down.

use super::{first_address, other_address};
use crate::sys;
use futures::future::{Either, select};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::AsFd;
use std::pin::pin;
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

/// The other address is tried when the given one has not answered for so long.
const HEAD_START: Duration = Duration::from_millis(30);
/// A refusal most likely comes from the host of a stopped server, which the caller should learn soon.
const AFTER_REFUSAL_MAX: Duration = Duration::from_millis(100);

fn other(addr: SocketAddr) -> Option<SocketAddr> {
    other_address(addr.ip()).map(|ip| SocketAddr::new(ip, addr.port()))
}

fn is_refusal(error: &io::Error) -> bool {
    error.kind() == ErrorKind::ConnectionRefused
}

/// Connects to a server over whichever network answers. The caller sets the deadline.
///
/// # Errors
/// When neither does.
pub async fn connect(addr: SocketAddr) -> io::Result<TcpStream> {
    match other(addr) {
        Some(other) => Box::pin(connect_to_either(addr, other)).await,
        None => TcpStream::connect(addr).await,
    }
}

async fn connect_to_either(addr: SocketAddr, other: SocketAddr) -> io::Result<TcpStream> {
    let mut given = pin!(TcpStream::connect(addr));
    let fallback = pin!(TcpStream::connect(other));
    let (outcome, remaining) = match timeout(HEAD_START, &mut given).await {
        Ok(outcome) => (outcome, fallback),
        Err(_) => select(given, fallback).await.into_inner(),
    };
    match outcome {
        Ok(socket) => Ok(socket),
        Err(error) if is_refusal(&error) => {
            timeout(AFTER_REFUSAL_MAX, remaining).await.ok().and_then(Result::ok).ok_or(error)
        }
        Err(_) => remaining.await,
    }
}

/// As [`connect`], with `limit` for each network in turn.
///
/// # Errors
/// A refusal if there was one, and else the error of the given address.
pub fn connect_blocking(addr: &SocketAddr, limit: Duration) -> io::Result<std::net::TcpStream> {
    std::net::TcpStream::connect_timeout(addr, limit).or_else(|error| {
        let Some(other) = other(*addr) else { return Err(error) };
        let limit = if is_refusal(&error) { AFTER_REFUSAL_MAX } else { limit };
        std::net::TcpStream::connect_timeout(&other, limit).map_err(|last| if is_refusal(&last) { last } else { error })
    })
}

/// Runs `attempt`, and after `delay` a second one beside it.
pub(crate) async fn first_success<T, E>(delay: Duration, attempt: impl AsyncFn() -> Result<T, E>) -> Result<T, E> {
    let mut first = Box::pin(attempt());
    if let Ok(outcome) = timeout(delay, &mut first).await {
        return outcome;
    }
    match select(first, Box::pin(attempt())).await {
        Either::Right((Err(_), first)) => first.await,
        Either::Left((outcome, _)) | Either::Right((outcome, _)) => outcome,
    }
}

/// This host's first address, as the route to either address of `peer` shows it.
///
/// # Errors
/// When there is no route.
pub fn own_address_toward(peer: SocketAddr) -> io::Result<IpAddr> {
    let source = |peer: SocketAddr| {
        let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        // Connecting a datagram socket sends nothing; it only asks the routing table.
        socket.connect(peer)?;
        Ok(socket.local_addr()?.ip())
    };
    // While a port is down, its subnet may be reached by the default route, from an address of neither network.
    let mut sources = [peer].into_iter().chain(other(peer)).flat_map(source);
    sources.find(|ip| other_address(*ip).is_some()).map_or_else(|| source(peer), |ip| Ok(first_address(ip)))
}

/// Listens on `addr`. A port without a carrier may have lost that address, so the host's other one is proof enough.
///
/// # Errors
/// Those of `bind`.
pub fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    let has_other = || other_address(addr.ip()).is_some_and(|ip| UdpSocket::bind((ip, 0)).is_ok());
    match TcpListener::bind(addr) {
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable && has_other() => listen_on_absent(addr),
        outcome => outcome,
    }
}

/// Listens on an address whether this host has it now or gets it later.
pub(crate) fn listen_on_absent(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket_for(addr)?;
    socket.set_reuseaddr(true)?;
    sys::tcp::allow_absent_address(socket.as_fd())?;
    socket.bind(addr)?;
    sys::widen_backlog(socket.as_fd())?;
    Ok(socket.as_fd().try_clone_to_owned()?.into())
}

pub(super) fn socket_for(addr: SocketAddr) -> io::Result<TcpSocket> {
    if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}
