//! The metrics of the limits and the fast replicas of volumes.

use crate::cache::CachedVolume;
use cairn_admin::qos::{self, FAST_REPLICAS, FAST_TIER};
use cairn_telemetry::prometheus::Families;
use cairn_wire::mds::catalog::Limits;
use std::sync::Arc;

/// Volumes with series: the oldest.
const VOLUMES_MAX: usize = 10_000;

pub(crate) fn add(out: &mut Families, volumes: &mut dyn Iterator<Item = &Arc<CachedVolume>>, slow_chunks: Option<u64>) {
    let configured = volumes.filter_map(|volume| {
        let qos = volume.qos();
        (volume.limits != Limits::default() || !qos.is_empty()).then_some((volume, qos))
    });
    let configured: Vec<_> = configured.take(VOLUMES_MAX).collect();
    let labels =
        |volume: &CachedVolume, last: String| vec![volume.info.name.clone(), volume.info.volume.0.to_string(), last];
    let mut gauge = |name: &str, help: &str, rate: fn(Limits) -> u64| {
        let family = out.gauge(name, &["volume", "volume_id", "class"], help);
        for (volume, qos) in &configured {
            for (class, limit) in qos::classes(&qos.effective(volume.limits, volume.info.size)) {
                if rate(limit) > 0 {
                    family.set(labels(volume, class.to_owned()), rate(limit) as f64);
                }
            }
        }
    };
    let help = "Most operations per second, as `total`, `read`, `write` or `burst`, for up to 10,000 volumes.";
    gauge("volume_limit_operations", help, |limit| limit.iops);
    gauge("volume_limit_bytes", "Most bytes per second, in the same classes.", |limit| limit.bandwidth);
    let help = "Replicas of each chunk that belong on the fast tier of a hybrid volume.";
    let family = out.gauge("volume_fast_replicas", &["volume", "volume_id", "tier"], help);
    for (volume, qos) in &configured {
        if let (Some(tier), Some(count)) = (qos.get(FAST_TIER), qos.get(FAST_REPLICAS)) {
            family.set(labels(volume, tier.to_string()), count as f64);
        }
    }
    let family = out.gauge("hybrid_slow_chunks", &[], "Chunks that lack a fast replica, which no server can take.");
    if let Some(count) = slow_chunks {
        family.set(Vec::new(), count as f64);
    }
}
