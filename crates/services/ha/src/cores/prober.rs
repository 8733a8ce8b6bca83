//! Finds resources that run on this node although its supervisor does not run them: *strays*.
//!
//! A stray unit is stopped. Every stray is reported in the node's lease, where the owner of its group sees it.
//!
//! Invariants: a resource is looked for or stopped only while the supervisor is known not to have it. Of a unit that it
//! runs, a probe asks only whether it is enabled. A domain or unit is not ordered to start while another node reports
//! it running, or while this node is stopping it.

use super::{Order, Progress, Report, Want};
use crate::error::HostError;
use crate::model::{Facts, Kind, Resource, Snapshot, Stray};
use crate::{Millis, planted};
use std::collections::{BTreeMap, BTreeSet};

const PERIOD_MS: u64 = 30_000;
const STRAY_PERIOD_MS: u64 = 5000;
/// The least time between two routine probes. With many resources it lengthens the period.
const ROUTINE_GAP_MS: u64 = 1000;
/// How long a start waits for nodes that have not probed a resource yet, counted from when this agent learned of it.
const WAIT_MS_MAX: u64 = 15_000;
const PENDING_MAX: usize = 16;
/// Strays in one lease.
const STRAYS_MAX: usize = 256;

/// What a probe has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sighting {
    Absent,
    /// A unit that does not run as a stray, but would after a boot.
    Enabled,
    Running,
}

/// What a probe does before it looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    None,
    Stop,
    Kill,
}

/// The caller runs the probe and passes its outcome to [`Prober::done`].
#[derive(Clone, Debug)]
pub struct Probe {
    pub id: u64,
    pub resource: Resource,
    pub remedy: Remedy,
    /// The group may run on this node, which must therefore be able to tell.
    pub is_allowed: bool,
    /// It is a unit that the supervisor runs, so only [`Sighting::Enabled`] counts.
    pub is_own: bool,
}

struct Watch {
    resource: Resource,
    /// The version of the state and the time at which this agent learned of the resource.
    seen_version: u64,
    seen_at: Millis,
    /// The latest orders let the supervisor run it.
    is_ordered: bool,
    /// Somebody has enabled the unit while the supervisor runs it.
    is_own_enabled: bool,
    sighting: Option<Sighting>,
    stop_error: Option<String>,
    pending: Option<(u64, Remedy)>,
    /// Zero for a probe that is no routine.
    due: Millis,
}

impl Watch {
    fn new(resource: &Resource, seen_version: u64, seen_at: Millis) -> Self {
        Self {
            resource: resource.clone(),
            seen_version,
            seen_at,
            is_ordered: false,
            is_own_enabled: false,
            sighting: None,
            stop_error: None,
            pending: None,
            due: 0,
        }
    }

    fn stray(&self) -> Option<Stray> {
        if self.is_ordered {
            return self.is_own_enabled.then_some(Stray { runs: false, error: None });
        }
        let sighting = self.sighting.filter(|it| *it != Sighting::Absent)?;
        Some(Stray { runs: sighting == Sighting::Running, error: self.stop_error.clone() })
    }

    /// Only units are stopped: a stray domain may be the one with the current data, and a script's answer is not sure.
    fn remedy(&self, is_wanted_here: bool) -> Remedy {
        let is_unit = matches!(self.resource.kind, Kind::Unit { .. });
        if !is_unit || is_wanted_here || self.sighting != Some(Sighting::Running) {
            Remedy::None
        } else if self.stop_error.is_none() {
            Remedy::Stop
        } else {
            Remedy::Kill
        }
    }
}

pub struct Prober {
    node: String,
    /// Keyed by the name of the resource.
    watches: BTreeMap<String, Watch>,
    /// The version of the state that `watches` follows.
    version: u64,
    /// The groups that this node is to run, including those that are held back.
    wanted_here: BTreeSet<String>,
    probed: u64,
    next_id: u64,
    next_routine: Millis,
}

impl Prober {
    pub fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            watches: BTreeMap::new(),
            version: 0,
            wanted_here: BTreeSet::new(),
            probed: 0,
            next_id: 0,
            next_routine: 0,
        }
    }

    /// Takes out of `orders` what must not start yet, with all that follows it in its group. The supervisor must then
    /// get these orders.
    pub fn hold_back(&mut self, now: Millis, snapshot: &Snapshot, orders: &mut BTreeMap<String, Order>) {
        self.follow(now, snapshot);
        self.wanted_here.clear();
        for (name, order) in orders.iter_mut().filter(|(_, order)| order.want == Want::Run) {
            self.wanted_here.insert(name.clone());
            let first_held = order.resources.iter().position(|it| self.must_wait(now, snapshot, it, order.resume));
            match first_held {
                Some(0) => order.want = Want::Stop,
                Some(count) => order.resources.truncate(count),
                None => {}
            }
        }
        let active = orders.values().filter(|order| order.want != Want::Stop);
        let ordered: BTreeSet<&String> = active.flat_map(|order| &order.resources).map(|it| &it.name).collect();
        for (name, watch) in &mut self.watches {
            if watch.is_ordered != ordered.contains(name) {
                watch.is_ordered = !watch.is_ordered;
                // A probe that is under way may see the supervisor's start, or asks the wrong question.
                watch.pending = None;
                watch.due = 0;
                watch.is_own_enabled = false;
            }
            if watch.is_ordered {
                watch.sighting.get_or_insert(Sighting::Absent);
            }
        }
        if self.watches.values().all(|it| it.sighting.is_some() || !it.resource.kind.is_exclusive()) {
            self.probed = snapshot.version;
        }
    }

    fn follow(&mut self, now: Millis, snapshot: &Snapshot) {
        if std::mem::replace(&mut self.version, snapshot.version) == snapshot.version {
            return;
        }
        let mut known = std::mem::take(&mut self.watches);
        for resource in snapshot.state.groups.values().flat_map(|group| group.wanted()) {
            let watch = known.remove(&resource.name).filter(|it| it.resource == *resource);
            let watch = watch.unwrap_or_else(|| Watch::new(resource, snapshot.version, now));
            self.watches.insert(resource.name.clone(), watch);
        }
    }

    fn must_wait(&self, now: Millis, snapshot: &Snapshot, resource: &Resource, has_migrated: bool) -> bool {
        let Some(watch) = self.watches.get(&resource.name) else { return false };
        if watch.is_ordered || !resource.kind.is_exclusive() {
            return false;
        }
        let is_being_stopped = watch.pending.is_some_and(|(_, remedy)| remedy != Remedy::None);
        if is_being_stopped && !planted("start_overtakes_the_stop_of_a_stray") {
            return true;
        }
        // It is here already, so the supervisor only takes it over.
        if has_migrated || watch.sighting == Some(Sighting::Running) {
            return false;
        }
        let others = snapshot.leases.keys().filter(|node| **node != self.node).filter_map(|node| snapshot.held(node));
        let others: Vec<&Facts> = others.map(|lease| &lease.facts).collect();
        let runs_elsewhere = others.iter().any(|facts| facts.strays.get(&resource.name).is_some_and(|it| it.runs));
        let is_unknown = watch.sighting.is_none()
            || others.iter().any(|facts| facts.probed.is_some_and(|version| version < watch.seen_version));
        (runs_elsewhere && !planted("start_ignores_a_stray"))
            || (is_unknown && now - watch.seen_at < WAIT_MS_MAX && !planted("start_does_not_wait_for_the_probes"))
    }

    /// The probes to begin. `report` answers the orders of the last [`Prober::hold_back`], which had this snapshot.
    pub fn launch(&mut self, now: Millis, snapshot: &Snapshot, report: &Report) -> Vec<Probe> {
        let mut due = Vec::new();
        for (name, group) in &snapshot.state.groups {
            // A running group has exactly the resources of its order.
            let is_running = report.groups.get(name) == Some(&Progress::Running);
            let is_settled = is_running || report.groups.get(name).is_none_or(Progress::is_idle);
            let is_allowed = group.nodes.is_empty() || group.nodes.contains(&self.node);
            for resource in group.wanted() {
                let Some(watch) = self.watches.get_mut(&resource.name) else { continue };
                if watch.is_ordered && is_running {
                    watch.sighting = Some(Sighting::Absent);
                    watch.stop_error = None;
                }
                let remedy = watch.remedy(self.wanted_here.contains(name));
                let is_due = now >= watch.due || remedy == Remedy::Stop;
                let may_probe = !watch.is_ordered || (is_running && matches!(resource.kind, Kind::Unit { .. }));
                if is_due && is_settled && may_probe && watch.pending.is_none() {
                    let is_routine = watch.due != 0 && watch.sighting == Some(Sighting::Absent);
                    due.push(((is_routine, watch.due, !resource.kind.is_exclusive()), resource, remedy, is_allowed));
                }
            }
        }
        due.sort_by_key(|(rank, ..)| *rank);
        let room = PENDING_MAX.saturating_sub(self.watches.values().filter(|it| it.pending.is_some()).count());
        let mut probes = Vec::new();
        for ((is_routine, ..), resource, remedy, is_allowed) in due.into_iter().take(room) {
            if is_routine {
                if now < self.next_routine {
                    break;
                }
                self.next_routine = now + ROUTINE_GAP_MS;
            }
            self.next_id += 1;
            let watch = self.watches.get_mut(&resource.name).expect("just found");
            watch.pending = Some((self.next_id, remedy));
            let is_own = watch.is_ordered;
            probes.push(Probe { id: self.next_id, resource: resource.clone(), remedy, is_allowed, is_own });
        }
        probes
    }

    /// Returns true when other nodes may be waiting for this outcome. A probe that fails changes no earlier sighting.
    pub fn done(&mut self, now: Millis, probe: &Probe, outcome: Result<Sighting, HostError>) -> bool {
        let is_awaited = |watch: &&mut Watch| watch.pending.is_some_and(|(id, _)| id == probe.id);
        let Some(watch) = self.watches.get_mut(&probe.resource.name).filter(is_awaited) else { return false };
        let before = watch.sighting;
        match (probe.remedy, outcome) {
            (_, Ok(sighting)) if probe.is_own => watch.is_own_enabled = sighting == Sighting::Enabled,
            (Remedy::None, Err(_)) => watch.sighting = before.or(Some(Sighting::Absent)),
            (_, Err(error)) => watch.stop_error = Some(error.to_string()),
            (Remedy::Stop | Remedy::Kill, Ok(Sighting::Running)) => {
                watch.stop_error = Some("something starts it again".to_owned());
            }
            (_, Ok(sighting)) => {
                watch.sighting = Some(sighting);
                watch.stop_error = None;
            }
        }
        let period_ms = if watch.stray().is_none() { PERIOD_MS } else { STRAY_PERIOD_MS };
        watch.pending = None;
        watch.due = now + period_ms;
        watch.sighting != before && watch.resource.kind.is_exclusive()
    }

    /// The version of the state whose domains and units have all been probed.
    pub fn probed(&self) -> u64 {
        self.probed
    }

    /// If there are too many, those that hold back a start are kept.
    pub fn strays(&self) -> BTreeMap<String, Stray> {
        let mut all: Vec<_> = self.watches.values().filter_map(|it| Some((&it.resource, it.stray()?))).collect();
        all.sort_by_key(|(resource, stray)| !(stray.runs && resource.kind.is_exclusive()));
        all.into_iter().take(STRAYS_MAX).map(|(resource, stray)| (resource.name.clone(), stray)).collect()
    }
}
