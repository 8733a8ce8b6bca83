//! Resizes and recreates volumes while clients use them.
//!
//! An extra client, the *keeper*, performs the operations of `cairn volume` one at a time: it grows a volume, shrinks
//! it, or deletes it and creates another with the same name. It is killed, frozen and partitioned like any other
//! client, and it checks the outcome after each attempt.
//!
//! The shadow map treats a truncated range as a write of zeros. The keeper holds the lease while it shrinks a volume,
//! so no other client writes, and the in-flight writes of earlier holders have either taken effect or never will (I5).
//! An unanswered call can take effect as long as its session is alive, so the keeper checks only after that session has
//! ended. When the faults stop, every volume is grown to the largest size that any had, so that all truncated ranges
//! are read.

use super::cluster::SimMds;
use super::load::{Kind, Load, Pending};
use super::{Scenario, SimVolume, Verdict, broken, members};
use crate::checkers::shadow::{Invariant, OpId};
use crate::checkers::sizes::Sizes;
use crate::world::{MS, NodeIndex, SECOND};
use cairn_client::{ClientCore, VolumeHandle};
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockResult};
use cairn_stdx::Rng;
use cairn_types::{BLOCK_SIZE_U64, ClientId};
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest, VolumeInfo, VolumeOptions};

/// Sizes drawn, in bytes. No volume is larger at first.
const SIZE_MIN: u64 = 64 << 10;
const SIZE_MAX: u64 = 5 << 20;
/// Longest pause between two attempts.
const PAUSE_MAX: u64 = 500 * MS;

/// What becomes of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Change {
    /// It gets this size.
    Resize(u64),
    /// It is deleted, and another one of its name made, of this size.
    Replace(u64),
}

/// What the keeper does, or is about to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// It looks what there is.
    Look,
    /// It takes the lease, to cut the volume short.
    Open,
    /// It trims what lies behind the new end in the chunk that stays.
    Trim,
    /// It makes that durable.
    Flush,
    /// It asks for the new size.
    Resize,
    Delete,
    /// The volume is gone: it makes another one.
    Create,
}

/// A change under way.
#[derive(Clone, Copy, Debug)]
struct Work {
    volume: usize,
    change: Change,
    step: Step,
}

pub(super) struct VolumeAdmin {
    /// Which client it is; none where volumes stay as they are.
    client: Option<usize>,
    /// Also for what other clients do only where volumes change.
    pub rng: Rng,
    /// The volumes are made.
    pub begun: bool,
    work: Option<Work>,
    /// When it goes on.
    next_at: u64,
    /// It asked for a change and has not been told what came of it.
    in_doubt: bool,
    /// What it cuts off, until it is known whether that happened.
    cut: Option<OpId>,
    /// Sessions it has had.
    sessions: Vec<ClientId>,
    sizes: Sizes,
}

impl VolumeAdmin {
    pub fn new(client: Option<usize>, rng: Rng) -> Self {
        Self {
            client,
            rng,
            begun: false,
            work: None,
            next_at: u64::MAX,
            in_doubt: false,
            cut: None,
            sessions: Vec::new(),
            sizes: Sizes::default(),
        }
    }

    /// True for the client that does it.
    pub fn is(&self, client: usize) -> bool {
        self.client == Some(client)
    }

    /// A client has a session.
    pub fn has_session(&mut self, client: usize, session: ClientId) {
        if self.is(client) {
            self.sessions.push(session);
        }
    }

    /// The process of a client died.
    pub fn died(&mut self, now: u64, client: usize) {
        if self.is(client) {
            self.look_again(now);
        }
    }

    /// An operation of a client on blocks ended, well or not.
    pub fn heard(&mut self, now: u64, client: usize, well: bool) {
        if !self.is(client) {
            return;
        }
        match self.work.map(|work| work.step) {
            Some(Step::Trim) if well => self.go_to(Step::Flush),
            Some(Step::Flush) if well => self.go_to(Step::Resize),
            _ => self.look_again(now),
        }
    }

    fn go_to(&mut self, step: Step) {
        if let Some(work) = &mut self.work {
            work.step = step;
        }
    }

    /// After a while it looks what came of it all.
    fn look_again(&mut self, now: u64) {
        self.go_to(Step::Look);
        self.next_at = now + self.rng.range(MS, PAUSE_MAX);
    }

    /// What it is at, for people.
    pub fn explain(&self) -> Option<String> {
        self.work.map(|work| format!("keeper: {work:?}, in doubt: {}", self.in_doubt))
    }
}

impl Scenario {
    /// Volumes begin to change, where they do.
    pub(super) fn begin_to_keep(&mut self) {
        let now = self.now();
        self.keeper.next_at = now + SECOND;
        for SimVolume { info, .. } in &self.volumes {
            self.keeper.sizes.is(now, info.volume.0, info.size);
        }
    }

    /// The faults are over: what is under way comes to its end, and all volumes become large.
    pub(super) fn finish_keeping(&mut self) -> Verdict {
        if self.keeper.client.is_none() {
            return Ok(());
        }
        let is_done = |s: &mut Self| s.keeper.work.is_none() && s.small_volume().is_none();
        self.wait("changes of volumes", members::ENDS_WITHIN, is_done)
    }

    /// A volume that is smaller than some are.
    fn small_volume(&self) -> Option<usize> {
        self.volumes.iter().position(|volume| volume.successor.is_none() && volume.info.size < SIZE_MAX)
    }

    /// What is done next, if anything.
    fn draw_work(&mut self) -> Option<Work> {
        if !self.chaos {
            let volume = self.small_volume()?;
            return Some(Work { volume, change: Change::Resize(SIZE_MAX), step: Step::Look });
        }
        let there: Vec<usize> = (0..self.volumes.len()).filter(|at| self.volumes[*at].successor.is_none()).collect();
        let rng = &mut self.keeper.rng;
        let volume = *rng.choose(&there)?;
        let size = rng.range(SIZE_MIN / BLOCK_SIZE_U64, SIZE_MAX / BLOCK_SIZE_U64 + 1) * BLOCK_SIZE_U64;
        let change = if rng.chance(1, 4) { Change::Replace(size) } else { Change::Resize(size) };
        Some(Work { volume, change, step: Step::Look })
    }

    /// Carries the change under way on; looked at all the time.
    pub(super) fn tend_volumes(&mut self) -> Verdict {
        let Some(client) = self.keeper.client.filter(|_| self.keeper.begun) else { return Ok(()) };
        self.check_sizes()?;
        let is_busy = self.is_idle(client) || self.pending.values().any(|op| op.client == client);
        if is_busy || self.now() < self.keeper.next_at {
            return Ok(());
        }
        self.keeper.work = self.keeper.work.or_else(|| self.draw_work());
        if let Some(work) = self.keeper.work {
            self.take_step(client, work);
        }
        Ok(())
    }

    fn take_step(&mut self, client: usize, work: Work) {
        let Work { volume, change, step } = work;
        let (Change::Resize(size) | Change::Replace(size)) = change;
        match (step, self.loads[client].handle(volume)) {
            (Step::Look, Some(handle)) => self.close(client, volume, handle, true),
            (Step::Look, None) => self.look_at_volume(client, volume),
            (Step::Open, None) => self.open(client, volume),
            (Step::Open | Step::Trim, Some(handle)) => self.trim_rest(client, volume, handle, size),
            (Step::Flush, Some(handle)) => self.submit(client, handle, BlockOp::Flush, Kind::Flush { volume }),
            (Step::Trim | Step::Flush, None) => self.keeper.go_to(Step::Look),
            (Step::Resize, handle) => self.ask_for_size(client, volume, handle, size),
            (Step::Delete, _) => {
                self.volumes[volume].goes = true;
                let request = MdsRequest::VolumeDelete { volume: self.volumes[volume].info.volume };
                self.ask_as_keeper(client, request);
            }
            (Step::Create, _) => self.ask_for_another(client, volume, size),
        }
    }

    fn ask_as_keeper(&mut self, client: usize, request: MdsRequest) {
        self.keeper.in_doubt |= !request.is_read();
        self.cluster.world.note(format_args!("keeper: {request:?}"));
        let token = self.token();
        self.pending.insert(token, Pending { client, since: self.now(), kind: Kind::VolumeAdmin });
        self.call(self.cluster.clients[client], token, request);
    }

    /// Looks what there is under the name of a volume, as soon as nothing can happen any more that was asked for.
    fn look_at_volume(&mut self, client: usize, volume: usize) {
        if self.keeper.in_doubt && self.may_yet_happen(client) {
            return;
        }
        self.keeper.in_doubt = false;
        let name = self.volumes[volume].info.name.clone();
        self.ask_as_keeper(client, MdsRequest::VolumeGet { name });
    }

    /// True while an earlier session of the keeper lives, or nobody can tell.
    fn may_yet_happen(&mut self, client: usize) -> bool {
        let node = self.cluster.clients[client];
        let present = self.cluster.world.inspect::<ClientCore, _>(node, |core| core.session()).flatten();
        let earlier: Vec<ClientId> =
            self.keeper.sessions.iter().copied().filter(|session| Some(*session) != present).collect();
        let lives = |core: &mut SimMds| earlier.iter().any(|session| core.meta().session_alive(*session));
        let nodes: Vec<NodeIndex> = self.cluster.mds.iter().map(|mds| mds.node).collect();
        self.leader().is_none() || nodes.iter().any(|node| self.cluster.world.inspect(*node, lives) == Some(true))
    }

    /// What lies behind the new end in the chunk that stays must not come back when the volume grows again.
    fn trim_rest(&mut self, client: usize, volume: usize, handle: VolumeHandle, size: u64) {
        let SimVolume { info, unit, .. } = &self.volumes[volume];
        let unit = *unit;
        let end = info.size.min(size.next_multiple_of(info.chunk_size));
        if end <= size {
            return self.keeper.go_to(Step::Resize);
        }
        self.keeper.go_to(Step::Trim);
        self.trim(client, volume, handle, size / unit, (end - size) / unit);
    }

    /// Asks for another size; for a smaller one only under the lease under which the rest was trimmed.
    fn ask_for_size(&mut self, client: usize, volume: usize, handle: Option<VolumeHandle>, size: u64) {
        let now = self.now();
        let node = self.cluster.clients[client];
        let SimVolume { info, unit, .. } = &self.volumes[volume];
        let id = info.volume;
        let unit = *unit;
        let was = info.size;
        if size < was {
            let holds = |handle| self.cluster.world.inspect::<ClientCore, _>(node, |core| !core.is_fenced(handle));
            if handle.and_then(holds) != Some(true) {
                return self.keeper.look_again(now);
            }
            let zeros = vec![0; ((was - size) / unit) as usize];
            self.keeper.cut = Some(self.shadow.write_submitted(now, id.0, size / unit, zeros));
        }
        self.keeper.sizes.may_become(id.0, size);
        self.ask_as_keeper(client, MdsRequest::VolumeResize { volume: id, size, shrink: size < was });
    }

    /// Asks for another volume of the same name and kind.
    fn ask_for_another(&mut self, client: usize, volume: usize, size: u64) {
        let info = &self.volumes[volume].info;
        let options = VolumeOptions {
            redundancy: Some(info.redundancy),
            failure_domain: Some(info.failure_domain),
            tier: None,
            chunk_size: Some(info.chunk_size),
        };
        let request = MdsRequest::VolumeCreate { name: info.name.clone(), size, options };
        self.ask_as_keeper(client, request);
    }

    /// A call of the keeper's was answered.
    pub(super) fn on_keeper(&mut self, client: usize, result: Result<MdsReply, MdsError>) -> Verdict {
        let Some(work) = self.keeper.work else { return Ok(()) };
        let text = format!("{result:?}");
        self.cluster.world.note(format_args!("keeper: {:?} was answered {text:.160}", work.step));
        match (work.step, result) {
            (Step::Look, Ok(MdsReply::Volume(info))) => return self.found(work, Some(info)),
            (Step::Look, Err(MdsError::NotFound(_))) => return self.found(work, None),
            (Step::Look, Err(MdsError::Unavailable(_) | MdsError::Unknown)) => {}
            (Step::Resize | Step::Delete | Step::Create, Ok(_)) => self.keeper.in_doubt = false,
            // Somebody has the volume, and was asked to give it back.
            (Step::Resize | Step::Delete, Err(MdsError::Held { .. })) => self.keeper.in_doubt = false,
            (_, Err(MdsError::SessionEnded(_))) => {}
            // The command fails, and its process ends with it.
            (_, Err(MdsError::Unavailable(_) | MdsError::Unknown)) => self.kill_client_for(client, SECOND)?,
            (step, other) => {
                return Err(broken(Invariant::Volumes, format!("keeper: {step:?} was answered {other:?}")));
            }
        }
        self.keeper.look_again(self.now());
        Ok(())
    }

    /// What there is under the name of a volume tells what is to be done, or that all is done.
    fn found(&mut self, work: Work, info: Option<VolumeInfo>) -> Verdict {
        let Work { volume, change, .. } = work;
        let SimVolume { info: known, goes, .. } = &self.volumes[volume];
        let id = known.volume;
        let goes = *goes;
        let step = match info {
            Some(info) if info.volume == id => {
                self.has_size(volume, info.size);
                match change {
                    Change::Resize(size) if size == info.size => None,
                    Change::Resize(size) => Some(if size < info.size { Step::Open } else { Step::Resize }),
                    Change::Replace(_) => Some(Step::Delete),
                }
            }
            None if goes => Some(Step::Create),
            Some(info) if goes => {
                self.add_successor(volume, info);
                None
            }
            other => {
                let what = format!("{id} was not deleted, and under its name there is {other:?}");
                return Err(broken(Invariant::Volumes, what));
            }
        };
        match step {
            Some(step) => self.keeper.go_to(step),
            None => {
                self.keeper.work = None;
                self.keeper.look_again(self.now());
            }
        }
        Ok(())
    }

    /// It is known which size a volume has, and so whether anything was cut off.
    fn has_size(&mut self, volume: usize, size: u64) {
        let now = self.now();
        let info = &mut self.volumes[volume].info;
        let was = std::mem::replace(&mut info.size, size);
        self.keeper.sizes.is(now, info.volume.0, size);
        match self.keeper.cut.take() {
            Some(cut) if size < was => self.shadow.durable_write_acknowledged(now, cut),
            Some(cut) => self.shadow.write_refused(cut),
            None => {}
        }
    }

    /// A volume was deleted, and this one has its name.
    fn add_successor(&mut self, volume: usize, info: VolumeInfo) {
        self.keeper.sizes.is(self.now(), info.volume.0, info.size);
        self.volumes[volume].successor = Some(self.volumes.len());
        let unit = self.volumes[volume].unit;
        self.volumes.push(SimVolume::new(info, unit));
        self.loads.iter_mut().for_each(Load::add_volume);
        self.allowed_loss.add_volume();
    }

    /// The volume that a client means by the name of this one: its successor, unless it still has this one open.
    pub(super) fn present_volume(&self, client: usize, mut volume: usize) -> usize {
        while let Some(next) = self.volumes[volume].successor.filter(|_| self.loads[client].has_closed(volume)) {
            volume = next;
        }
        volume
    }

    fn check_sizes(&mut self) -> Verdict {
        for client in 0..self.loads.len() {
            for volume in 0..self.volumes.len() {
                let Some(size) = self.known_size(client, volume) else { continue };
                let id = self.volumes[volume].info.volume.0;
                let since = self.loads[client].held_since(volume);
                self.keeper.sizes.known(since, id, client, size).map_err(Box::new)?;
            }
        }
        Ok(())
    }

    /// Where volumes change, clients now and then ask for what lies behind the end they know. True: this one did.
    pub(super) fn goes_beyond(&mut self, client: usize, volume: usize, handle: VolumeHandle) -> bool {
        if self.keeper.client.is_none() || !self.keeper.rng.chance(1, 30) {
            return false;
        }
        let Some(size) = self.known_size(client, volume) else { return false };
        let unit = self.volumes[volume].unit;
        let rng = &mut self.keeper.rng;
        let offset = size - unit * rng.below(4);
        let len = size - offset + unit * rng.range(1, 9);
        let op = match rng.below(4) {
            0 => BlockOp::Read { offset, len: len as u32 },
            1 => BlockOp::Write { offset, data: Buf::copy_from(&vec![0xff; len as usize]), fua: false },
            2 => BlockOp::Discard { offset, len },
            _ => BlockOp::Extents { offset, len },
        };
        self.submit(client, handle, op, Kind::Beyond { volume });
        true
    }

    /// Nothing is read or written behind the end of a volume.
    pub(super) fn on_beyond(&self, client: usize, volume: usize, result: &BlockResult) -> Verdict {
        if matches!(result, Err(BlockError::OutOfRange { .. } | BlockError::Fenced | BlockError::Closed)) {
            return Ok(());
        }
        let result = result.as_ref().map(|_| "success");
        let what = format!("client {client} went beyond the end of volume {volume}: {result:?}");
        Err(broken(Invariant::Volumes, what))
    }
}
