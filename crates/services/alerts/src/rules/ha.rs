//! Rules about high availability.

use super::Condition;
use crate::Severity::{Critical, Warning};
use crate::{Finding, Subject, View};
use cairn_ha::model::Kind;
use cairn_ha::status::{GroupStatus, NodeStatus, StrayStatus};
use cairn_types::text::shell_quote;

/// The unit of a host's agent, as a shell word. On an HA node the other one would displace it, and run no resources.
pub(crate) fn agent_unit(view: &View, is_node: bool) -> String {
    let template = if is_node { "cairn-ha-agent" } else { "cairn-agent" };
    shell_quote(format!("{template}@{}", view.stat.name))
}

pub(super) fn groups(view: &View) -> Vec<Condition> {
    let condition = |group: &GroupStatus| {
        let name = &group.name;
        let why = group.error.as_deref().unwrap_or("its node does not answer");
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
            _ if view
                .ha
                .nodes
                .iter()
                .any(|node| Some(&node.name) == group.node.as_ref() && node.state != "unreachable") =>
            {
                let effect = "It may still run, so no other node starts it. Check the system disk of its node, and \
                              systemd or libvirt there. If that host is broken, switch it off: another node then \
                              takes over.";
                ("cannot be monitored", finding("may be down", effect))
            }
            _ => ("is in an unknown state", finding("may be down", "No other agent is there to take it over.")),
        };
        let finding = finding.run("cairn ha status", "Show the nodes and resources");
        Condition::new(Subject::HaGroup(name.clone()), format!("The HA resource {name} {predicate}"), finding)
    };
    view.ha.groups.iter().filter(|group| group.is_troubled()).map(condition).collect()
}

fn stray_remedy(view: &View, group: &GroupStatus, stray: &StrayStatus, finding: Finding) -> Finding {
    let node = &stray.node;
    let resource = &stray.resource;
    match group.kind_of(resource) {
        // This may be the node that is to run it.
        Some(Kind::Unit { unit }) if stray.state == "enabled" => finding
            .run(format!("systemctl disable {}", shell_quote(unit)), format!("On {node}, leave its start to Cairn")),
        Some(Kind::Unit { unit }) => finding
            .run(format!("systemctl disable --now {}", shell_quote(unit)), format!("On {node}, stop it for good")),
        Some(Kind::Domain { domain }) => {
            let uri = view.ha.nodes.iter().find(|it| it.name == *node).and_then(|it| it.libvirt_uri.as_deref());
            let uri = shell_quote(uri.unwrap_or("qemu:///system"));
            let finding = finding.run(format!("virsh -c {uri} shutdown {domain}"), format!("On {node}, shut it down"));
            match group.state {
                "waiting" => finding.run(format!("cairn ha move {} {node}", group.name), "Or keep it where it runs"),
                _ => finding,
            }
        }
        Some(Kind::Script { script, args }) => {
            let cluster = shell_quote(&view.stat.name);
            let variables = format!("CAIRN_CLUSTER={cluster} CAIRN_HA_NODE={node} CAIRN_HA_RESOURCE={resource}");
            let args: String = args.iter().map(|arg| format!(" {}", shell_quote(arg))).collect();
            let command = format!("{variables} /etc/cairn/clusters/{cluster}/ha/scripts/{script} stop{args}");
            finding.run(command, format!("On {node}, stop it, and see that nothing starts it at boot"))
        }
        Some(Kind::Address { address, .. } | Kind::Portal { address, .. }) => finding
            .run(format!("ip address show to {}", address.ip), format!("On {node}, find its interface and remove it")),
        None => finding,
    }
}

pub(super) fn strays(view: &View) -> Vec<Condition> {
    let condition = |group: &GroupStatus| {
        let name = &group.name;
        let runs = group.strays.iter().any(|stray| stray.state == "running");
        let causes: Vec<&str> = group.strays.iter().map(|stray| stray.description.as_str()).collect();
        let (severity, predicate, effect) = match (runs, group.obstacle()) {
            (true, Some(_)) => (Critical, "runs where it should not", "The cluster does not start it meanwhile."),
            (true, None) => (Critical, "runs where it should not", "Two instances can corrupt the data they share."),
            (false, _) => (Warning, "is enabled in systemd", "That node cannot start it, but runs it after a boot."),
        };
        let finding = Finding::new(severity, format!("The HA resource {}.", causes.join("; ")), effect)
            .run("cairn ha status", "Show where it is to run");
        let finding = group.strays.iter().fold(finding, |finding, stray| stray_remedy(view, group, stray, finding));
        Condition::new(Subject::HaGroup(name.clone()), format!("The HA resource {name} {predicate}"), finding)
    };
    view.ha.groups.iter().filter(|group| !group.strays.is_empty()).map(condition).collect()
}

pub(super) fn links(view: &View) -> Vec<Condition> {
    let condition = |NodeStatus { name, dead_links, .. }: &NodeStatus| {
        let is_stuck =
            |it: &&GroupStatus| it.node.as_ref() == Some(name) && it.dead_link.is_some() && it.target.is_none();
        let stuck: Vec<&str> = view.ha.groups.iter().filter(is_stuck).map(|group| group.name.as_str()).collect();
        let (severity, effect) = if stuck.is_empty() {
            (Warning, "Its addresses and portals run on other nodes until the link is back.".to_owned())
        } else {
            (Critical, format!("Clients cannot reach {}, which no other node can take.", stuck.join(", ")))
        };
        let summary = format!("The HA node {name} has no link on {}", dead_links.join(", "));
        let cause = format!("{summary}: the interface is missing or down, or its cable or switch has failed.");
        let finding = Finding::new(severity, cause, effect)
            .run("ip -brief link", format!("On {name}, show the state of the interfaces"))
            .run("cairn ha status", "Show the nodes and resources");
        Condition::new(Subject::HaNode(name.clone()), summary, finding)
    };
    view.ha.nodes.iter().filter(|node| !node.dead_links.is_empty()).map(condition).collect()
}

pub(super) fn nodes(view: &View) -> Vec<Condition> {
    let unit = agent_unit(view, true);
    let other = agent_unit(view, false);
    let condition = |NodeStatus { name, state, .. }: &NodeStatus| {
        let cause = format!("The HA node {name} is {state}: its host is down or cut off, or its agent does not run.");
        let finding = Finding::new(Warning, cause, "Its resources run on other nodes if they fit there.")
            .run(format!("systemctl status {unit}"), format!("On {name}, see whether the agent runs"))
            .run(format!("systemctl start {unit}"), format!("On {name}, start it"))
            .run(format!("systemctl enable {unit}"), "If it was not started at boot, enable it")
            .run(format!("systemctl disable {other}"), "Then disable the agent that would displace it")
            .run(format!("cairn ha leave --node {name}"), "If the host is gone for good, remove it");
        Condition::new(Subject::HaNode(name.clone()), format!("The HA node {name} is {state}"), finding)
    };
    let is_down = |node: &&NodeStatus| matches!(node.state, "fenced" | "unreachable" | "stopped") && !node.draining;
    view.ha.nodes.iter().filter(|_| view.ha.stage.is_none()).filter(is_down).map(condition).collect()
}
