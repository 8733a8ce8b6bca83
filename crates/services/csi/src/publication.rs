//! Which nodes may use a volume, and the fencing of a node that no longer may. Format: `docs/formats/csi.md`.
//!
//! A node enters its session in the record before it does any I/O, and only while it is not being fenced. So the
//! session that [`unpublish`] finds after it has set `fencing` is the last one that the node can have.

use crate::error::if_found;
use crate::{Error, Result, mount_fence, names};
use cairn_client::LocalClient;
use cairn_macros::boxed;
pub(crate) use cairn_records::csi::Access;
use cairn_records::csi::{Grant, Publication, key};
use cairn_service::Store;
use cairn_types::ClientId;
use tonic::Code;

fn fits(access: Access, other: Access) -> bool {
    access.shared && other.shared && access.multi_writer == other.multi_writer
}

/// Refuses a volume that is published under another of its handles, unless both publications share it.
pub(crate) async fn check_aliases(store: &Store, volume: &str, handles: &[String], access: Access) -> Result<()> {
    for alias in handles.iter().filter(|handle| *handle != volume) {
        let Some(stored) = store.get::<Publication>(&key(alias)).await? else { continue };
        if let Some((node, _)) = stored.value.nodes.iter().find(|(_, grant)| !fits(access, grant.access)) {
            return Err(Error::refused(format!(
                "volume {volume} is published to node {node} under the handle {alias}"
            )));
        }
    }
    Ok(())
}

/// Lets a node use a volume.
pub(crate) async fn publish(store: &Store, volume: &str, node: &str, access: Access) -> Result<()> {
    let change = |old: Option<Publication>| -> Result<Option<Publication>> {
        let mut record = old.unwrap_or_default();
        if let Some((other, _)) =
            record.nodes.iter().find(|(other, grant)| *other != node && !fits(access, grant.access))
        {
            return Err(Error::refused(format!("volume {volume} is published to node {other}")));
        }
        let new = Grant { access, session: None, fencing: false };
        let grant = record.nodes.entry(node.to_owned()).or_insert(new);
        if grant.access != access {
            let text = format!("volume {volume} is published to node {node} with another access mode");
            return Err(Error::new(Code::AlreadyExists, text));
        }
        grant.fencing = false;
        Ok(Some(record))
    };
    store.update(&key(volume), change).await.map(drop)
}

/// Takes a volume from a node, or from all nodes. When it returns, the chunk servers refuse the node.
pub(crate) async fn unpublish(client: &LocalClient, store: &Store, volume: &str, node: Option<&str>) -> Result<()> {
    let is_meant = |name: &str| node.is_none_or(|node| node == name);
    let mark = |mut record: Option<Publication>| -> Result<Option<Publication>> {
        for (name, grant) in record.iter_mut().flat_map(|record| &mut record.nodes) {
            grant.fencing |= is_meant(name);
        }
        Ok(record)
    };
    let Some(marked) = store.update(&key(volume), mark).await? else { return Ok(()) };
    if names::directory(volume).is_some() && marked.nodes.keys().any(|name| is_meant(name)) {
        mount_fence::revoke_mounts(client, store, volume, &marked).await?;
    }
    for (name, grant) in marked.nodes.iter().filter(|(name, _)| is_meant(name)) {
        let Some(session) = grant.session.map(ClientId) else { continue };
        // A session that is not found has ended, but its node may only hang.
        if if_found(cairn_admin::clients::revoke(client, session, || ()).await)?.is_some() {
            tracing::warn!("node {name} still had volume {volume} open, so its session {session} was revoked");
            if grant.access.multi_writer {
                cairn_admin::clients::await_forwarders().await;
            }
        } else if !grant.access.read_only && names::directory(volume).is_none() {
            if_found(raise_epoch(client, volume).await)?;
        }
    }
    let remove = |record: Option<Publication>| -> Result<Option<Publication>> {
        let mut record = record.unwrap_or_default();
        // If another controller has published the volume again meanwhile, that grant stays.
        record
            .nodes
            .retain(|name, grant| !(is_meant(name) && grant.fencing && marked.nodes.get(name) == Some(&*grant)));
        Ok(Some(record).filter(|record| !record.nodes.is_empty()))
    };
    store.update(&key(volume), remove).await.map(drop)
}

async fn raise_epoch(client: &LocalClient, volume: &str) -> cairn_admin::Result<()> {
    let cluster = cairn_export::attach(client);
    cairn_admin::attachments::raise_epoch(&cluster, cluster.volume(volume).await?.volume).await
}

/// Takes a volume from all nodes in place of a Kubernetes that is gone. `volume` is the handle that Kubernetes used.
///
/// # Errors
/// When nothing is published under that handle, or the cluster does not answer.
#[boxed]
pub async fn release(client: &LocalClient, store: &Store, volume: &str) -> Result<()> {
    if any_node(store, volume).await?.is_none() {
        return Err(Error::refused(format!("nothing is published under the volume handle {volume}")));
    }
    unpublish(client, store, volume, None).await
}

/// A node to which the volume is published, if there is one.
pub(crate) async fn any_node(store: &Store, volume: &str) -> Result<Option<String>> {
    Ok(store.get::<Publication>(&key(volume)).await?.and_then(|record| record.value.nodes.into_keys().next()))
}

/// True when a node may write to the volume.
pub(crate) async fn has_writer(store: &Store, volume: &str) -> Result<bool> {
    let record = store.get::<Publication>(&key(volume)).await?;
    Ok(record.is_some_and(|record| record.value.nodes.values().any(|grant| !grant.access.read_only)))
}

/// The grant of a node. With `earlier` sessions, it must be the same grant under which one of them was entered.
fn grant_of<'a>(
    record: &'a mut Option<Publication>,
    volume: &str,
    node: &str,
    earlier: &[ClientId],
) -> Result<&'a mut Grant> {
    let is_same = |grant: &Grant| earlier.is_empty() || earlier.iter().any(|session| Some(session.0) == grant.session);
    let grant = record.as_mut().and_then(|record| record.nodes.get_mut(node));
    let grant = grant.filter(|grant| !grant.fencing && is_same(grant));
    grant.ok_or_else(|| Error::refused(format!("volume {volume} is not published to node {node}")))
}

/// How a node may use a volume. Fails if it may not use the volume at all, or if it has been without it since
/// its `earlier` sessions.
pub(crate) async fn access(store: &Store, volume: &str, node: &str, earlier: &[ClientId]) -> Result<Access> {
    let mut record = store.get::<Publication>(&key(volume)).await?.map(|stored| stored.value);
    Ok(grant_of(&mut record, volume, node, earlier)?.access)
}

/// Records the session in which a node has opened a volume. Fails as [`access`] does.
pub(crate) async fn enter(
    store: &Store,
    volume: &str,
    node: &str,
    read_only: bool,
    session: ClientId,
    earlier: &[ClientId],
) -> Result<()> {
    let change = |mut record: Option<Publication>| -> Result<Option<Publication>> {
        let grant = grant_of(&mut record, volume, node, earlier)?;
        if grant.access.read_only != read_only {
            return Err(Error::new(Code::Aborted, format!("the access mode of volume {volume} has just changed")));
        }
        grant.session = Some(session.0);
        Ok(record)
    };
    store.update(&key(volume), change).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_publication_is_read() {
        let stored = r#"{"nodes":{"worker1":{"read_only":false,"shared":false,"session":17,"fencing":true}}}"#;
        let access = Access { read_only: false, shared: false, multi_writer: false };
        let grant = Grant { access, session: Some(17), fencing: true };
        let mut record = Some(serde_json::from_str::<Publication>(stored).unwrap());
        assert_eq!(record, Some(Publication { nodes: [("worker1".to_owned(), grant)].into() }));
        assert!(grant_of(&mut record, "v", "worker1", &[]).is_err(), "a node that is being fenced has no access");
    }
}
