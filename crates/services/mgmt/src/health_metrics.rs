//! The cause of the cluster's health, and the volumes at risk.

use cairn_admin::health::Verdict;
use cairn_telemetry::prometheus::Families;

pub(crate) fn add(out: &mut Families, verdict: Option<&Verdict>) {
    let help = "1 unless the cluster is healthy; has the most serious cause and the next step.";
    let family = out.gauge("cluster_health_cause", &["cause", "reason", "next_step"], help);
    if let Some(Verdict { cause: Some(cause), reason: Some(reason), next_step: Some(step), .. }) = verdict {
        family.set(vec![(*cause).to_owned(), reason.clone(), step.command.clone()], 1.0);
    }
    let family = out.gauge("cluster_volumes_at_risk", &[], "Volumes that lack replicas or data.");
    if let Some(verdict) = verdict {
        family.set(Vec::new(), verdict.volumes_at_risk_count as f64);
    }
    let family = out.gauge("volume_at_risk", &["volume", "health"], "1 for each of the ten that are worst off.");
    for volume in verdict.iter().flat_map(|verdict| &verdict.volumes_at_risk) {
        family.set(vec![volume.name.clone(), volume.health.name().to_owned()], 1.0);
    }
}
