//! Decides which of a node's links count as dead, so that one that flaps does not move addresses back and forth.

use crate::Millis;
use std::collections::{BTreeMap, BTreeSet};

/// A link that is renegotiated returns sooner.
const DEAD_AFTER_MS: u64 = 3000;
const ALIVE_AFTER_MS: u64 = 10_000;

struct Link {
    has_carrier: bool,
    since: Millis,
    is_dead: bool,
}

#[derive(Default)]
pub struct Links(BTreeMap<String, Link>);

impl Links {
    /// `carriers` has every interface with which the node joined.
    pub fn observe(&mut self, now: Millis, carriers: &BTreeMap<String, bool>) {
        self.0.retain(|name, _| carriers.contains_key(name));
        for (name, &has_carrier) in carriers {
            let link = self.0.entry(name.clone()).or_insert(Link { has_carrier, since: now, is_dead: false });
            if link.has_carrier != has_carrier {
                link.has_carrier = has_carrier;
                link.since = now;
            }
            let patience_ms = if has_carrier { ALIVE_AFTER_MS } else { DEAD_AFTER_MS };
            if now - link.since >= patience_ms {
                link.is_dead = !has_carrier;
            }
        }
    }

    pub fn dead(&self) -> BTreeSet<String> {
        self.0.iter().filter(|(_, link)| link.is_dead).map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_changes_its_state_only_when_the_change_lasts() {
        let mut links = Links::default();
        let dead_at = [(0, false), (2, true), (3, false), (5, false), (6, false), (7, true), (16, true), (17, true)]
            .map(|(second, has_carrier)| {
                links.observe(second * 1000, &BTreeMap::from([("eth1".to_owned(), has_carrier)]));
                !links.dead().is_empty()
            });
        assert_eq!(dead_at, [false, false, false, false, true, true, true, false]);
    }
}
