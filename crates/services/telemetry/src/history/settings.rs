//! How much history is kept: a record in the cluster, so that all instances agree.

use super::archive::{INDEX_SLOTS, Limit, RING_SIZE};
use super::segment::Tier;
use super::{History, Usage};
use cairn_admin::Local;
use cairn_admin::destruction::Consent;
use cairn_macros::boxed;
use cairn_service::{Error, Record, Store};
use cairn_types::format_size;
use serde::{Deserialize, Serialize};

const DAY: u64 = 86_400;
const SPACE_MIN: u64 = 16 << 20;
/// The part of the space that is set aside for the indexes and for rounding.
const OVERHEAD: u64 = 7 << 20;
/// The default space, as a percentage of the cluster's allocatable capacity.
const SPACE_DEFAULT_PERCENT: u64 = 2;
/// The percentage of the space that each tier gets.
const SHARES: [u64; 3] = [40, 55, 5];

/// The stored settings. An absent field has its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// Bytes that history may take, before replication; zero stops the writing.
    pub space_bytes: Option<u64>,
    /// How long samples of a second are kept.
    pub per_second_seconds: Option<u64>,
    /// How long samples of a minute and of an hour are kept.
    pub per_minute_seconds: Option<u64>,
}

/// A setting of the history is out of range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SettingsError(String);

impl Record for Settings {}

impl Settings {
    /// Its key in the services' table.
    pub const KEY: &str = "metrics/history";

    /// Reads the settings of the cluster.
    ///
    /// # Errors
    /// As [`Store::get`].
    #[boxed]
    pub async fn load(store: &Store) -> Result<Self, Error> {
        Ok(store.get(Self::KEY).await?.map(|stored| stored.value).unwrap_or_default())
    }

    /// Stores the values that `given` has. The others stay, or with `reset` return to their defaults.
    ///
    /// # Errors
    /// If a rule is broken, if samples would be deleted without `consent`, and as [`Store::update`].
    pub async fn change(store: &Store, given: &Self, reset: bool, consent: Consent) -> cairn_admin::Result<Self> {
        let pool = async |local: Local| Ok::<_, Error>(crate::allocatable(&local.cluster).await?);
        let capacity = store.handle().run(pool).await?.capacity;
        // A history that cannot be read must not keep its settings from being changed.
        let stored = History::new(store.handle().clone()).usage().await.unwrap_or_default();
        let change = |old: Option<Self>| {
            let present = old.unwrap_or_default();
            let old = if reset { Self::default() } else { present };
            let new = Self {
                space_bytes: given.space_bytes.or(old.space_bytes),
                per_second_seconds: given.per_second_seconds.or(old.per_second_seconds),
                per_minute_seconds: given.per_minute_seconds.or(old.per_minute_seconds),
            };
            new.validate().map_err(|error| cairn_admin::Error::Invalid(error.to_string()))?;
            consent.check("keeping less history", new.losses_from(&present, &stored, capacity)).map(|()| Some(new))
        };
        Ok(store.update(Self::KEY, change).await?.unwrap_or_default())
    }

    /// What `old` keeps of the `stored` history, and these settings do not. No space only stops the recording.
    fn losses_from(&self, old: &Self, stored: &[Usage], capacity: u64) -> Vec<String> {
        let now = cairn_env_real::clock::wall().as_secs();
        let space = self.space(capacity);
        let is_too_large =
            (1..old.space(capacity)).contains(&space) && stored.iter().map(|tier| tier.bytes).sum::<u64>() > space;
        let mut losses =
            Vec::from_iter(is_too_large.then(|| format!("the oldest samples beyond {}", format_size(space))));
        let (seconds, minutes) = self.retention();
        let (old_seconds, old_minutes) = old.retention();
        for (step, kept, before) in [(1, seconds, old_seconds), (60, minutes, old_minutes)] {
            let oldest = stored.iter().find(|tier| tier.step == step).and_then(|tier| tier.oldest);
            if kept < before && oldest.is_some_and(|oldest| oldest + kept < now) {
                losses.push(format!("the samples in steps of {step} s that are older than {kept} s"));
            }
        }
        losses
    }

    /// The space in force. With `CAIRN_METRICS_HISTORY=off` the default is zero.
    pub fn space(&self, allocatable_capacity: u64) -> u64 {
        match self.space_bytes {
            Some(space) => space.min(RING_SIZE),
            None if std::env::var_os("CAIRN_METRICS_HISTORY").is_some_and(|value| value == "off") => 0,
            None => (allocatable_capacity / 100 * SPACE_DEFAULT_PERCENT).clamp(SPACE_MIN, RING_SIZE),
        }
    }

    /// The retention in force for samples of a second and of a minute, in seconds.
    pub fn retention(&self) -> (u64, u64) {
        (self.per_second_seconds.unwrap_or(7 * DAY), self.per_minute_seconds.unwrap_or(731 * DAY))
    }

    pub fn validate(&self) -> Result<(), SettingsError> {
        if self.space_bytes.is_some_and(|space| space != 0 && !(SPACE_MIN..=RING_SIZE).contains(&space)) {
            return Err(SettingsError(format!(
                "history takes {} to {}, or 0",
                format_size(SPACE_MIN),
                format_size(RING_SIZE)
            )));
        }
        match self.retention() {
            (seconds, _) if !(2 * 3600..=45 * DAY).contains(&seconds) => {
                Err(SettingsError("per-second history is kept for 2 hours to 45 days".to_owned()))
            }
            (_, minutes) if !(2 * DAY..=2600 * DAY).contains(&minutes) => {
                Err(SettingsError("per-minute history is kept for 2 to 2600 days".to_owned()))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn limits(&self, space: u64) -> [Limit; 3] {
        let (seconds, minutes) = self.retention();
        Tier::ALL.map(|tier| Limit {
            bytes: space.saturating_sub(OVERHEAD) / 100 * SHARES[tier as usize],
            segments: (if tier == Tier::Seconds { seconds } else { minutes }).div_ceil(tier.span()).min(INDEX_SLOTS),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lower_limit_is_a_loss_only_if_samples_lie_beyond_it() {
        let oldest = Some(cairn_env_real::clock::wall().as_secs() - 3 * DAY);
        let stored = [Usage { step: 1, bytes: 20 << 20, oldest }];
        let count = |space_bytes, per_second_seconds| {
            let old = Settings { space_bytes: Some(1 << 30), ..Settings::default() };
            Settings { space_bytes, per_second_seconds, ..old }.losses_from(&old, &stored, 0).len()
        };
        assert_eq!([count(Some(32 << 20), Some(4 * DAY)), count(Some(0), None)], [0, 0]);
        assert_eq!([count(Some(16 << 20), None), count(Some(16 << 20), Some(2 * DAY))], [1, 2]);
    }
}
