//! Who knows how long the log of a chunk server was: the metadata servers up to a second ago, clients with each answer.
//!
//! A server whose disk lost the end of its log, or that is started from a copy of it, is found out by whoever knows
//! more (`docs/design/chunk-server.md`, "Lineage"). Where nobody does any more, what it lacks is in the tails of the
//! other copies: that is survivable in seeds in which these are always in reach (`Plan::witnesses_die`). In others
//! nothing is stopped that only dead clients could find out, and a client that is the only witness lives until it has
//! told.

use super::plan::FaultKind;
use super::{Scenario, Verdict};
use crate::world::NodeIndex;
use cairn_client::ClientCore;
use cairn_cs::CsServer;
use cairn_wire::mds::HeardLog;

impl Scenario {
    fn heard_by(&mut self, client: usize, cs: usize) -> Option<(HeardLog, bool)> {
        let id = self.cluster.cs[cs].id?;
        let node = self.cluster.clients[client];
        self.cluster.world.inspect::<ClientCore, _>(node, |core| core.heard_log(id))?
    }

    /// True when a client has heard more of the log of a server than it has told.
    pub(super) fn has_untold(&mut self, client: usize, cs: usize) -> bool {
        self.heard_by(client, cs).is_some_and(|(_, told)| !told)
    }

    /// A client is about to die, and what it heard with it.
    pub(super) fn forget_heard(&mut self, client: usize) {
        for cs in 0..self.cluster.cs.len() {
            if let Some((log, false)) = self.heard_by(client, cs) {
                let forgotten = self.faults.forgotten_logs.entry(cs).or_default();
                *forgotten = log.durable.max(*forgotten);
            }
        }
    }

    /// Half the time all clients die with a server that may have lost the end of its log, before they can tell.
    pub(super) fn kill_witnesses(&mut self) -> Verdict {
        if self.plan.witnesses_die && self.chaos && self.faults.rng.chance(1, 2) {
            (0..self.plan.shape.clients).try_for_each(|client| self.kill_client(client))?;
        }
        Ok(())
    }

    /// True when a chunk server may come back with less than anybody relies on: it is found out, or others have it.
    pub(super) fn may_fall_back(&mut self, cs: usize) -> bool {
        let node = self.cluster.cs[cs].node;
        let Some(told) = self.cluster.world.inspect::<CsServer, _>(node, |core| core.told_lsn()) else { return false };
        if self.plan.witnesses_die {
            // One that is turned away is out of reach, with what it alone may have in its tail.
            return !self.allowed_loss.may_another_lack(cs)
                && self.cluster.cs[cs].id.is_some_and(|id| !self.is_last_copy(id));
        }
        let heard =
            (0..self.cluster.clients.len()).filter_map(|client| Some(self.heard_by(client, cs)?.0.durable)).max();
        let forgotten = self.faults.forgotten_logs.get(&cs).copied().unwrap_or(0);
        forgotten <= told.max(heard.unwrap_or(0))
    }

    /// Notes it when a process has ended because clients wrote to two stores of its server; true then.
    pub(super) fn note_fork(&mut self, node: NodeIndex, why: &str) -> bool {
        let index = self.cluster.cs.iter().position(|cs| cs.node == node);
        let may_fork = self.plan.has(FaultKind::OldCopy) && why.contains("no directory of it holds all");
        let Some(index) = index.filter(|_| may_fork) else { return false };
        if !self.cluster.cs[index].retired {
            self.faults.forked = Some(index);
        }
        true
    }

    /// An operator replaces such a server, once he has tried the right disk.
    pub(super) fn replace_forked(&mut self) -> Verdict {
        if let Some(index) = self.faults.forked.filter(|index| !self.is_on_copy(*index))
            && self.replace_lost_disk(index)?
        {
            self.faults.forked = None;
        }
        Ok(())
    }

    /// True when a client has heard more of the log of a server that stopped than it could tell yet.
    pub(super) fn is_witness(&mut self, client: usize) -> bool {
        self.faults.uses_old_copies()
            && (0..self.cluster.cs.len()).any(|cs| {
                let node = self.cluster.cs[cs].node;
                let boot = self.cluster.world.inspect::<CsServer, _>(node, |core| core.boot());
                self.heard_by(client, cs).is_some_and(|(log, told)| !told && boot != Some(log.boot))
            })
    }
}
