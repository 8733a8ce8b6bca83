//! Just enough generic netlink to command a driver: netlink(7) and `linux/genetlink.h`. Numbers are in host byte order.

use socket2::{Domain, Protocol, Socket, Type};
use std::io::{self, Read, Write};

const HEADER_SIZE: usize = 16;
const GENERIC_HEADER_SIZE: usize = 4;
const REPLY_SIZE_MAX: usize = 8192;

/// The attributes of a request.
#[derive(Default)]
pub(super) struct Attributes(Vec<u8>);

impl Attributes {
    pub(super) fn with(mut self, kind: u16, value: &[u8]) -> Self {
        self.0.extend((4 + value.len() as u16).to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(super) fn with_text(self, kind: u16, text: &str) -> Self {
        self.with(kind, &[text.as_bytes(), &[0]].concat())
    }

    pub(super) fn with_nested(self, kind: u16, inner: &Self) -> Self {
        self.with(kind | libc::NLA_F_NESTED as u16, &inner.0)
    }
}

/// The value of an attribute of a reply.
pub(super) fn attribute<const SIZE: usize>(mut attributes: &[u8], kind: u16) -> io::Result<[u8; SIZE]> {
    while let [a, b, c, d, ..] = *attributes {
        let size = usize::from(u16::from_ne_bytes([a, b]));
        let Some(value) = attributes.get(4..size) else { break };
        if u16::from_ne_bytes([c, d]) == kind {
            return value.try_into().map_err(io::Error::other);
        }
        attributes = attributes.get(size.next_multiple_of(4)..).unwrap_or_default();
    }
    Err(io::Error::other(format!("the kernel's reply lacks attribute {kind}")))
}

/// A connection to one driver.
pub(super) struct Family {
    socket: Socket,
    id: u16,
}

impl Family {
    /// Fails with [`io::ErrorKind::NotFound`] when the kernel has no such driver.
    pub(super) fn open(name: &str) -> io::Result<Self> {
        let (domain, protocol) = (Domain::from(libc::AF_NETLINK), Protocol::from(libc::NETLINK_GENERIC));
        let socket = Socket::new(domain, Type::DGRAM, Some(protocol))?;
        let mut family = Self { socket, id: libc::GENL_ID_CTRL as u16 };
        let request = Attributes::default().with_text(libc::CTRL_ATTR_FAMILY_NAME as u16, name);
        let reply = family.call(libc::CTRL_CMD_GETFAMILY as u8, &request)?;
        family.id = u16::from_ne_bytes(attribute(&reply, libc::CTRL_ATTR_FAMILY_ID as u16)?);
        Ok(family)
    }

    /// Sends a command and waits for its acknowledgement. Returns the attributes of its reply, if it has one.
    pub(super) fn call(&mut self, command: u8, attributes: &Attributes) -> io::Result<Vec<u8>> {
        let size = (HEADER_SIZE + GENERIC_HEADER_SIZE + attributes.0.len()) as u32;
        let mut message = size.to_ne_bytes().to_vec();
        message.extend(self.id.to_ne_bytes());
        message.extend(((libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16).to_ne_bytes());
        message.extend([0; 8]); // Sequence number and port.
        message.extend([command, 1, 0, 0]);
        message.extend(&attributes.0);
        self.socket.write_all(&message)?;
        let (mut buffer, mut reply) = (vec![0; REPLY_SIZE_MAX], Vec::new());
        loop {
            let size = match self.socket.read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                other => other?,
            };
            let Some([a, b, c, d, rest @ ..]) = buffer.get(HEADER_SIZE..size) else {
                return Err(io::Error::other("the kernel's reply is truncated"));
            };
            if u16::from_ne_bytes([buffer[4], buffer[5]]) != libc::NLMSG_ERROR as u16 {
                reply = rest.to_vec();
                continue;
            }
            return match i32::from_ne_bytes([*a, *b, *c, *d]) {
                0 => Ok(reply),
                error => Err(io::Error::from_raw_os_error(-error)),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_finds_a_family() {
        assert_eq!(Family::open("nlctrl").unwrap().id, libc::GENL_ID_CTRL as u16);
    }

    #[test]
    fn attributes_are_padded_and_found() {
        let attributes = Attributes::default().with_text(1, "nbd0").with(2, &7u32.to_ne_bytes()).0;
        assert_eq!(attribute(&attributes, 2).map(u32::from_ne_bytes).unwrap(), 7);
        assert!(attribute::<4>(&attributes[..attributes.len() - 1], 2).is_err());
    }
}
