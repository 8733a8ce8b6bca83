//! The checkers that run in every scene: no election, and no verdict on a server that runs.

use super::require;
use crate::scenario::cluster::SimMds;
use crate::scenario::{Scenario, Verdict};
use crate::world::NodeIndex;
use cairn_types::{ChunkVersion, CsId};
use cairn_wire::mds::CsInfo;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Watch {
    leader: Option<NodeIndex>,
    may_elect: bool,
    is_vacant: bool,
    is_stopped: bool,
    applied: u64,
    /// Servers that a scene has stopped or killed, by index.
    hindered: BTreeSet<usize>,
    /// Those, and the ones that have not been active since.
    excused: BTreeSet<usize>,
}

impl Watch {
    pub fn begin(&mut self, scenario: &mut Scenario) -> Verdict {
        self.leader = scenario.leader();
        require(self.leader.is_some(), || "a healthy cluster has no leader".to_owned())
    }

    pub fn leader(&self) -> NodeIndex {
        self.leader.expect("the watch has begun")
    }

    /// For scenes in which servers are cut off, and any may lead.
    pub fn stop(&mut self) {
        self.is_stopped = true;
    }

    /// The next election is none of the watch's business.
    pub fn allow_election(&mut self) {
        self.may_elect = true;
    }

    /// True once it has taken place.
    pub fn has_elected(&self) -> bool {
        !self.may_elect
    }

    /// Says whether a server may be called down.
    pub fn set_hindered(&mut self, index: usize, is_hindered: bool) {
        self.hindered.remove(&index);
        self.hindered.extend(is_hindered.then_some(index));
        self.excused.insert(index);
    }

    /// Follows every step of the world.
    pub fn look(&mut self, scenario: &mut Scenario) -> Verdict {
        if self.is_stopped {
            return Ok(());
        }
        let seen =
            scenario.cluster.world.inspect(self.leader(), |core: &mut SimMds| (core.is_leader(), core.applied()));
        let (is_leader, applied) = seen.unwrap_or_default();
        if !is_leader && self.may_elect {
            self.is_vacant = true;
        }
        if self.is_vacant {
            if let Some(next) = scenario.leader() {
                self.leader = Some(next);
                self.may_elect = false;
                self.is_vacant = false;
            }
            return Ok(());
        }
        require(is_leader, || "the leader was deposed while all metadata servers ran".to_owned())?;
        if std::mem::replace(&mut self.applied, applied) == applied {
            return Ok(());
        }
        let states = |core: &mut SimMds| core.meta().servers().collect::<BTreeMap<_, _>>();
        let states = scenario.cluster.world.inspect(self.leader(), states).unwrap_or_default();
        for (index, server) in scenario.cluster.cs.iter().enumerate() {
            let cs = server.id.expect("it has registered");
            let state = states[&cs];
            if state.serves() && !self.hindered.contains(&index) {
                self.excused.remove(&index);
            }
            let is_right = state.serves() || self.excused.contains(&index);
            require(is_right, || format!("{cs} runs and is connected, but was declared {state:?}"))?;
        }
        Ok(())
    }

    /// What the leader says of a server.
    pub fn info(&self, scenario: &mut Scenario, index: usize) -> CsInfo {
        let id = scenario.cluster.cs[index].id;
        let infos = scenario.cluster.world.inspect(self.leader(), |core: &mut SimMds| core.meta().cs_infos());
        infos.into_iter().flatten().find(|info| Some(info.cs) == id).expect("it has registered")
    }

    /// The version and the servers of each chunk.
    pub fn sets(&self, scenario: &mut Scenario) -> Vec<(ChunkVersion, Vec<CsId>)> {
        let entries = scenario.map_entries(self.leader());
        entries.iter().map(|entry| (entry.version, entry.replicas.iter().map(|it| it.cs).collect())).collect()
    }
}
