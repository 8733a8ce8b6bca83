//! A command of an initiator, from its arrival to its completion.

use crate::message::{Action, Output};
use crate::reservations::Reservations;
use crate::{Abort, Nexus, UnitDone, UnitError};
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_types::{BLOCK_SIZE, Instant};
use cairn_wire::frame::FRAME_PAYLOAD_MAX;
use futures::channel::oneshot;
use std::cell::Cell;
use std::rc::Rc;

/// The ids of commands are this far apart. Those between are for their pieces.
pub(crate) const ID_STEP: u64 = (FRAME_PAYLOAD_MAX / BLOCK_SIZE) as u64 + 1;

/// Who receives the outcome.
pub(crate) enum Waiter {
    Block(UnitDone),
    Reservations(oneshot::Sender<Result<Reservations, UnitError>>),
}

pub(crate) struct Pending {
    /// Rises in the order of arrival, in which commands are also sent again.
    pub id: u64,
    pub nexus: Rc<Nexus>,
    pub action: Action,
    pub abort: Abort,
    pub arrived: Instant,
    /// When an attempt at it ended without an outcome.
    pub interrupted: Option<Instant>,
    pub waiter: Waiter,
}

/// Two completions that complete `done` once both are called, with the data of the first before that of the second.
fn in_halves(done: UnitDone) -> [UnitDone; 2] {
    let done = Rc::new(Cell::new(Some(done)));
    let earlier = Rc::new(Cell::new(None));
    [true, false].map(|is_first| -> UnitDone {
        let done = Rc::clone(&done);
        let earlier = Rc::clone(&earlier);
        Box::new(move |own| {
            let Some(other) = earlier.take() else { return earlier.set(Some(own)) };
            let whole = match if is_first { (own, other) } else { (other, own) } {
                (Ok(BlockReply::Data(first)), Ok(BlockReply::Data(second))) => {
                    Ok(BlockReply::Data(first.into_iter().chain(second).collect()))
                }
                (first, second) => first.and(second),
            };
            done.take().expect("each half ends once")(whole);
        })
    })
}

impl Pending {
    /// Divides a read or write of more than `size_max` bytes into a piece within that, and the rest. No block is
    /// divided, since it is the unit of atomicity.
    pub fn split(self, size_max: usize) -> (Self, Option<Self>) {
        let lead = match self.action {
            Action::Block(BlockOp::Read { offset, .. } | BlockOp::Write { offset, .. }) => offset as usize % BLOCK_SIZE,
            _ => 0,
        };
        let size = size_max / BLOCK_SIZE * BLOCK_SIZE - lead;
        let (piece, rest) = match self.action {
            _ if self.action.size() <= size_max => return (self, None),
            Action::Block(BlockOp::Read { offset, len }) => {
                let rest = BlockOp::Read { offset: offset + size as u64, len: len - size as u32 };
                (BlockOp::Read { offset, len: size as u32 }, rest)
            }
            Action::Block(BlockOp::Write { offset, ref data, fua }) => {
                let piece = data.slice(0, size);
                let data = data.slice(size, data.len() - size);
                let rest = BlockOp::Write { offset: offset + size as u64, data, fua };
                (BlockOp::Write { offset, data: piece, fua }, rest)
            }
            _ => return (self, None),
        };
        let Self { id, nexus, abort, arrived, interrupted, waiter: Waiter::Block(done), .. } = self else {
            unreachable!("a read or write ends with a reply of the volume")
        };
        let [first, second] = in_halves(done).map(Waiter::Block);
        let part = |id, op, waiter| {
            let nexus = Rc::clone(&nexus);
            let abort = abort.clone();
            Self { id, nexus, action: Action::Block(op), abort, arrived, interrupted, waiter }
        };
        (part(id, piece, first), Some(part(id + size.div_ceil(BLOCK_SIZE) as u64, rest, second)))
    }

    /// False for a read or write that reaches beyond `size`. The holder refuses it, and must see it whole for that.
    pub fn is_within(&self, size: u64) -> bool {
        match self.action {
            Action::Block(BlockOp::Read { offset, .. } | BlockOp::Write { offset, .. }) => {
                offset.checked_add(self.action.size() as u64).is_some_and(|end| end <= size)
            }
            _ => true,
        }
    }

    pub fn finish(self, outcome: Result<Output, UnitError>) {
        let mismatch = || BlockError::Other("the holder's answer does not fit the command".to_owned()).into();
        match (self.waiter, outcome) {
            (Waiter::Block(done), Ok(Output::Block(reply))) => done(Ok(reply)),
            (Waiter::Block(done), other) => done(Err(other.err().unwrap_or_else(mismatch))),
            (Waiter::Reservations(sender), Ok(Output::Reservations(state))) => drop(sender.send(Ok(state))),
            (Waiter::Reservations(sender), other) => drop(sender.send(Err(other.err().unwrap_or_else(mismatch)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_env::Buf;

    fn read(len: u32, done: UnitDone) -> Pending {
        let nexus = Rc::new(Nexus { initiator: String::new(), port: 0 });
        let action = BlockOp::Read { offset: 512, len };
        let abort = Abort::default();
        let arrived = Instant(0);
        let waiter = Waiter::Block(done);
        Pending { id: ID_STEP, nexus, action: Action::Block(action), abort, arrived, interrupted: None, waiter }
    }

    #[test]
    fn a_divided_command_ends_with_its_last_piece_and_keeps_the_order_of_its_data() {
        for failing in [None, Some(1)] {
            let outcome = Rc::new(Cell::new(None));
            let noted = Rc::clone(&outcome);
            let mut rest = Some(read(20_000, Box::new(move |result| noted.set(Some(result)))));
            let mut pieces = Vec::new();
            while let Some(pending) = rest {
                let piece;
                (piece, rest) = pending.split(9000);
                pieces.push(piece);
            }
            let sizes: Vec<_> = pieces.iter().map(|piece| (piece.id - ID_STEP, piece.action.size())).collect();
            assert_eq!(sizes, [(0, 7680), (2, 8192), (4, 4128)]);
            for (index, piece) in pieces.into_iter().enumerate().rev() {
                assert!(outcome.take().is_none());
                let data = Ok(Output::Block(BlockReply::Data([Buf::copy_from(&[index as u8])].into())));
                piece.finish(if failing == Some(index) { Err(UnitError::Aborted) } else { data });
            }
            let bytes = outcome.take().unwrap().ok().map(|reply| match reply {
                BlockReply::Data(pieces) => pieces.iter().map(|piece| piece[0]).collect(),
                _ => Vec::new(),
            });
            assert_eq!(bytes, failing.is_none().then(|| vec![0, 1, 2]));
        }
    }
}
