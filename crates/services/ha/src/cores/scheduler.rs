//! Chooses nodes for groups: after a failure, for a drain, and to spread portals.

use super::change::{Change, LINK_LOST, PLACED};
use super::owner::purge;
use crate::model::{Group, Kind, Mode, Phase, Snapshot, State};
use crate::planted;
use cairn_types::format_size;
use cairn_wire::mds::Severity;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Nodes that a refusal names.
const REASONS_MAX: usize = 6;

/// Why no node can take a group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    #[error("no other node has joined")]
    NoOtherNode,
    #[error("{}", .0.join("; "))]
    Obstacles(Vec<String>),
}

/// What a node has, or is about to get.
#[derive(Clone, Default)]
struct Load<'a> {
    groups: usize,
    portals: usize,
    memory_bytes: u64,
    /// Memory that the node's own figure does not include yet.
    pending_bytes: u64,
    /// The nodes from which its groups came.
    origins: BTreeSet<Option<&'a str>>,
}

fn loads<'a>(state: &'a State, except: &str) -> BTreeMap<&'a str, Load<'a>> {
    let mut loads: BTreeMap<&str, Load<'_>> = state.members.keys().map(|it| (&it[..], Load::default())).collect();
    for (_, group) in state.groups.iter().filter(|(name, group)| *name != except && group.enabled) {
        let Some(load) = group.destination().and_then(|node| loads.get_mut(node)) else { continue };
        load.groups += 1;
        load.portals += usize::from(group.has_portal());
        load.memory_bytes = load.memory_bytes.saturating_add(group.memory_bytes());
        if group.target.is_some() || group.phase != Phase::Running {
            load.pending_bytes = load.pending_bytes.saturating_add(group.memory_bytes());
        }
        load.origins.insert(if group.target.is_some() { group.owner.as_deref() } else { group.previous.as_deref() });
    }
    loads
}

pub struct Scheduler<'a> {
    pub snapshot: &'a Snapshot,
    /// The nodes that are alive and take resources.
    pub usable: BTreeSet<String>,
}

impl<'a> Scheduler<'a> {
    /// For a command, which reads the leases only once.
    pub fn trusting(snapshot: &'a Snapshot) -> Self {
        let is_usable = |node: &&String| snapshot.held(node).is_some_and(|lease| !lease.stopping);
        Self { snapshot, usable: snapshot.leases.keys().filter(is_usable).cloned().collect() }
    }

    fn free_bytes(&self, node: &str, load: &Load<'_>) -> u64 {
        self.snapshot.held(node).map_or(0, |lease| {
            let unreserved = lease.facts.memory_total_bytes.saturating_sub(load.memory_bytes);
            unreserved.min(lease.facts.memory_available_bytes.saturating_sub(load.pending_bytes))
        })
    }

    fn obstacle_with(&self, state: &State, group: &Group, node: &str, load: &Load<'_>) -> Option<String> {
        let member = &state.members[node];
        let lacks = |interface: Option<&str>| !member.interfaces.iter().any(|it| interface.is_none_or(|i| i == it));
        let lacking = group.wanted().filter_map(|it| it.kind.address()).find(|(_, interface)| lacks(*interface));
        let lacking_unit = group.wanted().find_map(|it| match &it.kind {
            Kind::Unit { unit } if !member.units.contains(unit) => Some(unit),
            _ => None,
        });
        Some(if !group.nodes.is_empty() && !group.nodes.iter().any(|it| it == node) {
            "is not among its allowed nodes".to_owned()
        } else if !self.usable.contains(node) {
            "has no running agent".to_owned()
        } else if member.draining {
            "is drained".to_owned()
        } else if group.failed_on.iter().any(|it| it == node) {
            "has failed to run it".to_owned()
        } else if let Some((_, interface)) = lacking {
            format!("joined without --interface{}", interface.map(|it| format!(" {it}")).unwrap_or_default())
        } else if group.has_domain() && member.migration_uri.is_none() {
            "joined without --libvirt".to_owned()
        } else if let Some(unit) = lacking_unit {
            format!("joined without --unit {unit}")
        } else if self.free_bytes(node, load) < group.memory_bytes() {
            format!("has less than {} of free memory", format_size(group.memory_bytes()))
        } else {
            format!("has no link on {}", self.snapshot.dead_link(node, group)?)
        })
    }

    /// Why a member cannot take a group.
    pub fn obstacle(&self, state: &State, name: &str, group: &Group, node: &str) -> Option<String> {
        self.obstacle_with(state, group, node, &loads(state, name)[node]).map(|why| format!("{node} {why}"))
    }

    /// The node that the modes choose for a group, or why there is none.
    pub fn choose(&self, state: &State, name: &str, group: &Group) -> Result<String, PlacementError> {
        let loads = loads(state, name);
        let from = group.owner.as_deref().or(group.previous.as_deref());
        let mut fitting = Vec::new();
        let mut reasons = Vec::new();
        for (node, load) in loads.iter().filter(|(node, _)| group.owner.as_deref() != Some(**node)) {
            match self.obstacle_with(state, group, node, load) {
                Some(why) => reasons.push(format!("{node} {why}")),
                None => fitting.push((*node, load)),
            }
        }
        let of_kind = |spare: bool| fitting.iter().filter(move |(node, _)| state.members[*node].spare == spare);
        // The modes are about relocation, so any node will do for a first start.
        let first_start = from.is_none().then_some(Mode::RoundRobin);
        for mode in state.cluster.config.resource_relocation_mode.iter().copied().chain(first_start) {
            let chosen = match mode {
                Mode::Drs if group.has_portal() || !(group.has_domain() || group.memory_bytes() > 0) => None,
                Mode::Drs => of_kind(false).min_by_key(|(it, load)| (Reverse(self.free_bytes(it, load)), load.groups)),
                Mode::RoundRobin => of_kind(false).min_by_key(|(node, load)| {
                    (if group.has_portal() { load.portals } else { 0 }, load.groups, Some(*node) <= from)
                }),
                Mode::Spare => of_kind(true)
                    .filter(|(_, load)| from.is_some() && load.origins.iter().all(|origin| *origin == from))
                    .min_by_key(|(_, load)| Reverse(load.groups)),
            };
            if let Some((node, _)) = chosen {
                return Ok((*node).to_owned());
            }
        }
        reasons.extend(fitting.iter().map(|(node, _)| format!("{node} is excluded by RESOURCE_RELOCATION_MODE")));
        reasons.truncate(REASONS_MAX);
        Err(if reasons.is_empty() { PlacementError::NoOtherNode } else { PlacementError::Obstacles(reasons) })
    }

    /// Takes groups from nodes that are down, places those without an owner, and moves those of drained nodes and
    /// of dead links.
    pub fn schedule(&self, change: &mut Change) {
        let is_stopped = change.state.cluster.stage.is_some();
        change.edit_groups(|change, name, group| {
            if change.state.pending_fence(group).is_some() && !planted("takeover_precedes_the_fence") {
                return;
            }
            if let Some(owner) = group.owner.clone()
                && (self.snapshot.held(&owner).is_none() || change.leases.contains_key(&owner))
            {
                if !change.leases.contains_key(&owner) && !planted("takeover_ignores_a_returning_owner") {
                    change.expected.insert(owner.clone(), self.snapshot.revision(&owner));
                }
                if is_stopped {
                    group.phase = Phase::Stopped;
                } else {
                    group.hand_over(None);
                    group.pinned = false;
                }
            }
            let is_gone = |node: &String| {
                self.snapshot.held(node).is_none() || change.state.members.get(node).is_none_or(|it| it.draining)
            };
            group.target.take_if(|node| is_gone(node));
            if group.owner.is_none() {
                purge(group);
            }
            self.excuse_dead_links(group);
            let is_wanted = group.enabled && !group.failed && !is_stopped && group.wanted().next().is_some();
            let is_drained = |owner: &String| change.state.members.get(owner).is_some_and(|it| it.draining);
            let must_move = group.owner.as_ref().is_some_and(is_drained) && group.target.is_none() && !group.pinned;
            group.unplaced = None;
            if is_wanted && (group.owner.is_none() || must_move) {
                self.place(change, name, group);
            } else if is_wanted && group.target.is_none() && !group.evicted {
                self.leave_dead_link(change, name, group);
            }
        });
    }

    /// An address fails at once when its interface is gone, before the link counts as dead. That must not bar the node,
    /// or keep the group stopped, when the link is back.
    fn excuse_dead_links(&self, group: &mut Group) {
        let mut failed_on = group.failed_on.clone();
        failed_on.retain(|node| self.snapshot.dead_link(node, group).is_none());
        if failed_on.len() < group.failed_on.len() {
            group.failed_on = failed_on;
            group.failed = false;
        }
    }

    /// A group that fits nowhere else keeps running, because the link may return.
    fn leave_dead_link(&self, change: &mut Change, name: &str, group: &mut Group) {
        let Some(owner) = group.owner.clone() else { return };
        let Some(interface) = self.snapshot.dead_link(&owner, group).map(str::to_owned) else { return };
        if let Ok(node) = self.choose(&change.state, name, group) {
            change.event(Severity::Warning, LINK_LOST, format!("{name} leaves {owner}, whose {interface} has no link"));
            group.target = Some(node);
            group.pinned = false;
        }
    }

    fn place(&self, change: &mut Change, name: &str, group: &mut Group) {
        match self.choose(&change.state, name, group) {
            Ok(node) if group.owner.is_some() => group.target = Some(node),
            Ok(node) => {
                let from = group.previous.as_ref().map(|it| format!(", after {it}")).unwrap_or_default();
                change.event(Severity::Info, PLACED, format!("{name} is placed on {node}{from}"));
                group.hand_over(Some(node));
            }
            Err(why) => group.unplaced = Some(why.to_string()),
        }
    }

    /// Moves one portal to a `steady` node that has at least two fewer, while no other portal is on its way.
    pub fn rebalance(&self, steady: &BTreeSet<String>, change: &mut Change) {
        let state = &change.state;
        let portals = || state.groups.iter().filter(|(_, it)| it.has_portal() && it.enabled && it.owner.is_some());
        let is_settled = portals().all(|(_, group)| group.target.is_none() && group.phase != Phase::Starting);
        if !state.cluster.config.rebalance_portals || state.cluster.stage.is_some() || !is_settled || change.is_full() {
            return;
        }
        let loads = loads(state, "");
        let best_move = |(name, group): (&String, &Group)| {
            let from = loads.get(group.owner.as_deref()?)?.portals;
            let fits = |(node, load): &(&&str, &Load<'_>)| {
                load.portals + 2 <= from
                    && steady.contains(**node)
                    && !state.members[**node].spare
                    && self.obstacle_with(state, group, node, load).is_none()
            };
            let (node, load) = loads.iter().filter(fits).min_by_key(|(_, load)| load.portals)?;
            Some((from - load.portals, name.clone(), Group { target: Some((*node).to_owned()), ..group.clone() }))
        };
        let movable = portals().filter(|(_, it)| it.phase == Phase::Running && !it.pinned && !it.has_domain());
        if let Some((_, name, group)) = movable.filter_map(best_move).max_by_key(|(gap, ..)| *gap) {
            change.put(&name, group);
        }
    }
}

#[cfg(test)]
mod tests;
