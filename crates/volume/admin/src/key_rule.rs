//! Reads what [the rule for the key of new data](cairn_wire::mds::key_rule) needs, and applies it to volumes and
//! directories.

use crate::{Error, Local, Result, directories, plans, projects, trash};
use cairn_export::Cluster;
use cairn_export::keys::root_key;
use cairn_macros::boxed;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::ask;
use cairn_wire::mds::encryption::{KEY_TAG, KeyId};
pub use cairn_wire::mds::key_rule::{Owner, check};
use cairn_wire::mds::projects::Project;

#[boxed]
pub async fn owner(cluster: &Cluster, project: &str) -> Result<Owner> {
    let Project { name, keys, .. } = projects::find(cluster, project).await?.0;
    Ok(Owner { has_plan: !plans::terms(cluster, &name).await?.own_settings, name, keys })
}

/// A project with a plan that lists this key. The key of the root directory is everybody's.
#[boxed]
pub async fn customer_of(cluster: &Cluster, key: KeyId) -> Result<Option<String>> {
    let mut listing = cluster.ask(ask::projects::List).await?;
    listing.retain(|(project, _)| project.keys.contains(&key));
    if listing.is_empty() || root_key(cluster).await? == Some(key) {
        return Ok(None);
    }
    for (Project { name, .. }, _) in listing {
        if !plans::terms(cluster, &name).await?.own_settings {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Refuses new data with this key in a project, or outside all.
#[boxed]
pub(crate) async fn admit(cluster: &Cluster, project: Option<&str>, key: Option<KeyId>) -> Result<()> {
    let owner = match project {
        Some(name) => Some(owner(cluster, name).await?),
        None => None,
    };
    let customer = match key.filter(|key| owner.as_ref().is_none_or(|owner| !owner.keys.contains(key))) {
        Some(key) => customer_of(cluster, key).await?,
        None => None,
    };
    check(owner.as_ref(), key, customer.as_deref()).map_err(Error::Refused)
}

/// The key that a restored copy needs in a project, if it cannot keep the one that its data had.
#[boxed]
pub async fn replacement(cluster: &Cluster, project: &str, former: Option<KeyId>) -> Result<Option<KeyId>> {
    let owner = owner(cluster, project).await?;
    match owner.default_key() {
        Some(key) if check(Some(&owner), former, None).is_err() => Ok(Some(key)),
        _ => admit(cluster, Some(project), former).await.map(|()| None),
    }
}

/// The key of a volume.
pub(crate) async fn key_of(cluster: &Cluster, volume: VolumeId) -> Result<Option<KeyId>> {
    Ok(cluster.details(&[volume]).await?.remove(0).tags.get(KEY_TAG).and_then(|id| KeyId::parse(id)))
}

/// Refuses this key for the new files of a directory.
#[boxed]
pub(crate) async fn admit_directory(local: &Local, directory: InodeId, key: Option<KeyId>) -> Result<()> {
    // The metadata servers hold a client host to its projects.
    if local.client.trust().is_limited() {
        return Ok(());
    }
    let all = local.cluster.ask(ask::projects::List).await?;
    let mut ancestors = vec![directory];
    while let Some(&last) = ancestors.last().filter(|last| !all.is_empty() && **last != InodeId::ROOT) {
        ancestors.push(local.client.ask(ask::Parent { inode: last }).await?.inode);
    }
    for (Project { name, directory, .. }, _) in &all {
        let Some(path) = directory else { continue };
        if ancestors.contains(&directories::walk(local, &directories::names_of(path)?, false).await?.inode) {
            return admit(&local.cluster, Some(name), key).await;
        }
    }
    admit(&local.cluster, None, key).await
}

/// Refuses keys for a project whose volumes or files have others, because all that is written to those would too.
#[boxed]
pub(crate) async fn check_holdings(
    local: &Local,
    owner: &Owner,
    volumes: &[VolumeId],
    directory: Option<&str>,
) -> Result<()> {
    if owner.default_key().is_none() {
        return Ok(());
    }
    let refuse = |what: String, remedy: &str| {
        Error::Refused(format!("{what} has none of these keys; {remedy}, or give the project its own settings"))
    };
    for (volume, details) in volumes.iter().zip(local.cluster.details(volumes).await?) {
        if check(Some(owner), details.tags.get(KEY_TAG).and_then(|id| KeyId::parse(id)), None).is_err() {
            let info = local.cluster.volume(&volume.0.to_string()).await?;
            let remedy = if trash::contains(&info) {
                "purge it from the trash"
            } else {
                "replace it by a clone or a copy with `--encrypt KEY`"
            };
            return Err(refuse(format!("volume {}", info.name), remedy));
        }
    }
    let Some(path) = directory else { return Ok(()) };
    let inode = match directories::walk(local, &directories::names_of(path)?, false).await {
        Err(error) if error.is_not_found() => return Ok(()),
        found => found?.inode,
    };
    let pairs = local.client.ask(ask::AttributesGet { inode }).await?;
    let key = pairs.iter().find(|(name, _)| name == "encryption").and_then(|(_, id)| KeyId::parse(id));
    let entries = local.client.ask(ask::ReadDir { inode, cookie: 0, limit: 3, attributes: false }).await?.items;
    if check(Some(owner), key, None).is_err() && entries.iter().any(|entry| !matches!(&entry.name[..], b"." | b"..")) {
        return Err(refuse(format!("directory {path}"), "copy its files to a directory that has one"));
    }
    Ok(())
}
