//! The identity of this cluster, its peers, and the links to their bridges.

use crate::net::link::{IfBusy, Link};
use crate::net::message::Introduction;
use crate::net::tls::Key;
use crate::site::{Site, unavailable};
pub use cairn_records::peers::{PEERS, Peer, peer_key};
use cairn_service::operation::{Error, Result};
use cairn_service::{Record, Store};
use serde::{Deserialize, Serialize};

pub const IDENTITY: &str = "bridge/identity";
pub const ADDRESSES_MAX: usize = 8;
const TEXT_SIZE_MAX: usize = 255;

/// This cluster. The first bridge creates the record.
#[derive(Serialize, Deserialize)]
pub struct Identity {
    private_key: String,
    /// The addresses of its bridges, newest first.
    pub addresses: Vec<String>,
    location: Option<String>,
}

impl Record for Identity {}

impl Identity {
    pub async fn read(store: &Store) -> Result<Self> {
        let none = || Error::Refused("this cluster has no bridge yet; start `cairn bridge` first".to_owned());
        Ok(store.get(IDENTITY).await?.ok_or_else(none)?.value)
    }

    /// Notes the address of a bridge.
    pub async fn register(store: &Store, address: &str, location: Option<&str>) -> Result<()> {
        check_text(address).and(location.map_or(Ok(()), check_text))?;
        let add = |old: Option<Self>| {
            let new = || Self { private_key: Key::generate(), addresses: Vec::new(), location: None };
            let mut identity = old.unwrap_or_else(new);
            identity.addresses.retain(|other| other != address);
            identity.addresses.insert(0, address.to_owned());
            identity.addresses.truncate(ADDRESSES_MAX);
            identity.location = location.map(str::to_owned).or(identity.location);
            Ok::<_, Error>(Some(identity))
        };
        store.update(IDENTITY, add).await.map(drop)
    }

    pub fn key(&self) -> Result<Key> {
        Key::of_bridge(&self.private_key)
    }

    /// The key for another protocol than that of this release's bridges.
    pub fn key_for(&self, version: &str) -> Result<Key> {
        Key::parse(&self.private_key, version)
    }
}

pub fn check_text(text: &str) -> Result<()> {
    if text.is_empty() || text.len() > TEXT_SIZE_MAX || text.contains(char::is_control) {
        return Err(Error::Invalid(format!("an address or a location has 1 to {TEXT_SIZE_MAX} bytes, on one line")));
    }
    Ok(())
}

impl Introduction {
    pub fn check(&self) -> Result<()> {
        if !(1..=ADDRESSES_MAX).contains(&self.addresses.len()) {
            return Err(Error::Invalid(format!("a cluster has 1 to {ADDRESSES_MAX} addresses")));
        }
        self.addresses.iter().chain(&self.location).chain([&self.cluster_id]).try_for_each(|text| check_text(text))
    }
}

pub async fn all(store: &Store) -> Result<Vec<Peer>> {
    let mut peers: Vec<Peer> = store.list(PEERS).await?.into_iter().map(|stored| stored.value).collect();
    peers.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(peers)
}

pub fn name_of(peers: &[Peer], fingerprint: &str) -> String {
    let peer = peers.iter().find(|peer| peer.fingerprint == fingerprint);
    peer.map_or("(removed)".to_owned(), |peer| peer.name.clone())
}

impl Site {
    /// The name of this cluster.
    pub async fn name(&self) -> Result<String> {
        Ok(cairn_records::hosts::stat(&self.local.client).await?.name)
    }

    pub async fn introduction(&self) -> Result<Introduction> {
        let Identity { addresses, location, .. } = Identity::read(&self.store).await?;
        Ok(Introduction { name: self.name().await?, cluster_id: self.id().to_string(), location, addresses })
    }

    pub async fn peer_named(&self, name: &str) -> Result<Peer> {
        let found = all(&self.store).await?.into_iter().find(|peer| peer.name == name);
        found.ok_or_else(|| Error::NotFound(format!("there is no peer `{name}`; `cairn peer list` shows the peers")))
    }

    pub async fn peer(&self, fingerprint: &str) -> Result<Peer> {
        let removed = || Error::Refused("the other cluster is no longer a peer".to_owned());
        Ok(self.store.get(&peer_key(fingerprint)).await?.ok_or_else(removed)?.value)
    }

    pub async fn connect(&self, peer: &Peer) -> Result<Link> {
        self.connect_with(peer, IfBusy::Fail).await
    }

    pub async fn connect_with(&self, peer: &Peer, if_busy: IfBusy) -> Result<Link> {
        let key = Identity::read(&self.store).await?.key()?;
        Link::connect(&key, &peer.name, &peer.fingerprint, &peer.addresses, if_busy).await
    }

    /// Connects to the active bridge of this cluster.
    pub async fn connect_home(&self) -> Result<Link> {
        let identity = Identity::read(&self.store).await?;
        let key = identity.key()?;
        let link =
            Link::connect(&key, &self.name().await?, &key.fingerprint(), &identity.addresses, IfBusy::Wait).await;
        link.map_err(|error| unavailable(format!("{error}; this needs `cairn bridge` running in this cluster")))
    }
}
