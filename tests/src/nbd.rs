//! An NBD client in a hundred lines: enough to write stamped blocks and to see each error.
//!
//! Source: the NBD protocol document, sections "Fixed newstyle negotiation" and "Transmission phase", simple replies.

use crate::process::HANGS;
use std::io::{self, Read, Write};
use std::net::TcpStream;

const COMMAND_READ: u16 = 0;
const COMMAND_WRITE: u16 = 1;
const COMMAND_DISCONNECT: u16 = 2;
const COMMAND_FLUSH: u16 = 3;
const COMMAND_TRIM: u16 = 4;
const COMMAND_WRITE_ZEROES: u16 = 6;
const FLAG_DURABLE: u16 = 1;
const FLAGS_FIXED_NO_ZEROES: u32 = 3;
const OPTION_EXPORT_NAME: u32 = 1;

/// A connection in the transmission phase.
pub struct NbdClient {
    stream: TcpStream,
    handle: u64,
    /// Size of the export in bytes.
    pub size: u64,
}

impl NbdClient {
    /// Connects to an export of a server on this machine.
    pub fn connect(port: u16, export: &str) -> io::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        Self::negotiate(stream, export)
    }

    /// Connects to an export on a Unix socket.
    pub fn connect_unix(socket: &std::path::Path, export: &str) -> io::Result<Self> {
        // The client makes only calls that all stream sockets have.
        Self::negotiate(std::os::fd::OwnedFd::from(std::os::unix::net::UnixStream::connect(socket)?).into(), export)
    }

    fn negotiate(mut stream: TcpStream, export: &str) -> io::Result<Self> {
        stream.set_read_timeout(Some(HANGS))?;
        let mut greeting = [0; 18];
        stream.read_exact(&mut greeting)?;
        if &greeting[..16] != b"NBDMAGICIHAVEOPT" {
            return Err(io::Error::other("this is no NBD server"));
        }
        let mut hello = FLAGS_FIXED_NO_ZEROES.to_be_bytes().to_vec();
        hello.extend(b"IHAVEOPT");
        hello.extend(OPTION_EXPORT_NAME.to_be_bytes());
        hello.extend((export.len() as u32).to_be_bytes());
        hello.extend(export.as_bytes());
        stream.write_all(&hello)?;
        let mut answer = [0; 10];
        stream.read_exact(&mut answer)?;
        let size = u64::from_be_bytes(answer[..8].try_into().expect("8 bytes"));
        Ok(Self { stream, handle: 0, size })
    }

    fn request(&mut self, command: u16, offset: u64, length: u32, payload: &[u8]) -> io::Result<()> {
        self.request_with(0, command, offset, length, payload)
    }

    fn send(&mut self, flags: u16, command: u16, offset: u64, length: u32, payload: &[u8]) -> io::Result<()> {
        self.handle += 1;
        let mut message = 0x2560_9513u32.to_be_bytes().to_vec();
        message.extend(flags.to_be_bytes());
        message.extend(command.to_be_bytes());
        message.extend(self.handle.to_be_bytes());
        message.extend(offset.to_be_bytes());
        message.extend(length.to_be_bytes());
        message.extend(payload);
        self.stream.write_all(&message)
    }

    fn request_with(&mut self, flags: u16, command: u16, offset: u64, length: u32, payload: &[u8]) -> io::Result<()> {
        self.send(flags, command, offset, length, payload)?;
        let mut reply = [0; 16];
        self.stream.read_exact(&mut reply)?;
        let word = |at: usize| u32::from_be_bytes(reply[at..at + 4].try_into().expect("4 bytes"));
        let handle = u64::from_be_bytes(reply[8..].try_into().expect("8 bytes"));
        if word(0) != 0x6744_6698 || handle != self.handle {
            return Err(io::Error::other("the reply is not to this request"));
        }
        if word(4) == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(word(4) as i32)) }
    }

    /// Reads at a place.
    pub fn read_at(&mut self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.request(COMMAND_READ, offset, buffer.len() as u32, &[])?;
        self.stream.read_exact(buffer)
    }

    /// Writes at a place; durable after the next flush.
    pub fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.request(COMMAND_WRITE, offset, bytes.len() as u32, bytes)
    }

    /// Writes at a place; durable when it returns.
    pub fn write_durable_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.request_with(FLAG_DURABLE, COMMAND_WRITE, offset, bytes.len() as u32, bytes)
    }

    pub fn discard(&mut self, offset: u64, length: u32) -> io::Result<()> {
        self.request(COMMAND_TRIM, offset, length, &[])
    }

    /// Zeroes a range without sending the zeros.
    pub fn write_zeroes(&mut self, offset: u64, length: u32) -> io::Result<()> {
        self.request(COMMAND_WRITE_ZEROES, offset, length, &[])
    }

    /// The connection once more, to shut it down from elsewhere.
    pub fn socket(&self) -> io::Result<TcpStream> {
        self.stream.try_clone()
    }

    /// Returns when every answered write is durable.
    pub fn flush(&mut self) -> io::Result<()> {
        self.request(COMMAND_FLUSH, 0, 0, &[])
    }

    /// Leaves as a guest that will not come back, and waits until the server has closed the connection.
    pub fn disconnect(mut self) -> io::Result<()> {
        self.send(0, COMMAND_DISCONNECT, 0, 0, &[])?;
        self.stream.read_to_end(&mut Vec::new()).map(drop)
    }
}
