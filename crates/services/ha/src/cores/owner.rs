//! What an agent does for the groups that its node owns: it orders, records progress, and handles failures.

use super::change::{ABANDONED, Change, FAILED, PLACED};
use super::scheduler::Scheduler;
use super::{Order, Orders, Progress, Report, Want};
use crate::model::{Group, Phase, State};
use crate::{Millis, planted};
use cairn_wire::mds::Severity;
use std::collections::BTreeMap;

/// The failures of a group are forgotten when it has run for this long.
const FORGIVE_AFTER_MS: u64 = 600_000;

pub struct Owner {
    node: String,
    running_since: BTreeMap<String, Millis>,
}

fn want(state: &State, name: &str, group: &Group) -> Want {
    let is_up = matches!(group.phase, Phase::Starting | Phase::Running | Phase::Migrating);
    if !group.enabled || group.failed || group.evicted || group.wanted().next().is_none() {
        return Want::Stop;
    }
    if let Some(node) = &group.target {
        let is_live = group.can_migrate() && !group.restart && is_up;
        return match state.members.get(node).and_then(|member| member.migration_uri.clone()) {
            Some(uri) if is_live => Want::Migrate { node: node.clone(), uri },
            _ => Want::Stop,
        };
    }
    let may_run = if state.cluster.stage.is_some() {
        let depends = |other: &Group| other.phase != Phase::Stopped && other.after.iter().any(|it| it == name);
        is_up && state.groups.values().any(depends)
    } else {
        // A group that stands by here runs in another cluster.
        let is_ready =
            |it: &Group| it.recovery.standby.is_some() || matches!(it.phase, Phase::Running | Phase::Migrating);
        is_up || group.after.iter().all(|other| state.groups.get(other).is_none_or(is_ready))
    };
    if may_run { Want::Run } else { Want::Stop }
}

/// Deletes the resources that wait for their removal. The caller knows that they do not run.
pub fn purge(group: &mut Group) {
    let removed = std::mem::take(&mut group.removed);
    group.resources.retain(|resource| !removed.contains(&resource.name));
}

impl Owner {
    pub fn new(node: &str) -> Self {
        Self { node: node.to_owned(), running_since: BTreeMap::new() }
    }

    pub fn orders(&self, state: &State, is_stopping: bool) -> BTreeMap<String, Order> {
        let order = |(name, group): (&String, &Group)| {
            let want = if is_stopping { Want::Stop } else { want(state, name, group) };
            let resources = group.wanted().cloned().collect();
            (name.clone(), Order { resources, want, generation: group.generation, resume: group.migrated })
        };
        state.owned_by(&self.node).map(order).collect()
    }

    /// `report` answers `orders`, which were made from the state that `change` begins with.
    pub fn record(
        &mut self,
        now: Millis,
        orders: &Orders,
        report: &Report,
        scheduler: &Scheduler<'_>,
        change: &mut Change,
    ) {
        self.running_since.retain(|name, _| report.groups.get(name) == Some(&Progress::Running));
        change.edit_groups(|change, name, group| {
            let (Some(order), Some(progress)) = (orders.groups.get(name), report.groups.get(name)) else { return };
            match progress {
                Progress::Starting => group.phase = Phase::Starting,
                Progress::Migrating => group.phase = Phase::Migrating,
                Progress::Stopping if planted("handover_before_the_stop") => self.stopped(change, name, group),
                Progress::Stopping => group.phase = Phase::Stopping,
                // The rest of the group is held back.
                Progress::Running if order.resources.len() < group.wanted().count() => group.phase = Phase::Starting,
                Progress::Running => self.running(now, name, group),
                Progress::Failed(error) => self.failed(scheduler, change, name, group, error),
                // Under this order the supervisor may start it at any moment.
                Progress::Stopped | Progress::Migrated(_) if order.want == Want::Run => {}
                Progress::Stopped => self.stopped(change, name, group),
                Progress::Migrated(node) => {
                    let has_arrived = group.target.as_ref() == Some(node);
                    self.stopped(change, name, group);
                    group.migrated = has_arrived;
                }
                Progress::MigrationFailed(error) => {
                    let node = &self.node;
                    let target = group.target.take().unwrap_or_default();
                    let text = format!("the migration from {node} to {target} failed: {error}");
                    change.event(Severity::Warning, FAILED, format!("{name}: {text}"));
                    group.phase = Phase::Running;
                    group.pinned = true;
                    group.error = Some(text);
                }
                Progress::Blocked(error) => {
                    let text = format!("cannot be stopped on {}: {error}", self.node);
                    if std::mem::replace(&mut group.phase, Phase::Blocked) != Phase::Blocked {
                        change.event(Severity::Error, ABANDONED, format!("{name} {text}"));
                        group.error = Some(text);
                    }
                }
            }
        });
    }

    fn running(&mut self, now: Millis, name: &str, group: &mut Group) {
        group.phase = Phase::Running;
        group.migrated = false;
        purge(group);
        let since = *self.running_since.entry(name.to_owned()).or_insert(now);
        if now - since >= FORGIVE_AFTER_MS {
            group.forgive();
        }
    }

    fn stopped(&self, change: &mut Change, name: &str, group: &mut Group) {
        group.phase = Phase::Stopped;
        purge(group);
        let is_draining = change.state.members.get(&self.node).is_none_or(|member| member.draining);
        if let Some(target) = group.target.clone() {
            change.event(Severity::Info, PLACED, format!("{name} moves from {} to {target}", self.node));
            group.hand_over(Some(target));
        } else if group.evicted || is_draining {
            group.hand_over(None);
        }
    }

    /// A group that must leave is first ordered to stop: a new supervisor would not know that it has failed.
    fn failed(&self, scheduler: &Scheduler<'_>, change: &mut Change, name: &str, group: &mut Group, error: &str) {
        let node = &self.node;
        let config = change.state.cluster.config.clone();
        change.event(Severity::Warning, FAILED, format!("{name} failed on {node}: {error}"));
        group.phase = Phase::Stopped;
        group.migrated = false;
        group.error = Some(format!("on {node}: {error}"));
        group.generation += 1;
        group.failures += 1;
        if group.failures <= config.max_restarts {
            return;
        }
        group.evicted = true;
        group.failed_on.push(node.clone());
        group.failed = group.failed_on.len() > config.max_relocations as usize
            || scheduler.choose(&change.state, name, group).is_err();
        if group.failed {
            let text = format!("{name} failed on {} and is not tried again: {error}", group.failed_on.join(", "));
            change.event(Severity::Error, ABANDONED, text);
        }
    }
}
