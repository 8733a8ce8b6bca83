//! Stops, starts and rolling upgrades for the API: the task, the side that asks, and the record of a run.
//!
//! These sequences stop or restart the management service and the agents. So an agent starts a helper, which checks
//! the guards, answers, and then runs the sequence of the command.

mod helper;

pub use cairn_records::maintenance::{Operation, Run, State};
pub use helper::help;
pub(crate) use helper::{RunRecord, await_delivery};

use crate::inventory::{Host, Inventory};
use crate::rolling::Restarts;
use crate::shutdown::STEP_SECONDS_MAX;
use crate::tasks::{self, Reply, Task};
use crate::{Error, Result, failed, refuse, upgrade};
use cairn_macros::boxed;
use cairn_records::maintenance::{RUNNING, Running};
use cairn_service::{Local, Store};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How long a helper may take to start and to check the guards.
const PATIENCE: Duration = Duration::from_secs(90);

/// Runs [`help`] on a session of its own, for an agent that cannot start a unit. It blocks.
pub type Helper = Arc<dyn Fn() + Send + Sync>;

/// What a helper is asked to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub operation: Operation,
    /// The time limit of each step.
    pub timeout_seconds: u64,
    /// A stop or a start goes on to its next step when the time is over or a hook has failed.
    pub force: bool,
    /// Only plans an upgrade.
    pub dry_run: bool,
}

/// An [`Order`], or that of a later release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum MaintenanceTask {
    /// One that this release knows.
    Order(Order),
    Unknown(serde_json::Value),
}

/// The last run of each operation that has had one.
#[boxed]
pub async fn runs(store: &Store) -> Result<Vec<Run>> {
    let mut runs = Vec::new();
    for operation in [Operation::Stop, Operation::Start, Operation::Upgrade, Operation::Address] {
        runs.extend(last_run(store, operation).await?);
    }
    Ok(runs)
}

/// True while a helper runs this operation.
pub(crate) async fn is_running(store: &Store, operation: Operation) -> Result<bool> {
    Ok(last_run(store, operation).await?.is_some_and(|run| run.state == State::Running))
}

async fn last_run(store: &Store, operation: Operation) -> Result<Option<Run>> {
    let Some(run) = store.get::<Run>(&operation.key()).await?.map(|it| it.value) else { return Ok(None) };
    if run.state != State::Running || store.get::<Running>(RUNNING).await?.is_some_and(|it| it.value.id == run.id) {
        return Ok(Some(run));
    }
    Ok(store.get::<Run>(&operation.key()).await?.map(|again| again.value.without_helper(&run.id)))
}

/// Has a host begin a sequence, and returns when it has passed its guards. Without `host`, any agent's host does it.
#[boxed]
pub async fn begin(local: &Local, host: Option<&str>, order: Order) -> Result<Run> {
    ask(local, host, Order { dry_run: false, ..order }).await?.run.ok_or_else(|| failed("the host has begun nothing"))
}

/// What a rolling upgrade would restart. It is refused for the same reasons as the upgrade.
#[boxed]
pub async fn plan_upgrade(local: &Local, host: Option<&str>) -> Result<Vec<Restarts>> {
    let order = Order { operation: Operation::Upgrade, timeout_seconds: 1, force: false, dry_run: true };
    Ok(ask(local, host, order).await?.restarts)
}

async fn ask(local: &Local, host: Option<&str>, order: Order) -> Result<Reply> {
    if !(1..=STEP_SECONDS_MAX).contains(&order.timeout_seconds) {
        return Err(Error::Invalid(format!("`timeout_seconds` is 1 to {STEP_SECONDS_MAX}")));
    }
    let store = crate::store(local);
    let inventory = Inventory::read(local).await?;
    check_idle(&store).await?;
    let host = match host {
        Some(word) => inventory.find(word)?,
        None => any_host(&inventory)?,
    };
    host.check_reachable("use the command there")?;
    let name = &host.name;
    let task = Task::Maintenance { order: MaintenanceTask::Order(order) };
    match tasks::ask(&store, Some(&host.id), task, PATIENCE, |all| !all.is_empty()).await?.into_iter().next() {
        Some(Reply { error: Some(why), .. }) => refuse(why),
        Some(reply) => Ok(reply),
        None => Err(failed(format!(
            "{name} has not answered within {} s; see `journalctl -u 'cairn-maintenance@*'` there",
            PATIENCE.as_secs()
        ))),
    }
}

/// Refuses while a sequence of the API, or the rolling upgrade of a command, runs.
pub(crate) async fn check_idle(store: &Store) -> Result<()> {
    if let Some(run) = runs(store).await?.into_iter().find(|run| run.state == State::Running) {
        return refuse(format!("{} is running on {}", run.operation.title(), run.host));
    }
    if upgrade::is_running(store).await? { refuse("a rolling upgrade is running or being planned") } else { Ok(()) }
}

/// A helper in a unit of its own outlasts the agent too.
fn any_host(inventory: &Inventory) -> Result<&Host> {
    let able = inventory.members().filter(|host| host.check_reachable("").is_ok());
    let best = able.min_by_key(|host| (!host.agents.iter().any(|agent| agent.has_units), !host.is_here()));
    best.ok_or_else(|| Error::Refused("no agent of this cluster runs; start one, or use the command".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_and_an_order_are_read_in_their_documented_form() {
        let stored = r#"{"id":"1","operation":"upgrade","state":"failed","host":"a","started_ns":5,"ended_ns":6,
            "log":["plan:"],"error":"why"}"#;
        let run: Run = serde_json::from_str(stored).unwrap();
        assert_eq!((run.operation, run.state, run.error.as_deref()), (Operation::Upgrade, State::Failed, Some("why")));
        let order = |operation: &str| {
            let text = format!(r#"{{"operation":"{operation}","timeout_seconds":9,"force":true,"dry_run":false}}"#);
            serde_json::from_str::<MaintenanceTask>(&text).unwrap()
        };
        assert!(matches!(order("stop"), MaintenanceTask::Order(Order { operation: Operation::Stop, force: true, .. })));
        assert!(matches!(order("later"), MaintenanceTask::Unknown(_)));
    }
}
