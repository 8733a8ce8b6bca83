//! The supervisor's core: runs the groups that it is ordered to run, but only while the lease lasts.
//!
//! Invariants: a resource is in the journal from before its start until it has stopped. Nothing is started after the
//! stop deadline. At the watchdog deadline, either nothing is left or the watchdog acts.

use super::unit::{Context, Unit};
use super::{Orders, Policy, Report};
use crate::error::HostError;
use crate::model::{Kind, Resource};
use crate::{Millis, planted};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Finds out whether it can start here. It changes nothing, so a failure needs no stop.
    Check,
    Start {
        resume: bool,
    },
    Monitor,
    Stop,
    /// Stops it at once.
    Kill,
    Migrate {
        node: String,
        uri: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Must be stored before any later start.
    Save(Journal),
    /// The caller runs the action and passes its outcome to [`Supervisor::done`].
    Run { id: u64, resource: Resource, action: Action },
    /// Ends an action early. It is still answered.
    Cancel { id: u64 },
    /// Applies the first of the watchdog actions that works.
    Trip(Policy),
    /// The resources that tripped the watchdog have stopped.
    Recover,
}

/// What may be running, for the supervisor that follows one that was killed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    pub policy: Policy,
    pub groups: BTreeMap<String, Vec<Resource>>,
}

/// What to do with a watchdog device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Device {
    Disarm,
    Feed { seconds: u64 },
    Starve,
}

#[derive(Default)]
pub struct Supervisor {
    orders: Orders,
    stop_at: Millis,
    /// The stop deadline of the lease. Unlike `stop_at`, it stays when the agent ends.
    feed_until: Millis,
    trip_at: Millis,
    units: BTreeMap<String, Unit>,
    journal: Journal,
    next_id: u64,
    is_tripped: bool,
}

impl Supervisor {
    /// Whatever the journal lists is stopped first.
    pub fn new(now: Millis, journal: Journal) -> Self {
        let timing = journal.policy.timing;
        let recovered = journal.groups.iter().filter(|_| !planted("journal_is_ignored"));
        Self {
            orders: Orders { policy: journal.policy.clone(), ..Orders::default() },
            trip_at: now + timing.watchdog_ms.saturating_sub(timing.stop_ms),
            units: recovered.map(|(name, all)| (name.clone(), Unit::recovered(all))).collect(),
            journal,
            ..Self::default()
        }
    }

    pub fn ordered(&mut self, now: Millis, orders: Orders, effects: &mut Vec<Effect>) {
        // A lease that has run out is not revived by the next one.
        self.tick(now, effects);
        let timing = orders.policy.timing;
        self.stop_at = orders.renewed_at + timing.stop_ms;
        self.trip_at = orders.renewed_at + timing.watchdog_ms;
        self.feed_until = self.stop_at;
        for name in orders.groups.keys() {
            self.units.entry(name.clone()).or_default();
        }
        self.orders = orders;
        self.tick(now, effects);
    }

    /// The agent has ended, so no renewal will come.
    pub fn orphaned(&mut self, now: Millis, effects: &mut Vec<Effect>) {
        self.stop_at = self.stop_at.min(now);
        self.tick(now, effects);
    }

    pub fn done(&mut self, now: Millis, id: u64, outcome: Result<(), HostError>, effects: &mut Vec<Effect>) {
        let timing = self.orders.policy.timing;
        self.units.values_mut().for_each(|unit| unit.done(now, id, &outcome, timing));
        self.tick(now, effects);
    }

    pub fn tick(&mut self, now: Millis, effects: &mut Vec<Effect>) {
        let has_lease = (now < self.stop_at || planted("no_self_fencing")) && !self.is_tripped;
        let first = effects.len();
        for (name, unit) in &mut self.units {
            let mut context = Context { now, next_id: &mut self.next_id, effects };
            unit.step(self.orders.groups.get(name), has_lease, &mut context);
        }
        self.units.retain(|name, unit| !unit.is_empty() || self.orders.groups.contains_key(name));

        let active = || self.units.iter().filter(|(_, unit)| unit.active().next().is_some());
        let is_active = active().next().is_some();
        if !is_active && std::mem::take(&mut self.is_tripped) {
            effects.push(Effect::Recover);
        } else if is_active && now >= self.trip_at && !self.is_tripped && !planted("watchdog_never_acts") {
            self.is_tripped = true;
            effects.insert(first, Effect::Trip(self.orders.policy.clone()));
        }
        let is_saved =
            |(name, unit): (&String, &Unit)| self.journal.groups.get(name).is_some_and(|it| unit.active().eq(it));
        if self.journal.policy != self.orders.policy
            || active().count() != self.journal.groups.len()
            || !active().all(is_saved)
        {
            let groups = active().map(|(name, unit)| (name.clone(), unit.active().cloned().collect())).collect();
            self.journal = Journal { policy: self.orders.policy.clone(), groups };
            effects.insert(first, Effect::Save(self.journal.clone()));
        }
    }

    pub fn report(&self) -> Report {
        let progress = |(name, unit): (&String, &Unit)| (name.clone(), unit.progress(self.orders.groups.get(name)));
        Report {
            serial: self.orders.serial,
            groups: self.units.iter().map(progress).collect(),
            tripped: self.is_tripped,
            ..Report::default()
        }
    }

    /// True when nothing runs and no action is in progress.
    pub fn is_idle(&self) -> bool {
        self.units.values().all(Unit::is_empty)
    }

    /// True while a libvirt domain may be running.
    pub fn has_domain(&self) -> bool {
        self.journal.groups.values().flatten().any(|resource| matches!(resource.kind, Kind::Domain { .. }))
    }

    /// The time by which all resources must be gone, unless the lease is renewed.
    pub fn trip_at(&self) -> Millis {
        self.trip_at
    }

    pub fn device(&self, now: Millis) -> Device {
        if self.is_idle() {
            Device::Disarm
        } else if now < self.feed_until && !self.is_tripped {
            Device::Feed { seconds: self.orders.policy.timing.device_seconds() }
        } else {
            Device::Starve
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cores::{Order, Progress, Want};
    use crate::model::Config;

    fn orders(want: Want) -> Orders {
        let kind = Kind::Domain { domain: "vm".to_owned() };
        let resource = Resource { name: "vm".to_owned(), kind, memory_bytes: 0, timeout_seconds: 120 };
        let order = Order { resources: vec![resource], want, generation: 0, resume: false };
        let policy = Policy { timing: Config::default().timing(), ..Policy::default() };
        Orders { serial: 1, renewed_at: 0, policy, groups: BTreeMap::from([("vm".to_owned(), order)]) }
    }

    /// The check has had the id 1, and the start the id 2.
    fn running() -> Supervisor {
        let mut core = Supervisor::new(0, Journal::default());
        let mut effects = Vec::new();
        core.ordered(0, orders(Want::Run), &mut effects);
        core.done(0, 1, Ok(()), &mut effects);
        core.done(0, 2, Ok(()), &mut effects);
        assert_eq!(core.report().groups["vm"], Progress::Running);
        core
    }

    #[test]
    fn the_device_is_fed_until_the_stop_deadline_after_the_agent_ends() {
        let mut core = running();
        core.orphaned(1000, &mut Vec::new());
        assert_eq!([core.device(9999), core.device(10_000)], [Device::Feed { seconds: 4 }, Device::Starve]);
    }

    #[test]
    fn the_watchdog_learns_of_a_domain_that_does_not_stop() {
        let mut core = running();
        let mut effects = Vec::new();
        core.tick(13_000, &mut effects);
        assert!(effects.iter().any(|effect| matches!(effect, Effect::Trip(_))));
        assert!(core.has_domain());
        assert!(!Supervisor::default().has_domain());
    }

    #[test]
    fn a_migration_is_cancelled_when_its_target_changes() {
        let migrate = |node: &str| orders(Want::Migrate { node: node.to_owned(), uri: node.to_owned() });
        let mut core = running();
        let mut effects = Vec::new();
        core.ordered(0, migrate("b"), &mut effects);
        core.ordered(0, migrate("b"), &mut effects);
        assert!(!effects.contains(&Effect::Cancel { id: 3 }));
        core.ordered(0, migrate("c"), &mut effects);
        assert_eq!(effects.last(), Some(&Effect::Cancel { id: 3 }));
        core.done(0, 3, Err(HostError::Failed("cancelled".to_owned())), &mut effects);
        assert!(
            matches!(effects.last(), Some(Effect::Run { action: Action::Migrate { node, .. }, .. }) if node == "c")
        );
    }
}
