//! Carries out SCSI commands on a unit.

use super::connection::Connection;
use super::lun::Lun;
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_env::{Buf, BufMut};
use cairn_iscsi_proto::limits::PIECE_SIZE;
use cairn_iscsi_proto::scsi::{
    self, Access, AccessState, Action, Attentions, Command, Outcome, Plan, Presence, Registrant, ReservationState,
    ReservationType, ReserveOut, Sense, Status, TargetView, Verify,
};
use cairn_target::reservations::{self, Kind, Refusal, Reservations};
use cairn_target::{Abort, UnitError};
use futures::StreamExt;
use std::rc::Rc;

/// Operations that one UNMAP or WRITE SAME has in progress.
const PARALLEL_MAX: usize = 8;
/// How often ORWRITE starts a piece over because another write came between its read and its write.
const OR_ATTEMPTS_MAX: usize = 64;

const KINDS: [(ReservationType, Kind); 6] = [
    (ReservationType::WriteExclusive, Kind::WriteExclusive),
    (ReservationType::ExclusiveAccess, Kind::ExclusiveAccess),
    (ReservationType::WriteExclusiveRegistrantsOnly, Kind::WriteExclusiveRegistrantsOnly),
    (ReservationType::ExclusiveAccessRegistrantsOnly, Kind::ExclusiveAccessRegistrantsOnly),
    (ReservationType::WriteExclusiveAllRegistrants, Kind::WriteExclusiveAllRegistrants),
    (ReservationType::ExclusiveAccessAllRegistrants, Kind::ExclusiveAccessAllRegistrants),
];

struct View<'a> {
    connection: &'a Connection,
    lun: Option<&'a Rc<Lun>>,
}

impl TargetView for View<'_> {
    fn name(&self) -> &str {
        self.connection.target()
    }

    fn port(&self) -> u16 {
        self.connection.server.port
    }

    fn port_states(&self) -> Vec<(u16, AccessState)> {
        let optimized = self.lun.and_then(|lun| lun.unit.optimized_port());
        let is_reachable = self.lun.is_none_or(|lun| lun.unit.is_reachable());
        let ports = (self.connection.server.ports)();
        super::port_groups::states(&ports, self.port(), is_reachable, optimized)
    }

    fn luns(&self) -> Vec<u8> {
        self.connection.luns.borrow().iter().filter(|(_, state)| state.lun.is_some()).map(|(lun, _)| *lun).collect()
    }
}

impl Connection {
    pub fn execute(self: &Rc<Self>, command: Command) {
        let tag = command.tag;
        let (lun, Plan { action, size }) = self.plan(&command);
        // The unit may reuse a buffer that nothing else refers to.
        drop(command);
        let connection = Rc::clone(self);
        match (action, lun) {
            (Action::Answer(outcome), _) => self.with_session(|session| session.complete(tag, outcome)),
            (_, None) => unreachable!("only commands for an online unit have work to do"),
            (Action::Block(op), Some(lun)) => {
                let done = move |result| {
                    let outcome = match result {
                        Ok(BlockReply::Data(data)) => Outcome { status: Status::Good, data: data.into_vec(), size },
                        Ok(_) => Outcome::good(size),
                        Err(error) => connection.status_of(error).into(),
                    };
                    connection.complete(tag, outcome);
                };
                lun.unit.submit(&self.nexus, op, &self.begin(tag), Box::new(done));
            }
            (action, Some(lun)) => {
                let job = Job { connection, lun, abort: self.begin(tag) };
                cairn_env_real::spawn_local(async move {
                    let outcome = job.run(action, size).await.unwrap_or_else(Outcome::from);
                    job.connection.complete(tag, outcome);
                });
            }
        }
    }

    fn plan(&self, command: &Command) -> (Option<Rc<Lun>>, Plan) {
        let found = command.lun.and_then(|lun| self.luns.borrow().get(&lun).map(|it| (it.lun.clone(), it.attentions)));
        let (presence, lun, before) = match found {
            Some((Some(lun), attentions)) => (Presence::Online(lun.disk()), Some(lun), attentions),
            Some((None, attentions)) => (Presence::Offline, None, attentions),
            None => (Presence::Absent, None, Attentions::default()),
        };
        let mut attentions = before;
        let plan = scsi::plan(command, presence, &mut attentions, &View { connection: self, lun: lun.as_ref() });
        let reserves = matches!(plan.action, Action::ReserveOut(ReserveOut::LegacyReserve));
        if (attentions != before || reserves)
            && let Some(state) = self.luns.borrow_mut().get_mut(&command.lun.unwrap_or_default())
        {
            state.attentions = attentions;
            state.has_reserved |= reserves;
        }
        (lun, plan)
    }

    fn take_attention(&self, lun: &Rc<Lun>) -> Option<Sense> {
        self.luns.borrow_mut().values_mut().find(|state| state.is(Some(lun)))?.attentions.take()
    }

    fn status_of(&self, error: UnitError) -> Status {
        let sense = match &error {
            UnitError::Reservation(Refusal::Conflict) => return Status::ReservationConflict,
            UnitError::Reservation(Refusal::InvalidRelease) => return Sense::INVALID_RELEASE.into(),
            UnitError::Reservation(Refusal::InvalidKey) => return Sense::INVALID_FIELD_IN_PARAMETER_LIST.into(),
            UnitError::Aborted => return Status::TaskAborted,
            UnitError::Block(error @ BlockError::Miscompare { .. }) => return Sense::from(error).into(),
            UnitError::Reservation(Refusal::TooMany) => Sense::INSUFFICIENT_REGISTRATION_RESOURCES,
            UnitError::Reservation(Refusal::Mirrored) => Sense::INVALID_FIELD_IN_CDB,
            UnitError::Block(error) => error.into(),
            UnitError::Unavailable(_) => Sense::COMMUNICATION_FAILURE,
        };
        self.server.warn(format_args!("a command of {:?} to {} failed: {error}", self.login.initiator, self.target()));
        sense.into()
    }
}

/// A command that takes several steps. It ends only when all its operations have.
struct Job {
    connection: Rc<Connection>,
    lun: Rc<Lun>,
    abort: Abort,
}

/// Splits a range into pieces of at most [`PIECE_SIZE`], each with its position in the range.
fn pieces(len: u64) -> impl Iterator<Item = (u64, u32)> {
    (0..len).step_by(PIECE_SIZE as usize).map(move |at| (at, (len - at).min(PIECE_SIZE.into()) as u32))
}

impl Job {
    async fn run(&self, action: Action, size: u32) -> Result<Outcome, Status> {
        match action {
            Action::Answer(outcome) => return Ok(outcome),
            Action::AnswerIfAllowed(access, outcome) => return self.reservations(access).await.map(|_| outcome),
            Action::ReserveIn(request) => return Ok(request.answer(&self.reservation_state().await?)),
            Action::LbaStatus(request) => match self.submit(request.operation(&self.lun.lookahead)).await? {
                BlockReply::Extents(extents) => {
                    self.lun.lookahead.note(&extents);
                    return Ok(request.answer(&extents));
                }
                _ => return Err(Sense::INTERNAL_TARGET_FAILURE.into()),
            },
            Action::Block(op) => drop(self.submit(op).await?),
            Action::Unmap(ranges) => {
                self.submit_all(ranges.into_iter().map(|(offset, len)| BlockOp::Discard { offset, len })).await?;
            }
            Action::WriteSame { offset, len, block } => {
                let mut pattern = BufMut::recycled(len.min(PIECE_SIZE.into()) as usize);
                pattern.chunks_mut(block.len()).for_each(|chunk| chunk.copy_from_slice(&block));
                let pattern = pattern.freeze();
                let write = |(at, len)| BlockOp::Write {
                    offset: offset + at,
                    data: pattern.slice(0, len as usize),
                    fua: false,
                };
                self.submit_all(pieces(len).map(write)).await?;
            }
            Action::Verify(verify) => self.verify(&verify).await?,
            Action::WriteAndVerify(data, verify) => {
                self.submit(BlockOp::Write { offset: verify.offset, data, fua: true }).await?;
                self.verify(&verify).await?;
            }
            Action::OrWrite { offset, data, fua } => {
                for (at, len) in pieces(data.len() as u64) {
                    self.or_write(offset + at, &data[at as usize..][..len as usize], fua).await?;
                }
            }
            Action::ReserveOut(request) => {
                self.check_abort()?;
                let reserved = self.lun.unit.reserve(&self.connection.nexus, reservation_command(request)).await;
                reserved.map_err(|error| self.connection.status_of(error))?;
            }
        }
        Ok(Outcome::good(size))
    }

    fn check_abort(&self) -> Result<(), Status> {
        if self.abort.is_aborted() { Err(Status::TaskAborted) } else { Ok(()) }
    }

    async fn submit(&self, op: BlockOp) -> Result<BlockReply, Status> {
        self.check_abort()?;
        let (sender, result) = tokio::sync::oneshot::channel();
        self.lun.unit.submit(&self.connection.nexus, op, &self.abort, Box::new(|result| drop(sender.send(result))));
        result.await.unwrap_or(Err(BlockError::Closed.into())).map_err(|error| self.connection.status_of(error))
    }

    /// After a failure no further operation starts, but those in progress are awaited.
    async fn submit_all(&self, ops: impl Iterator<Item = BlockOp>) -> Result<(), Status> {
        let outcome = &std::cell::Cell::new(Ok(()));
        let submit = |op| async move {
            if outcome.get().is_ok()
                && let Err(status) = self.submit(op).await
            {
                outcome.set(Err(status));
            }
        };
        futures::stream::iter(ops).for_each_concurrent(PARALLEL_MAX, submit).await;
        outcome.get()
    }

    async fn read(&self, offset: u64, len: u32) -> Result<Vec<Buf>, Status> {
        match self.submit(BlockOp::Read { offset, len }).await? {
            BlockReply::Data(data) => Ok(data.into_vec()),
            _ => Err(Sense::INTERNAL_TARGET_FAILURE.into()),
        }
    }

    async fn verify(&self, verify: &Verify) -> Result<(), Status> {
        for (at, len) in pieces(verify.len.into()) {
            let mut position = at as usize;
            for found in self.read(verify.offset + at, len).await? {
                verify.check(position, &found)?;
                position += found.len();
            }
        }
        Ok(())
    }

    async fn or_write(&self, offset: u64, bits: &[u8], fua: bool) -> Result<(), Status> {
        for _ in 0..OR_ATTEMPTS_MAX {
            let mut old = BufMut::recycled(bits.len());
            let mut position = 0;
            for found in self.read(offset, bits.len() as u32).await? {
                old[position..][..found.len()].copy_from_slice(&found);
                position += found.len();
            }
            let mut new = BufMut::copy_from(&old);
            new.iter_mut().zip(bits).for_each(|(byte, bits)| *byte |= bits);
            match self.submit(BlockOp::CompareAndWrite { offset, compare: old.freeze(), data: new.freeze(), fua }).await
            {
                Err(Status::CheckCondition(sense)) if sense.is_miscompare() => {}
                result => return result.map(drop),
            }
        }
        Err(Sense::COMMUNICATION_FAILURE.into())
    }

    /// The reservations, unless they forbid this access or a unit attention has arrived with them.
    async fn reservations(&self, access: Access) -> Result<Reservations, Status> {
        let state = self.lun.unit.reservations().await.map_err(|error| self.connection.status_of(error))?;
        // Another gateway's news travels ahead of its answer, and may be older than this command.
        self.check_abort()?;
        if let Some(sense) = self.connection.take_attention(&self.lun) {
            return Err(sense.into());
        }
        let is_allowed = (access == Access::Probe && state.legacy_holder.is_none())
            || state.allows(&self.connection.nexus, access == Access::Write);
        if is_allowed { Ok(state) } else { Err(Status::ReservationConflict) }
    }

    async fn reservation_state(&self) -> Result<ReservationState, Status> {
        let state = self.reservations(Access::Probe).await?;
        let registrant = |it: &reservations::Registration| Registrant {
            key: it.key,
            initiator: it.nexus.initiator.clone(),
            port: it.nexus.port,
            is_holder: state.is_held_by(&it.nexus),
        };
        let kind = state.reservation.as_ref().map(|reservation| reservation.kind);
        Ok(ReservationState {
            generation: state.generation,
            registrants: state.registrations.iter().map(registrant).collect(),
            kind: KINDS.iter().find(|pair| Some(pair.1) == kind).map(|pair| pair.0),
        })
    }
}

fn reservation_command(request: ReserveOut) -> reservations::Command {
    use reservations::Command;
    let of = |kind| KINDS.iter().find(|pair| pair.0 == kind).expect("every type is listed").1;
    match request {
        ReserveOut::Register { key, new_key } => Command::Register { key, new_key },
        ReserveOut::Reserve { key, kind } => Command::Reserve { key, kind: of(kind) },
        ReserveOut::Release { key, kind } => Command::Release { key, kind: of(kind) },
        ReserveOut::Clear { key } => Command::Clear { key },
        ReserveOut::Preempt { key, victim, kind } => Command::Preempt { key, victim, kind: of(kind) },
        ReserveOut::LegacyReserve => Command::LegacyReserve,
        ReserveOut::LegacyRelease => Command::LegacyRelease,
    }
}
