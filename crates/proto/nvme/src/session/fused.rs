//! Pairs the halves of fused operations: NVMe, section 4.12.
//!
//! Two commands are a pair when their capsules are adjacent. Their data may arrive in any order, with that of other
//! commands in between, so the half that is complete first waits here for the other.

use crate::command::{FUSE_FIRST, FUSE_SECOND};
use crate::{Command, Status};
use cairn_env::Buf;
use std::collections::BTreeMap;

/// A command with all its data.
pub struct Complete {
    pub command: Command,
    pub sequence: u64,
    pub data: Buf,
    /// Bytes that are charged for it.
    pub memory: usize,
}

/// A half that is complete, or the status that its partner gets because it failed or is missing.
pub type Half = Result<Complete, Status>;

/// What follows when both halves are known.
pub enum Outcome {
    Run(Complete, Complete),
    Abort(Complete, Status),
}

/// The fused operations of one queue that are incomplete. Each has a command outstanding, which bounds their number.
#[derive(Default)]
pub struct Pairs {
    /// The last capsule had a first half.
    expects_second: bool,
    /// The half that was known first, by the position of the pair's first command.
    early: BTreeMap<u64, Half>,
}

impl Pairs {
    /// Notes the next capsule of the queue. It may show that a first half has no second.
    pub fn capsule(&mut self, command: &Command, sequence: u64) -> Option<Outcome> {
        let follows_first = std::mem::replace(&mut self.expects_second, command.fuse() == FUSE_FIRST);
        if follows_first == (command.fuse() == FUSE_SECOND) {
            return None;
        }
        self.meet(sequence - 1, Err(Status::ABORTED_MISSING_FUSED))
    }

    /// Notes what has become of a half.
    pub fn settle(&mut self, fuse: u8, sequence: u64, half: Half) -> Option<Outcome> {
        self.meet(sequence - u64::from(fuse == FUSE_SECOND), half)
    }

    fn meet(&mut self, first: u64, half: Half) -> Option<Outcome> {
        let Some(other) = self.early.remove(&first) else {
            self.early.insert(first, half);
            return None;
        };
        match (half, other) {
            (Ok(a), Ok(b)) if a.sequence < b.sequence => Some(Outcome::Run(a, b)),
            (Ok(a), Ok(b)) => Some(Outcome::Run(b, a)),
            (Ok(half), Err(status)) | (Err(status), Ok(half)) => Some(Outcome::Abort(half, status)),
            (Err(_), Err(_)) => None,
        }
    }
}
