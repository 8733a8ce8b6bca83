//! The gateways of a protocol, each with a port id that stays the same across restarts.

use cairn_client::ClientConfig;
use cairn_records::ports::key;
pub(crate) use cairn_records::ports::{PortRecord, prefix};
use cairn_service::{Batch, Error, Store, Stored};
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

/// Each known port, and whether it is up.
async fn read(store: &Store, protocol: &str) -> Result<Vec<(Stored<PortRecord>, bool)>, Error> {
    let all = store.list::<PortRecord>(&prefix(protocol)).await?;
    let (up, known): (Vec<_>, Vec<_>) = all.into_iter().partition(|record| record.owner.is_some());
    let is_up = |id| up.iter().any(|record| record.value.id == id);
    Ok(known.into_iter().map(|record| (record.clone(), is_up(record.value.id))).collect())
}

/// All gateways of a protocol that ever ran, by id.
///
/// # Errors
/// Those of the store.
pub async fn ports(store: &Store, protocol: &str) -> Result<Vec<Port>, Error> {
    let port = |(Stored { value, .. }, is_up): (Stored<PortRecord>, bool)| Port {
        id: value.id,
        host: value.host,
        portals: value.portals,
        is_up,
    };
    Ok(read(store, protocol).await?.into_iter().map(port).collect())
}

/// The port of this gateway.
pub(crate) struct OwnPort {
    protocol: &'static str,
    record: PortRecord,
}

impl OwnPort {
    /// Takes the id that these portals had on this host, or that of a stopped gateway of this host, or a new one.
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
            let here = || known.iter().filter(|(it, _)| it.value.host_id == record.host_id);
            let same = here().find(|(it, _)| it.value.portals == record.portals);
            let old = same.or_else(|| here().find(|(_, is_up)| !is_up));
            let old = old.map(|(it, _)| (it.value.id, it.revision));
            let new = || (1..=PORTS_MAX).find(|id| known.iter().all(|(it, _)| it.value.id != *id)).map(|id| (id, 0));
            let stopped = || known.iter().find(|(_, is_up)| !is_up).map(|(it, _)| (it.value.id, it.revision));
            let Some((id, revision)) = old.or_else(new).or_else(stopped) else {
                let text = format!("a cluster has at most {PORTS_MAX} {protocol} gateways");
                return Err(cairn_export::Error::Failed(text).into());
            };
            record.id = id;
            let (known, up) = (key(protocol, "known", id), key(protocol, "up", id));
            match store
                .commit(Batch::new().expect(&known, revision).put(known, &record).put_ephemeral(up, &record))
                .await
            {
                Err(Error::Conflict { .. }) => {}
                outcome => return outcome.map(|_| Self { protocol, record }),
            }
        }
    }

    pub fn id(&self) -> u16 {
        self.record.id
    }

    /// Says again that the port is up, after the session that said so has ended.
    pub async fn renew(&self, store: &Store) -> Result<(), Error> {
        store.commit(Batch::new().put_ephemeral(key(self.protocol, "up", self.id()), &self.record)).await.map(drop)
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
