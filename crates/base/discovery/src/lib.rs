//! Finds the names of clusters and the addresses of their metadata servers. Guide: `docs/guide/discovery.md`.
//!
//! Answers are only hints: every connection is still authenticated with the cluster key. No packet is sent for a method
//! that the [`Settings`] do not enable. All functions block.

mod dns;
mod settings;
mod zeroconf;

pub use settings::{Method, Settings, SettingsError};
pub use zeroconf::{Announcement, ZEROCONF_THREAD};

use std::collections::BTreeSet;
use std::net::SocketAddr;

/// Most addresses of one cluster, and most names from one method.
const SERVERS_MAX: usize = 64;
const NAMES_MAX: usize = 1024;

/// Why a method found nothing.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    fn new(cause: impl ToString) -> Self {
        Self(cause.to_string())
    }
}

/// The names of the clusters that one method finds. Anything that is not a cluster name is left out.
///
/// # Errors
/// If the method is off, fails or finds no name.
pub fn cluster_names(settings: &Settings, method: Method) -> Result<BTreeSet<String>, Error> {
    let found = match method {
        _ if !settings.methods.contains(&method) => return Err(Error::new("this method is switched off")),
        Method::Dns => dns::listed_names(settings)?,
        Method::ZoneTransfer => dns::transferred_names(settings)?,
        Method::Zeroconf => zeroconf::browse(None)?.into_iter().map(|(name, _)| name).collect(),
    };
    let names: BTreeSet<String> =
        found.into_iter().filter(|name| cairn_wire::auth::is_cluster_name(name)).take(NAMES_MAX).collect();
    if names.is_empty() { Err(Error::new("no cluster is announced")) } else { Ok(names) }
}

/// The metadata servers of a cluster, from SRV records or else from zeroconf.
///
/// # Errors
/// What each enabled method ran into.
pub fn metadata_servers(settings: &Settings, cluster: &str) -> Result<Vec<SocketAddr>, Error> {
    let mut causes = Vec::new();
    for method in &settings.methods {
        let (label, found) = match method {
            Method::Dns => ("DNS", dns::servers(settings, cluster)),
            Method::Zeroconf => {
                ("zeroconf", zeroconf::browse(Some(cluster)).map(|all| all.into_iter().map(|it| it.1).collect()))
            }
            Method::ZoneTransfer => continue,
        };
        match found {
            Ok(servers) if !servers.is_empty() => return Ok(servers.into_iter().take(SERVERS_MAX).collect()),
            Ok(_) => causes.push(format!("{label}: no server is announced")),
            Err(error) => causes.push(format!("{label}: {error}")),
        }
    }
    Err(Error(if causes.is_empty() { "neither DNS nor zeroconf is enabled".to_owned() } else { causes.join("; ") }))
}
