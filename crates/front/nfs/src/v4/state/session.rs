//! The slots of a session, which let each request run once (RFC 8881, section 2.10.6).

use super::Holder;
use crate::connection::SMALL_RECORD_MAX;
use crate::procedures::IO_SIZE_MAX;
use crate::v4::status::{Outcome, Status, require};

const SLOTS_MAX: u32 = 64;
const OPERATIONS_MAX: u32 = 128;
const MESSAGE_SIZE_MAX: u32 = IO_SIZE_MAX + SMALL_RECORD_MAX as u32;
const CACHED_SIZE_MAX: u32 = 4096;
/// The headers of RPC and COMPOUND, and SEQUENCE.
const MESSAGE_SIZE_MIN: u32 = 80;

pub(crate) type SessionId = [u8; 16];

/// The limits of one direction of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Channel {
    pub request_size: u32,
    pub reply_size: u32,
    pub cached_size: u32,
    pub operations: u32,
    pub slots: u32,
}

impl Channel {
    /// What the server grants of this.
    pub fn granted(self) -> Outcome<Self> {
        require(self.request_size.min(self.reply_size) >= MESSAGE_SIZE_MIN, Status::TOOSMALL)?;
        Ok(Self {
            request_size: self.request_size.min(MESSAGE_SIZE_MAX),
            reply_size: self.reply_size.min(MESSAGE_SIZE_MAX),
            cached_size: self.cached_size.min(CACHED_SIZE_MAX),
            operations: self.operations.min(OPERATIONS_MAX),
            slots: self.slots.clamp(1, SLOTS_MAX),
        })
    }
}

/// A compound, as far as its slot cares.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub session: SessionId,
    pub slot: u32,
    pub sequence: u32,
    pub size: usize,
    pub operations: u32,
    pub uid: u32,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    Run,
    /// It has run, with this reply if that was small enough to keep.
    Repeat(Option<Vec<u8>>),
}

#[derive(Clone, Default)]
struct Slot {
    sequence: u32,
    /// The user and the number of operations of the last request. They expose a false repetition.
    last: Option<(u32, u32)>,
    is_busy: bool,
    reply: Option<Vec<u8>>,
}

pub(super) struct Session {
    pub holder: Holder,
    pub channel: Channel,
    slots: Vec<Slot>,
}

impl Session {
    pub fn new(holder: Holder, channel: Channel) -> Self {
        Self { holder, channel, slots: vec![Slot::default(); channel.slots as usize] }
    }

    pub fn begin(&mut self, request: &Request) -> Outcome<Turn> {
        require(request.operations <= self.channel.operations, Status::TOO_MANY_OPS)?;
        require(request.size <= self.channel.request_size as usize, Status::REQ_TOO_BIG)?;
        let slot = self.slots.get_mut(request.slot as usize).ok_or(Status::BADSLOT)?;
        let last = Some((request.uid, request.operations));
        let is_next = request.sequence == slot.sequence.wrapping_add(1);
        require(is_next || (request.sequence == slot.sequence && slot.last.is_some()), Status::SEQ_MISORDERED)?;
        require(!slot.is_busy, Status::DELAY)?;
        if !is_next {
            require(slot.last == last, Status::SEQ_FALSE_RETRY)?;
            return Ok(Turn::Repeat(slot.reply.clone()));
        }
        *slot = Slot { sequence: request.sequence, last, is_busy: true, reply: None };
        Ok(Turn::Run)
    }

    pub fn finish(&mut self, slot: u32, reply: &[u8]) {
        let slot = &mut self.slots[slot as usize];
        assert!(std::mem::take(&mut slot.is_busy), "a request ends twice");
        slot.reply = (reply.len() <= self.channel.cached_size as usize).then(|| reply.to_vec());
    }
}
