//! Rules about synchronous replication and its witness.

use super::Condition;
use super::protection::raise;
use crate::Severity::Warning;
use crate::{Finding, View};
use cairn_bridge::mirror::Mirror;

pub(super) fn degraded(view: &View) -> Vec<Condition> {
    let describe = |it: &Mirror| {
        let why = it.error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
        format!("{} with {} is {}{why}", it.volume, it.peer, it.state)
    };
    let degraded = view.protection.mirrors.iter().filter(|it| matches!(it.state, "disconnected" | "blocked"));
    raise(degraded.map(describe).collect(), "volume", "Synchronous replication is interrupted for", |list| {
        let effect = "New writes are in one cluster only, or wait if the mirror is blocked. The sides catch up by \
                      themselves when the link is back.";
        Finding::new(Warning, format!("{list}."), effect)
            .run("cairn replication list", "Show the state and the last error of each")
            .run("cairn peer list", "Check the link to the other cluster")
    })
}

pub(super) fn witness(view: &View) -> Vec<Condition> {
    let describe = |it: &Mirror| Some(format!("{}: {}", it.volume, it.failover_obstacle.as_ref()?));
    let uncovered = view.protection.mirrors.iter().filter(|it| it.state == "in-sync").filter_map(describe);
    raise(uncovered.collect(), "volume", "Automatic failover is off for", |list| {
        let effect = "Replication goes on, but the secondary does not take over by itself. If the witness is enabled \
                      and the link fails too, I/O waits for an operator.";
        Finding::new(Warning, format!("{list}."), effect)
            .run("cairn witness status", "In both clusters, see whether the witness is enabled and answers")
            .run("systemctl status cairn-msm", "On the manager's machine, see whether it runs")
    })
}
