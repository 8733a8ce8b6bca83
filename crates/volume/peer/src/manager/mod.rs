//! The multi-system manager as a cluster knows it: its registration, its protocol, and the witness.

mod protocol;
mod witness;

pub use protocol::*;
pub use witness::{WitnessLink, WitnessQueue};

use crate::peers::Identity;
use crate::site::Site;
use cairn_macros::boxed;
use cairn_service::operation::{Error, Result};
use cairn_service::{Record, Store};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The key of the registration.
pub const REGISTRATION: &str = "bridge/manager";
const CALL_TIME_MAX: Duration = Duration::from_secs(10);

/// The manager of this cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// Has the form `HOST:PORT`.
    pub address: String,
    /// The SHA-256 of its public key.
    pub fingerprint: String,
    /// The name of its group of clusters.
    pub group: String,
    /// It decides failovers of this cluster's mirrors.
    pub is_witness_enabled: bool,
}

impl Record for Registration {}

/// The reply is not of the kind that the request promises.
pub fn unexpected() -> Error {
    Error::Invalid("the multi-system manager gave an unexpected answer".to_owned())
}

impl Registration {
    /// The registration of this cluster, if it has one.
    #[boxed]
    pub async fn read(store: &Store) -> Result<Option<Self>> {
        Ok(store.get::<Self>(REGISTRATION).await?.map(|stored| stored.value))
    }

    #[boxed]
    pub async fn require(store: &Store) -> Result<Self> {
        Self::read(store).await?.ok_or_else(not_registered)
    }

    /// The fingerprint of the witness, if it is enabled.
    #[boxed]
    pub async fn witness(store: &Store) -> Result<Option<String>> {
        Ok(Self::read(store)
            .await?
            .filter(|registration| registration.is_witness_enabled)
            .map(|registration| registration.fingerprint))
    }

    /// Connects with the key of this cluster.
    #[boxed]
    pub async fn connect(&self, site: &Site) -> Result<Connection> {
        let key = Identity::read(&site.store).await?.key_for(protocol::VERSION)?;
        let new_key = "it has a new key; if it has lost its directory, unregister and register again";
        // The group is empty until the manager has accepted the token.
        let mismatch = if self.group.is_empty() { protocol::WRONG_TOKEN } else { new_key };
        Connection::open(&key, &self.address, &self.fingerprint, mismatch).await
    }

    #[boxed]
    pub async fn call(&self, site: &Site, request: ManagerRequest) -> Result<ManagerReply> {
        self.connect(site).await?.call(&request, CALL_TIME_MAX).await
    }
}

pub fn not_registered() -> Error {
    Error::Refused("this cluster is not registered with a manager; see `cairn msm register`".to_owned())
}
