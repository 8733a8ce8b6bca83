//! The keys and records of this crate in the services' table. Format: `docs/formats/alerts.md`.

use crate::channel::Channel;
use crate::{Alert, Rule, Severity, Silence};
use cairn_macros::boxed;
use cairn_service::{Error, Record, Store, Stored};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The name under which one instance leads, and the key that shows it.
pub const LEADERSHIP: &str = "alerts";
pub const LEADER_KEY: &str = "leader/alerts";
pub const ACTIVE: &str = "alerts/active/";
pub const SILENCES: &str = "alerts/silences/";
pub const CHANNELS: &str = "alerts/channels/";
pub const HOLDS: &str = "alerts/holds/";
pub const DELIVERY: &str = "alerts/delivery/";
pub const INSTANCES: &str = "alerts/instances/";

/// The prefix of the alerts that a channel has been notified of.
pub fn notified_prefix(channel: &str) -> String {
    format!("alerts/notified/{channel}/")
}

/// The prefix of the alerts that some recipients of a channel have yet to get.
pub fn deferred_prefix(channel: &str) -> String {
    format!("alerts/deferred/{channel}/")
}

/// The latest change of an alert, which a mail server has asked to be sent again later for some recipients.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Deferred {
    pub alert: Alert,
    pub to: Vec<String>,
}

/// A record whose existence is all that matters.
#[derive(Serialize, Deserialize)]
pub struct Presence {}

/// A hold time that an operator has set.
#[derive(Debug, Serialize, Deserialize)]
pub struct Hold {
    pub seconds: u64,
}

/// The state of delivery to one channel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// Set before a message is sent, and cleared together with its outcome.
    pub sending: bool,
    pub failures: u32,
    pub last_error: Option<String>,
    pub last_delivery: Option<u64>,
    /// The receiver has asked not to be called before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<u64>,
}

impl Delivery {
    /// The state after a test message that ended with `error`, if the test changes it.
    pub fn after_test(&self, error: Option<&str>) -> Option<Self> {
        // With a message pending, the next attempt tells whether the channel works.
        if self.sending || self.failures > 0 {
            return None;
        }
        match (error, &self.last_error) {
            (None, Some(_)) => Some(Self { last_error: None, retry_at: None, ..self.clone() }),
            // A test may come from another host than the alerts do, so it does not outweigh a real delivery.
            (Some(error), None) if self.last_delivery.is_none() => {
                Some(Self { last_error: Some(error.to_owned()), ..self.clone() })
            }
            _ => None,
        }
    }
}

/// A management instance, as the others find it while the metadata servers do not answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    pub host: String,
    pub address: SocketAddr,
}

impl Record for Alert {}
impl Record for Silence {}
impl Record for Channel {}
impl Record for Presence {}
impl Record for Hold {}
impl Record for Delivery {}
impl Record for Deferred {}
impl Record for Instance {}

/// The records with a prefix, by the rest of their keys.
pub async fn by_name<T: Record>(store: &Store, prefix: &str) -> Result<BTreeMap<String, T>, Error> {
    let all = store.list::<T>(prefix).await?;
    Ok(all.into_iter().map(|it| (it.key[prefix.len()..].to_owned(), it.value)).collect())
}

/// What operators have configured.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    pub channels: Vec<Stored<Channel>>,
    pub silences: Vec<Silence>,
    pub holds: BTreeMap<String, u64>,
}

impl Settings {
    pub const PREFIXES: [&str; 3] = [CHANNELS, SILENCES, HOLDS];

    #[boxed]
    pub async fn load(store: &Store) -> Result<Self, Error> {
        Ok(Self {
            channels: store.list(CHANNELS).await?,
            silences: by_name(store, SILENCES).await?.into_values().collect(),
            holds: by_name::<Hold>(store, HOLDS).await?.into_iter().map(|(rule, it)| (rule, it.seconds)).collect(),
        })
    }

    /// The hold time of a rule. A rule that this release does not know has none.
    pub fn hold_seconds(&self, rule: &str) -> u64 {
        self.holds.get(rule).copied().or_else(|| Some(Rule::named(rule)?.hold_seconds)).unwrap_or(0)
    }

    pub fn is_silenced(&self, alert: &Alert, now: u64) -> bool {
        self.silences.iter().any(|silence| silence.covers(alert, now))
    }
}

/// The OK that follows `alert`.
pub fn resolved(alert: &Alert, now: u64) -> Alert {
    let explanation = crate::Finding::new(Severity::Ok, "The condition has ended.", "No action is needed.");
    Alert { severity: Severity::Ok, changed: now, explanation, ..alert.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    /// Reads a literal sample of each record type from the format page, and writes it back unchanged.
    #[test]
    fn the_documented_records_are_read_and_written() {
        fn check<T: Record>(prefix: &str) {
            let page = std::fs::read_to_string("../../../docs/formats/alerts.md").unwrap();
            let sample = page.split("```json\n").skip(1).find(|block| block.starts_with(&format!("// {prefix}")));
            let json = sample.expect(prefix).split_once('\n').unwrap().1.split("```").next().unwrap();
            let stored: Value = serde_json::from_str(json).unwrap();
            assert_eq!(stored["version"], T::VERSION);
            let record = T::deserialize(&stored["data"]).unwrap();
            assert_eq!(serde_json::to_value(record).unwrap(), stored["data"]);
        }
        check::<Alert>(ACTIVE);
        check::<Silence>(SILENCES);
        check::<Channel>(CHANNELS);
        check::<Hold>(HOLDS);
        check::<Delivery>(DELIVERY);
        check::<Instance>(INSTANCES);
        check::<Deferred>("alerts/deferred/");
        check::<crate::Service>("alerts/services/known/");
        check::<crate::services::Registration>("alerts/services/known/");
        check::<crate::services::Registration>("alerts/services/known/nfs");
        check::<crate::services::Forgotten>("alerts/services/forgotten/nvme");
        check::<crate::services::Forgotten>("alerts/services/forgotten/");
    }

    #[test]
    fn a_channel_that_never_delivered_fails_from_a_failed_test_to_a_good_one() {
        let failing = Delivery::default().after_test(Some("refused")).unwrap();
        assert_eq!(failing.last_error.as_deref(), Some("refused"));
        assert_eq!(failing.after_test(None).unwrap().last_error, None);
        assert!(Delivery { failures: 1, ..failing }.after_test(None).is_none());
        assert!(Delivery { last_delivery: Some(1), ..Delivery::default() }.after_test(Some("refused")).is_none());
    }
}
