//! Rules about high availability.

use super::Condition;
use crate::Severity::{Critical, Warning};
use crate::{Finding, Subject, View};
use cairn_ha::status::{GroupStatus, NodeStatus};

pub(super) fn groups(view: &View) -> Vec<Condition> {
    let condition = |group: &GroupStatus| {
        let (name, why) = (&group.name, group.error.as_deref().unwrap_or("its node does not answer"));
        let finding = |cause: &str, effect| Finding::new(Critical, format!("{name} {cause}: {why}."), effect);
        let (predicate, finding) = match group.state {
            "failed" => (
                "keeps failing",
                finding("has failed too often", "It is stopped, and is not tried again.")
                    .run(format!("cairn ha start {name}"), "When the cause is fixed, start it again"),
            ),
            "unplaced" => (
                "fits on no node",
                finding("fits on no node", "It is not running. It starts as soon as a node can take it."),
            ),
            "blocked" => (
                "cannot be stopped",
                finding("is blocked", "It cannot start elsewhere. Its node keeps trying to stop it."),
            ),
            _ => ("is in an unknown state", finding("may be down", "No other agent is there to take it over.")),
        };
        let finding = finding.run("cairn ha status", "Show the nodes and resources");
        Condition::new(Subject::HaGroup(name.clone()), format!("The HA resource {name} {predicate}"), finding)
    };
    view.ha.groups.iter().filter(|group| group.is_troubled()).map(condition).collect()
}

pub(super) fn nodes(view: &View) -> Vec<Condition> {
    let condition = |NodeStatus { name, state, .. }: &NodeStatus| {
        let cause = format!("The HA node {name} is {state}: its host is down or cut off, or its agent does not run.");
        let finding = Finding::new(Warning, cause, "Its resources run on other nodes if they fit there.")
            .run("systemctl status 'cairn-ha-agent@*'", "On that host, see whether the agent runs")
            .run(format!("cairn ha leave --node {name}"), "If the host is gone for good, remove it");
        Condition::new(Subject::HaNode(name.clone()), format!("The HA node {name} is {state}"), finding)
    };
    let is_down = |node: &&NodeStatus| matches!(node.state, "fenced" | "unreachable" | "stopped") && !node.draining;
    view.ha.nodes.iter().filter(|_| view.ha.stage.is_none()).filter(is_down).map(condition).collect()
}
