//! The full feature phase: frames PDUs, checks their digests and dispatches them.

mod budget;
mod discovery;
mod sender;
mod tasks;
#[cfg(test)]
mod tests;

pub use budget::Budget;
pub use discovery::{Advertised, Directory};
pub use tasks::Aborted;

use crate::Established;
use crate::limits::{IMMEDIATE_MAX, LOGIN_SEGMENT_MAX, OUTPUT_SHARE, SEGMENT_MAX, WORKING_MAX};
use crate::pdu::{FINAL, HEADER_SIZE, Header, NO_TAG, data_digest, field, opcode, padding};
use crate::scsi::{self, Command, Outcome};
use cairn_env::{BufMut, Output};
use cairn_stdx::checksum::crc32c;
use discovery::Exchange;
use sender::Sender;
use tasks::{Sink, Tasks};

// Task management functions (RFC 7143, section 11.5.1).
const FUNCTION_MASK: u8 = 0x7f;
const ABORT_TASK: u8 = 1;
const ABORT_TASK_SET: u8 = 2;
const CLEAR_TASK_SET: u8 = 4;
const LOGICAL_UNIT_RESET: u8 = 5;
const TARGET_WARM_RESET: u8 = 6;
const TARGET_COLD_RESET: u8 = 7;
const TASK_REASSIGN: u8 = 8;

// The reason code of a logout (RFC 7143, section 11.14.1). Zero closes the session.
const REASON_CODE_MASK: u8 = 0x7f;
const CLOSE_CONNECTION: u8 = 1;

/// Reasons of a Reject PDU (RFC 7143, section 11.17.1).
const REJECT_DATA_DIGEST: u8 = 0x02;
const REJECT_PROTOCOL_ERROR: u8 = 0x04;
const REJECT_NOT_SUPPORTED: u8 = 0x05;
/// After a data segment of this size, the next one is expected to be large too.
const BULK_SIZE_MIN: usize = 32 << 10;

/// Why a session cannot go on. What is in the output should still be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("a header digest is wrong")]
    HeaderDigest,
    #[error("a data digest is wrong")]
    DataDigest,
    #[error("a data segment of {0} bytes is larger than was negotiated")]
    Oversized(usize),
    #[error("{0}")]
    Violation(&'static str),
}

/// What the initiator asks for.
#[derive(Debug)]
pub enum Event {
    /// Must be followed by exactly one [`Session::complete`], even if it is aborted.
    Command(Command),
    /// Must be followed by [`Session::answer_management`].
    Management(Management),
    /// A logout with this task tag. Nothing more is read; [`Session::answer_logout`] ends it.
    Logout(u32),
}

/// A task management request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Management {
    /// Its own task tag.
    pub tag: u32,
    /// The logical unit, if the field holds a possible one.
    pub lun: Option<u8>,
    pub function: Function,
}

/// The supported task management functions (RFC 7143, section 11.5.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Function {
    AbortTask(u32),
    AbortTaskSet,
    ClearTaskSet,
    LogicalUnitReset,
    TargetWarmReset,
    TargetColdReset,
}

/// The result of a task management function (RFC 7143, section 11.6.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ManagementResponse {
    Complete = 0,
    TaskDoesNotExist = 1,
    LunDoesNotExist = 2,
    ReassignmentNotSupported = 4,
    NotSupported = 5,
    Rejected = 255,
}

/// A PDU whose header has been taken.
struct Incoming {
    header: Header,
    sink: Sink,
    /// The buffer belongs to a command.
    is_lent: bool,
    is_ignored: bool,
    filled: usize,
}

/// A session with its one connection.
pub struct Session {
    target: Option<String>,
    sender: Sender,
    tasks: Tasks,
    exchange: Exchange,
    incoming: Option<Incoming>,
    /// Nothing more is read until this is taken, so that it affects no later command.
    pending: Option<Event>,
    management_count: usize,
    is_bulk: bool,
    is_closed: bool,
}

impl Session {
    /// The session that follows a login.
    pub fn new(login: &Established, budget: Budget) -> Self {
        Self {
            target: login.target.clone(),
            sender: Sender::new(login),
            tasks: Tasks::new(budget),
            exchange: Exchange::default(),
            incoming: None,
            pending: None,
            management_count: 0,
            is_bulk: false,
            is_closed: false,
        }
    }

    /// Takes received bytes and returns how many it took. Offer the rest again after more has arrived, events were
    /// taken, or output was sent.
    ///
    /// # Errors
    /// [`ProtocolError`]. The session takes nothing after it.
    pub fn receive(&mut self, bytes: &[u8], directory: &dyn Directory) -> Result<usize, ProtocolError> {
        let mut rest = bytes;
        while !self.is_closed {
            let progress = if self.incoming.is_some() {
                self.take_body(&mut rest, directory)
            } else {
                self.take_header(&mut rest)
            };
            self.is_closed |= progress.is_err();
            if !progress? {
                break;
            }
        }
        self.tasks.admit_waiting(&mut self.sender);
        Ok(bytes.len() - rest.len())
    }

    /// The part of a data segment that is still missing, so that a socket can be read straight into it. Use it only
    /// when no received bytes are left over, and follow it with [`Session::filled`] and [`Session::receive`].
    pub fn payload_mut(&mut self) -> &mut [u8] {
        match &mut self.incoming {
            Some(Incoming { header, sink, filled, .. }) => &mut sink.buffer[sink.offset..][*filled..header.data_size()],
            None => &mut [],
        }
    }

    /// `count` bytes were put into [`Session::payload_mut`].
    pub fn filled(&mut self, count: usize) {
        if let Some(incoming) = &mut self.incoming {
            incoming.filled += count;
        }
    }

    /// True while large data segments arrive. Reading far ahead would then make the next one take a copy.
    pub fn is_bulk(&self) -> bool {
        self.is_bulk
    }

    /// The next thing to do.
    pub fn next_event(&mut self) -> Option<Event> {
        self.tasks.next_ready().map(Event::Command).or_else(|| self.pending.take())
    }

    /// True when [`Session::next_event`] has something.
    pub fn has_event(&self) -> bool {
        self.tasks.has_ready() || self.pending.is_some()
    }

    pub fn complete(&mut self, tag: u32, outcome: Outcome) {
        self.tasks.complete(tag, outcome, &mut self.sender);
    }

    /// Aborts the commands that `select` picks by tag and LUN. Returns the tags of those that are running; the others
    /// will never run.
    pub fn abort(&mut self, select: impl Fn(u32, Option<u8>) -> bool, how: Aborted) -> Vec<u32> {
        self.tasks.abort(select, how, &mut self.sender)
    }

    /// True when a command with this tag has begun and not ended.
    pub fn has_command(&self, tag: u32) -> bool {
        self.tasks.contains(tag)
    }

    /// Commands that have begun and not ended.
    pub fn command_count(&self) -> usize {
        self.tasks.len()
    }

    /// Sends the response to an [`Event::Management`].
    pub fn answer_management(&mut self, tag: u32, response: ManagementResponse) {
        self.management_count -= 1;
        self.sender.respond(Header::new(opcode::MANAGEMENT_RESPONSE, FINAL, tag).with_bytes(2, &[response as u8]), &[]);
    }

    /// Sends the response to an [`Event::Logout`].
    pub fn answer_logout(&mut self, tag: u32) {
        self.sender.respond(Header::new(opcode::LOGOUT_RESPONSE, FINAL, tag), &[]);
    }

    /// The bytes to send.
    pub fn output(&self) -> &Output {
        &self.sender.output
    }

    /// Drops `count` bytes from the front of the output. Waiting commands may become events.
    pub fn sent(&mut self, count: usize) {
        self.sender.output.advance(count);
        self.tasks.admit_waiting(&mut self.sender);
    }

    /// An initiator that does not read must not make the target produce more.
    fn is_congested(&self) -> bool {
        let unsent = self.sender.output.len();
        unsent > 2 * WORKING_MAX || (unsent > OUTPUT_SHARE && (self.target.is_none() || self.tasks.is_over_budget()))
    }

    fn take_header(&mut self, rest: &mut &[u8]) -> Result<bool, ProtocolError> {
        let Some(&bytes) = rest.first_chunk().filter(|_| self.pending.is_none() && !self.is_congested()) else {
            return Ok(false);
        };
        let header = Header(bytes);
        let has_digest = self.sender.parameters.digests.header;
        let covered = HEADER_SIZE + header.additional_size();
        let Some(whole) = rest.split_off(..covered + if has_digest { 4 } else { 0 }) else { return Ok(false) };
        if has_digest && whole[covered..] != crc32c(&whole[..covered]).to_le_bytes() {
            return Err(ProtocolError::HeaderDigest);
        }
        let incoming = self.begin(header).inspect_err(|_| self.sender.reject(&header, REJECT_PROTOCOL_ERROR))?;
        self.incoming = Some(incoming);
        Ok(true)
    }

    fn begin(&mut self, header: Header) -> Result<Incoming, ProtocolError> {
        let size = header.data_size();
        if size > if self.target.is_some() { SEGMENT_MAX } else { LOGIN_SEGMENT_MAX } {
            return Err(ProtocolError::Oversized(size));
        }
        self.is_bulk = size >= BULK_SIZE_MIN;
        let (lent, is_ignored) = match header.opcode() {
            opcode::COMMAND | opcode::DATA_OUT | opcode::MANAGEMENT if self.target.is_none() => {
                return Err(ProtocolError::Violation("a discovery session takes no SCSI commands"));
            }
            opcode::LOGIN => return Err(ProtocolError::Violation("a login request came after the login")),
            opcode::DATA_OUT => (self.tasks.begin_data(&header)?, false),
            opcode::NOP_OUT..=opcode::LOGOUT if !self.sender.accept(&header) => (None, true),
            opcode::COMMAND => (self.tasks.begin(&header, &mut self.sender)?, false),
            _ => (None, false),
        };
        let is_lent = lent.is_some();
        let sink = lent.unwrap_or_else(|| Sink { buffer: BufMut::recycled(size), offset: 0 });
        Ok(Incoming { header, sink, is_lent, is_ignored, filled: 0 })
    }

    fn take_body(&mut self, rest: &mut &[u8], directory: &dyn Directory) -> Result<bool, ProtocolError> {
        let payload = self.payload_mut();
        let missing = payload.len();
        let count = payload.len().min(rest.len());
        payload[..count].copy_from_slice(&rest[..count]);
        *rest = &rest[count..];
        self.filled(count);
        let size = self.incoming.as_ref().map_or(0, |incoming| incoming.header.data_size());
        let has_digest = self.sender.parameters.digests.data && size > 0;
        let trailer_size = padding(size) + if has_digest { 4 } else { 0 };
        if count < missing {
            return Ok(false);
        }
        let Some(trailer) = rest.split_off(..trailer_size) else { return Ok(false) };
        let Incoming { header, sink, is_lent, is_ignored, .. } = self.incoming.take().expect("a header was taken");
        let data = &sink.buffer[sink.offset..][..size];
        let (padding, digest) = trailer.split_at(padding(size));
        if has_digest && digest != data_digest([data], padding) {
            self.sender.reject(&header, REJECT_DATA_DIGEST);
            return Err(ProtocolError::DataDigest);
        }
        match header.opcode() {
            _ if is_ignored => {}
            opcode::COMMAND | opcode::DATA_OUT => {
                self.tasks.end_pdu(header.tag(), is_lent.then_some(sink.buffer), &mut self.sender);
            }
            opcode::NOP_OUT => self.ping(&header, data),
            opcode::TEXT => self.exchange.answer(&header, data, self.target.as_deref(), directory, &mut self.sender)?,
            opcode::MANAGEMENT => self.manage(&header),
            opcode::LOGOUT => self.log_out(&header),
            _ => self.sender.reject(&header, REJECT_NOT_SUPPORTED),
        }
        Ok(true)
    }

    fn ping(&mut self, request: &Header, data: &[u8]) {
        if request.tag() != NO_TAG {
            let header = Header::new(opcode::NOP_IN, FINAL, request.tag()).with(field::TRANSFER_TAG, NO_TAG);
            let size = data.len().min(self.sender.parameters.send_segment as usize);
            self.sender.respond(header.with_bytes(8, &request.lun()), &data[..size]);
        }
    }

    fn manage(&mut self, request: &Header) {
        let tag = request.tag();
        self.management_count += 1;
        let function = match request.0[1] & FUNCTION_MASK {
            _ if self.management_count > IMMEDIATE_MAX => {
                return self.answer_management(tag, ManagementResponse::Rejected);
            }
            ABORT_TASK => Function::AbortTask(request.get(field::REFERENCED_TAG)),
            ABORT_TASK_SET => Function::AbortTaskSet,
            CLEAR_TASK_SET => Function::ClearTaskSet,
            LOGICAL_UNIT_RESET => Function::LogicalUnitReset,
            TARGET_WARM_RESET => Function::TargetWarmReset,
            TARGET_COLD_RESET => Function::TargetColdReset,
            TASK_REASSIGN => return self.answer_management(tag, ManagementResponse::ReassignmentNotSupported),
            _ => return self.answer_management(tag, ManagementResponse::NotSupported),
        };
        self.pending = Some(Event::Management(Management { tag, lun: scsi::decode_lun(request.lun()), function }));
    }

    fn log_out(&mut self, request: &Header) {
        const RECOVERY_NOT_SUPPORTED: u8 = 2;
        if request.0[1] & REASON_CODE_MASK <= CLOSE_CONNECTION {
            self.pending = Some(Event::Logout(request.tag()));
            self.is_closed = true;
        } else {
            let response = Header::new(opcode::LOGOUT_RESPONSE, FINAL, request.tag());
            self.sender.respond(response.with_bytes(2, &[RECOVERY_NOT_SUPPORTED]), &[]);
        }
    }
}
