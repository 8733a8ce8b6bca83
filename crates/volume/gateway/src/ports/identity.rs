//! Which port id a starting gateway takes.
//!
//! An initiator learns the id of a portal once, and its reservations name it. So the id belongs to the address.

use super::{KnownPort, PORTS_MAX, PortRecord, share_portal};
use cairn_records::ha::{GROUPS, Group, Kind};
use cairn_service::{Error, Store};
use std::net::IpAddr;

/// The addresses of the portals of HA.
pub(super) struct FloatingPortals(Vec<IpAddr>);

impl FloatingPortals {
    pub async fn read(store: &Store, known: &[KnownPort]) -> Result<Self, Error> {
        let mut addresses = Vec::new();
        // HA lists a standby without portals before it creates the first portal of a protocol.
        if known.iter().any(|port| port.record.portals.is_empty()) {
            for group in store.list::<Group>(GROUPS).await? {
                for resource in group.value.resources {
                    if let Kind::Portal { address, .. } = resource.kind {
                        addresses.push(address.ip);
                    }
                }
            }
        }
        Ok(Self(addresses))
    }

    pub fn contains(&self, port: &PortRecord) -> bool {
        port.portals.iter().any(|portal| self.0.contains(&portal.ip()))
    }
}

/// None if all ids are in use.
pub(super) fn choose_id(own: &PortRecord, known: &[KnownPort], floating: &FloatingPortals) -> Option<u16> {
    let is_local = |port: &&KnownPort| port.record.host_id == own.host_id;
    let at_same_address = known.iter().filter(|port| share_portal(&port.record.portals, &own.portals));
    // A portal of HA that is down is on its way to another node.
    let mut vacant =
        known.iter().filter(|port| !port.is_up && !port.record.portals.is_empty() && !floating.contains(&port.record));
    let previous = if floating.contains(own) {
        // HA has fenced the predecessor, whose session may not have expired yet.
        at_same_address.max_by_key(|port| port.revision)
    } else {
        let restarted = known.iter().filter(is_local).find(|port| port.record.portals == own.portals);
        // Two hosts may both have a private address, as on a bridge for their guests.
        let moved = at_same_address.filter(|port| !port.is_up).max_by_key(|port| port.revision);
        restarted.or(moved).or_else(|| vacant.clone().find(is_local))
    };
    if let Some(port) = previous {
        return Some(port.record.id);
    }
    let unused = (1..=PORTS_MAX).find(|id| known.iter().all(|port| port.record.id != *id));
    unused.or_else(|| vacant.next().map(|port| port.record.id))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Reads lines of the form `HOST IP STATE`. Ids and revisions count from 1.
    pub fn known(lines: &[&str]) -> Vec<KnownPort> {
        let port = |(id, line): (u16, &&str)| {
            let [host, ip, state] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
            let portals = vec![format!("{ip}:3260").parse().unwrap()];
            let record = PortRecord { id, host_id: host.into(), host: host.into(), portals };
            KnownPort { record, revision: id.into(), is_up: state == "up" }
        };
        (1..).zip(lines).map(port).collect()
    }

    /// The id of a gateway that starts on host `a`. HA has the address 192.0.2.100.
    fn id_at(ip: &str, lines: &[&str]) -> u16 {
        let own = known(&[&format!("a {ip} up")]).remove(0).record;
        choose_id(&own, &known(lines), &FloatingPortals(vec!["192.0.2.100".parse().unwrap()])).unwrap()
    }

    #[test]
    fn an_address_keeps_its_id_on_another_host() {
        assert_eq!(id_at("192.0.2.100", &["a 192.0.2.1 down", "b 192.0.2.100 up"]), 2);
        assert_eq!(id_at("192.0.2.100", &["a 192.0.2.100 down", "b 192.0.2.100 down"]), 2);
        assert_eq!(id_at("192.0.2.7", &["a 192.0.2.1 down", "b 192.0.2.7 down"]), 2);
    }

    #[test]
    fn a_portal_of_ha_and_a_gateway_of_its_host_never_take_each_others_id() {
        assert_eq!(id_at("192.0.2.100", &["a 192.0.2.1 down"]), 2);
        assert_eq!(id_at("192.0.2.1", &["a 192.0.2.100 down"]), 2);
        assert_eq!(id_at("192.0.2.1", &["a 192.0.2.2 down"]), 1);
    }

    #[test]
    fn an_address_that_each_host_has_gets_an_id_for_each() {
        assert_eq!(id_at("0.0.0.0", &["b 0.0.0.0 down"]), 2);
        assert_eq!(id_at("127.0.0.1", &["b 127.0.0.1 down"]), 2);
        assert_eq!(id_at("192.0.2.7", &["b 192.0.2.7 up"]), 2);
        assert_eq!(id_at("192.0.2.7", &["a 192.0.2.7 up", "b 192.0.2.7 down"]), 1);
    }
}
