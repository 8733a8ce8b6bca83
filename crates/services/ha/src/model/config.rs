//! The cluster-wide settings, and the deadlines that follow from them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What a watchdog does when resources have not stopped in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WatchdogAction {
    /// Drops all traffic but SSH and that of the cluster.
    Netfilter,
    /// Resets the host at once, without a shutdown.
    Reboot,
    /// Crashes the kernel through SysRq.
    Crash,
    /// Powers the host off.
    Halt,
    None,
}

/// How a node is chosen for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// The node with the most free memory. It applies to domains, and to groups that state their memory.
    Drs,
    /// The node with the fewest groups, in turn.
    RoundRobin,
    /// An empty spare node, which takes everything from one node.
    Spare,
}

/// The settings. `docs/guide/ha.md` describes them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    pub lock_timeout: u64,
    pub watchdog_timeout: Option<u64>,
    pub watchdog_action: Vec<WatchdogAction>,
    pub resource_relocation_mode: Vec<Mode>,
    pub outage_grace: u64,
    pub max_restarts: u32,
    pub max_relocations: u32,
    pub rebalance_portals: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            lock_timeout: 15,
            watchdog_timeout: None,
            watchdog_action: vec![WatchdogAction::Netfilter, WatchdogAction::Reboot],
            resource_relocation_mode: vec![Mode::Drs, Mode::RoundRobin],
            outage_grace: 300,
            max_restarts: 2,
            max_relocations: 2,
            rebalance_portals: true,
        }
    }
}

/// Deadlines, counted from the moment at which the last successful renewal was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// The node stops its resources.
    pub stop_ms: u64,
    /// Its watchdog acts if they have not stopped.
    pub watchdog_ms: u64,
    /// Other nodes may take them.
    pub lock_ms: u64,
}

impl Timing {
    /// The time between two renewals of the lease.
    pub fn period_ms(self) -> u64 {
        (self.stop_ms / 8).clamp(200, 1000)
    }

    /// The timeout of a watchdog device that is fed until the stop deadline.
    pub fn device_seconds(self) -> u64 {
        ((self.lock_ms - self.stop_ms) * 4 / 5000).max(1)
    }
}

/// The name under which a setting's word is stored.
fn word(value: &impl Serialize) -> String {
    serde_json::to_value(value).ok().and_then(|json| json.as_str().map(str::to_owned)).unwrap_or_default()
}

impl WatchdogAction {
    /// Its name in `WATCHDOG_ACTION`.
    pub fn name(self) -> String {
        word(&self)
    }
}

/// Why a setting, or a combination of settings, is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

fn list<T: serde::de::DeserializeOwned>(key: &str, value: &str, choices: &str) -> Result<Vec<T>, ConfigError> {
    let one = |word: &str| serde_json::from_value(word.trim().to_ascii_lowercase().into()).ok();
    let parsed: Option<Vec<T>> = value.split(',').map(one).collect();
    parsed
        .filter(|all| all.len() <= 8)
        .ok_or_else(|| ConfigError(format!("{key} is a list of {choices}, separated by commas")))
}

fn number(key: &str, value: &str, min: u64, max: u64) -> Result<u64, ConfigError> {
    let parsed = value.parse().ok().filter(|number| (min..=max).contains(number));
    parsed.ok_or_else(|| ConfigError(format!("{key} is a number from {min} to {max}")))
}

impl Config {
    pub fn timing(&self) -> Timing {
        let lock_ms = self.lock_timeout * 1000;
        let latest = lock_ms * 13 / 15;
        let watchdog_ms = self.watchdog_timeout.map_or(latest, |seconds| latest.min(seconds * 1000));
        Timing { stop_ms: watchdog_ms * 10 / 13, watchdog_ms, lock_ms }
    }

    /// The settings as `config set` takes them.
    pub fn pairs(&self) -> BTreeMap<String, String> {
        let actions: Vec<String> = self.watchdog_action.iter().map(word).collect();
        let modes: Vec<String> = self.resource_relocation_mode.iter().map(word).collect();
        let pairs = [
            ("LOCK_TIMEOUT", self.lock_timeout.to_string()),
            ("WATCHDOG_TIMEOUT", self.watchdog_timeout.map_or("auto".to_owned(), |seconds| seconds.to_string())),
            ("WATCHDOG_ACTION", actions.join(",")),
            ("RESOURCE_RELOCATION_MODE", modes.join(",")),
            ("OUTAGE_GRACE", self.outage_grace.to_string()),
            ("MAX_RESTARTS", self.max_restarts.to_string()),
            ("MAX_RELOCATIONS", self.max_relocations.to_string()),
            ("REBALANCE_PORTALS", u8::from(self.rebalance_portals).to_string()),
        ];
        pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }

    /// These settings with some of them changed.
    ///
    /// # Errors
    /// The reason why a key, a value or the combination is invalid.
    pub fn with(&self, pairs: &BTreeMap<String, String>) -> Result<Self, ConfigError> {
        let mut new = self.clone();
        for (key, value) in pairs {
            let key = &key.trim().to_ascii_uppercase()[..];
            let value = value.trim();
            match key {
                "LOCK_TIMEOUT" => new.lock_timeout = number(key, value, 6, 3600)?,
                "WATCHDOG_TIMEOUT" if value == "auto" => new.watchdog_timeout = None,
                "WATCHDOG_TIMEOUT" => new.watchdog_timeout = Some(number(key, value, 5, 3600)?),
                "WATCHDOG_ACTION" => new.watchdog_action = list(key, value, "netfilter, reboot, crash, halt and none")?,
                "RESOURCE_RELOCATION_MODE" => {
                    new.resource_relocation_mode = list(key, value, "drs, round-robin and spare")?;
                }
                "OUTAGE_GRACE" => new.outage_grace = number(key, value, 0, 86_400)?,
                "MAX_RESTARTS" => new.max_restarts = number(key, value, 0, 100)? as u32,
                "MAX_RELOCATIONS" => new.max_relocations = number(key, value, 0, 10)? as u32,
                "REBALANCE_PORTALS" => new.rebalance_portals = number(key, value, 0, 1)? == 1,
                _ => {
                    let known: Vec<String> = self.pairs().into_keys().collect();
                    return Err(ConfigError(format!(
                        "there is no setting {key:?}; the settings are {}",
                        known.join(", ")
                    )));
                }
            }
        }
        let lock = new.lock_timeout;
        let latest = new.lock_timeout * 13 / 15;
        if new.watchdog_timeout.is_some_and(|seconds| seconds > latest) {
            return Err(ConfigError(format!(
                "WATCHDOG_TIMEOUT is at most {latest} while LOCK_TIMEOUT is {lock}: the watchdog must act before \
                 another node takes over"
            )));
        }
        Ok(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(key: &str, value: &str) -> Result<Config, ConfigError> {
        Config::default().with(&[(key.to_owned(), value.to_owned())].into())
    }

    #[test]
    fn every_deadline_comes_before_the_takeover() {
        assert_eq!(Config::default().timing(), Timing { stop_ms: 10_000, watchdog_ms: 13_000, lock_ms: 15_000 });
        for lock in 6..=3600 {
            let timing = set("LOCK_TIMEOUT", &lock.to_string()).unwrap().timing();
            let reset_ms = timing.stop_ms + timing.device_seconds() * 1000;
            assert!(timing.stop_ms < timing.watchdog_ms, "{timing:?}");
            assert!(timing.watchdog_ms.max(reset_ms) < timing.lock_ms * 95 / 100, "{timing:?}");
        }
    }

    #[test]
    fn settings_are_read_back_and_bad_ones_are_named() {
        let config = set("resource_relocation_mode", "spare, DRS").unwrap();
        assert_eq!(config.resource_relocation_mode, [Mode::Spare, Mode::Drs]);
        assert_eq!(Config::default().with(&config.pairs()).unwrap(), config);
        for (key, value, cause) in [
            ("WATCHDOG_TIMEOUT", "14", "at most 13"),
            ("WATCHDOG_ACTION", "explode", "list of netfilter"),
            ("WATCHDOG_ACTION", "", "list of netfilter"),
            ("LOCK_TIMEOUT", "1", "from 6"),
            ("COLOR", "red", "no setting \"COLOR\""),
        ] {
            assert!(set(key, value).unwrap_err().to_string().contains(cause), "{key}={value}");
        }
    }
}
