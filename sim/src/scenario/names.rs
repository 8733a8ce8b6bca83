//! Clients that work on the same few names: what they are told must fit one order.

use super::load::{Kind, Pending};
use super::plan::FaultKind;
use super::{Scenario, TOKEN_NAMES, Verdict, broken};
use crate::checkers::names::{CallId, Judgement, NAMES, NameOp, NameResult};
use crate::checkers::shadow::Invariant;
use crate::world::MS;
use cairn_types::InodeId;
use cairn_wire::mds::{InodeKind, MdsError, MdsReply, MdsRequest, RenameMode};

/// Linux's numbers of the two refusals.
const ENOENT: i32 = 2;
const EEXIST: i32 = 17;
/// Longest pause between two calls of a client.
const PAUSE: u64 = 400 * MS;

fn name(number: usize) -> Vec<u8> {
    format!("shared{number}").into_bytes()
}

/// Makes a file in the root directory.
pub(super) fn create_file(name: Vec<u8>) -> MdsRequest {
    let parent = InodeId::ROOT;
    let kind = InodeKind::File;
    let mode = 0o644;
    MdsRequest::Create { parent, name, kind, mode, uid: 0, gid: 0, rdev: 0, lease: false }
}

fn request(op: NameOp) -> MdsRequest {
    let parent = InodeId::ROOT;
    match op {
        NameOp::Create(at) => create_file(name(at)),
        NameOp::Lookup(at) => MdsRequest::Lookup { parent, name: name(at) },
        NameOp::Unlink(at) => MdsRequest::Unlink { parent, name: name(at) },
        NameOp::Rename(from, to) => MdsRequest::Rename {
            parent,
            name: name(from),
            new_parent: parent,
            new_name: name(to),
            mode: RenameMode::Replace,
        },
    }
}

impl Scenario {
    /// The next call of a client on a name it shares with the others; one at a time.
    pub(super) fn act_on_shared_names(&mut self, client: usize) {
        if !self.chaos {
            return;
        }
        let after = self.names_rng.range(PAUSE / 20, PAUSE);
        self.cluster.world.wake_driver(after, TOKEN_NAMES + client as u64);
        let is_busy = |op: &Pending| op.client == client && matches!(op.kind, Kind::Shared { .. });
        if self.is_idle(client) || self.pending.values().any(is_busy) {
            return;
        }
        let rng = &mut self.names_rng;
        let at = rng.below(NAMES as u64) as usize;
        let op = match rng.below(8) {
            0..3 => NameOp::Create(at),
            3..5 => NameOp::Lookup(at),
            5 => NameOp::Unlink(at),
            _ => NameOp::Rename(at, (at + rng.range(1, NAMES as u64) as usize) % NAMES),
        };
        self.call_on_name(client, op);
    }

    fn call_on_name(&mut self, client: usize, op: NameOp) {
        let call = self.names.begin(self.now(), op);
        let token = self.token();
        self.pending.insert(token, Pending { client, since: self.now(), kind: Kind::Shared { call, op } });
        self.call(self.cluster.clients[client], token, request(op));
    }

    /// Everybody's view at the end.
    pub(super) fn look_at_shared_names(&mut self, client: usize) {
        (0..NAMES).for_each(|at| self.call_on_name(client, NameOp::Lookup(at)));
    }

    pub(super) fn on_shared_name(&mut self, call: CallId, op: NameOp, result: Result<MdsReply, MdsError>) -> Verdict {
        let told = match result {
            Ok(MdsReply::CreatedIn { attr, .. } | MdsReply::Attr(attr)) => NameResult::Inode(attr.inode.0),
            Ok(_) => NameResult::Done,
            Err(MdsError::Posix(errno)) if errno == ENOENT => NameResult::Missing,
            Err(MdsError::Posix(errno)) if errno == EEXIST => NameResult::Exists,
            Err(MdsError::NoSpace(_)) if self.plan.has(FaultKind::FullMds) => NameResult::Refused,
            // It may have happened, or may yet.
            Err(MdsError::Unavailable(_) | MdsError::Unknown) => return Ok(()),
            Err(MdsError::SessionEnded(_) | MdsError::SessionRevoked(_) | MdsError::NotSent(_)) => return Ok(()),
            Err(error) => return Err(broken(Invariant::Names, format!("{op:?}: {error}"))),
        };
        self.names.end(self.now(), call, told);
        Ok(())
    }

    pub(super) fn check_shared_names(&mut self) -> Verdict {
        let judgement = self.names.check().map_err(|why| broken(Invariant::Names, why))?;
        self.names_not_judged = judgement == Judgement::NotJudged;
        Ok(())
    }
}
