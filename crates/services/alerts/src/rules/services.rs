//! Rules about single gateways, and about the certificates of listeners.

use super::Condition;
use crate::Severity::{Critical, Warning};
use crate::{Finding, Service, Subject, View, utc};
use cairn_reload::EXPIRY_WARNING_SECONDS;
use cairn_types::text::shell_quote;

const EXPIRY_CRITICAL_SECONDS: u64 = 7 * 86_400;

fn title(service: &Service) -> String {
    let what = match service.kind.as_str() {
        "iscsi" => "iSCSI gateway",
        "nvme" => "NVMe/TCP gateway",
        "s3" => "S3 gateway",
        "nfs" => "NFS server",
        "nbd" => "NBD server",
        "mgmt" => "management service",
        other => other,
    };
    format!("{what} at {} on {}", service.address, service.host)
}

fn condition(service: &Service, rule: &str, summary: String, finding: Finding) -> Condition {
    let subject = Subject::Service(service.name());
    let forget = format!("cairn alert forget {}", subject.alert_id(rule));
    let finding = finding.run(forget, "If the service is gone for good, forget it");
    Condition { host: Some(service.host.clone()), ..Condition::new(subject, summary, finding) }
}

/// A portal moves between hosts, and has the alerts of high availability.
fn is_portal(view: &View, service: &Service) -> bool {
    let mut resources = view.ha.groups.iter().flat_map(|group| &group.resources);
    resources.any(
        |it| matches!(&it.kind, cairn_ha::model::Kind::Portal { address, .. } if address.ip == service.address.ip()),
    )
}

pub(super) fn down(view: &View) -> Vec<Condition> {
    let is_watched = |service: &&Service| match service.kind.as_str() {
        "nfs" => true,
        // The only gateway of these protocols has a rule of its own.
        "iscsi" | "nvme" | "s3" => view.services.iter().filter(|other| other.kind == service.kind).count() > 1,
        _ => false,
    };
    let describe = |service: &Service| {
        let title = title(service);
        let host = &service.host;
        let effect = "Its clients wait, or use another gateway if they have one. They survive one failure less.";
        let units = shell_quote(format!("cairn-{}@*", service.kind));
        let finding = Finding::new(Warning, format!("The {title} has stopped, or cannot reach the cluster."), effect)
            .run(format!("systemctl status --all {units}"), format!("On {host}, see why it stopped"));
        condition(service, "gateway-down", format!("The {title} is down"), finding)
    };
    view.services.iter().filter(|it| !it.is_up && !is_portal(view, it)).filter(is_watched).map(describe).collect()
}

pub(super) fn certificates(view: &View) -> Vec<Condition> {
    let describe = |service: &Service| {
        let certificate = service.certificate.as_ref()?;
        let (severity, verb) = match certificate.expires.saturating_sub(view.timeline.now_ns.as_secs()) {
            0 => (Critical, "expired"),
            left if left <= EXPIRY_CRITICAL_SECONDS => (Critical, "expires"),
            left if left <= EXPIRY_WARNING_SECONDS => (Warning, "expires"),
            _ => return None,
        };
        let title = title(service);
        let path = &certificate.path;
        let when = utc(certificate.expires);
        let cause = format!("The {title} presents the chain from {path}, which {verb} at {when}.");
        let effect = "Clients refuse an expired certificate. Replace the files; the service needs no restart.";
        let finding = Finding::new(severity, cause, effect).run(
            format!("openssl x509 -noout -enddate -in {}", shell_quote(path)),
            format!("On {}, check the file. If it is newer, the service's log says why it is not used", service.host),
        );
        let summary = format!("The certificate of the {title} {verb} at {when}");
        Some(condition(service, "certificate-expiring", summary, finding))
    };
    view.services.iter().filter(|service| service.is_up).filter_map(describe).collect()
}
