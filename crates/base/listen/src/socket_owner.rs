//! Asks Linux who owns a TCP socket of this network namespace: sock_diag(7).

use socket2::{Domain, Protocol, Socket, Type};
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};
use zerocopy::{FromBytes, Immutable, IntoBytes};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u8 = 10;
const NO_COOKIE: [u32; 2] = [u32::MAX; 2];

/// `struct nlmsghdr`.
#[derive(FromBytes, Immutable, IntoBytes)]
#[repr(C)]
struct Header {
    size: u32,
    kind: u16,
    flags: u16,
    sequence: u32,
    sender: u32,
}

/// `struct inet_diag_sockid`.
#[derive(FromBytes, Immutable, IntoBytes)]
#[repr(C)]
struct SocketId {
    source_port: [u8; 2],
    destination_port: [u8; 2],
    source: [u8; 16],
    destination: [u8; 16],
    interface: u32,
    cookie: [u32; 2],
}

/// `struct inet_diag_req_v2`, behind its header.
#[derive(Immutable, IntoBytes)]
#[repr(C)]
struct Request {
    header: Header,
    family: u8,
    protocol: u8,
    extensions: u16,
    states: u32,
    id: SocketId,
}

/// `struct inet_diag_msg`.
#[derive(FromBytes)]
#[repr(C)]
struct Description {
    _family: u8,
    state: u8,
    _timers: [u8; 2],
    _id: SocketId,
    _queues: [u32; 3],
    uid: u32,
    inode: u32,
}

fn address_bytes(address: SocketAddr) -> [u8; 16] {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

fn request(source: SocketAddr, destination: SocketAddr, interface: u32) -> Request {
    let family = if source.ip().to_canonical().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    Request {
        header: Header {
            size: size_of::<Request>() as u32,
            kind: SOCK_DIAG_BY_FAMILY,
            flags: libc::NLM_F_REQUEST as u16,
            sequence: 0,
            sender: 0,
        },
        family: family as u8,
        protocol: libc::IPPROTO_TCP as u8,
        extensions: 0,
        states: u32::MAX,
        id: SocketId {
            source_port: source.port().to_be_bytes(),
            destination_port: destination.port().to_be_bytes(),
            source: address_bytes(source),
            destination: address_bytes(destination),
            interface,
            cookie: NO_COOKIE,
        },
    }
}

/// The user id of the socket at `source` that is connected to `destination`.
pub(crate) fn owner(source: SocketAddr, destination: SocketAddr) -> io::Result<u32> {
    owner_on(source, destination, 0).or_else(|error| {
        // A socket that is bound to an interface is found only there.
        let mut interfaces = if_addrs::get_if_addrs()?.into_iter().filter_map(|interface| interface.index);
        interfaces.find_map(|index| owner_on(source, destination, index).ok()).ok_or(error)
    })
}

fn owner_on(source: SocketAddr, destination: SocketAddr, interface: u32) -> io::Result<u32> {
    let protocol = Protocol::from(libc::NETLINK_SOCK_DIAG);
    // The kernel answers within the call that sends.
    let mut netlink = Socket::new(Domain::from(libc::AF_NETLINK), Type::DGRAM.nonblocking(), Some(protocol))?;
    netlink.send(request(source, destination, interface).as_bytes())?;
    let mut answer = [0; 512];
    let size = netlink.read(&mut answer)?;
    let (header, body) = Header::read_from_prefix(&answer[..size]).map_err(|_| ErrorKind::InvalidData)?;
    if header.kind != SOCK_DIAG_BY_FAMILY {
        let (code, _) = i32::read_from_prefix(body).map_err(|_| ErrorKind::InvalidData)?;
        return Err(io::Error::from_raw_os_error(code.saturating_neg()));
    }
    let (socket, _) = Description::read_from_prefix(body).map_err(|_| ErrorKind::InvalidData)?;
    // A closed socket has no inode and counts as root's. Without a connection, Linux describes a listener on its port.
    if socket.inode == 0 || socket.state == TCP_LISTEN {
        return Err(ErrorKind::NotConnected.into());
    }
    Ok(socket.uid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Shutdown, TcpListener, TcpStream};

    #[test]
    fn only_an_open_connection_has_an_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let client = TcpStream::connect(server).unwrap();
        let (_accepted, peer) = listener.accept().unwrap();
        let own = nix::unistd::geteuid().as_raw();
        assert_eq!(owner(peer, server).unwrap(), own);
        let mapped = |address: SocketAddr| format!("[::ffff:127.0.0.1]:{}", address.port()).parse().unwrap();
        assert_eq!(owner(mapped(peer), mapped(server)).unwrap(), own);
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(owner(peer, server).unwrap(), own);
        drop(client);
        assert!(owner(peer, server).is_err());
        assert!(owner(server, "127.0.0.1:1".parse().unwrap()).is_err());

        let bound = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        bound.bind_device(Some(b"lo")).unwrap();
        bound.connect(&server.into()).unwrap();
        let (_accepted, peer) = listener.accept().unwrap();
        assert_eq!(owner(peer, server).unwrap(), own);
    }
}
