//! A small NVMe/TCP host over blocking sockets, for tests and benchmarks. It pipelines commands and checks digests.
//! It sends no Keep Alive by itself.

use cairn_env::{Buf, Output};
use cairn_env_real::random_bytes;
use cairn_nvme_proto::auth::{self, Names, Random};
use cairn_nvme_proto::command::{
    PROPERTY_CC, PROPERTY_CSTS, SGL_IN_CAPSULE, SGL_TRANSPORT, admin, fabrics, nvm, u16_at, u32_at, u64_at,
};
use cairn_nvme_proto::limits::{IN_CAPSULE_SIZE_MAX, QUEUE_DEPTH_MAX};
use cairn_nvme_proto::pdu::{self, Digests, Encoder, Header, Span, kind};
use cairn_nvme_proto::{Command, Connect, Status};
use cairn_stdx::checksum::crc32c;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

// Enables the controller, with I/O queue entries of 64 and 16 bytes.
const CC_ENABLED: u32 = 0x0046_0001;

// The feature that enables notices, and those of namespace, ANA and discovery log changes.
const ASYNCHRONOUS_EVENT_CONFIGURATION: u32 = 0x0b;
const CHANGE_NOTICES: u32 = 0x8000_0900;

/// How long a target may leave a read or a write of the socket waiting.
const PATIENCE: Duration = Duration::from_secs(120);
/// Size of an H2CData PDU.
const DATA_PDU_SIZE: usize = 256 << 10;

/// Why a command or a connection failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The connection failed, or the target broke the protocol.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The target refused the command.
    #[error("the command failed with {0:?}")]
    Status(Status),
    /// One end has not accepted the other's proof, or the host has no secret.
    #[error("the authentication failed")]
    Authentication,
}

/// Who connects to what.
#[derive(Clone, Debug)]
pub struct Options {
    pub address: SocketAddr,
    pub subsystem_nqn: String,
    pub host_nqn: String,
    pub host_id: [u8; 16],
    /// The digests to use.
    pub digests: Digests,
    /// The keep-alive timeout.
    pub keep_alive_ms: u32,
    /// Used if the target asks for authentication.
    pub secrets: Option<auth::Host>,
}

impl Options {
    /// For the host called `nqn.2014-08.org.example:hostNUMBER`, with both digests and the longest keep-alive timeout.
    pub fn new(address: SocketAddr, subsystem_nqn: &str, number: u8) -> Self {
        Self {
            address,
            subsystem_nqn: subsystem_nqn.to_owned(),
            host_nqn: format!("nqn.2014-08.org.example:host{number}"),
            host_id: [number; 16],
            digests: Digests { header: true, data: true },
            keep_alive_ms: u32::MAX,
            secrets: None,
        }
    }
}

/// The answer to a command.
#[derive(Clone, Debug)]
pub struct Completion {
    /// The id that [`Queue::submit`] returned.
    pub id: u16,
    pub status: Status,
    /// Dwords 0 and 1.
    pub result: u64,
    /// The data that was read.
    pub data: Vec<u8>,
}

pub struct Queue {
    reader: BufReader<TcpStream>,
    encoder: Encoder,
    output: Output,
    /// By command id: the data to send, and the data received.
    outstanding: BTreeMap<u16, (Buf, Vec<u8>)>,
    completed: VecDeque<Completion>,
    id_next: u16,
}

fn violation(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the target sent {what}"))
}

impl Queue {
    /// Connects a queue, and returns it with the id of its controller.
    ///
    /// # Errors
    /// [`Error`], as for every method.
    pub fn connect(options: &Options, controller_id: u16, queue_id: u16) -> Result<(Self, u16), Error> {
        let (mut queue, result) = Self::connect_only(options, controller_id, queue_id)?;
        if result & auth::REQUIRED != 0 {
            queue.authenticate(options)?;
        }
        Ok((queue, result as u16))
    }

    /// The same without authentication. It returns the result of the Connect command.
    pub fn connect_only(options: &Options, controller_id: u16, queue_id: u16) -> Result<(Self, u64), Error> {
        let stream = TcpStream::connect(options.address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_write_timeout(Some(PATIENCE))?;
        let mut queue = Self {
            reader: BufReader::with_capacity(128 << 10, stream),
            encoder: Encoder { digests: options.digests, alignment: 0 },
            output: Output::new(),
            outstanding: BTreeMap::new(),
            completed: VecDeque::new(),
            id_next: 0,
        };
        queue.encoder.greeting(&mut queue.output, kind::IC_REQUEST, 0);
        queue.send()?;
        let mut greeting = [0; pdu::GREETING_SIZE];
        queue.reader.read_exact(&mut greeting)?;
        if greeting[0] != kind::IC_RESPONSE || Digests::from_bits(greeting[11]) != options.digests {
            return Err(violation("an unexpected greeting").into());
        }
        let Options { subsystem_nqn, host_nqn, host_id, keep_alive_ms, .. } = options.clone();
        let entries = QUEUE_DEPTH_MAX;
        let connect = Connect { queue_id, entries, keep_alive_ms, host_id, controller_id, subsystem_nqn, host_nqn };
        let (command, data) = connect.encode();
        let result = queue.call(command, &data, 0)?.result;
        Ok((queue, result))
    }

    /// Runs one transaction of DH-HMAC-CHAP.
    pub fn authenticate(&mut self, options: &Options) -> Result<(), Error> {
        let host = options.secrets.as_ref().ok_or(Error::Authentication)?;
        let names = Names { host_nqn: options.host_nqn.clone(), subsystem_nqn: options.subsystem_nqn.clone() };
        let random = Random { challenge: random_bytes(), exponent: random_bytes(), sequence: 1 };
        let challenge = self.exchange(&host.negotiate())?;
        let (reply, expectation) = host.reply(&names, &challenge, &random).ok_or(Error::Authentication)?;
        if !expectation.is_met_by(&self.exchange(&reply)?) {
            return Err(Error::Authentication);
        }
        if let Some(confirmation) = expectation.confirmation() {
            self.call(auth::send_command(confirmation.len()), &confirmation, 0)?;
        }
        Ok(())
    }

    fn exchange(&mut self, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.call(auth::send_command(message.len()), message, 0)?;
        Ok(self.call(auth::receive_command(), &[], auth::MESSAGE_SIZE_MAX)?.data)
    }

    /// Queues a command that sends `data` or reads `read_size` bytes, and returns its id. It is sent by
    /// [`Queue::send`], or when the queue next waits.
    pub fn submit(&mut self, command: Command, data: Buf, read_size: usize) -> u16 {
        while self.outstanding.contains_key(&self.id_next) {
            self.id_next = self.id_next.wrapping_add(1);
        }
        let id = self.id_next;
        let size = data.len().max(read_size) as u32;
        self.id_next = id.wrapping_add(1);
        if (1..=IN_CAPSULE_SIZE_MAX).contains(&data.len()) {
            let command = command.addressed(id, SGL_IN_CAPSULE, size);
            self.encoder.command(&mut self.output, &command, std::slice::from_ref(&data));
        } else {
            self.encoder.command(&mut self.output, &command.addressed(id, SGL_TRANSPORT, size), &[]);
        }
        self.outstanding.insert(id, (data, Vec::new()));
        id
    }

    /// Sends what is queued.
    pub fn send(&mut self) -> io::Result<()> {
        while !self.output.is_empty() {
            let mut slices = [IoSlice::new(&[]); 32];
            let filled = self.output.slices(&mut slices);
            let count = self.reader.get_ref().write_vectored(&slices[..filled])?;
            self.output.advance(count);
        }
        Ok(())
    }

    /// Waits for the next completion, whatever its status.
    pub fn receive(&mut self) -> io::Result<Completion> {
        loop {
            match self.completed.pop_front() {
                Some(completion) => return Ok(completion),
                None => self.read_pdu()?,
            }
        }
    }

    /// Waits for the completion of one command, which must succeed. Others are kept for later.
    pub fn wait(&mut self, id: u16) -> Result<Completion, Error> {
        loop {
            match self.completed.iter().position(|it| it.id == id).and_then(|index| self.completed.remove(index)) {
                Some(completion) if completion.status == Status::SUCCESS => return Ok(completion),
                Some(completion) => return Err(Error::Status(completion.status)),
                None => self.read_pdu()?,
            }
        }
    }

    /// Submits a command and waits for its completion.
    pub fn call(&mut self, command: Command, data: &[u8], read_size: usize) -> Result<Completion, Error> {
        let id = self.submit(command, Buf::copy_from(data), read_size);
        self.wait(id)
    }

    /// Reads from a namespace with 512-byte blocks.
    pub fn read(&mut self, namespace: u32, offset: u64, size: usize) -> Result<Vec<u8>, Error> {
        Ok(self.call(block_command(nvm::READ, namespace, offset / 512, size / 512), &[], size)?.data)
    }

    /// Writes to a namespace with 512-byte blocks.
    pub fn write(&mut self, namespace: u32, offset: u64, data: &[u8]) -> Result<(), Error> {
        self.call(block_command(nvm::WRITE, namespace, offset / 512, data.len() / 512), data, 0).map(drop)
    }

    /// Reads `size` bytes followed by their digest, if that is in use.
    fn read_checked(&mut self, bytes: &mut Vec<u8>, size: usize, has_digest: bool) -> io::Result<()> {
        let start = bytes.len();
        bytes.resize(start + size, 0);
        self.reader.read_exact(&mut bytes[start..])?;
        if has_digest {
            let mut digest = [0; pdu::DIGEST_SIZE];
            self.reader.read_exact(&mut digest)?;
            if crc32c(bytes) != u32::from_le_bytes(digest) {
                return Err(violation("a wrong digest"));
            }
        }
        Ok(())
    }

    fn read_pdu(&mut self) -> io::Result<()> {
        // Commands are batched as long as completions are at hand.
        if self.reader.buffer().is_empty() {
            self.send()?;
        }
        let digests = self.encoder.digests;
        let mut bytes = Vec::with_capacity(pdu::HEADER_SIZE);
        self.read_checked(&mut bytes, pdu::COMMON_HEADER_SIZE, false)?;
        let header = Header::parse(&bytes).filter(|header| header.kind != kind::C2H_TERMINATE);
        let header = header.ok_or_else(|| violation("a termination request"))?;
        self.read_checked(&mut bytes, pdu::HEADER_SIZE - pdu::COMMON_HEADER_SIZE, digests.header)?;
        let span = Span::parse(&bytes);
        let unknown = || violation("an unknown command id");
        match header.kind {
            kind::RESPONSE => {
                let id = u16_at(&bytes, 20);
                let status = Status(u16_at(&bytes, 22) >> 1);
                let (_, data) = self.outstanding.remove(&id).ok_or_else(unknown)?;
                self.completed.push_back(Completion { id, status, result: u64_at(&bytes, 8), data });
            }
            kind::C2H_DATA => {
                let mut data = Vec::new();
                self.read_checked(&mut data, span.size as usize, digests.data)?;
                let (_, received) = self.outstanding.get_mut(&span.command).ok_or_else(unknown)?;
                received.append(&mut data);
            }
            kind::R2T => {
                let (data, _) = self.outstanding.get(&span.command).ok_or_else(unknown)?;
                let end = data.len().min(span.offset as usize + span.size as usize);
                for start in (span.offset as usize..end).step_by(DATA_PDU_SIZE) {
                    let size = DATA_PDU_SIZE.min(end - start);
                    let flags = if start + size == end { pdu::FLAG_LAST } else { 0 };
                    let span = Span { offset: start as u32, size: size as u32, ..span };
                    self.encoder.transfer(&mut self.output, kind::H2C_DATA, flags, span, &[data.slice(start, size)]);
                }
            }
            _ => return Err(violation("an unknown PDU")),
        }
        Ok(())
    }
}

/// A Read, Write, Compare or Write Zeroes command for `count` blocks.
pub fn block_command(opcode: u8, namespace: u32, first: u64, count: usize) -> Command {
    Command::new(opcode, namespace).with(10, first as u32).with(11, (first >> 32) as u32).with(12, count as u32 - 1)
}

/// An enabled controller, with all events switched on.
pub struct Host {
    pub admin: Queue,
    pub controller_id: u16,
    options: Options,
    queue_count: u16,
}

impl Host {
    /// Creates a controller.
    ///
    /// # Errors
    /// [`Error`], as for every method.
    pub fn connect(options: &Options) -> Result<Self, Error> {
        let (admin, controller_id) = Queue::connect(options, Connect::ANY_CONTROLLER, 0)?;
        let mut host = Self { admin, controller_id, options: options.clone(), queue_count: 0 };
        host.configure(CC_ENABLED)?;
        host.admin.call(
            Command::new(admin::SET_FEATURES, 0).with(10, ASYNCHRONOUS_EVENT_CONFIGURATION).with(11, CHANGE_NOTICES),
            &[],
            0,
        )?;
        Ok(host)
    }

    /// Connects another I/O queue.
    pub fn io_queue(&mut self) -> Result<Queue, Error> {
        self.queue_count += 1;
        Ok(Queue::connect(&self.options, self.controller_id, self.queue_count)?.0)
    }

    /// Sets the Controller Configuration property.
    pub fn configure(&mut self, value: u32) -> Result<(), Error> {
        let command = Command::new(fabrics::OPCODE, fabrics::PROPERTY_SET.into()).with(11, PROPERTY_CC).with(12, value);
        self.admin.call(command, &[], 0).map(drop)
    }

    /// The Controller Status property.
    pub fn status(&mut self) -> Result<u32, Error> {
        let command = Command::new(fabrics::OPCODE, fabrics::PROPERTY_GET.into()).with(11, PROPERTY_CSTS);
        Ok(self.admin.call(command, &[], 0)?.result as u32)
    }

    /// An Identify data structure.
    pub fn identify(&mut self, structure: u8, namespace: u32) -> Result<Vec<u8>, Error> {
        Ok(self.admin.call(Command::new(admin::IDENTIFY, namespace).with(10, structure.into()), &[], 4096)?.data)
    }

    /// The ids of the active namespaces.
    pub fn namespaces(&mut self) -> Result<Vec<u32>, Error> {
        Ok(self.identify(2, 0)?.chunks(4).map(|id| u32_at(id, 0)).take_while(|id| *id != 0).collect())
    }

    /// The first `size` bytes of a log page.
    pub fn log(&mut self, page: u8, size: usize) -> Result<Vec<u8>, Error> {
        let dwords = (size / 4 - 1) as u32;
        let command = Command::new(admin::GET_LOG_PAGE, u32::MAX).with(10, dwords << 16 | u32::from(page));
        Ok(self.admin.call(command.with(11, dwords >> 16), &[], size)?.data)
    }

    /// Waits for an asynchronous event, and returns its result: the log page is in bits 16 to 23.
    pub fn event(&mut self) -> Result<u32, Error> {
        Ok(self.admin.call(Command::new(admin::EVENT_REQUEST, 0), &[], 0)?.result as u32)
    }
}
