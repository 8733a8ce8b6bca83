//! Commands and their answers, and the envelopes in which gateways send them. New variants go at the end.

use crate::reservations::{Attention, Command, Refusal, Reservations};
use crate::{Nexus, UnitError};
use cairn_env::block::{BlockError, BlockOp, BlockReply, Extent};
use cairn_env::{Buf, BufMut};
use cairn_stdx::checksum::crc32c;
use cairn_types::{Instant, LayerId, VolumeId};
use cairn_wire::frame::FRAME_PAYLOAD_MAX;
use serde::{Deserialize, Serialize};

/// Most extents in one reply.
const EXTENTS_MAX: usize = 65_536;

/// From a forwarder to the holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardRequest {
    /// The first message of a link. `term` is the revision of the holder's record. A higher `generation` ends the
    /// earlier links of this `gateway`.
    Attach { volume: VolumeId, term: u64, gateway: u64, generation: u64 },
    /// A command. `sent_ns` is no later than the time of sending by the holder's clock; `checksum` covers the payload.
    Run { nexus: Nexus, sent_ns: Instant, action: ForwardAction, checksum: u32 },
    /// Asks for a sign of life.
    Ping,
}

/// A forwarded command. Data is in the payload of the frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardAction {
    Read {
        offset: u64,
        len: u32,
    },
    Write {
        offset: u64,
    },
    Flush,
    Discard {
        offset: u64,
        len: u64,
    },
    WriteZeroes {
        offset: u64,
        len: u64,
    },
    /// The payload is the expected bytes followed by the new ones.
    CompareAndWrite {
        offset: u64,
    },
    Extents {
        offset: u64,
        len: u64,
    },
    Reserve(Command),
    ReadReservations,
}

/// From a reader of an arriving layer to its filler, which replies with a [`ForwardAnswer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchRequest {
    pub layer: LayerId,
    /// As the metadata servers have named it.
    pub ticket: [u8; 16],
    /// A read, or a question about extents.
    pub action: ForwardAction,
}

/// From the holder to a forwarder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardReply {
    /// The holder's monotonic clock.
    pub now_ns: Instant,
    pub answer: ForwardAnswer,
}

/// What the holder says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardAnswer {
    /// Commands may be sent.
    Attached,
    /// A sign of life.
    Pong,
    Done,
    /// The payload is the data that was read, with this checksum.
    Data(u32),
    /// Offset, length and whether it holds data.
    Extents(Vec<(u64, u64, bool)>),
    /// The state after a reservation command, or as asked for.
    Reservations(Reservations),
    Failed(ForwardError),
    /// Not an answer: news for an initiator.
    Attention(Nexus, Attention),
}

/// Why a forwarded command failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardError {
    OutOfRange { offset: u64, len: u64, size: u64 },
    NoSpace,
    LostWrites,
    Miscompare { offset: u64 },
    Damaged { offset: u64, detail: String },
    Other(String),
    Reservation(Refusal),
    Unavailable(String),
    ReadOnly,
}

impl From<UnitError> for ForwardError {
    fn from(error: UnitError) -> Self {
        match error {
            UnitError::Block(BlockError::OutOfRange { offset, len, size }) => Self::OutOfRange { offset, len, size },
            UnitError::Block(BlockError::NoSpace) => Self::NoSpace,
            UnitError::Block(BlockError::LostWrites) => Self::LostWrites,
            UnitError::Block(BlockError::Miscompare { offset }) => Self::Miscompare { offset },
            UnitError::Block(BlockError::Damaged { offset, detail }) => Self::Damaged { offset, detail },
            UnitError::Block(BlockError::ReadOnly) => Self::ReadOnly,
            UnitError::Block(other) => Self::Other(other.to_string()),
            UnitError::Reservation(refusal) => Self::Reservation(refusal),
            UnitError::Unavailable(why) => Self::Unavailable(why),
            UnitError::Aborted => Self::Unavailable(error.to_string()),
        }
    }
}

impl From<ForwardError> for UnitError {
    fn from(error: ForwardError) -> Self {
        match error {
            ForwardError::OutOfRange { offset, len, size } => BlockError::OutOfRange { offset, len, size }.into(),
            ForwardError::NoSpace => BlockError::NoSpace.into(),
            ForwardError::LostWrites => BlockError::LostWrites.into(),
            ForwardError::Miscompare { offset } => BlockError::Miscompare { offset }.into(),
            ForwardError::Damaged { offset, detail } => BlockError::Damaged { offset, detail }.into(),
            ForwardError::ReadOnly => BlockError::ReadOnly.into(),
            ForwardError::Other(text) => BlockError::Other(text).into(),
            ForwardError::Reservation(refusal) => refusal.into(),
            ForwardError::Unavailable(why) => Self::Unavailable(why),
        }
    }
}

/// A command as it is carried out.
#[derive(Clone, Debug)]
pub enum Action {
    Block(BlockOp),
    Reserve(Command),
    ReadReservations,
}

/// What a command returns.
#[derive(Debug)]
pub enum Output {
    Block(BlockReply),
    Reservations(Reservations),
}

/// The pieces of a payload as one buffer, and its checksum.
pub fn sealed(pieces: &[Buf]) -> (Buf, u32) {
    let whole = match pieces {
        [] => Buf::default(),
        [one] => one.clone(),
        _ => {
            let mut all = BufMut::recycled(pieces.iter().map(|piece| piece.len()).sum());
            let mut at = 0;
            for piece in pieces {
                all[at..at + piece.len()].copy_from_slice(piece);
                at += piece.len();
            }
            all.freeze()
        }
    };
    let checksum = crc32c(&whole);
    (whole, checksum)
}

impl Action {
    /// True for a read of data.
    pub fn reads(&self) -> bool {
        matches!(self, Self::Block(BlockOp::Read { .. }))
    }

    /// The message and its payload. The flag FUA is the business of the envelope.
    pub fn encode(&self) -> (ForwardAction, Vec<Buf>) {
        let action = match self {
            Self::Block(BlockOp::Write { offset, data, .. }) => {
                return (ForwardAction::Write { offset: *offset }, vec![data.clone()]);
            }
            Self::Block(BlockOp::CompareAndWrite { offset, compare, data, .. }) => {
                return (ForwardAction::CompareAndWrite { offset: *offset }, vec![compare.clone(), data.clone()]);
            }
            &Self::Block(BlockOp::Read { offset, len }) => ForwardAction::Read { offset, len },
            &Self::Block(BlockOp::Discard { offset, len }) => ForwardAction::Discard { offset, len },
            &Self::Block(BlockOp::WriteZeroes { offset, len, .. } | BlockOp::ZeroRest { offset, len }) => {
                ForwardAction::WriteZeroes { offset, len }
            }
            &Self::Block(BlockOp::Extents { offset, len }) => ForwardAction::Extents { offset, len },
            Self::Block(BlockOp::Flush) => ForwardAction::Flush,
            Self::Reserve(command) => ForwardAction::Reserve(*command),
            Self::ReadReservations => ForwardAction::ReadReservations,
        };
        (action, Vec::new())
    }

    /// The command of a message; none if it moves more than `size_max` bytes.
    pub fn decode(action: ForwardAction, payload: Buf, fua: bool, size_max: usize) -> Option<Self> {
        let half = payload.len() / 2;
        let decoded = Self::Block(match action {
            ForwardAction::Read { offset, len } => BlockOp::Read { offset, len },
            ForwardAction::Write { offset } => BlockOp::Write { offset, data: payload, fua },
            ForwardAction::Flush => BlockOp::Flush,
            ForwardAction::Discard { offset, len } => BlockOp::Discard { offset, len },
            ForwardAction::WriteZeroes { offset, len } => BlockOp::WriteZeroes { offset, len, fua },
            ForwardAction::CompareAndWrite { offset } => {
                let compare = payload.slice(0, half);
                let data = payload.slice(half, half);
                BlockOp::CompareAndWrite { offset, compare, data, fua }
            }
            ForwardAction::Extents { offset, len } => BlockOp::Extents { offset, len },
            ForwardAction::Reserve(command) => return Some(Self::Reserve(command)),
            ForwardAction::ReadReservations => return Some(Self::ReadReservations),
        });
        (decoded.size() <= size_max).then_some(decoded)
    }

    /// Bytes of data that it moves in either direction.
    pub fn size(&self) -> usize {
        match self {
            Self::Block(BlockOp::Read { len, .. }) => *len as usize,
            Self::Block(BlockOp::Write { data, .. }) => data.len(),
            Self::Block(BlockOp::CompareAndWrite { compare, data, .. }) => compare.len() + data.len(),
            _ => 0,
        }
    }

    /// True when it changes data or reservations.
    pub fn changes(&self) -> bool {
        use BlockOp::{Extents, Flush, Read};
        !matches!(self, Self::Block(Read { .. } | Extents { .. } | Flush) | Self::ReadReservations)
    }

    /// True when doing it twice has the same result as doing it once.
    pub fn is_repeatable(&self) -> bool {
        !matches!(self, Self::Block(BlockOp::CompareAndWrite { .. }) | Self::Reserve(_))
    }
}

impl ForwardRequest {
    /// The command of a `Run`; none if its payload is damaged or too large. Forwarded writes are always FUA.
    pub fn action(action: ForwardAction, payload: Buf, checksum: u32) -> Option<Action> {
        (crc32c(&payload) == checksum).then(|| Action::decode(action, payload, true, FRAME_PAYLOAD_MAX))?
    }
}

impl ForwardAnswer {
    /// The same with the checksum of its payload, as gateways send it.
    pub fn seal(self, pieces: &[Buf]) -> (Self, Buf) {
        let (payload, checksum) = sealed(pieces);
        let answer = match self {
            Self::Data(_) => Self::Data(checksum),
            other => other,
        };
        (answer, payload)
    }

    /// False if the payload has changed since [`ForwardAnswer::seal`].
    pub fn is_intact(&self, payload: &Buf) -> bool {
        !matches!(self, Self::Data(checksum) if crc32c(payload) != *checksum)
    }

    /// The message and its payload. The envelope of a gateway fills the checksum in.
    pub fn encode(outcome: Result<Output, UnitError>) -> (Self, Vec<Buf>) {
        let answer = match outcome {
            Ok(Output::Block(BlockReply::Data(pieces))) => return (Self::Data(0), pieces.into_vec()),
            Ok(Output::Block(BlockReply::Done)) => Self::Done,
            Ok(Output::Block(BlockReply::Extents(extents))) => {
                Self::Extents(extents.iter().take(EXTENTS_MAX).map(|it| (it.offset, it.len, it.data)).collect())
            }
            Ok(Output::Reservations(state)) => Self::Reservations(state),
            Err(error) => Self::Failed(error.into()),
        };
        (answer, Vec::new())
    }

    /// The outcome of the command `asked`. Front ends rely on an answer fitting its command, so any other is an error.
    ///
    /// # Errors
    /// Those of the holder too.
    pub fn decode(self, asked: ForwardAction, payload: Buf) -> Result<Output, UnitError> {
        use ForwardAction::{Extents, Read, ReadReservations, Reserve};
        let unfit = || BlockError::Other("the holder's answer does not fit the command".to_owned());
        Ok(Output::Block(match (self, asked) {
            (Self::Failed(error), _) => return Err(error.into()),
            (Self::Data(_), Read { len, .. }) if payload.len() == len as usize => BlockReply::Data([payload].into()),
            (Self::Extents(all), Extents { offset, len }) => {
                let mut at = offset;
                let end = offset.saturating_add(len);
                let check = |(offset, len, data): (u64, u64, bool)| {
                    at = offset.checked_add(len).filter(|next| offset >= at && len > 0 && *next <= end)?;
                    Some(Extent { offset, len, data })
                };
                BlockReply::Extents(all.into_iter().map(check).collect::<Option<_>>().ok_or_else(unfit)?)
            }
            (Self::Reservations(state), Reserve(_) | ReadReservations) => return Ok(Output::Reservations(state)),
            (Self::Done, asked) if !matches!(asked, Read { .. } | Extents { .. } | Reserve(_) | ReadReservations) => {
                BlockReply::Done
            }
            _ => return Err(unfit().into()),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_data_is_never_passed_on() {
        let data = Buf::copy_from(b"abcd");
        let damaged = Buf::copy_from(b"abce");
        let write = ForwardAction::Write { offset: 0 };
        assert!(ForwardRequest::action(write, data.clone(), crc32c(&data)).is_some());
        assert!(ForwardRequest::action(write, damaged.clone(), crc32c(&data)).is_none());
        let (answer, payload) = ForwardAnswer::Data(0).seal(&[data.slice(0, 1), data.slice(1, 3)]);
        assert_eq!(&payload[..], b"abcd");
        assert!(answer.is_intact(&payload) && !answer.is_intact(&damaged));
    }

    #[test]
    fn an_answer_that_does_not_fit_its_command_is_an_error() {
        use ForwardAnswer::{Data, Done, Extents};
        let read = ForwardAction::Read { offset: 0, len: 8 };
        let map = ForwardAction::Extents { offset: 10, len: 10 };
        let fits = |answer: ForwardAnswer, asked, len| answer.decode(asked, Buf::zeroed(len)).is_ok();
        assert!(fits(Data(0), read, 8) && fits(Extents(vec![(10, 4, true), (14, 6, false)]), map, 0));
        assert!(!fits(Data(0), read, 7) && !fits(Done, read, 0) && !fits(Data(0), ForwardAction::Flush, 0));
        assert!(!fits(Extents(vec![(10, 11, true)]), map, 0) && !fits(Done, ForwardAction::ReadReservations, 0));
    }
}
