//! The peers whose HA groups this cluster agrees to run.

use crate::peers::{self, Peer};
use crate::site::Site;
use cairn_admin::Result;
use cairn_admin::locks::Mark;
use cairn_ha::model::Group;
use cairn_ha::recovery::Groups;
use cairn_macros::boxed;
use cairn_service::Batch;
use cairn_wire::mds::Severity;

const PREFIX: &str = "machines/accepted/";

fn key(peer: &Peer) -> String {
    format!("{PREFIX}{}", peer.fingerprint)
}

pub(crate) async fn is_given(site: &Site, peer: &Peer) -> Result<bool> {
    Ok(site.store.get::<Mark>(&key(peer)).await?.is_some())
}

/// The fingerprints of the accepted peers.
pub(super) async fn fingerprints(site: &Site) -> Result<Vec<String>> {
    Ok(site.store.list::<Mark>(PREFIX).await?.iter().map(|it| it.key[PREFIX.len()..].to_owned()).collect())
}

/// Lets a peer define HA groups for the volumes that it protects here.
#[boxed]
pub async fn accept(site: &Site, peer: &str) -> Result<()> {
    let peer = site.peer_named(peer).await?;
    let text = format!("the HA resources of cluster {} are accepted", peer.name);
    site.store.commit(Batch::new().put(key(&peer), &Mark {}).event(Severity::Info, "HAM-1004", text)).await?;
    Ok(())
}

/// Takes that back, and removes the copies that stand by. Those that have taken over stay.
#[boxed]
pub async fn revoke(site: &Site, peer: &str) -> Result<()> {
    let peer = site.peer_named(peer).await?;
    let text = format!("the HA resources of cluster {} are no longer accepted", peer.name);
    site.store.commit(Batch::new().delete(key(&peer)).event(Severity::Info, "HAM-1004", text)).await?;
    remove_copies(&Groups::read(&site.store).await?, &peer, |_, _| true).await
}

/// The names of the accepted peers.
#[boxed]
pub async fn accepted(site: &Site) -> Result<Vec<String>> {
    let given = site.store.list::<Mark>(PREFIX).await?;
    let peers = peers::all(&site.store).await?;
    Ok(peers.into_iter().filter(|peer| given.iter().any(|it| it.key == key(peer))).map(|it| it.name).collect())
}

/// The consent ends with the peer. Its copies stay, because a lost site may be removed before its failover.
pub(super) async fn sweep(site: &Site) -> Result<()> {
    for given in site.store.list::<Mark>(PREFIX).await? {
        if site.store.get::<Peer>(&peers::peer_key(&given.key[PREFIX.len()..])).await?.is_none() {
            site.store.commit(Batch::new().expect(&given.key, given.revision).delete(&given.key)).await?;
        }
    }
    Ok(())
}

pub(super) async fn remove_copies(
    groups: &Groups,
    peer: &Peer,
    is_meant: impl Fn(&String, &Group) -> bool,
) -> Result<()> {
    for (name, group) in groups.all() {
        let is_idle = group.recovery.standby.is_some() && group.is_down();
        if is_idle && group.recovery.source.as_ref() == Some(&peer.fingerprint) && is_meant(name, group) {
            groups
                .put(name, Group::default(), Some(&format!("is no longer copied from cluster {}", peer.name)))
                .await?;
        }
    }
    Ok(())
}
