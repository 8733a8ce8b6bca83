//! One group inside the supervisor: starts its resources in order, monitors them, and stops them in reverse.

use super::supervisor::{Action, Effect};
use super::{Order, Progress, Want};
use crate::error::HostError;
use crate::model::{Resource, Timing};
use crate::{Millis, planted};

const MONITOR_PERIOD_MS: u64 = 5000;
const RESTART_DELAY_MS: u64 = 2000;
const KILL_RETRY_MS: u64 = 2000;
const MIGRATION_MS_MAX: u64 = 3_600_000;

pub struct Context<'a> {
    pub now: Millis,
    pub next_id: &'a mut u64,
    pub effects: &'a mut Vec<Effect>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Checking,
    Checked,
    Starting,
    Running,
    Stopping,
    /// A normal stop has failed, or there is no time for one.
    Killing,
}

struct Operation {
    id: u64,
    action: Action,
    deadline: Millis,
    is_cancelled: bool,
}

/// A resource that is at least about to start.
struct Slot {
    resource: Resource,
    step: Step,
    operation: Option<Operation>,
    /// When it is next monitored or killed.
    due: Millis,
    kill_error: Option<String>,
}

impl Slot {
    fn new(resource: &Resource, step: Step) -> Self {
        Self { resource: resource.clone(), step, operation: None, due: 0, kill_error: None }
    }

    fn run(&mut self, action: Action, context: &mut Context<'_>) {
        let is_migration = matches!(action, Action::Migrate { .. });
        let limit_ms = if is_migration { MIGRATION_MS_MAX } else { self.resource.timeout_seconds * 1000 };
        *context.next_id += 1;
        let id = *context.next_id;
        context.effects.push(Effect::Run { id, resource: self.resource.clone(), action: action.clone() });
        self.operation = Some(Operation { id, action, deadline: context.now + limit_ms, is_cancelled: false });
    }

    fn cancel_if(&mut self, context: &mut Context<'_>, test: impl Fn(&Operation) -> bool) {
        if let Some(operation) = self.operation.as_mut().filter(|it| !it.is_cancelled && test(it)) {
            operation.is_cancelled = true;
            context.effects.push(Effect::Cancel { id: operation.id });
        }
    }

    /// Takes the next step towards a stop. Returns true when there is nothing to stop.
    fn stop(&mut self, at_once: bool, context: &mut Context<'_>) -> bool {
        self.cancel_if(context, |it| it.action != Action::Kill && (at_once || it.action != Action::Stop));
        if self.operation.is_some() && !(at_once && planted("kill_overtakes_the_start")) {
            return false;
        }
        if self.step < Step::Starting {
            return true;
        }
        if !at_once && self.step < Step::Stopping {
            self.step = Step::Stopping;
            self.run(Action::Stop, context);
        } else if self.step != Step::Killing || (self.operation.is_none() && context.now >= self.due) {
            self.step = Step::Killing;
            self.run(Action::Kill, context);
        }
        false
    }
}

#[derive(Default)]
pub struct Unit {
    slots: Vec<Slot>,
    generation: u64,
    failure: Option<String>,
    /// The outcome of the migration that is ordered.
    migration: Option<Result<String, String>>,
    /// The lease was lost: everything is killed before anything starts again.
    is_fenced: bool,
    not_before: Millis,
}

impl Unit {
    pub fn recovered(resources: &[Resource]) -> Self {
        let slots = resources.iter().map(|resource| Slot::new(resource, Step::Starting)).collect();
        Self { slots, is_fenced: true, ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// The resources that may be running.
    pub fn active(&self) -> impl Iterator<Item = &Resource> {
        self.slots.iter().filter(|slot| slot.step >= Step::Starting).map(|slot| &slot.resource)
    }

    /// The number of slots that stay.
    fn kept(&self, order: &Order) -> usize {
        if order.want == Want::Stop || self.failure.is_some() {
            return 0;
        }
        let stays = |(slot, wanted): &(&Slot, &Resource)| {
            let is_allowed = order.want == Want::Run || slot.step >= Step::Starting;
            slot.resource == **wanted && slot.step <= Step::Running && is_allowed
        };
        self.slots.iter().zip(&order.resources).take_while(stays).count()
    }

    pub fn step(&mut self, order: Option<&Order>, has_lease: bool, context: &mut Context<'_>) {
        let now = context.now;
        self.slots.iter_mut().for_each(|slot| slot.cancel_if(context, |it| now >= it.deadline));
        let order = order.filter(|_| has_lease);
        self.is_fenced |= order.is_none();
        if self.is_fenced {
            // All at once, so that one resource that hangs does not keep the others running.
            self.slots.retain_mut(|slot| !slot.stop(true, context));
            self.is_fenced = !self.slots.is_empty();
        }
        let Some(order) = order.filter(|_| !self.is_fenced) else { return };
        if std::mem::replace(&mut self.generation, order.generation) != order.generation {
            self.failure = None;
        }
        let kept = self.kept(order);
        while self.slots.len() > kept && self.slots.last_mut().is_some_and(|slot| slot.stop(false, context)) {
            self.slots.pop();
        }
        // A migration that went on would leave the domain paused on a node that is not going to own it.
        let is_withdrawn = |it: &Operation| match (&it.action, &order.want) {
            (Action::Migrate { node, .. }, Want::Migrate { node: wanted, .. }) => node != wanted,
            (action, _) => matches!(action, Action::Migrate { .. }),
        };
        self.slots.iter_mut().for_each(|slot| slot.cancel_if(context, is_withdrawn));
        match &order.want {
            Want::Migrate { node, uri } => {
                if let [slot] = &mut self.slots[..kept]
                    && slot.step == Step::Running
                    && slot.operation.is_none()
                    && self.migration.is_none()
                {
                    slot.run(Action::Migrate { node: node.clone(), uri: uri.clone() }, context);
                }
            }
            Want::Run => {
                self.migration = None;
                if self.slots.len() == kept && self.failure.is_none() && now >= self.not_before {
                    self.start_next(order, context);
                }
            }
            Want::Stop => self.migration = None,
        }
        for slot in &mut self.slots {
            if slot.step == Step::Running && slot.operation.is_none() && now >= slot.due {
                slot.run(Action::Monitor, context);
            }
        }
    }

    fn start_next(&mut self, order: &Order, context: &mut Context<'_>) {
        let count = self.slots.len();
        match self.slots.last_mut() {
            Some(slot) if slot.step == Step::Checked => {
                slot.step = Step::Starting;
                slot.run(Action::Start { resume: order.resume }, context);
            }
            Some(slot) if slot.step != Step::Running => {}
            _ => {
                if let Some(resource) = order.resources.get(count) {
                    let mut slot = Slot::new(resource, Step::Checking);
                    slot.run(Action::Check, context);
                    self.slots.push(slot);
                }
            }
        }
    }

    pub fn done(&mut self, now: Millis, id: u64, outcome: &Result<(), HostError>, timing: Timing) {
        let is_it = |slot: &Slot| slot.operation.as_ref().is_some_and(|operation| operation.id == id);
        let Some(index) = self.slots.iter().position(is_it) else { return };
        let slot = &mut self.slots[index];
        let Operation { action, deadline, is_cancelled, .. } = slot.operation.take().expect("just found");
        let is_late = now >= deadline;
        let outcome = outcome.clone().map_err(|error| {
            let why = if is_late {
                format!("timed out after {} s", slot.resource.timeout_seconds)
            } else {
                error.to_string()
            };
            format!("{} of {}: {why}", verb(&action), slot.resource.name)
        });
        // Monitoring an address also extends its lifetime in the kernel.
        let has_address = slot.resource.kind.address().is_some();
        slot.due = now + if has_address { (timing.stop_ms / 5).min(MONITOR_PERIOD_MS) } else { MONITOR_PERIOD_MS };
        match (action, outcome) {
            (Action::Check, Ok(())) => slot.step = Step::Checked,
            (Action::Start { .. }, Ok(())) => slot.step = Step::Running,
            (Action::Monitor, Ok(())) => {}
            (Action::Stop | Action::Kill, Ok(())) => drop(self.slots.remove(index)),
            (Action::Stop, Err(_)) if planted("failed_stop_counts_as_stopped") => drop(self.slots.remove(index)),
            (Action::Stop, Err(_)) => {}
            (Action::Kill, Err(error)) => {
                slot.kill_error = Some(error);
                slot.due = now + KILL_RETRY_MS;
            }
            (Action::Migrate { node, .. }, Ok(())) => {
                self.slots.remove(index);
                self.migration = Some(Ok(node));
            }
            // The supervisor itself ended it, so it does not count as a failure.
            (Action::Check, Err(_)) if is_cancelled && !is_late => drop(self.slots.remove(index)),
            (Action::Start { .. }, Err(_)) if is_cancelled && !is_late => slot.step = Step::Stopping,
            (Action::Monitor | Action::Migrate { .. }, Err(_)) if is_cancelled && !is_late => {}
            (Action::Migrate { .. }, Err(error)) => self.migration = Some(Err(error)),
            (Action::Check | Action::Start { .. } | Action::Monitor, Err(error)) => {
                self.failure.get_or_insert(error);
                self.not_before = now + RESTART_DELAY_MS;
            }
        }
    }

    pub fn progress(&self, order: Option<&Order>) -> Progress {
        if let Some(error) = self.slots.iter().find_map(|slot| slot.kill_error.clone()) {
            return Progress::Blocked(error);
        }
        let Some(order) = order else {
            return if self.slots.is_empty() { Progress::Stopped } else { Progress::Stopping };
        };
        let is_whole =
            self.slots.len() == order.resources.len() && self.slots.iter().all(|it| it.step == Step::Running);
        if self.is_fenced || self.slots.len() > self.kept(order) {
            // A group that only loses a resource goes on running.
            let goes_on = order.want == Want::Run && self.failure.is_none();
            return if goes_on { Progress::Starting } else { Progress::Stopping };
        }
        match (&order.want, &self.failure, &self.migration) {
            (Want::Run, Some(error), _) if self.generation == order.generation => Progress::Failed(error.clone()),
            (Want::Run, ..) if is_whole => Progress::Running,
            (Want::Run, ..) => Progress::Starting,
            (Want::Migrate { .. }, _, Some(Ok(node))) => Progress::Migrated(node.clone()),
            _ if self.slots.is_empty() => Progress::Stopped,
            (_, _, Some(Err(error))) => Progress::MigrationFailed(error.clone()),
            _ => Progress::Migrating,
        }
    }
}

fn verb(action: &Action) -> &'static str {
    match action {
        Action::Check | Action::Start { .. } => "start",
        Action::Monitor => "monitor",
        Action::Stop | Action::Kill => "stop",
        Action::Migrate { .. } => "migration",
    }
}
