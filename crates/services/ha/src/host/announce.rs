//! ARP probes and announcements (RFC 5227), and unsolicited neighbor advertisements (RFC 4861, section 7.2.6).

use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, Socket, Type};
use std::io::{self, Read};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV6};

pub type Mac = [u8; 6];

/// Ethernet, IPv4, and the sizes of their addresses.
const ARP_HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
/// Packets that are read in one look for a conflict.
const PACKETS_MAX: usize = 4096;

fn arp_request(mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    [&ARP_HEADER[..], &ARP_REQUEST, &mac, &sender.octets(), &[0; 6], &target.octets()].concat()
}

/// The hardware address of the sender, if the packet says that it has `ip`.
fn claimant(packet: &[u8], ip: Ipv4Addr) -> Option<Mac> {
    (packet.get(..6)? == ARP_HEADER && packet.get(14..18)? == ip.octets()).then(|| packet[8..14].try_into().ok())?
}

/// A socket for ARP on one interface.
pub struct Arp {
    socket: Socket,
    broadcast: SockAddr,
    mac: Mac,
}

impl Arp {
    #[expect(unsafe_code, reason = "socket2 has no constructor for link-layer addresses")]
    pub fn open(index: u32, mac: Mac) -> io::Result<Self> {
        let mut storage = SockAddrStorage::zeroed();
        // SAFETY: the storage is large enough and aligned for every socket address, and the length is that of its type.
        let broadcast = unsafe {
            let address = storage.view_as::<libc::sockaddr_ll>();
            address.sll_family = libc::AF_PACKET as u16;
            address.sll_protocol = (libc::ETH_P_ARP as u16).to_be();
            address.sll_ifindex = index as i32;
            address.sll_halen = 6;
            address.sll_addr[..6].fill(0xff);
            SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t)
        };
        let socket = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
        socket.bind(&broadcast)?;
        socket.set_nonblocking(true)?;
        Ok(Self { socket, broadcast, mac })
    }

    pub fn probe(&self, ip: Ipv4Addr) -> io::Result<()> {
        self.socket.send_to(&arp_request(self.mac, Ipv4Addr::UNSPECIFIED, ip), &self.broadcast).map(drop)
    }

    pub fn announce(&self, ip: Ipv4Addr) -> io::Result<()> {
        self.socket.send_to(&arp_request(self.mac, ip, ip), &self.broadcast).map(drop)
    }

    /// Another host that has claimed `ip` since the socket was opened.
    pub fn conflict(&self, ip: Ipv4Addr) -> Option<Mac> {
        let mut packet = [0; 64];
        for _ in 0..PACKETS_MAX {
            let size = (&self.socket).read(&mut packet).ok()?;
            if let Some(other) = claimant(&packet[..size], ip).filter(|mac| *mac != self.mac) {
                return Some(other);
            }
        }
        None
    }
}

/// Tells all nodes on the link to replace their entry for `ip`.
pub fn advertise(index: u32, mac: Mac, ip: Ipv6Addr) -> io::Result<()> {
    const NEIGHBOR_ADVERTISEMENT: u8 = 136;
    const OVERRIDE: u8 = 0x20;
    const TARGET_LINK_LAYER_ADDRESS: [u8; 2] = [2, 1];
    // The kernel fills in the checksum.
    let header = [NEIGHBOR_ADVERTISEMENT, 0, 0, 0, OVERRIDE, 0, 0, 0];
    let packet = [&header[..], &ip.octets(), &TARGET_LINK_LAYER_ADDRESS, &mac].concat();
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_if_v6(index)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddrV6::new(ip, 0, 0, 0).into())?;
    let all_nodes = SocketAddrV6::new(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1), 0, 0, index);
    socket.send_to(&packet, &all_nodes.into()).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_claims_its_address_and_a_probe_or_a_fragment_does_not() {
        let mac = [2, 0, 0, 0, 0, 1];
        let ip = Ipv4Addr::new(192, 0, 2, 9);
        let announcement = arp_request(mac, ip, ip);
        assert_eq!((announcement.len(), claimant(&announcement, ip)), (28, Some(mac)));
        assert_eq!(claimant(&arp_request(mac, Ipv4Addr::UNSPECIFIED, ip), ip), None);
        assert!((0..18).all(|size| claimant(&announcement[..size], ip).is_none()));
    }
}
