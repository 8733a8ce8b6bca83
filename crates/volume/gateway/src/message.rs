//! What gateways send each other. Format: `docs/formats/multipath.md`. New variants go at the end.

use crate::reservations::{Attention, Command, Refusal, Reservations};
use crate::{Nexus, UnitError};
use cairn_env::block::{BlockError, BlockOp, BlockReply, Extent};
use cairn_env::{Buf, BufMut};
use cairn_stdx::checksum::crc32c;
use cairn_types::VolumeId;
use cairn_wire::frame::FRAME_PAYLOAD_MAX;
use serde::{Deserialize, Serialize};

/// Most extents in one reply.
const EXTENTS_MAX: usize = 65_536;

/// From a forwarder to the holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ForwardRequest {
    /// The first message of a link. `term` is the revision of the holder's record. A higher `generation` ends the
    /// earlier links of this `gateway`.
    Attach { volume: VolumeId, term: u64, gateway: u64, generation: u64 },
    /// A command. `sent_ns` is no later than the time of sending by the holder's clock; `checksum` covers the payload.
    Run { nexus: Nexus, sent_ns: u64, action: ForwardAction, checksum: u32 },
    /// Asks for a sign of life.
    Ping,
}

/// A forwarded command. Data is in the payload of the frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of `BlockOp`")]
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

/// From the holder to a forwarder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardReply {
    /// The holder's monotonic clock.
    pub now_ns: u64,
    /// The answer.
    pub answer: ForwardAnswer,
}

/// What the holder says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardAnswer {
    /// Commands may be sent.
    Attached,
    /// A sign of life.
    Pong,
    /// The command succeeded.
    Done,
    /// The payload is the data that was read, with this checksum.
    Data(u32),
    /// Offset, length and whether it holds data.
    Extents(Vec<(u64, u64, bool)>),
    /// The state after a reservation command, or as asked for.
    Reservations(Reservations),
    /// The command failed.
    Failed(ForwardError),
    /// Not an answer: news for an initiator.
    Attention(Nexus, Attention),
}

/// Why a forwarded command failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants are those of `BlockError` and `UnitError`")]
pub enum ForwardError {
    OutOfRange { offset: u64, len: u64, size: u64 },
    NoSpace,
    LostWrites,
    Miscompare { offset: u64 },
    Damaged { offset: u64, detail: String },
    Other(String),
    Reservation(Refusal),
    Unavailable(String),
}

impl From<UnitError> for ForwardError {
    fn from(error: UnitError) -> Self {
        match error {
            UnitError::Block(BlockError::OutOfRange { offset, len, size }) => Self::OutOfRange { offset, len, size },
            UnitError::Block(BlockError::NoSpace) => Self::NoSpace,
            UnitError::Block(BlockError::LostWrites) => Self::LostWrites,
            UnitError::Block(BlockError::Miscompare { offset }) => Self::Miscompare { offset },
            UnitError::Block(BlockError::Damaged { offset, detail }) => Self::Damaged { offset, detail },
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
            ForwardError::Other(text) => BlockError::Other(text).into(),
            ForwardError::Reservation(refusal) => refusal.into(),
            ForwardError::Unavailable(why) => Self::Unavailable(why),
        }
    }
}

/// A command as it is carried out.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    Block(BlockOp),
    Reserve(Command),
    ReadReservations,
}

/// What a command returns.
pub(crate) enum Output {
    Block(BlockReply),
    Reservations(Reservations),
}

fn joined(pieces: &[Buf]) -> Buf {
    if let [one] = pieces {
        return one.clone();
    }
    let (mut all, mut at) = (BufMut::recycled(pieces.iter().map(|piece| piece.len()).sum()), 0);
    for piece in pieces {
        all[at..at + piece.len()].copy_from_slice(piece);
        at += piece.len();
    }
    all.freeze()
}

impl Action {
    /// The message and its payload. Forwarded writes are always FUA, so the flag does not travel.
    pub fn encode(&self) -> (ForwardAction, Buf) {
        let action = match self {
            Self::Block(BlockOp::Write { offset, data, .. }) => {
                return (ForwardAction::Write { offset: *offset }, data.clone());
            }
            Self::Block(BlockOp::CompareAndWrite { offset, compare, data, .. }) => {
                return (ForwardAction::CompareAndWrite { offset: *offset }, joined(&[compare.clone(), data.clone()]));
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
        (action, Buf::default())
    }

    /// None when the message is damaged or asks for more than a reply can hold.
    pub fn decode(action: ForwardAction, payload: Buf, checksum: u32) -> Option<Self> {
        if crc32c(&payload) != checksum {
            return None;
        }
        let (half, fua) = (payload.len() / 2, true);
        Some(Self::Block(match action {
            ForwardAction::Read { len, .. } if len as usize > FRAME_PAYLOAD_MAX => return None,
            ForwardAction::Read { offset, len } => BlockOp::Read { offset, len },
            ForwardAction::Write { offset } => BlockOp::Write { offset, data: payload, fua },
            ForwardAction::Flush => BlockOp::Flush,
            ForwardAction::Discard { offset, len } => BlockOp::Discard { offset, len },
            ForwardAction::WriteZeroes { offset, len } => BlockOp::WriteZeroes { offset, len, fua },
            ForwardAction::CompareAndWrite { offset } => {
                let (compare, data) = (payload.slice(0, half), payload.slice(half, half));
                BlockOp::CompareAndWrite { offset, compare, data, fua }
            }
            ForwardAction::Extents { offset, len } => BlockOp::Extents { offset, len },
            ForwardAction::Reserve(command) => return Some(Self::Reserve(command)),
            ForwardAction::ReadReservations => return Some(Self::ReadReservations),
        }))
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

impl ForwardAnswer {
    /// The message and its payload.
    pub(crate) fn encode(outcome: Result<Output, UnitError>) -> (Self, Buf) {
        let answer = match outcome {
            Ok(Output::Block(BlockReply::Data(pieces))) => {
                let data = joined(&pieces);
                return (Self::Data(crc32c(&data)), data);
            }
            Ok(Output::Block(BlockReply::Done)) => Self::Done,
            Ok(Output::Block(BlockReply::Extents(extents))) => {
                Self::Extents(extents.iter().take(EXTENTS_MAX).map(|it| (it.offset, it.len, it.data)).collect())
            }
            Ok(Output::Reservations(state)) => Self::Reservations(state),
            Err(error) => Self::Failed(error.into()),
        };
        (answer, Buf::default())
    }

    /// None when the message is damaged or does not answer a command.
    pub(crate) fn decode(self, payload: Buf) -> Option<Result<Output, UnitError>> {
        Some(Ok(Output::Block(match self {
            Self::Done => BlockReply::Done,
            Self::Data(checksum) if crc32c(&payload) == checksum => BlockReply::Data(vec![payload]),
            Self::Extents(extents) => BlockReply::Extents(
                extents.into_iter().map(|(offset, len, data)| Extent { offset, len, data }).collect(),
            ),
            Self::Reservations(state) => return Some(Ok(Output::Reservations(state))),
            Self::Failed(error) => return Some(Err(error.into())),
            Self::Data(_) | Self::Attached | Self::Pong | Self::Attention(..) => return None,
        })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_data_is_never_passed_on() {
        let (data, damaged) = (Buf::copy_from(b"abcd"), Buf::copy_from(b"abce"));
        let write = ForwardAction::Write { offset: 0 };
        assert!(Action::decode(write, data.clone(), crc32c(&data)).is_some());
        assert!(Action::decode(write, damaged.clone(), crc32c(&data)).is_none());
        let pieces = BlockReply::Data(vec![data.slice(0, 1), data.slice(1, 3)]);
        let (answer, payload) = ForwardAnswer::encode(Ok(Output::Block(pieces)));
        assert_eq!(&payload[..], b"abcd");
        assert!(answer.clone().decode(payload).is_some());
        assert!(answer.decode(damaged).is_none());
    }
}
