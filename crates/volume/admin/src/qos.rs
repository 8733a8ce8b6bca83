//! The fast replicas and the limits of volumes, as commands and services handle them.

use crate::{Result, volumes};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_types::{VolumeId, format_size};
use cairn_wire::mds::catalog::{Limits, VolumeChange};
pub use cairn_wire::mds::compression::Compression;
use cairn_wire::mds::qos::{EffectiveLimits, KEYS, Unit};
pub use cairn_wire::mds::qos::{FAST_REPLICAS, FAST_TIER, Qos};
use std::collections::BTreeMap;

pub(crate) fn check_change(change: &VolumeChange) -> Result<()> {
    Qos::of_change(&change.tags)?;
    Ok(())
}

/// Removes the limits that a volume has among these settings, so that it can be filled at full speed. Returns them.
#[boxed]
pub async fn lift_limits(cluster: &Cluster, volume: VolumeId) -> Result<Qos> {
    let limits = Qos::of_tags(&cluster.details(&[volume]).await?.remove(0).tags).limits();
    if !limits.is_empty() {
        volumes::set(cluster, volume, VolumeChange { tags: limits.lifted().to_tags(), ..Default::default() }).await?;
    }
    Ok(limits)
}

/// The settings as `volume set` takes them.
pub fn words(qos: &Qos) -> Vec<String> {
    let mut words = Vec::new();
    for (key, unit) in KEYS {
        let Some(value) = qos.get(key) else { continue };
        let text = match unit {
            Unit::BytesPerSecond => format_size(value).to_string(),
            Unit::Compression => Compression::when(value > 0).to_string(),
            _ => value.to_string(),
        };
        words.push(format!("{}={}", key.replace('_', "-"), text.replace(' ', "")));
    }
    words
}

/// The limits with the names of their classes. A burst that raises none of them is left at zero.
pub fn classes(limits: &EffectiveLimits) -> [(&'static str, Limits); 4] {
    let EffectiveLimits { total, read, write, burst, .. } = *limits;
    let if_higher = |rate: fn(&Limits) -> u64| {
        let raises_any = [total, read, write].iter().any(|limit| (1..rate(&burst)).contains(&rate(limit)));
        if raises_any { rate(&burst) } else { 0 }
    };
    let burst = Limits { iops: if_higher(|limit| limit.iops), bandwidth: if_higher(|limit| limit.bandwidth) };
    [("total", total), ("read", read), ("write", write), ("burst", burst)]
}

/// The limits that apply, under keys such as `read_iops`.
pub(crate) fn by_key(limits: &EffectiveLimits) -> BTreeMap<String, u64> {
    let mut all = BTreeMap::new();
    for (class, limit) in classes(limits) {
        for (unit, rate) in [("iops", limit.iops), ("bandwidth", limit.bandwidth)] {
            if rate > 0 {
                all.insert(format!("{class}_{unit}"), rate);
            }
        }
    }
    all
}

/// Such as `total 300 IOPS, write 10 MiB/s, burst 3000 IOPS for 60 s`; none for an unlimited volume.
pub fn describe(limits: &EffectiveLimits) -> Option<String> {
    let mut parts = Vec::new();
    for (class, limit) in classes(limits) {
        let length = if class == "burst" { format!(" for {} s", limits.burst_length.as_secs()) } else { String::new() };
        if limit.iops > 0 {
            parts.push(format!("{class} {} IOPS{length}", limit.iops));
        }
        if limit.bandwidth > 0 {
            parts.push(format!("{class} {}/s{length}", format_size(limit.bandwidth)));
        }
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// A warning for each burst of a volume that has no effect.
pub fn idle_bursts(volume: &volumes::Volume) -> Vec<String> {
    let is_idle = |key: &&str| volume.qos.get(key).is_some() && !volume.effective_limits.contains_key(*key);
    let warning = |key: &str| format!("{} has no effect, because the volume has no lower limit", key.replace('_', "-"));
    ["burst_iops", "burst_bandwidth"].into_iter().filter(is_idle).map(warning).collect()
}
