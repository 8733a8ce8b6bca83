//! Tracks the resources whose monitors cannot tell whether they run.
//!
//! That is no failure, because domains and services outlive a restart of libvirt or systemd. But if it lasts, the
//! resource is no longer reported as running.

use crate::Millis;
use std::collections::BTreeMap;

/// A restart of libvirt or systemd ends well within this time.
const GRACE_MS: u64 = 15_000;
/// Resources in one lease.
const REPORTED_MAX: usize = 256;

struct Outage {
    since: Millis,
    /// The last error, once the grace period is over.
    error: Option<String>,
}

#[derive(Default)]
pub struct Monitors {
    outages: BTreeMap<String, Outage>,
}

impl Monitors {
    /// A monitor that ran from `begun` to `ended` has got no answer.
    pub fn note_unknown(&mut self, resource: &str, begun: Millis, ended: Millis, error: String) {
        let outage = self.outages.entry(resource.to_owned()).or_insert(Outage { since: begun, error: None });
        if ended - outage.since >= GRACE_MS {
            outage.error = Some(error);
        }
    }

    pub fn note_known(&mut self, resource: &str) {
        self.outages.remove(resource);
    }

    /// The error for each resource whose state has been unknown for the grace period.
    pub fn unmonitored(&self) -> BTreeMap<String, String> {
        let lasting = self.outages.iter().filter_map(|(name, outage)| Some((name.clone(), outage.error.clone()?)));
        lasting.take(REPORTED_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_lack_of_answers_is_reported() {
        let mut monitors = Monitors::default();
        monitors.note_unknown("app", 0, 10, "restarting".to_owned());
        monitors.note_known("app");
        monitors.note_unknown("app", 20_000, 20_010, "I/O error".to_owned());
        assert!(monitors.unmonitored().is_empty());
        monitors.note_unknown("app", 35_000, 35_010, "I/O error".to_owned());
        monitors.note_unknown("vm", 5000, 35_010, "it hangs".to_owned());
        assert_eq!(Vec::from_iter(monitors.unmonitored().into_values()), ["I/O error", "it hangs"]);
        monitors.note_known("app");
        assert_eq!(Vec::from_iter(monitors.unmonitored().into_keys()), ["vm"]);
    }
}
