//! Rules about synchronous replication and its witness.

use super::Condition;
use super::protection::raise;
use crate::Severity::Warning;
use crate::{Finding, View};
use cairn_bridge::mirror::Mirror;

/// Most groups for which a command is named.
const REMEDIES_MAX: usize = 5;

/// The command that makes a volume serve again, and what it does.
fn remedy(it: &Mirror) -> Option<(String, String)> {
    let volume = cairn_types::text::shell_quote(&it.volume);
    let peer = &it.peer;
    let machine = it.group.as_ref().map(|group| format!("--vm {}", cairn_types::text::shell_quote(group)));
    let machine = machine.unwrap_or_else(|| volume.to_string());
    let force = format!("cairn replication failover {volume} --force");
    // In an odd generation the primary is where it belongs.
    let verb = if it.generation % 2 == 1 { "switchover" } else { "failback" };
    Some(match (it.state, it.role) {
        ("stalled", _) if it.is_in_sync => (
            format!("cairn replication {verb} {machine}"),
            "Move its machine to the cluster that can write; nothing is lost".to_owned(),
        ),
        ("stalled", "primary") => (force, format!("In cluster {peer}, take over with the data that is there")),
        ("stalled", _) => (force, "Take over with the data that is here".to_owned()),
        ("blocked", _) => (force, format!("If cluster {peer} does not serve it, go on without that cluster")),
        ("disconnected", "secondary") => (force, format!("If cluster {peer} is lost, take over with the data here")),
        _ => return None,
    })
}

pub(super) fn degraded(view: &View) -> Vec<Condition> {
    let describe = |it: &Mirror| {
        let why = it.error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
        format!("{} with {} is {}{why}", it.volume, it.peer, it.state)
    };
    let degraded =
        view.protection.mirrors.iter().filter(|it| matches!(it.state, "disconnected" | "blocked" | "stalled"));
    // One command serves a whole group, and its disk that is furthest behind decides which.
    let mut groups: Vec<&Mirror> = degraded.clone().collect();
    groups.sort_by_key(|it| (&it.group, &it.peer, remedy(it).is_none(), it.is_in_sync));
    groups.dedup_by(|a, b| a.group.is_some() && (&a.group, &a.peer) == (&b.group, &b.peer));
    raise(degraded.map(describe).collect(), "volume", "Synchronous replication is interrupted for", |list| {
        let effect = "New writes are in one cluster only. They wait if the mirror is blocked, or stalled because its \
                      primary lacks chunk servers. The sides catch up by themselves when the cause has ended.";
        let finding = Finding::new(Warning, format!("{list}."), effect)
            .run("cairn replication list", "Show the state and the last error of each")
            .run("cairn peer list", "Check the link to the other cluster")
            .run("cairn service list", "In both clusters, see that a bridge runs");
        let remedies = groups.iter().copied().filter_map(remedy).take(REMEDIES_MAX);
        remedies.fold(finding, |finding, (command, purpose)| finding.run(command.as_str(), purpose.as_str()))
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
