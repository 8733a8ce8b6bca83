//! Gateways that are gone for good.
//!
//! Their records stay: initiators may still have a path with that id, and a gateway that returns must get it back.

use super::{KnownPort, Port, read, share_portal};
use cairn_records::ports::{Forgotten, key};
use cairn_service::{Batch, Error, Store};
use cairn_wire::mds::MdsError;

/// The gateways to name to a new initiator, by id: those that run, and those that are expected back.
///
/// # Errors
/// Those of the store.
pub async fn ports_in_service(store: &Store, protocol: &str) -> Result<Vec<Port>, Error> {
    let known = read(store, protocol).await?;
    let marks = store.list::<Forgotten>(&Forgotten::prefix(protocol)).await?;
    let is_listed = |port: &&KnownPort| {
        let mark_key = Forgotten::key(protocol, port.record.id);
        let mark = marks.iter().find(|mark| mark.key == mark_key);
        is_in_service(port, &known, mark.map(|mark| &mark.value))
    };
    Ok(known.iter().filter(is_listed).cloned().map(Port::from).collect())
}

/// Takes a stopped gateway out of service until it starts again.
///
/// # Errors
/// `NotFound` for an unknown id, `Refused` while the gateway runs, and those of the store.
pub async fn retire_port(store: &Store, protocol: &str, id: u16) -> Result<(), Error> {
    let known = read(store, protocol).await?;
    let Some(port) = known.iter().find(|port| port.record.id == id && !port.record.portals.is_empty()) else {
        return Err(MdsError::NotFound(format!("{protocol} gateway {id}")).into());
    };
    if port.is_up {
        let host = &port.record.host;
        return Err(MdsError::Refused(format!("{protocol} gateway {id} is running on {host}; stop it first")).into());
    }
    let mut batch = Batch::new().expect(key(protocol, "up", id), 0);
    for retired in known.iter().filter(|other| other.record.id == id || replaces(port, other)) {
        let mark = Forgotten { revision: retired.revision, address: retired.record.portals.first().copied() };
        batch = batch.put(Forgotten::key(protocol, retired.record.id), &mark);
    }
    store.commit(batch).await.map(drop)
}

fn is_in_service(port: &KnownPort, known: &[KnownPort], mark: Option<&Forgotten>) -> bool {
    let Some(&address) = port.record.portals.first() else { return false };
    let is_retired = !port.is_up && mark.is_some_and(|mark| mark.applies_to(port.revision, address));
    !is_retired && !known.iter().any(|other| replaces(other, port))
}

/// Up to release 0.4, an address that moved left a port behind on each host.
fn replaces(new: &KnownPort, old: &KnownPort) -> bool {
    let is_later = new.is_up || new.revision > old.revision;
    let has_all_portals = old.record.portals.iter().all(|portal| new.record.portals.contains(portal));
    !old.is_up && is_later && has_all_portals && share_portal(&new.record.portals, &old.record.portals)
}

#[cfg(test)]
mod tests {
    use super::super::identity::tests::known;
    use super::*;

    #[test]
    fn a_stopped_port_is_in_service_unless_it_is_marked_or_its_address_has_another() {
        let ports = known(&["a 192.0.2.1 down", "b 192.0.2.1 down", "c 192.0.2.3 up"]);
        let mark = |revision| Forgotten { revision, address: None };
        assert!(!is_in_service(&ports[0], &ports, None));
        assert!(is_in_service(&ports[1], &ports, None));
        assert!(!is_in_service(&ports[1], &ports, Some(&mark(2))));
        assert!(is_in_service(&ports[1], &ports, Some(&mark(1))), "it has run since");
        assert!(is_in_service(&ports[2], &ports, Some(&mark(3))));
    }
}
