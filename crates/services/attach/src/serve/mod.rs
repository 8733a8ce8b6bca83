//! `cairn nbd serve` and `cairn vhost serve`: volumes that are named on the command line. Design:
//! `docs/design/guests.md`.
//!
//! These servers have no files, so what their guests rely on is in a claim in the cluster. Start at `export.rs`.

mod export;
pub(crate) mod guests;
pub mod nbd;
mod proxy;
mod socket;
mod state;
pub mod vhost;

pub use export::Export;
pub use guests::{Departure, Event};
pub use socket::bind_unix;

use crate::{Identity, Sharing};
use cairn_access::Site;
use cairn_admin::Result;
use cairn_admin::attachments::claims;
use cairn_client::ClientConfig;
use cairn_layers::admin::Target;
use cairn_nbd::SocketAccess;
use cairn_records::claims::{Claim, Server};
use cairn_records::sectors;
use cairn_service::Store;
use cairn_stdx::planted;
use cairn_types::VolumeId;
use cairn_wire::mds::layers::ChainOf;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// Before a stop, a server takes this time to notice the clients that have left already.
const HANG_UP_WAIT: Duration = Duration::from_millis(10);

/// What both servers need.
#[derive(Clone)]
pub struct Settings {
    pub host: Identity,
    pub client: ClientConfig,
    /// The address at which the gateways of other hosts reach this one.
    pub link_ip: IpAddr,
    pub read_only: bool,
    pub sharing: Sharing,
    pub socket_access: SocketAccess,
}

impl Settings {
    /// The claim for a vhost-user socket. The socket keeps its volume for as long as its guest may come back.
    ///
    /// # Errors
    /// When `name` is another volume than that of an earlier guest, or none.
    pub async fn claim_of_socket(&self, site: &Site, name: &str, path: &str) -> anyhow::Result<Claim> {
        let endpoints = [path.to_owned()].into();
        let new = self.new_claim(Server::Vhost, name, &endpoints);
        let earlier = self.earlier_claims(site, Server::Vhost).await?;
        let Some(earlier) = earlier.into_iter().find(|claim| claim.endpoints == endpoints) else {
            return Ok(resolve(site, name, new).await?);
        };
        if earlier.names.contains(name) {
            if planted!("restart_follows_the_name") && resolve(site, name, new.clone()).await?.volume != earlier.volume
            {
                return Ok(resolve(site, name, new).await?);
            }
            warn_if_renamed(site, name, &earlier).await;
            return Ok(earlier);
        }
        let new = resolve(site, name, new).await?;
        let Claim { volume, host, .. } = &earlier;
        anyhow::ensure!(
            new.chain_of() == earlier.chain_of(),
            "the guest of {path} still has volume {volume}; stop it, or run `cairn volume detach {volume} --host \
             {host}` if it is gone"
        );
        Ok(Claim { names: new.names, ..earlier })
    }

    /// The claims that earlier servers of this host have left for guests that may still be there.
    async fn earlier_claims(&self, site: &Site, server: Server) -> Result<Vec<Claim>> {
        let claims = claims::of_this_host(&site.local, &self.host.id).await?.into_iter();
        let own = claims.filter(|claim| claim.server == server);
        Ok(own.map(|claim| Claim { read_only: self.read_only, ..claim }).collect())
    }

    /// A claim without guests, and so far without a volume.
    fn new_claim(&self, server: Server, name: &str, endpoints: &BTreeSet<String>) -> Claim {
        Claim {
            id: cairn_records::new_id(),
            server,
            host: self.host.name.clone(),
            host_id: self.host.id.clone(),
            boot: claims::boot_id(),
            names: [name.to_owned()].into(),
            endpoints: endpoints.clone(),
            read_only: self.read_only,
            ..Claim::default()
        }
    }
}

/// Gives a claim the volume that has this name now.
async fn resolve(site: &Site, name: &str, claim: Claim) -> Result<Claim> {
    Ok(match site.cluster.resolve(name).await? {
        Target::Volume(info) => Claim { volume: info.volume.0, snapshot: None, ..claim },
        Target::Snapshot(snapshot) => Claim { volume: snapshot.volume.0, snapshot: Some(snapshot.layer.0), ..claim },
    })
}

async fn names_another(site: &Site, name: &str, claim: &Claim) -> bool {
    site.cluster.resolve(name).await.is_ok_and(|target| target.chain_of() != claim.chain_of())
}

async fn warn_if_renamed(site: &Site, name: &str, claim: &Claim) {
    if names_another(site, name, claim).await {
        let volume = claim.volume;
        tracing::warn!("{name} names another volume now; volume {volume} is served until its guest is gone");
    }
}

/// The bytes of a logical sector. A volume that was deleted under its guest has the default.
pub(crate) async fn sector_size(site: &Site, volume: u64) -> Result<u32> {
    let size = match sectors::of(&site.cluster, VolumeId(volume)).await {
        Err(error) if error.is_not_found() => None,
        read => read?,
    };
    Ok(sectors::logical_size(size.unwrap_or(sectors::DEFAULT)))
}

/// Returns false after a failure, which does not keep the volumes from being served.
async fn record_served(store: &Store, chains: &[ChainOf]) -> bool {
    let recorded = cairn_admin::clients::record_served(store, chains).await;
    recorded.inspect_err(|error| tracing::warn!("the exports of its volumes may not list this server: {error}")).is_ok()
}
