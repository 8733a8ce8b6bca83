//! Block operations on a link. Each has a number, and its answer may overtake others.

use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply, BlockResult, Extent};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Ask {
    Read {
        offset: u64,
        len: u32,
    },
    Write {
        offset: u64,
        fua: bool,
    },
    Flush,
    Discard {
        offset: u64,
        len: u64,
    },
    WriteZeroes {
        offset: u64,
        len: u64,
        fua: bool,
    },
    ZeroRest {
        offset: u64,
        len: u64,
    },
    /// The payload is the expected data, then the new data.
    CompareAndWrite {
        offset: u64,
        fua: bool,
    },
    Extents {
        offset: u64,
        len: u64,
    },
    /// Flushes and closes the volume.
    Detach,
    /// Only on the link of a mirror.
    Mirror(Control),
}

/// What a primary tells its secondary besides writes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Control {
    Heartbeat,
    /// The secondary has every acknowledged write.
    Round {
        round: u64,
        has_witness: bool,
    },
}

impl Ask {
    pub(super) fn of(op: BlockOp) -> (Self, Vec<Buf>) {
        let ask = match op {
            BlockOp::Write { offset, data, fua } => return (Self::Write { offset, fua }, vec![data]),
            BlockOp::CompareAndWrite { offset, compare, data, fua } => {
                return (Self::CompareAndWrite { offset, fua }, vec![compare, data]);
            }
            BlockOp::Read { offset, len } => Self::Read { offset, len },
            BlockOp::Flush => Self::Flush,
            BlockOp::Discard { offset, len } => Self::Discard { offset, len },
            BlockOp::WriteZeroes { offset, len, fua } => Self::WriteZeroes { offset, len, fua },
            BlockOp::ZeroRest { offset, len } => Self::ZeroRest { offset, len },
            BlockOp::Extents { offset, len } => Self::Extents { offset, len },
        };
        (ask, Vec::new())
    }

    /// None for `Detach` and `Mirror`.
    pub(super) fn into_op(self, data: Buf) -> Option<BlockOp> {
        Some(match self {
            Self::Read { offset, len } => BlockOp::Read { offset, len },
            Self::Write { offset, fua } => BlockOp::Write { offset, data, fua },
            Self::Flush => BlockOp::Flush,
            Self::Discard { offset, len } => BlockOp::Discard { offset, len },
            Self::WriteZeroes { offset, len, fua } => BlockOp::WriteZeroes { offset, len, fua },
            Self::ZeroRest { offset, len } => BlockOp::ZeroRest { offset, len },
            Self::CompareAndWrite { offset, fua } => {
                let half = data.len() / 2;
                BlockOp::CompareAndWrite { offset, compare: data.slice(0, half), data: data.slice(half, half), fua }
            }
            Self::Extents { offset, len } => BlockOp::Extents { offset, len },
            Self::Detach | Self::Mirror(_) => return None,
        })
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Done,
    Data,
    /// Offset, length, and whether it has data.
    Extents(Vec<(u64, u64, bool)>),
    OutOfRange {
        offset: u64,
        len: u64,
        size: u64,
    },
    ReadOnly,
    NoSpace,
    LostWrites,
    Miscompare {
        offset: u64,
    },
    Damaged {
        offset: u64,
    },
    Other(String),
}

impl Outcome {
    pub(super) fn of(result: BlockResult) -> (Self, Vec<Buf>) {
        let outcome = match result {
            Ok(BlockReply::Data(parts)) => return (Self::Data, parts),
            Ok(BlockReply::Done) => Self::Done,
            Ok(BlockReply::Extents(all)) => Self::Extents(all.iter().map(|it| (it.offset, it.len, it.data)).collect()),
            Err(BlockError::OutOfRange { offset, len, size }) => Self::OutOfRange { offset, len, size },
            Err(BlockError::ReadOnly) => Self::ReadOnly,
            Err(BlockError::NoSpace) => Self::NoSpace,
            Err(BlockError::LostWrites) => Self::LostWrites,
            Err(BlockError::Miscompare { offset }) => Self::Miscompare { offset },
            Err(BlockError::Damaged { offset, .. }) => Self::Damaged { offset },
            Err(other) => Self::Other(other.to_string()),
        };
        (outcome, Vec::new())
    }

    /// Front ends rely on an answer fitting its question, and the other cluster is not trusted with that.
    pub(super) fn into_result(self, ask: Ask, data: Buf) -> BlockResult {
        let unfit = || BlockError::Other("the other cluster gave an answer that does not fit".to_owned());
        match (self, ask) {
            (Self::Data, Ask::Read { len, .. }) if data.len() == len as usize => Ok(BlockReply::Data(vec![data])),
            (Self::Extents(all), Ask::Extents { offset, len }) => {
                let (mut at, end) = (offset, offset.saturating_add(len));
                let check = |(offset, len, data): (u64, u64, bool)| {
                    at = offset.checked_add(len).filter(|next| offset >= at && len > 0 && *next <= end)?;
                    Some(Extent { offset, len, data })
                };
                all.into_iter().map(check).collect::<Option<_>>().map(BlockReply::Extents).ok_or_else(unfit)
            }
            (Self::Data | Self::Extents(_), _) | (Self::Done, Ask::Read { .. } | Ask::Extents { .. }) => Err(unfit()),
            (Self::Done, _) => Ok(BlockReply::Done),
            (Self::OutOfRange { offset, len, size }, _) => Err(BlockError::OutOfRange { offset, len, size }),
            (Self::ReadOnly, _) => Err(BlockError::ReadOnly),
            (Self::NoSpace, _) => Err(BlockError::NoSpace),
            (Self::LostWrites, _) => Err(BlockError::LostWrites),
            (Self::Miscompare { offset }, _) => Err(BlockError::Miscompare { offset }),
            (Self::Damaged { offset }, _) => Err(BlockError::Damaged { offset, detail: "in the other cluster".into() }),
            (Self::Other(text), _) => Err(BlockError::Other(text)),
        }
    }
}

/// What the bridge sends.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Tell {
    Answer(u64, Outcome),
    /// The volume is about to move: detach, and look for it again.
    Recall,
    Resized(u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_does_not_fit_its_question_is_an_error() {
        let (read, map) = (Ask::Read { offset: 0, len: 8 }, Ask::Extents { offset: 10, len: 10 });
        let fits = |outcome: Outcome, ask, len| outcome.into_result(ask, Buf::zeroed(len)).is_ok();
        assert!(fits(Outcome::Data, read, 8) && fits(Outcome::Extents(vec![(10, 4, true), (14, 6, false)]), map, 0));
        assert!(!fits(Outcome::Data, read, 7) && !fits(Outcome::Done, read, 0) && !fits(Outcome::Data, Ask::Flush, 0));
        assert!(!fits(Outcome::Extents(vec![(10, 11, true)]), map, 0));
    }
}
