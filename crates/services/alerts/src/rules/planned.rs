//! What a planned `cluster stop` causes is no emergency. Alerts, their messages and `explain` all get that from here.

use crate::Finding;
use crate::Severity::Warning;
use cairn_ha::model::Stage;

/// The rules that apply because `cluster stop` has stopped the portals and the services.
const CLIENT_RULES: [&str; 9] = [
    "s3-gateway-missing",
    "iscsi-gateway-missing",
    "nvme-gateway-missing",
    "gateway-down",
    "peer-unreachable",
    "replication-late",
    "s3-feed-late",
    "mirror-degraded",
    "failover-unavailable",
];
/// Those that apply because it has stopped the servers.
const SERVER_RULES: [&str; 6] = [
    super::OUTAGE,
    "chunk-server-down",
    "metadata-server-down",
    "chunks-offline",
    "writes-blocked",
    "repair-suspended",
];

/// The finding that the cluster was stopped.
pub(crate) fn stopped(effect: &str) -> Finding {
    Finding::new(Warning, "An operator has stopped the cluster with `cairn cluster stop`.", effect)
        .run("cairn cluster start", "On a host with a metadata server, start it")
}

/// True when a stop in this stage makes the rule apply.
pub(crate) fn is_planned(stage: Option<Stage>, rule: &str) -> bool {
    (stage.is_some() && CLIENT_RULES.contains(&rule))
        || (stage == Some(Stage::StopServers) && SERVER_RULES.contains(&rule))
}

/// The finding of a rule in this stage. A server keeps its remedies, because the start may wait for it.
pub(super) fn excuse(stage: Option<Stage>, rule: &str, found: Finding) -> Finding {
    if !is_planned(stage, rule) {
        return found;
    }
    let mut finding = stopped(&found.effect);
    finding.cause = format!("{} {}", finding.cause, found.cause);
    if rule.ends_with("server-down") {
        finding.commands.extend(found.commands);
    }
    finding
}
