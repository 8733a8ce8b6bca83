//! The gateways of a protocol, each with a port id that stays the same across restarts and moves.

mod identity;
mod retirement;

pub use retirement::{ports_in_service, retire_port};

use cairn_client::ClientConfig;
use cairn_records::ports::key;
pub(crate) use cairn_records::ports::{PortRecord, prefix};
use cairn_service::{Batch, Error, Store, Stored};
use identity::FloatingPortals;
use std::net::SocketAddr;

/// Most gateways of one protocol.
const PORTS_MAX: u16 = 255;

/// A gateway as initiators see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// From 1: the portal group tag, the relative target port and the NVMe port id.
    pub id: u16,
    /// The name of its host.
    pub host: String,
    /// Where it listens for initiators.
    pub portals: Vec<SocketAddr>,
    /// False once it has stopped, or its session has expired.
    pub is_up: bool,
}

/// The persistent record of a port.
#[derive(Clone)]
struct KnownPort {
    record: PortRecord,
    revision: u64,
    is_up: bool,
}

impl From<KnownPort> for Port {
    fn from(KnownPort { record, is_up, .. }: KnownPort) -> Self {
        Self { id: record.id, host: record.host, portals: record.portals, is_up }
    }
}

/// Whether two gateways have an address in common that means the same on every host.
pub fn share_portal(one: &[SocketAddr], other: &[SocketAddr]) -> bool {
    one.iter().any(|portal| {
        let ip = portal.ip().to_canonical();
        !ip.is_loopback() && !ip.is_unspecified() && other.contains(portal)
    })
}

async fn read(store: &Store, protocol: &str) -> Result<Vec<KnownPort>, Error> {
    let all = store.list::<PortRecord>(&prefix(protocol)).await?;
    let (up, known): (Vec<_>, Vec<_>) = all.into_iter().partition(|record| record.owner.is_some());
    let is_up = |id| up.iter().any(|record| record.value.id == id);
    let port = |stored: Stored<PortRecord>| KnownPort {
        is_up: is_up(stored.value.id),
        revision: stored.revision,
        record: stored.value,
    };
    Ok(known.into_iter().map(port).collect())
}

/// All gateways of a protocol that ever ran, by id.
///
/// # Errors
/// Those of the store.
pub async fn ports(store: &Store, protocol: &str) -> Result<Vec<Port>, Error> {
    Ok(read(store, protocol).await?.into_iter().map(Port::from).collect())
}

/// What every thread of a gateway knows of its port.
#[derive(Clone, Copy, Default)]
pub(crate) struct PortIdentity {
    /// Zero for NBD, which has no ports.
    pub id: u16,
    /// It is a portal of HA, which moves to another node when this one loses the metadata servers.
    pub is_floating: bool,
}

/// The port of this gateway.
pub(crate) struct OwnPort {
    protocol: &'static str,
    record: PortRecord,
    is_floating: bool,
}

impl OwnPort {
    /// Takes the id that these portals had, or that of a stopped gateway of this host, or a new one.
    pub async fn register(
        store: &Store,
        config: &ClientConfig,
        protocol: &'static str,
        portals: Vec<SocketAddr>,
    ) -> Result<Self, Error> {
        let mut record =
            PortRecord { id: 0, host_id: config.host.to_string(), host: config.host_name.clone(), portals };
        loop {
            let known = read(store, protocol).await?;
            let floating = FloatingPortals::read(store, &known).await?;
            let is_floating = floating.contains(&record);
            let Some(id) = identity::choose_id(&record, &known, &floating) else {
                let text = format!("a cluster has at most {PORTS_MAX} {protocol} gateways");
                return Err(cairn_export::Error::Failed(text).into());
            };
            record.id = id;
            let revision = known.iter().find(|port| port.record.id == id).map_or(0, |port| port.revision);
            let known = key(protocol, "known", id);
            let up = key(protocol, "up", id);
            match store
                .commit(Batch::new().expect(&known, revision).put(known, &record).put_ephemeral(up, &record))
                .await
            {
                Err(Error::Conflict { .. }) => {}
                outcome => return outcome.map(|_| Self { protocol, record, is_floating }),
            }
        }
    }

    pub fn identity(&self) -> PortIdentity {
        PortIdentity { id: self.record.id, is_floating: self.is_floating }
    }

    /// Says again that the port is up, after the session that said so has ended.
    pub async fn renew(&self, store: &Store) -> Result<(), Error> {
        store.commit(Batch::new().put_ephemeral(key(self.protocol, "up", self.record.id), &self.record)).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_port_of_version_1_is_read() {
        let json = r#"{"id":2,"host_id":"ab","host":"node2","portals":["10.0.0.2:3260"]}"#;
        let record: PortRecord = serde_json::from_str(json).unwrap();
        assert_eq!((record.id, record.portals[0].port()), (2, 3260));
        assert_eq!(key("iscsi", "known", 2), "ports/iscsi/known/002");
    }
}
