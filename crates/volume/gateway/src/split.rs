//! Splits a read or write that is too large for one frame.

use crate::{Abort, Nexus, Unit, UnitDone};
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_wire::frame::FRAME_PAYLOAD_MAX;
use futures::channel::oneshot;
use std::rc::Rc;

/// Submits all pieces at once, in order, and completes when the last one has.
pub(crate) fn submit(unit: &dyn Unit, nexus: &Rc<Nexus>, op: BlockOp, abort: &Abort, done: UnitDone) {
    let pieces = |len: usize| (0..len).step_by(FRAME_PAYLOAD_MAX).map(move |at| (at, FRAME_PAYLOAD_MAX.min(len - at)));
    let (offset, len) = match &op {
        BlockOp::Read { offset, len } => (*offset, *len as usize),
        BlockOp::Write { offset, data, .. } => (*offset, data.len()),
        _ => {
            let text = format!("a compare-and-write covers at most {} bytes", FRAME_PAYLOAD_MAX / 2);
            return done(Err(BlockError::Other(text).into()));
        }
    };
    if offset.checked_add(len as u64).is_none_or(|end| end > unit.size()) {
        return done(Err(BlockError::OutOfRange { offset, len: len as u64, size: unit.size() }.into()));
    }
    let start = |(at, len): (usize, usize)| {
        let offset = offset + at as u64;
        let (sender, outcome) = oneshot::channel();
        let piece = match &op {
            BlockOp::Write { data, fua, .. } => BlockOp::Write { offset, data: data.slice(at, len), fua: *fua },
            _ => BlockOp::Read { offset, len: len as u32 },
        };
        unit.submit(nexus, piece, abort, Box::new(move |result| drop(sender.send(result))));
        outcome
    };
    let outcomes = futures::future::join_all(pieces(len).map(start));
    cairn_env_real::runtime::spawn(async move {
        let mut data = Vec::new();
        for outcome in outcomes.await {
            match outcome.unwrap_or(Err(BlockError::Closed.into())) {
                Ok(BlockReply::Data(pieces)) => data.extend(pieces),
                Ok(_) => {}
                Err(error) => return done(Err(error)),
            }
        }
        done(Ok(if data.is_empty() { BlockReply::Done } else { BlockReply::Data(data.into()) }));
    });
}
