//! A command of an initiator, from its arrival to its completion.

use crate::message::{Action, Output};
use crate::reservations::Reservations;
use crate::{Abort, Nexus, UnitDone, UnitError};
use cairn_env::block::BlockError;
use cairn_types::Instant;
use futures::channel::oneshot;
use std::rc::Rc;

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

impl Pending {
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
