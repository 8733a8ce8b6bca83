//! I7: only the current version of a chunk serves, or is the source of a rebuild.
//!
//! The world shows this checker every data request as it is sent and as it arrives, and every answer, together with the
//! copy that the answering server really has then. A read is answered from a whole copy at the version it asks for;
//! and what a client asks for is not older than the version under which any copy had taken a write by then. A client
//! whose lease has passed on without its knowledge may ask a server that was cut off with it: it uses no answer before
//! the other copies have confirmed that its epoch is the highest.
//!
//! A frozen layer has no holder to raise its replicas, so a read of it names a range of versions: from the one at which
//! the replica joined its set to the current one. It has no lease either, and must be refused by a server whose fence
//! is above the epoch in the request, which is at most one above that of the layer. Its map may predate the writes
//! of the job that has the layer's epoch: the job writes only blocks that read the same either way.

use cairn_types::{ChunkId, ChunkVersion, Epoch, VolumeId};
use cairn_wire::data::{DataOp, DataRequest, FLAG_FROZEN, FLAG_REPAIR};
use std::collections::BTreeMap;

/// A copy as its server has it: the version, and whether it is whole.
pub type Held = Option<(ChunkVersion, bool)>;

/// A data request under way.
struct Asked {
    chunk: ChunkId,
    version: ChunkVersion,
    /// The oldest version that may answer.
    oldest: ChunkVersion,
    epoch: Epoch,
    /// The data volume, for a read of a frozen layer.
    frozen: Option<VolumeId>,
    reads: bool,
    is_agents: bool,
    /// The newest version under which a write was taken when this was sent; not for rebuilds, whose source takes part
    /// in a change of version like any other and may be a moment behind.
    newest: ChunkVersion,
    /// The copy when the request came.
    at_first: Held,
}

/// The first write under the newest version of a chunk.
#[derive(Clone, Copy)]
struct Newest {
    version: ChunkVersion,
    epoch: Epoch,
    is_agents: bool,
}

#[derive(Default)]
pub struct Versions {
    newest: BTreeMap<ChunkId, Newest>,
    /// By connection and number.
    under_way: BTreeMap<(u64, u64), Asked>,
}

impl Versions {
    /// A request is sent.
    pub fn sent(&mut self, conn: u64, id: u64, request: &DataRequest) {
        if !matches!(request.op, DataOp::Read | DataOp::Write | DataOp::Unmap) {
            return;
        }
        let chunk = request.chunk;
        let version = request.version;
        let reads = request.op == DataOp::Read;
        let epoch = request.epoch;
        let frozen = (request.flags & FLAG_FROZEN != 0).then_some(request.volume);
        let may_be_missed = |newest: &Newest| frozen.is_some() && newest.is_agents && newest.epoch.0 + 1 == epoch.0;
        let counts =
            |newest: &Newest| request.flags & FLAG_REPAIR == 0 && newest.epoch <= epoch && !may_be_missed(newest);
        let newest = self.newest.get(&chunk).copied().filter(counts).map_or(ChunkVersion(0), |newest| newest.version);
        let oldest = if frozen.is_some() { ChunkVersion(request.sequence.0) } else { version };
        self.under_way.insert(
            (conn, id),
            Asked { chunk, version, oldest, epoch, frozen, reads, is_agents: false, newest, at_first: None },
        );
    }

    /// The request that was just sent is that of an agent.
    pub fn sent_by_agent(&mut self, conn: u64, id: u64) {
        self.under_way.entry((conn, id)).and_modify(|asked| asked.is_agents = true);
    }

    /// A request arrives where `held` tells what is there of a chunk.
    pub fn arrived(&mut self, conn: u64, id: u64, held: impl FnOnce(ChunkId) -> Held) {
        if let Some(asked) = self.under_way.get_mut(&(conn, id)).filter(|asked| asked.reads) {
            asked.at_first = held(asked.chunk);
        }
    }

    /// A request is about to be answered with success by a server with this `fence` for a volume.
    ///
    /// # Errors
    /// In words, when it reads a frozen layer that may have been rewritten.
    pub fn check_fence(&self, conn: u64, id: u64, fence: impl FnOnce(VolumeId) -> Option<Epoch>) -> Result<(), String> {
        let Some(Asked { chunk, epoch, frozen: Some(volume), .. }) = self.under_way.get(&(conn, id)) else {
            return Ok(());
        };
        match fence(*volume) {
            Some(fence) if fence > *epoch => {
                Err(format!("{chunk} was read as frozen at {epoch}, behind a fence at {fence}"))
            }
            _ => Ok(()),
        }
    }

    /// A request is answered; `ok` when it was carried out.
    ///
    /// # Errors
    /// In words, when the copy it was read from is not current.
    pub fn answered(&mut self, conn: u64, id: u64, ok: bool, held: impl FnOnce(ChunkId) -> Held) -> Result<(), String> {
        let Some(asked) = self.under_way.remove(&(conn, id)).filter(|_| ok) else { return Ok(()) };
        let Asked { chunk, version, oldest, epoch, reads, is_agents, newest, at_first, .. } = asked;
        if !reads {
            let write = Newest { version, epoch, is_agents };
            let known = self.newest.entry(chunk).or_insert(write);
            if version > known.version {
                *known = write;
            }
            return Ok(());
        }
        if version < newest {
            return Err(format!("{chunk} was read at {version}, after a write had been taken at {newest}"));
        }
        // The version may have risen, and the copy become whole or been deleted, while the read was under way.
        let (Some(first), Some(last)) = (at_first, held(chunk)) else { return Ok(()) };
        if first.0 > version || last.0 < oldest || !(first.1 || last.1) {
            return Err(format!("{chunk} was read at {version} from a copy that was {first:?}, then {last:?}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::Sequence;

    fn request(op: DataOp, version: u64, flags: u8) -> DataRequest {
        DataRequest {
            op,
            flags,
            volume: VolumeId(1),
            chunk: ChunkId(5),
            version: ChunkVersion(version),
            epoch: Epoch(1),
            sequence: Sequence(0),
            settled: Sequence(0),
            first_block: 0,
            block_count: 1,
            checksums: Default::default(),
        }
    }

    fn read(versions: &mut Versions, asked: u64, flags: u8, held: [(u64, bool); 2]) -> Result<(), String> {
        versions.sent(1, 2, &request(DataOp::Read, asked, flags));
        let [first, last] = held.map(|(version, whole)| Some((ChunkVersion(version), whole)));
        versions.arrived(1, 2, |_| first);
        versions.answered(1, 2, true, |_| last)
    }

    #[test]
    fn only_whole_copies_of_the_version_asked_for_answer() {
        let mut versions = Versions::default();
        read(&mut versions, 3, 0, [(3, true), (3, true)]).unwrap();
        read(&mut versions, 3, 0, [(3, true), (4, true)]).unwrap();
        read(&mut versions, 3, 0, [(2, true), (2, true)]).unwrap_err();
        read(&mut versions, 3, 0, [(4, true), (4, true)]).unwrap_err();
        read(&mut versions, 3, FLAG_REPAIR, [(3, false), (3, false)]).unwrap_err();
    }

    #[test]
    fn a_frozen_read_takes_versions_since_the_replica_joined_and_respects_the_fence() {
        let mut versions = Versions::default();
        let frozen = DataRequest { sequence: Sequence(2), ..request(DataOp::Read, 3, FLAG_FROZEN) };
        for (version, is_allowed) in [(1, false), (2, true), (3, true), (4, false)] {
            versions.sent(1, 2, &frozen);
            versions.arrived(1, 2, |_| Some((ChunkVersion(version), true)));
            versions.check_fence(1, 2, |_| Some(Epoch(1))).unwrap();
            versions.check_fence(1, 2, |_| Some(Epoch(2))).unwrap_err();
            assert_eq!(versions.answered(1, 2, true, |_| Some((ChunkVersion(version), true))).is_ok(), is_allowed);
        }
    }

    #[test]
    fn a_frozen_read_may_miss_only_the_job_with_the_epoch_of_its_layer() {
        for (is_agents, epoch, is_allowed) in [(true, 2, true), (true, 3, false), (false, 2, false)] {
            let mut versions = Versions::default();
            versions.sent(7, 1, &request(DataOp::Write, 4, 0));
            if is_agents {
                versions.sent_by_agent(7, 1);
            }
            versions.answered(7, 1, true, |_| None).unwrap();
            versions.sent(1, 2, &DataRequest { epoch: Epoch(epoch), ..request(DataOp::Read, 3, FLAG_FROZEN) });
            assert_eq!(versions.answered(1, 2, true, |_| None).is_ok(), is_allowed);
        }
    }

    #[test]
    fn nobody_reads_under_a_version_older_than_a_write() {
        let mut versions = Versions::default();
        versions.sent(7, 1, &request(DataOp::Write, 4, 0));
        versions.answered(7, 1, true, |_| None).unwrap();
        read(&mut versions, 3, 0, [(3, true), (3, true)]).unwrap_err();
        read(&mut versions, 3, FLAG_REPAIR, [(3, true), (3, true)]).unwrap();
        read(&mut versions, 4, 0, [(4, true), (4, true)]).unwrap();
    }

    #[test]
    fn who_was_cut_off_with_an_old_copy_may_ask_it() {
        let mut versions = Versions::default();
        versions.sent(7, 1, &DataRequest { epoch: Epoch(2), ..request(DataOp::Write, 4, 0) });
        versions.answered(7, 1, true, |_| None).unwrap();
        read(&mut versions, 3, 0, [(3, true), (3, true)]).unwrap();
    }
}
