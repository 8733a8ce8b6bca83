//! Reads of frozen layers, which need no lease (`docs/design/layers.md`, "Reading without a lease").
//!
//! A read asks each current replica at most once and then ends. The caller keeps the chunk map and decides whether to
//! try again.

use crate::core::Completion;
use crate::io::Ctx;
use crate::servers::{Answer, Ask, LateRead, Owner, Packet, ServerEvent};
use cairn_env::Buf;
use cairn_stdx::Slab;
use cairn_types::{BLOCK_SIZE, Duration, Epoch, Instant, Sequence, VolumeId};
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use cairn_wire::data::{DataOp, DataRequest, DataStatus, FLAG_FROZEN, FLAG_TIMED, FLAG_ZERO};
use cairn_wire::mds::{ChunkEntry, ReplicaRole};
use std::ops::Range;
use std::rc::Rc;

/// Stands in [`Owner::volume`] for these reads; no volume has this key.
pub(crate) const OWNER: u64 = u64::MAX;

/// A reader that goes on trying does so within this time.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(15);

/// A read within one chunk of a frozen layer.
#[derive(Clone, Debug)]
pub struct FrozenRead {
    /// The data volume of the layer.
    pub volume: VolumeId,
    /// A server that was fenced above this epoch refuses.
    pub epoch: Epoch,
    /// The chunk's map entry, which lists the replicas to ask.
    pub entry: Rc<ChunkEntry>,
    /// Blocks within the chunk; at most [`cairn_wire::data::DATA_BLOCKS_MAX`] when data are read.
    pub blocks: Range<u32>,
    /// Ask which blocks are mapped instead of reading them.
    pub extents: bool,
}

/// The outcome of a [`FrozenRead`].
#[derive(Clone, Debug)]
pub enum FrozenReply {
    /// The blocks, with verified checksums.
    Data(Buf),
    /// The mapped blocks, and the block at which to ask for the rest, if any.
    Extents(Vec<Range<u32>>, Option<u32>),
    /// No current replica that is left has the chunk. It was never created if the map is still the same afterwards.
    NoChunk,
    /// A writer has changed the layer since this epoch.
    Stale,
    /// No replica can ever answer: they are damaged, or their servers were removed.
    Damaged(String),
    /// No replica answered, or the map entry is out of date.
    Unavailable,
}

/// Called with the outcome of a [`FrozenRead`].
pub type FrozenDone = Box<dyn FnOnce(FrozenReply)>;

/// Why one replica did not serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Failure {
    NoChunk,
    Corrupt,
    Removed,
    Unavailable,
}

struct Pending {
    read: FrozenRead,
    done: FrozenDone,
    /// Positions in the replica list that were tried.
    failed: Vec<(u16, Failure)>,
    asked: u16,
}

/// The reads in flight.
#[derive(Default)]
pub(crate) struct FrozenReads {
    pending: Slab<Pending>,
    turn: usize,
    unserved: Option<Unserved>,
}

/// A chunk whose reads reach no replica. Its reader keeps retrying, so they count as one waiting request.
struct Unserved {
    volume: VolumeId,
    index: u64,
    first: Instant,
    last: Instant,
}

impl FrozenReads {
    /// Since when reads of a layer have found no replica, if its reader is still trying.
    pub(crate) fn unserved_since(&self, now: Instant) -> Option<(Instant, VolumeId)> {
        let unserved = self.unserved.as_ref().filter(|unserved| now < unserved.last + RETRY_PAUSE_MAX)?;
        Some((unserved.first, unserved.volume))
    }

    fn note_outcome(&mut self, now: Instant, read: &FrozenRead, reply: &FrozenReply) {
        let is_same = |unserved: &Unserved| unserved.volume == read.volume && unserved.index == read.entry.index;
        let is_unserved = matches!(reply, FrozenReply::Unavailable);
        self.unserved.take_if(|old| now >= old.last + RETRY_PAUSE_MAX || (is_same(old) && !is_unserved));
        if is_unserved {
            let new = Unserved { volume: read.volume, index: read.entry.index, first: now, last: now };
            let unserved = self.unserved.get_or_insert(new);
            if is_same(unserved) {
                unserved.last = now;
            }
        }
    }

    pub(crate) fn start(&mut self, ctx: &mut Ctx<'_>, read: FrozenRead, done: FrozenDone) {
        let id = self.pending.insert(Pending { read, done, failed: Vec::new(), asked: 0 });
        self.ask_next(ctx, id);
    }

    fn ask_next(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        self.turn = self.turn.wrapping_add(1);
        let Some(pending) = self.pending.get_mut(id) else { return };
        let entry = &pending.read.entry;
        let mut best = None;
        let mut local = None;
        for step in 0..entry.replicas.len() {
            let position = (step + self.turn) % entry.replicas.len();
            let replica = entry.replicas[position];
            let slot = position as u16;
            if replica.role != ReplicaRole::Current || pending.failed.iter().any(|(tried, _)| *tried == slot) {
                continue;
            }
            let number = ctx.servers.number(replica.cs);
            ctx.servers.expect_disk(&mut ctx.io, number, entry.disks.get(position).copied().unwrap_or(0));
            if ctx.servers.is_removed(number) {
                pending.failed.push((slot, Failure::Removed));
                continue;
            }
            let rank = (ctx.servers.distance(number), ctx.servers.read_cost(number, ctx.config.host, ctx.io.now));
            if ctx.servers.is_on(number, ctx.config.host) {
                local = Some(number);
            }
            if best.is_none_or(|(other, _, _)| rank < other) {
                best = Some((rank, slot, number));
            }
        }
        let Some((_, slot, number)) = best else {
            let reply = pending.verdict();
            return self.finish(ctx, id, reply);
        };
        pending.asked = slot;
        let owner = Owner { volume: OWNER, slot, ask: Ask::Read { part: id } };
        ctx.servers.send(&mut ctx.io, number, Rc::new(pending.packet()), owner);
        local.into_iter().for_each(|number| ctx.servers.preconnect(&mut ctx.io, number));
        for replica in &pending.read.entry.replicas {
            if let Some(other) = ctx.servers.known(replica.cs) {
                ctx.servers.preconnect_if_faster(&mut ctx.io, other, number);
            }
        }
    }

    fn finish(&mut self, ctx: &mut Ctx<'_>, id: u64, reply: FrozenReply) {
        if let Some(Pending { read, done, .. }) = self.pending.remove(id) {
            self.note_outcome(ctx.io.now, &read, &reply);
            ctx.done.push(Completion::Closed(Box::new(move || done(reply))));
        }
    }

    fn fail(&mut self, ctx: &mut Ctx<'_>, id: u64, failure: Failure) {
        if let Some(pending) = self.pending.get_mut(id) {
            pending.failed.push((pending.asked, failure));
            self.ask_next(ctx, id);
        }
    }

    pub(crate) fn on_answer(&mut self, ctx: &mut Ctx<'_>, owner: Owner, answer: Answer) {
        let Some((id, pending)) = owner.ask.part().and_then(|id| Some((id, self.pending.get(id)?))) else { return };
        let count = pending.read.blocks.len() as u32;
        let outcome = match answer {
            Answer::Data(reply, data) => match reply.status {
                DataStatus::Ok if !crate::volume::is_good(ctx.workers, &reply, &data, count) => Err(Failure::Corrupt),
                DataStatus::Ok if reply.flags & FLAG_ZERO != 0 => {
                    Ok(FrozenReply::Data(ctx.zeros.slice(0, count as usize * BLOCK_SIZE)))
                }
                DataStatus::Ok => Ok(FrozenReply::Data(data)),
                DataStatus::StaleEpoch => Ok(FrozenReply::Stale),
                DataStatus::NoSuchChunk => Err(Failure::NoChunk),
                DataStatus::Corrupt => Err(Failure::Corrupt),
                _ => Err(Failure::Unavailable),
            },
            Answer::Call(Ok(CsReply::Ranges { ranges, next })) => {
                let runs = ranges.iter().map(|run| run.first_block..run.first_block.saturating_add(run.block_count));
                Ok(FrozenReply::Extents(runs.collect(), next))
            }
            Answer::Call(Err(CsError::StaleEpoch { .. })) => Ok(FrozenReply::Stale),
            Answer::Call(Err(CsError::NoSuchChunk(_))) => Err(Failure::NoChunk),
            Answer::Call(Err(CsError::Invalid(_))) => Err(Failure::Corrupt),
            Answer::Call(_) => Err(Failure::Unavailable),
        };
        if matches!(outcome, Ok(FrozenReply::Data(_))) {
            pending.count(ctx);
        }
        match outcome {
            Ok(reply) => self.finish(ctx, id, reply),
            Err(failure) => self.fail(ctx, id, failure),
        }
    }

    /// Asks another replica instead, if one would have answered by now.
    pub(crate) fn on_late_read(&mut self, ctx: &mut Ctx<'_>, late: LateRead) {
        let Some((id, pending)) = late.owner.ask.part().and_then(|id| Some((id, self.pending.get(id)?))) else {
            return;
        };
        let replicas = pending.read.entry.replicas.iter().filter(|replica| replica.role == ReplicaRole::Current);
        let others =
            replicas.filter_map(|replica| ctx.servers.known(replica.cs)).filter(|server| *server != late.server);
        let rank =
            |server: &u32| (ctx.servers.distance(*server), ctx.servers.read_cost(*server, ctx.config.host, ctx.io.now));
        if let Some(other) = others.min_by_key(rank).filter(|_| pending.failed.is_empty() && !pending.read.extents)
            && ctx.servers.cancel_late_read(ctx.io.now, late, other)
        {
            self.fail(ctx, id, Failure::Unavailable);
        }
    }

    /// Moves the reads of a server that has no link to other replicas.
    pub(crate) fn on_server(&mut self, ctx: &mut Ctx<'_>, event: ServerEvent) {
        use ServerEvent::{Down, Lost, Removed, Unreachable};
        if let Lost(number) | Unreachable(number) | Down(number) | Removed(number) = event {
            for id in ctx.servers.take_back(number, OWNER, |_| true).iter().filter_map(Ask::part) {
                self.fail(ctx, id, Failure::Unavailable);
            }
        }
    }
}

impl Pending {
    /// Notes where the read was served.
    fn count(&self, ctx: &mut Ctx<'_>) {
        let FrozenRead { volume, ref entry, ref blocks, .. } = self.read;
        let Some(server) = ctx.servers.known(entry.replicas[usize::from(self.asked)].cs) else { return };
        let current = entry.replicas.iter().filter(|replica| replica.role == ReplicaRole::Current);
        let replicas = current.filter_map(|replica| ctx.servers.known(replica.cs));
        if ctx.locality.count(ctx.servers, ctx.config.host, server, replicas) {
            ctx.locality.heat(ctx.io.now, (volume, entry.index), blocks.clone());
        }
    }

    fn packet(&self) -> Packet {
        let FrozenRead { volume, epoch, ref entry, ref blocks, extents } = self.read;
        let chunk = entry.chunk;
        let version = entry.version;
        let since = entry.replicas[usize::from(self.asked)].since;
        let first_block = blocks.start;
        let block_count = blocks.len() as u32;
        if extents {
            let request = CsRequest::FrozenExtents { chunk, volume, epoch, since, version, first_block, block_count };
            return Packet::call(&request);
        }
        let request = DataRequest {
            op: DataOp::Read,
            flags: FLAG_FROZEN | FLAG_TIMED,
            volume,
            chunk,
            version,
            epoch,
            sequence: Sequence(since.0),
            settled: Sequence(0),
            first_block,
            block_count,
            checksums: Default::default(),
        };
        Packet::data(&request, Default::default())
    }

    /// The outcome when every replica has failed.
    fn verdict(&self) -> FrozenReply {
        let failures = || self.failed.iter().map(|(_, failure)| *failure);
        if self.failed.is_empty() || failures().any(|failure| failure == Failure::Unavailable) {
            return FrozenReply::Unavailable;
        }
        // An acknowledged write is on every current replica, so a removed server cannot have had the only copy.
        let is_absent = failures().any(|failure| failure == Failure::NoChunk);
        if is_absent && failures().all(|failure| failure != Failure::Corrupt) {
            return FrozenReply::NoChunk;
        }
        let replicas = &self.read.entry.replicas;
        let said = |(slot, failure): &(u16, Failure)| format!("{}: {failure:?}", replicas[usize::from(*slot)].cs);
        FrozenReply::Damaged(self.failed.iter().map(said).collect::<Vec<_>>().join(", "))
    }
}
