//! Keeps the earlier port of an iSCSI or NVMe/TCP gateway from raising an alert when the gateway gets another port.

use super::successor::{Known, Successor};
use super::{Forgotten, KnownPort, PERIOD, ports_of};
use cairn_macros::boxed;
use cairn_service::{Batch, Error, Store};
use cairn_types::HostId;
use std::net::SocketAddr;

/// The start of a gateway that is known by its port.
pub struct PortStart {
    store: Store,
    kind: &'static str,
    host: HostId,
    /// The keys of the ports that were watched before the gateway took one.
    before: Vec<String>,
}

impl PortStart {
    /// Call it before the gateway of protocol `kind` starts on `host`.
    ///
    /// # Errors
    /// Those of the metadata servers.
    #[boxed]
    pub async fn prepare(store: Store, kind: &'static str, host: HostId) -> Result<Self, Error> {
        let watched = ports_of(&store, kind).await?.into_iter().filter(|port| !port.is_marked);
        Ok(Self { before: watched.map(|port| port.known.key).collect(), store, kind, host })
    }

    /// Call it once the gateway has its port, whose first portal is `address`. It runs until the client stops.
    #[boxed]
    pub async fn announce(self, address: SocketAddr) {
        let mut own_key = None;
        let duty = super::registration_duty();
        loop {
            match duty.step(self.round(address, &mut own_key)).await {
                Ok(()) => {}
                Err(Error::Stopped) => return,
                Err(Error::Conflict { .. }) => continue,
                Err(error) => drop(duty.note_failure("", &error)),
            }
            tokio::time::sleep(PERIOD).await;
        }
    }

    async fn round(&self, address: SocketAddr, own_key: &mut Option<String>) -> Result<(), Error> {
        if own_key.is_none() {
            *own_key = self.replace_predecessor(address).await?;
        }
        // A gateway on a clone of this host takes this one for its predecessor.
        if let Some(key) = own_key
            && self.store.get::<Forgotten>(key).await?.is_some()
        {
            self.store.commit(Batch::new().delete(key.as_str())).await?;
        }
        Ok(())
    }

    /// Returns the key that would mark this gateway's port as forgotten.
    async fn replace_predecessor(&self, address: SocketAddr) -> Result<Option<String>, Error> {
        let host_id = Some(self.host.to_string());
        let ports = ports_of(&self.store, self.kind).await?;
        let is_own = |port: &&Known| port.service.address == address && port.host_id == host_id && port.service.is_up;
        let Some(own) = ports.iter().map(|port| &port.known).find(is_own) else { return Ok(None) };
        // A gateway that has taken over a watched port has replaced that one.
        if !self.before.contains(&own.key) {
            let is_watched = |port: &&KnownPort| !port.is_marked && self.before.contains(&port.known.key);
            let others: Vec<Known> = ports.iter().filter(is_watched).map(|port| port.known.clone()).collect();
            let successor = Successor { service: &own.service, host_id: host_id.as_deref() };
            let old = successor.predecessor(&others);
            if let Some(port) = old.and_then(|old| ports.iter().find(|port| port.known.key == old.key)) {
                let Known { key, revision, service, .. } = &port.known;
                let mark = Forgotten { revision: *revision, address: Some(service.address) };
                self.store.commit(Batch::new().expect(key, port.mark_revision).put(key, &mark)).await?;
            }
        }
        Ok(Some(own.key.clone()))
    }
}
