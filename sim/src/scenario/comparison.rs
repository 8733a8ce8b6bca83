//! At rest, a chunk server loses one replica and gains an orphan, unknown to everybody. A round of digests has to find
//! both, although the number of replicas is the same.

use super::{Scenario, Verdict, broken};
use crate::checkers::shadow::{Broken, Invariant};
use crate::world::{NodeIndex, SECOND};
use cairn_cs::CsServer;
use cairn_cs::tag::ChunkTag;
use cairn_store::StoreRequest;
use cairn_types::{ChunkId, ChunkVersion, LayerId, VolumeId};
use cairn_wire::mds::{ChunkEntry, Replica};

/// One seed in so many does this.
pub(crate) const SEEDS_TAMPERED_OF: u64 = 3;
/// Virtual time for a round of lists, and for one of digests with what follows from it.
const LISTED_WITHIN: u64 = 5 * SECOND;
const FOUND_WITHIN: u64 = 10 * SECOND;

/// A server, a chunk with a replica on it that is not the only one, that replica, and a chunk of which it has none.
type Victim = (NodeIndex, ChunkId, Replica, ChunkId);

impl Scenario {
    /// Has every chunk server compare its replicas, as it does each hour, or with `listed` each day.
    pub(super) fn compare_replicas(&mut self, listed: bool) {
        for cs in self.cluster.cs.iter().filter(|cs| !cs.retired) {
            self.cluster.world.with::<CsServer, _>(cs.node, |server, now, out| {
                server.with_core(now, out, |core, _| core.compare_soon(listed));
            });
        }
    }

    /// Returns whether a replica was lost, and so has to be rebuilt.
    pub(super) fn check_comparison(&mut self) -> Result<bool, Box<Broken>> {
        if !self.seed.is_multiple_of(SEEDS_TAMPERED_OF) {
            return Ok(false);
        }
        let Some((node, lost, replica, orphan)) = self.tamper()? else { return Ok(false) };
        self.expect_found(node, lost, replica, orphan).map(|()| true)
    }

    /// Has a server lose a replica and gain an orphan, and starts a round of digests.
    pub(super) fn tamper(&mut self) -> Result<Option<Victim>, Box<Broken>> {
        if self.plan.layers || self.may_hold_damage() {
            return Ok(None);
        }
        // Only a replica that was reported can be missed.
        self.compare_replicas(true);
        self.run_until(self.now() + LISTED_WITHIN, |_| false)?;
        let Some((node, lost, replica, orphan)) = self.choose_victim() else { return Ok(None) };
        self.cluster.world.note(format_args!("{} loses {lost}, and gains an orphan of {orphan}", replica.cs));
        let volume = VolumeId(u64::MAX);
        let layer = LayerId(u64::MAX);
        let version = ChunkVersion(1);
        let tag = ChunkTag::whole().encode();
        let create = StoreRequest::CreateChunk { chunk: orphan, volume, layer, index: 0, block_count: 1, version, tag };
        self.cluster.world.with::<CsServer, _>(node, |server, now, out| {
            server.with_core(now, out, |core, _| core.tamper(StoreRequest::DeleteChunk { chunk: lost }));
            server.with_core(now, out, |core, _| core.tamper(create));
        });
        // A round that is still under way may find both between two looks.
        self.wait("a store is tampered with", FOUND_WITHIN, |s| {
            (s.holds(node, orphan) && !s.holds(node, lost)) || s.is_missed(lost, replica)
        })?;
        self.compare_replicas(false);
        Ok(Some((node, lost, replica, orphan)))
    }

    fn expect_found(&mut self, node: NodeIndex, lost: ChunkId, replica: Replica, orphan: ChunkId) -> Verdict {
        let cs = replica.cs;
        let until = self.now() + FOUND_WITHIN;
        if !self.run_until(until, |s| s.is_missed(lost, replica))? {
            return Err(broken(Invariant::I8, format!("{cs} has lost its replica of {lost}, which still counts")));
        }
        if !self.run_until(until, |s| !s.holds(node, orphan))? {
            return Err(broken(Invariant::Accounting, format!("{cs} keeps an orphaned replica of {orphan}")));
        }
        Ok(())
    }

    /// True if the leader no longer counts `replica` of `chunk`.
    fn is_missed(&mut self, chunk: ChunkId, replica: Replica) -> bool {
        let counts = |entry: &ChunkEntry| entry.chunk == chunk && entry.replicas.contains(&replica);
        self.leader().is_some_and(|leader| !self.map_entries(leader).iter().any(counts))
    }

    pub(super) fn holds(&mut self, node: NodeIndex, chunk: ChunkId) -> bool {
        self.cluster.world.inspect::<CsServer, _>(node, |core| core.store().chunk(chunk).is_some()) == Some(true)
    }

    fn choose_victim(&mut self) -> Option<Victim> {
        let leader = self.leader().filter(|_| self.is_converged())?;
        let entries = self.map_entries(leader);
        let servers: Vec<_> = self.cluster.cs.iter().filter(|cs| !cs.retired).map(|cs| (cs.node, cs.id)).collect();
        servers.into_iter().find_map(|(node, id)| {
            let own = |entry: &ChunkEntry| entry.replicas.iter().copied().find(|replica| Some(replica.cs) == id);
            let lost =
                entries.iter().find(|it| it.replicas.len() > 1 && own(it).is_some() && self.holds(node, it.chunk))?;
            let orphan = entries.iter().find(|it| own(it).is_none() && !self.holds(node, it.chunk))?;
            Some((node, lost.chunk, own(lost)?, orphan.chunk))
        })
    }
}
