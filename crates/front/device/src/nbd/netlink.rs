//! Requests to a generic netlink family of the kernel (netlink(7)). Numbers are in the byte order of the host.

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};

const HEADER_SIZE: usize = 16;
const GENERIC_HEADER_SIZE: usize = 4;
const ATTRIBUTE_HEADER_SIZE: usize = 4;
const REPLY_SIZE_MAX: usize = 16 << 10;
const VERSION: u8 = 1;
const NESTED: u16 = 1 << 15;

/// A list of attributes.
#[derive(Default)]
pub(super) struct Attributes(Vec<u8>);

fn field<const N: usize>(bytes: &[u8], offset: usize) -> io::Result<[u8; N]> {
    let field = bytes.get(offset..).and_then(<[u8]>::first_chunk);
    field.copied().ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "a netlink reply is incomplete"))
}

impl Attributes {
    fn add(mut self, kind: u16, value: &[u8]) -> Self {
        self.0.extend(((ATTRIBUTE_HEADER_SIZE + value.len()) as u16).to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub fn u32(self, kind: u16, value: u32) -> Self {
        self.add(kind, &value.to_ne_bytes())
    }

    pub fn u64(self, kind: u16, value: u64) -> Self {
        self.add(kind, &value.to_ne_bytes())
    }

    pub fn text(self, kind: u16, value: &str) -> Self {
        self.add(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub fn nested(self, kind: u16, inner: &Self) -> Self {
        self.add(kind | NESTED, &inner.0)
    }

    /// The value of the first attribute of this kind.
    pub fn get<const N: usize>(&self, kind: u16) -> io::Result<[u8; N]> {
        let mut offset = 0;
        while u16::from_ne_bytes(field(&self.0, offset + 2)?) != kind {
            let len = usize::from(u16::from_ne_bytes(field(&self.0, offset)?));
            offset += len.max(ATTRIBUTE_HEADER_SIZE).next_multiple_of(4);
        }
        field(&self.0, offset + ATTRIBUTE_HEADER_SIZE)
    }
}

pub(super) struct Family {
    socket: File,
    id: u16,
}

impl Family {
    pub fn open(name: &str) -> io::Result<Self> {
        let socket =
            socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkGeneric)?;
        let mut family = Self { socket: socket.into(), id: libc::GENL_ID_CTRL as u16 };
        let request = Attributes::default().text(libc::CTRL_ATTR_FAMILY_NAME as u16, name);
        let reply = family.call(libc::CTRL_CMD_GETFAMILY as u8, &request).map_err(|error| match error.kind() {
            ErrorKind::NotFound => io::Error::other(format!("the kernel module {name} is not loaded")),
            _ => error,
        })?;
        family.id = u16::from_ne_bytes(reply.get(libc::CTRL_ATTR_FAMILY_ID as u16)?);
        Ok(family)
    }

    /// Sends a command, waits for its acknowledgement, and returns the attributes of the reply, if there was one.
    pub fn call(&mut self, command: u8, attributes: &Attributes) -> io::Result<Attributes> {
        let len = (HEADER_SIZE + GENERIC_HEADER_SIZE + attributes.0.len()) as u32;
        let flags = (libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16;
        let header = [&len.to_ne_bytes()[..], &self.id.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8]].concat();
        self.socket.write_all(&[&header[..], &[command, VERSION, 0, 0], &attributes.0].concat())?;
        let mut reply = Attributes::default();
        let mut buffer = vec![0; REPLY_SIZE_MAX];
        loop {
            // The reply and the acknowledgement are a datagram each.
            let count = self.socket.read(&mut buffer)?;
            let message = &buffer[..count];
            if i32::from(u16::from_ne_bytes(field(message, 4)?)) == libc::NLMSG_ERROR {
                return match i32::from_ne_bytes(field(message, HEADER_SIZE)?) {
                    0 => Ok(reply),
                    code => Err(io::Error::from_raw_os_error(-code)),
                };
            }
            reply.0 = message.get(HEADER_SIZE + GENERIC_HEADER_SIZE..).unwrap_or_default().to_vec();
        }
    }
}
