//! One TCP connection: greeting, capsules, data transfers and digests (Fabrics, sections 7.4.4 to 7.4.7).
//!
//! Memory: a command that needs a large buffer waits, at the cost of its 64 bytes, until the session may hold that
//! much. The session stops taking input only while it holds memory that is freed without further input.

mod fused;

use crate::command::{FUSE_FIRST, FUSE_SECOND, SGL_IN_CAPSULE, SGL_TRANSPORT, array_at, u16_at, u32_at};
use crate::io::FUSED_SIZE_MAX;
use crate::limits::*;
use crate::pdu::{self, Digests, Encoder, Header, Span, kind};
use crate::{Command, Reply, Status};
use cairn_env::{Buf, BufMut, Output};
use cairn_stdx::checksum::crc32c;
use fused::{Complete, Outcome, Pairs};
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// Commands that may be outstanding before the queue is connected.
const UNCONNECTED_DEPTH_MAX: usize = 4;

/// Why a connection must be closed. Except for [`ProtocolError::Terminated`], the output ends with a C2HTermReq.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The field at this byte offset is invalid.
    #[error("the field at byte {0} of a PDU header is invalid")]
    InvalidField(u32),
    /// A PDU that is not allowed now, or more commands than the queue holds.
    #[error("a PDU arrived out of sequence, or the queue overflowed")]
    Sequence,
    /// A header digest, with the value received.
    #[error("a header digest does not match")]
    HeaderDigest(u32),
    /// H2CData outside what was requested.
    #[error("data arrived outside the requested range")]
    OutOfRange,
    /// More data than the controller accepts in one PDU.
    #[error("a PDU carries too much data")]
    TooLarge,
    /// Another version of the PDU format.
    #[error("the PDU format version is not supported")]
    Version,
    /// The host sent an H2CTermReq.
    #[error("the host terminated the connection")]
    Terminated,
}

impl ProtocolError {
    /// Fatal error status and information.
    fn code(self) -> Option<(u16, u32)> {
        match self {
            Self::InvalidField(offset) => Some((1, offset)),
            Self::Sequence => Some((2, 0)),
            Self::HeaderDigest(digest) => Some((3, digest)),
            Self::OutOfRange => Some((4, 0)),
            Self::TooLarge => Some((5, 0)),
            Self::Version => Some((6, 8)),
            Self::Terminated => None,
        }
    }
}

/// Memory that the sessions of a server share beyond [`SESSION_MEMORY_RESERVED`]. Clones are the same pool.
#[derive(Clone, Debug)]
pub struct MemoryPool {
    size: usize,
    used: Rc<Cell<usize>>,
}

impl MemoryPool {
    /// A pool of `size` bytes.
    pub fn new(size: usize) -> Self {
        Self { size, used: Rc::default() }
    }

    /// Bytes of data that all sessions hold.
    pub fn used(&self) -> usize {
        self.used.get()
    }
}

/// The right to answer one command, through [`Session::finish`].
#[derive(Debug)]
#[must_use]
pub struct Ticket {
    id: u16,
    memory: usize,
}

/// A command whose data has arrived.
#[derive(Debug)]
pub struct Request {
    pub ticket: Ticket,
    /// The submission queue entry.
    pub command: Command,
    /// [`Command::data_size`] bytes if it sends data, otherwise empty.
    pub data: Buf,
    /// Its position in the submission queue. Requests that wait for data or memory are overtaken by later ones.
    /// The halves of a fused operation come only together: the first, and directly after it the second.
    pub sequence: u64,
}

/// A command whose data is arriving.
struct Transfer {
    command: Command,
    sequence: u64,
    buffer: BufMut,
    filled: usize,
    is_corrupt: bool,
}

/// The data of the PDU that is arriving, which fills `start..end` of its transfer.
struct Payload {
    transfer: Transfer,
    /// None for in-capsule data.
    tag: Option<u16>,
    start: usize,
    end: usize,
}

enum Step {
    Blocked,
    Progress,
    Ready(Request),
}

pub struct Session {
    /// None until the greeting.
    encoder: Option<Encoder>,
    /// Queue id and number of entries, once connected.
    queue: Option<(u16, u16)>,
    /// The limits of a connected queue apply.
    is_admitted: bool,
    output: Output,
    payload: Option<Payload>,
    transfers: BTreeMap<u16, Transfer>,
    tag_next: u16,
    waiting: VecDeque<(Command, u64)>,
    pairs: Pairs,
    /// The second half of the fused operation whose first half was the last request.
    second_half: Option<Complete>,
    received: u64,
    outstanding: usize,
    /// Bytes of the buffers that are being filled, or that wait for the other half of a fused operation.
    receiving: usize,
    /// Bytes of the data of requests that have a ticket.
    executing: usize,
    /// This session's part of [`MemoryPool::used`].
    charged: usize,
    pool: MemoryPool,
    error: Option<ProtocolError>,
}

impl Session {
    /// A session that awaits the host's greeting.
    pub fn new(pool: MemoryPool) -> Self {
        Self {
            encoder: None,
            queue: None,
            is_admitted: false,
            output: Output::new(),
            payload: None,
            transfers: BTreeMap::new(),
            tag_next: 0,
            waiting: VecDeque::new(),
            pairs: Pairs::default(),
            second_half: None,
            received: 0,
            outstanding: 0,
            receiving: 0,
            executing: 0,
            charged: 0,
            pool,
            error: None,
        }
    }

    /// A Connect command succeeded: the limits of a connected queue apply from now on.
    pub fn connected(&mut self, queue_id: u16, entries: u16) {
        self.awaits_proof(queue_id, entries);
        self.is_admitted = true;
    }

    /// A Connect command succeeded, but the host has yet to authenticate. Until then it gets little memory.
    pub fn awaits_proof(&mut self, queue_id: u16, entries: u16) {
        self.queue = Some((queue_id, entries.max(1)));
    }

    /// The bytes to send.
    pub fn output(&self) -> &Output {
        &self.output
    }

    /// Drops `count` bytes from the front of the output.
    pub fn sent(&mut self, count: usize) {
        self.output.advance(count);
        self.charge();
    }

    /// Commands that were received and not yet answered.
    pub fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// True when commands wait for memory, so that [`Session::receive`] may yield one without further input.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Where the next bytes of the stream belong if they are data, so that a socket can put them there directly.
    pub fn payload_mut(&mut self) -> &mut [u8] {
        match &mut self.payload {
            Some(Payload { transfer, end, .. }) => &mut transfer.buffer[transfer.filled..*end],
            None => &mut [],
        }
    }

    /// `count` bytes were put into [`Session::payload_mut`]. Call [`Session::receive`] next, even without input.
    pub fn filled(&mut self, count: usize) {
        if let Some(payload) = &mut self.payload {
            payload.transfer.filled += count;
            assert!(payload.transfer.filled <= payload.end, "more data than there was space");
        }
    }

    /// Takes bytes from the front of `input` until a request is complete. `None` asks for another call after more
    /// input, a [`Session::finish`] or a [`Session::sent`].
    ///
    /// # Errors
    /// [`ProtocolError`], and the same one on every later call.
    pub fn receive(&mut self, input: &mut &[u8]) -> Result<Option<Request>, ProtocolError> {
        while self.error.is_none() {
            match self.step(input) {
                Ok(Step::Progress) => {}
                Ok(Step::Blocked) => return Ok(None),
                Ok(Step::Ready(request)) => return Ok(Some(request)),
                Err(error) => {
                    let quoted = input.get(2).map_or(0, |size| usize::from(*size)).max(pdu::COMMON_HEADER_SIZE);
                    if let Some((status, information)) = error.code() {
                        pdu::terminate(&mut self.output, status, information, &input[..quoted.min(input.len())]);
                    }
                    self.error = Some(error);
                }
            }
        }
        self.error.map_or(Ok(None), Err)
    }

    /// Answers a request. Its data must be as long as the command's data descriptor.
    pub fn finish(&mut self, ticket: Ticket, reply: &Reply) {
        self.executing -= ticket.memory;
        self.respond(ticket.id, reply);
    }

    fn respond(&mut self, id: u16, reply: &Reply) {
        self.outstanding -= 1;
        if let (Some(encoder), None) = (self.encoder, self.error) {
            let size: usize = reply.data.iter().map(|piece| piece.len()).sum();
            if size > 0 {
                let span = Span { command: id, tag: 0, offset: 0, size: size as u32 };
                encoder.transfer(&mut self.output, kind::C2H_DATA, pdu::FLAG_LAST, span, &reply.data);
            }
            let queue = self.queue.map_or((0, 0), |(id, entries)| (id, (self.received % u64::from(entries)) as u16));
            encoder.response(&mut self.output, queue, id, reply.status, reply.result);
        }
        self.charge();
    }

    fn refuse(&mut self, command: &Command, sequence: u64, status: Status) -> Step {
        self.respond(command.id(), &status.into());
        if !self.is_fused(command) {
            return Step::Progress;
        }
        let outcome = self.pairs.settle(command.fuse(), sequence, Err(Status::ABORTED_FAILED_FUSED));
        self.conclude(outcome)
    }

    fn is_io_queue(&self) -> bool {
        matches!(self.queue, Some((1.., _)))
    }

    fn is_fused(&self, command: &Command) -> bool {
        self.is_io_queue() && matches!(command.fuse(), FUSE_FIRST | FUSE_SECOND)
    }

    fn conclude(&mut self, outcome: Option<Outcome>) -> Step {
        match outcome {
            Some(Outcome::Run(first, second)) => {
                self.receiving -= first.memory + second.memory;
                self.executing += second.memory;
                self.second_half = Some(second);
                return self.release(first);
            }
            Some(Outcome::Abort(half, status)) => {
                self.receiving -= half.memory;
                self.respond(half.command.id(), &status.into());
            }
            None => self.charge(),
        }
        Step::Progress
    }

    fn charge(&mut self) {
        let held = self.receiving + self.executing + self.output.len();
        self.pool.used.set(self.pool.used.get() - self.charged + held);
        self.charged = held;
    }

    fn may_hold(&self, size: usize) -> bool {
        let held = self.charged + size;
        held <= SESSION_MEMORY_RESERVED || (held <= SESSION_MEMORY_MAX && self.pool.used() + size <= self.pool.size)
    }

    fn step(&mut self, input: &mut &[u8]) -> Result<Step, ProtocolError> {
        let Some(encoder) = self.encoder else { return self.greet(input) };
        if let Some(second) = self.second_half.take() {
            self.executing -= second.memory;
            return Ok(self.release(second));
        }
        if let Some(&(command, sequence)) = self.waiting.front()
            && self.may_hold(command.data_size())
        {
            self.waiting.pop_front();
            return Ok(self.begin(encoder, command, sequence));
        }
        if self.payload.is_some() {
            return Ok(self.take_data(encoder.digests, input));
        }
        let Some(header) = Header::parse(input) else { return Ok(Step::Blocked) };
        let Some((header_end, data_size)) = check_header(header, encoder.digests, input)? else {
            return Ok(Step::Blocked);
        };
        let step = match header.kind {
            kind::COMMAND => {
                self.take_command(encoder, Command(array_at(input, pdu::COMMON_HEADER_SIZE)), data_size)?
            }
            _ => self.take_data_header(Span::parse(input), data_size)?,
        };
        if !matches!(step, Step::Blocked) {
            *input = &input[header_end..];
        }
        Ok(step)
    }

    fn greet(&mut self, input: &mut &[u8]) -> Result<Step, ProtocolError> {
        let Some(header) = Header::parse(input) else { return Ok(Step::Blocked) };
        match header {
            Header { kind: kind::IC_REQUEST, header_size: pdu::GREETING_SIZE, size: pdu::GREETING_SIZE, .. } => {}
            Header { kind: kind::IC_REQUEST, header_size: pdu::GREETING_SIZE, .. } => {
                return Err(ProtocolError::InvalidField(4));
            }
            Header { kind: kind::IC_REQUEST, .. } => return Err(ProtocolError::InvalidField(2)),
            _ => return Err(ProtocolError::Sequence),
        }
        let Some((greeting, rest)) = input.split_at_checked(pdu::GREETING_SIZE) else { return Ok(Step::Blocked) };
        if u16_at(greeting, 8) != 0 {
            return Err(ProtocolError::Version);
        }
        if greeting[10] > 31 {
            return Err(ProtocolError::InvalidField(10));
        }
        let encoder = Encoder { digests: Digests::from_bits(greeting[11]), alignment: greeting[10] };
        encoder.greeting(&mut self.output, kind::IC_RESPONSE, TRANSFER_SIZE_MAX as u32);
        self.encoder = Some(encoder);
        *input = rest;
        Ok(Step::Progress)
    }

    fn take_command(&mut self, encoder: Encoder, command: Command, in_capsule: usize) -> Result<Step, ProtocolError> {
        let (depth_max, in_capsule_max, size_max) = match self.queue.filter(|_| self.is_admitted) {
            None => (UNCONNECTED_DEPTH_MAX, UNCONNECTED_SIZE_MAX, UNCONNECTED_SIZE_MAX),
            Some(_) => (usize::from(QUEUE_DEPTH_MAX), IN_CAPSULE_SIZE_MAX, TRANSFER_SIZE_MAX),
        };
        if in_capsule > in_capsule_max {
            return Err(ProtocolError::TooLarge);
        }
        if self.outstanding >= depth_max {
            return Err(ProtocolError::Sequence);
        }
        let will_free_memory = self.executing + self.output.len() > IN_CAPSULE_SIZE_MAX;
        if will_free_memory && (self.has_waiting() || !self.may_hold(in_capsule)) {
            return Ok(Step::Blocked);
        }
        self.outstanding += 1;
        self.received += 1;
        let sequence = self.received;
        if self.is_io_queue() {
            let orphan = self.pairs.capsule(&command, sequence);
            self.conclude(orphan);
        }
        if in_capsule > 0 {
            let transfer = self.allocate(command, sequence, in_capsule);
            self.payload = Some(Payload { transfer, tag: None, start: 0, end: in_capsule });
            return Ok(Step::Progress);
        }
        Ok(match (command.data_size(), command.0[39]) {
            (0, _) => self.ready(command, sequence, Buf::default(), 0),
            (size, SGL_TRANSPORT) if size > size_max => self.refuse(&command, sequence, Status::INVALID_FIELD),
            // A half does not wait for memory: its partner may hold some that the commands in between wait for.
            (size, SGL_TRANSPORT) if self.is_fused(&command) => match size as u64 {
                ..=FUSED_SIZE_MAX => self.begin(encoder, command, sequence),
                _ => self.refuse(&command, sequence, Status::INVALID_FIELD),
            },
            (_, SGL_TRANSPORT) => {
                self.waiting.push_back((command, sequence));
                Step::Progress
            }
            (_, SGL_IN_CAPSULE) => self.refuse(&command, sequence, Status::SGL_LENGTH_INVALID),
            _ => self.refuse(&command, sequence, Status::SGL_TYPE_INVALID),
        })
    }

    /// Starts a command whose data travels in data PDUs.
    fn begin(&mut self, encoder: Encoder, command: Command, sequence: u64) -> Step {
        let size = command.data_size();
        if !command.sends_data() {
            return self.ready(command, sequence, Buf::default(), size);
        }
        let arriving = self.payload.as_ref().and_then(|payload| payload.tag);
        while self.transfers.contains_key(&self.tag_next) || arriving == Some(self.tag_next) {
            self.tag_next = self.tag_next.wrapping_add(1);
        }
        let span = Span { command: command.id(), tag: self.tag_next, offset: 0, size: size as u32 };
        self.tag_next = self.tag_next.wrapping_add(1);
        encoder.transfer(&mut self.output, kind::R2T, 0, span, &[]);
        let transfer = self.allocate(command, sequence, size);
        self.transfers.insert(span.tag, transfer);
        Step::Progress
    }

    fn allocate(&mut self, command: Command, sequence: u64, size: usize) -> Transfer {
        self.receiving += size;
        self.charge();
        Transfer { command, sequence, buffer: BufMut::recycled(size), filled: 0, is_corrupt: false }
    }

    fn ready(&mut self, command: Command, sequence: u64, data: Buf, memory: usize) -> Step {
        let complete = Complete { command, sequence, data, memory };
        if !self.is_fused(&command) {
            return self.release(complete);
        }
        self.receiving += memory;
        let outcome = self.pairs.settle(command.fuse(), sequence, Ok(complete));
        self.conclude(outcome)
    }

    fn release(&mut self, Complete { command, sequence, data, memory }: Complete) -> Step {
        self.executing += memory;
        self.charge();
        Step::Ready(Request { ticket: Ticket { id: command.id(), memory }, command, data, sequence })
    }

    fn take_data_header(&mut self, span: Span, data_size: usize) -> Result<Step, ProtocolError> {
        let transfer = self.transfers.get(&span.tag).ok_or(ProtocolError::InvalidField(10))?;
        if span.command != transfer.command.id() {
            return Err(ProtocolError::InvalidField(8));
        }
        if data_size == 0 || span.size as usize != data_size {
            return Err(ProtocolError::InvalidField(16));
        }
        if data_size > TRANSFER_SIZE_MAX {
            return Err(ProtocolError::TooLarge);
        }
        // A recycled buffer holds old data, so every byte must be overwritten: no gaps.
        let start = transfer.filled;
        let end = transfer.filled + data_size;
        if span.offset as usize != start || end > transfer.buffer.len() {
            return Err(ProtocolError::OutOfRange);
        }
        let tag = Some(span.tag);
        self.payload = self.transfers.remove(&span.tag).map(|transfer| Payload { transfer, tag, start, end });
        Ok(Step::Progress)
    }

    fn take_data(&mut self, digests: Digests, input: &mut &[u8]) -> Step {
        let space = self.payload_mut();
        let (data, rest) = input.split_at(space.len().min(input.len()));
        space[..data.len()].copy_from_slice(data);
        self.filled(data.len());
        *input = rest;
        let is_whole = |it: &mut Payload| it.transfer.filled == it.end && rest.len() >= digests.data_size();
        let Some(Payload { mut transfer, tag, start, end }) = self.payload.take_if(is_whole) else {
            return Step::Blocked;
        };
        if digests.data {
            transfer.is_corrupt |= crc32c(&transfer.buffer[start..end]) != u32_at(rest, 0);
            *input = &rest[pdu::DIGEST_SIZE..];
        }
        if let Some(tag) = tag.filter(|_| end < transfer.buffer.len()) {
            self.transfers.insert(tag, transfer);
            return Step::Progress;
        }
        let Transfer { command, sequence, buffer, is_corrupt, .. } = transfer;
        self.receiving -= end;
        match tag.map_or_else(|| in_capsule_offset(&command, end), |_| Ok(0)) {
            _ if is_corrupt => self.refuse(&command, sequence, Status::TRANSIENT_TRANSPORT_ERROR),
            Err(status) => self.refuse(&command, sequence, status),
            Ok(offset) => self.ready(command, sequence, buffer.freeze().slice(offset, command.data_size()), end),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.pool.used.set(self.pool.used.get() - self.charged);
    }
}

/// Where the data of a command begins within the `size` bytes in its capsule.
fn in_capsule_offset(command: &Command, size: usize) -> Result<usize, Status> {
    let offset = command.qword(6);
    if command.0[39] != SGL_IN_CAPSULE || !command.sends_data() {
        Err(Status::SGL_TYPE_INVALID)
    } else if offset > size as u64 {
        Err(Status::SGL_OFFSET_INVALID)
    } else if command.data_size() > size - offset as usize {
        Err(Status::SGL_LENGTH_INVALID)
    } else {
        Ok(offset as usize)
    }
}

/// The size of a header with its digest and padding, and that of its data; `None` until all of the header has arrived.
fn check_header(header: Header, digests: Digests, input: &[u8]) -> Result<Option<(usize, usize)>, ProtocolError> {
    let expected = match header.kind {
        kind::COMMAND => pdu::COMMAND_HEADER_SIZE,
        kind::H2C_DATA => pdu::HEADER_SIZE,
        kind::H2C_TERMINATE => return Err(ProtocolError::Terminated),
        kind::IC_REQUEST => return Err(ProtocolError::Sequence),
        _ => return Err(ProtocolError::InvalidField(0)),
    };
    if header.header_size != expected {
        return Err(ProtocolError::InvalidField(2));
    }
    let flagged = Digests::from_bits(header.flags);
    if flagged.header != digests.header {
        return Err(ProtocolError::InvalidField(1));
    }
    let end = expected + digests.header_size();
    if input.len() < end {
        return Ok(None);
    }
    if digests.header && crc32c(&input[..expected]) != u32_at(input, expected) {
        return Err(ProtocolError::HeaderDigest(u32_at(input, expected)));
    }
    if header.size == end {
        return Ok(Some((end, 0)));
    }
    if header.size < end {
        return Err(ProtocolError::InvalidField(4));
    }
    if flagged.data != digests.data {
        return Err(ProtocolError::InvalidField(1));
    }
    if header.data_offset < end {
        return Err(ProtocolError::InvalidField(3));
    }
    let data_size = header.size.checked_sub(header.data_offset + digests.data_size()).filter(|size| *size > 0);
    let data_size = data_size.ok_or(ProtocolError::InvalidField(4))?;
    Ok((input.len() >= header.data_offset).then_some((header.data_offset, data_size)))
}

#[cfg(test)]
mod tests;
