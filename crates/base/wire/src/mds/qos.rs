//! Quality of service of a block volume: its fast replicas, its compression, and its limits beyond [`Limits`].
//!
//! The structs of the catalog are frozen, so these settings travel in them as tags that begin with [`TAG_PREFIX`].
//! Design: `docs/design/qos.md`.

use super::MdsError;
use super::catalog::Limits;
use super::compression::{COMPRESSION, Compression};
use cairn_types::Duration;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The tag of a setting has this before its key, and a decimal number as its value.
pub const TAG_PREFIX: &str = "cairn.qos.";
/// The tier of the fast replicas. Zero means that there are none.
pub const FAST_TIER: &str = "fast_tier";
/// How many of the replicas are on the fast tier.
pub const FAST_REPLICAS: &str = "fast_replicas";

const BURST_SECONDS: &str = "burst_seconds";
const BURST_SECONDS_DEFAULT: u64 = 60;
const GIB: u64 = 1 << 30;

/// What the value of a setting counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum Unit {
    Tier,
    Replicas,
    OperationsPerSecond,
    BytesPerSecond,
    Seconds,
    /// One stands for Zstandard.
    Compression,
}

/// The keys of all settings, in the order in which they are shown.
pub const KEYS: &[(&str, Unit)] = &[
    (COMPRESSION, Unit::Compression),
    (FAST_TIER, Unit::Tier),
    (FAST_REPLICAS, Unit::Replicas),
    ("read_iops_limit", Unit::OperationsPerSecond),
    ("write_iops_limit", Unit::OperationsPerSecond),
    ("read_bandwidth_limit", Unit::BytesPerSecond),
    ("write_bandwidth_limit", Unit::BytesPerSecond),
    ("iops_per_gib", Unit::OperationsPerSecond),
    ("read_iops_per_gib", Unit::OperationsPerSecond),
    ("write_iops_per_gib", Unit::OperationsPerSecond),
    ("bandwidth_per_gib", Unit::BytesPerSecond),
    ("read_bandwidth_per_gib", Unit::BytesPerSecond),
    ("write_bandwidth_per_gib", Unit::BytesPerSecond),
    ("burst_iops", Unit::OperationsPerSecond),
    ("burst_bandwidth", Unit::BytesPerSecond),
    (BURST_SECONDS, Unit::Seconds),
];

/// The unit of a setting, or none if there is no such key.
pub fn unit_of(key: &str) -> Option<Unit> {
    KEYS.iter().find(|(known, _)| *known == key).map(|(_, unit)| *unit)
}

/// Settings by their [key](KEYS). In a change or a template, zero removes a setting, and an absent one stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Qos(pub BTreeMap<String, u64>);

/// The limits that apply to a volume of a given size. Zero means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EffectiveLimits {
    /// For reads and writes together.
    pub total: Limits,
    /// For reads, which also count against the total.
    pub read: Limits,
    /// For writes, which also count against the total.
    pub write: Limits,
    /// Each limit that is lower than this rises to it during a burst.
    pub burst: Limits,
    /// How long a burst at the full rate lasts.
    pub burst_length: Duration,
}

impl Qos {
    /// The settings among the tags of a volume.
    pub fn of_tags(tags: &BTreeMap<String, String>) -> Self {
        let mut qos = Self::default();
        for (tag, text) in tags {
            let key = tag.strip_prefix(TAG_PREFIX).filter(|key| unit_of(key).is_some());
            if let (Some(key), Ok(value)) = (key, text.parse()) {
                qos.set(key, value);
            }
        }
        qos
    }

    /// As [`Qos::of_tags`], and removes them from the tags.
    pub fn take(tags: &mut BTreeMap<String, String>) -> Self {
        let qos = Self::of_tags(tags);
        tags.retain(|tag, _| !tag.starts_with(TAG_PREFIX));
        qos
    }

    /// The settings among the tags of a change.
    ///
    /// # Errors
    /// As [`Qos::check`], and for a value that is no number.
    pub fn of_change(tags: &[(String, Option<String>)]) -> Result<Self, MdsError> {
        let mut qos = Self::default();
        for (tag, text) in tags {
            let Some(key) = tag.strip_prefix(TAG_PREFIX) else { continue };
            let not_a_number = |_| MdsError::Invalid(format!("the value of {tag:.64} is a number"));
            qos.set(key, text.as_deref().map_or(Ok(0), str::parse).map_err(not_a_number)?);
        }
        qos.check()?;
        Ok(qos)
    }

    /// The tags with which a change applies these settings.
    pub fn to_tags(&self) -> Vec<(String, Option<String>)> {
        self.0.iter().map(|(key, value)| (format!("{TAG_PREFIX}{key}"), Some(value.to_string()))).collect()
    }

    /// Checks each key and the range of its value. The metadata state applies it, so the rules must not change.
    ///
    /// # Errors
    /// [`MdsError::Invalid`] with the rule.
    pub fn check(&self) -> Result<(), MdsError> {
        for (key, value) in &self.0 {
            let rule = match (unit_of(key), value) {
                (None, _) => return Err(MdsError::Invalid(format!("there is no QoS setting `{key:.64}`"))),
                (Some(Unit::Tier), 4..) => "1 to 3, or 0 for no fast replicas",
                (Some(Unit::Replicas), 0 | 15..) => "1 to 14; fast-tier=0 removes the fast replicas",
                (Some(Unit::BytesPerSecond), 1..4096) => "at least 4096 bytes per second, or 0 for none",
                (Some(Unit::Seconds), 86_401..) => "at most 86400, which is one day",
                (Some(Unit::Compression), 2..) => "zstd or none",
                _ => continue,
            };
            return Err(MdsError::Invalid(format!("{} is {rule}", key.replace('_', "-"))));
        }
        Ok(())
    }

    /// The value of a setting, if it is present.
    pub fn get(&self, key: &str) -> Option<u64> {
        self.0.get(key).copied()
    }

    /// Adds a setting, or replaces its value.
    pub fn set(&mut self, key: &str, value: u64) {
        self.0.insert(key.to_owned(), value);
    }

    /// The compression, if it is present.
    pub fn compression(&self) -> Option<Compression> {
        self.get(COMPRESSION).map(|value| Compression::when(value > 0))
    }

    /// These settings with that compression, if one is given.
    #[must_use]
    pub fn with_compression(mut self, compression: Option<Compression>) -> Self {
        self.0.extend(compression.map(|it| (COMPRESSION.to_owned(), it.is_on().into())));
        self
    }

    /// Removes the compression, which the API shows as a field of its own.
    pub fn take_compression(&mut self) -> Option<Compression> {
        self.0.remove(COMPRESSION).map(|value| Compression::when(value > 0))
    }

    /// True when no setting is present.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// These settings, with those of `defaults` where they have none.
    #[must_use]
    pub fn or(&self, mut defaults: Self) -> Self {
        for (key, value) in &self.0 {
            defaults.set(key, *value);
        }
        defaults
    }

    /// Only the settings of the fast replicas, and the compression.
    #[must_use]
    pub fn placement(&self) -> Self {
        self.select(is_placement)
    }

    /// All but the [placement](Qos::placement).
    #[must_use]
    pub fn limits(&self) -> Self {
        self.select(|key| !is_placement(key))
    }

    /// The change that removes the limits among these settings.
    #[must_use]
    pub fn lifted(&self) -> Self {
        let mut lifted = self.limits();
        for value in lifted.0.values_mut() {
            *value = 0;
        }
        lifted
    }

    fn select(&self, is_wanted: fn(&str) -> bool) -> Self {
        let mut selected = Self::default();
        for (key, value) in self.0.iter().filter(|(key, _)| is_wanted(key)) {
            selected.set(key, *value);
        }
        selected
    }

    /// The limits of a volume of `size` bytes that also has the `fixed` ones. Of a fixed limit and one for each GiB the
    /// lower applies. A volume counts as at least 1 GiB.
    pub fn effective(&self, fixed: Limits, size: u64) -> EffectiveLimits {
        let value = |key: &str| self.get(key).unwrap_or(0);
        let lower = |fixed: u64, per_gib: &str| {
            let scaled = u128::from(value(per_gib)) * u128::from(size.max(GIB)) / u128::from(GIB);
            let scaled = u64::try_from(scaled).unwrap_or(u64::MAX);
            if fixed == 0 || scaled == 0 { fixed.max(scaled) } else { fixed.min(scaled) }
        };
        let burst_seconds = self.get(BURST_SECONDS).filter(|seconds| *seconds > 0);
        EffectiveLimits {
            total: Limits {
                iops: lower(fixed.iops, "iops_per_gib"),
                bandwidth: lower(fixed.bandwidth, "bandwidth_per_gib"),
            },
            read: Limits {
                iops: lower(value("read_iops_limit"), "read_iops_per_gib"),
                bandwidth: lower(value("read_bandwidth_limit"), "read_bandwidth_per_gib"),
            },
            write: Limits {
                iops: lower(value("write_iops_limit"), "write_iops_per_gib"),
                bandwidth: lower(value("write_bandwidth_limit"), "write_bandwidth_per_gib"),
            },
            burst: Limits { iops: value("burst_iops"), bandwidth: value("burst_bandwidth") },
            burst_length: Duration::from_secs(burst_seconds.unwrap_or(BURST_SECONDS_DEFAULT)),
        }
    }
}

fn is_placement(key: &str) -> bool {
    [FAST_TIER, FAST_REPLICAS, COMPRESSION].contains(&key)
}
