//! The attributes of files and directories: replication, placement, encoding, compression and encryption.

use crate::directories::has_errno;
use crate::files::all_entries;
use crate::placement::unmet;
use crate::protection::Protection;
use crate::{Local, Result, directory_snapshots, keys, quotas, volumes};
use cairn_macros::boxed;
use cairn_types::InodeId;
use cairn_wire::mds::ask;
use cairn_wire::mds::compression::COMPRESSION;
use cairn_wire::mds::{InodeKind, MdsRequest};
use serde::Serialize;
use std::io::ErrorKind;
use utoipa::ToSchema;

/// What [`set`] has done, also when it has failed.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct AttributeChange {
    /// Number of files and directories that were changed.
    pub changed: u64,
    /// Says so if the redundancy is lower now, or the replicas cannot be placed.
    pub warnings: Vec<String>,
    /// What the change does not reach.
    pub notes: Vec<String>,
    /// The file or directory whose change was refused.
    #[serde(skip)]
    pub refused: Option<InodeId>,
}

impl AttributeChange {
    /// Describes how much was changed before the refusal, if there was one.
    pub fn extent(&self) -> Option<String> {
        self.refused.map(|inode| match self.changed {
            0 => "nothing was changed".to_owned(),
            changed => format!("{changed} files and directories were changed, then {inode} was refused"),
        })
    }
}

/// The attributes of a file or directory, and the innermost quota that applies to it.
#[boxed]
pub async fn get(local: &Local, inode: InodeId) -> Result<Vec<(String, String)>> {
    let mut pairs = local.client.ask(ask::AttributesGet { inode }).await?;
    for (_, value) in pairs.iter_mut().filter(|(key, _)| key == "encryption") {
        if let Ok(key) = keys::find(local, value).await {
            *value = key.name;
        }
    }
    if let Some((directory, quota)) = quotas::covering(local, inode).await?.into_iter().next() {
        pairs.extend((directory != inode).then(|| ("quota-directory".to_owned(), quota.path.clone())));
        pairs.extend(quota.pairs());
    }
    Ok(pairs)
}

/// Sets attributes of `top`, and with `recursive` of everything below it. Messages call it `name`. The value of
/// `encryption` is the name of a key, or `none`.
#[boxed]
pub async fn set(
    local: &Local,
    top: InodeId,
    name: &str,
    pairs: Vec<(String, String)>,
    recursive: bool,
    change: &mut AttributeChange,
) -> Result<()> {
    if let Some((_, name)) = pairs.iter().rfind(|(key, _)| key == "encryption")
        && local.client.ask(ask::GetAttr { inode: top }).await?.kind == cairn_wire::mds::InodeKind::Directory
    {
        let key = if name == "none" { None } else { Some(keys::id_of(local, name).await?) };
        crate::key_rule::admit_directory(local, top, key).await?;
    }
    set_on_copy(local, top, name, pairs, recursive, change).await
}

/// As [`set`], for a restored copy. Its data keeps the key of its owner, wherever the copy is.
#[boxed]
pub async fn set_on_copy(
    local: &Local,
    top: InodeId,
    name: &str,
    mut pairs: Vec<(String, String)>,
    recursive: bool,
    change: &mut AttributeChange,
) -> Result<()> {
    let mut key_ids = Vec::new();
    for (_, value) in pairs.iter_mut().filter(|(key, value)| key == "encryption" && value != "none") {
        let id = keys::id_of(local, value).await?;
        *value = id.to_string();
        key_ids.push(id);
    }
    let client = &local.client;
    let mut queue = vec![top];
    let mut may_lower = pairs.iter().any(|(key, _)| ["replicas", "encoding", "failure-domain"].contains(&key.as_str()));
    while let Some(inode) = queue.pop() {
        let before = if may_lower { Protection::of_inode(client, inode).await.ok() } else { None };
        let mut own = pairs.clone();
        // Compression passes over the encrypted parts of a tree.
        if inode != top && own.iter().any(|(key, _)| key == COMPRESSION) && is_encrypted(local, inode).await {
            own.retain(|(key, _)| key != COMPRESSION);
        }
        match client.call(MdsRequest::AttributesSet { inode, pairs: own }).await {
            Ok(_) => change.changed += 1,
            // It was removed meanwhile.
            Err(error) if inode != top && has_errno(&error, ErrorKind::NotFound) => continue,
            Err(error) => {
                change.refused = Some(inode);
                return Err(error.into());
            }
        }
        if inode == top {
            for id in &key_ids {
                keys::confirm_use(local, *id).await?;
            }
            change.warnings.extend(unmet(client, inode).await);
            change.notes = notes_on_unaffected(local, inode, &pairs, recursive).await?;
        }
        if let Some(before) = before
            && let Ok(after) = Protection::of_inode(client, inode).await
        {
            let warnings = after.warnings(before, &format!("{}{name}", if inode == top { "" } else { "data below " }));
            may_lower = warnings.is_empty();
            change.warnings.extend(warnings);
        }
        if recursive {
            let entries = all_entries(local, inode, false).await?.into_iter();
            let stored = entries.filter(|entry| matches!(entry.kind, InodeKind::File | InodeKind::Directory));
            queue.extend(stored.map(|entry| entry.inode));
        }
    }
    if recursive {
        change.notes.extend(directory_snapshots::set_redundancy(local, top, &pairs).await?);
    }
    Ok(())
}

async fn is_encrypted(local: &Local, inode: InodeId) -> bool {
    let pairs = local.client.ask(ask::AttributesGet { inode }).await;
    pairs.is_ok_and(|pairs| pairs.iter().any(|(key, _)| key == "encryption"))
}

/// Notes for the user about data that a change of a directory's attributes does not affect.
async fn notes_on_unaffected(
    local: &Local,
    inode: InodeId,
    pairs: &[(String, String)],
    recursive: bool,
) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    if !recursive
        && let Ok(page) = local.client.ask(ask::ReadDir { inode, cookie: 0, limit: 3, attributes: false }).await
        && page.items.iter().any(|entry| !matches!(&entry.name[..], b"." | b".."))
    {
        notes.push("what the directory holds already keeps its attributes; -R changes that too".to_owned());
    }
    if inode != InodeId::ROOT {
        return Ok(notes);
    }
    let count =
        volumes::list(&local.cluster).await?.0.iter().filter(|volume| !volumes::is_internal(&volume.name)).count();
    if count > 0 {
        notes.push(format!("new block volumes get this too, but {count} existing volume(s) stay as they are"));
    }
    for (key, _) in pairs.iter().filter(|(key, _)| key == "encoding" || key == COMPRESSION) {
        notes.push(format!(
            "these do not get the {key} of the root directory: clones, replicas, volumes that are received or moved \
             here, volumes of Kubernetes, and the S3 store"
        ));
    }
    if pairs.iter().any(|(key, value)| key == "encryption" && value != "none") {
        notes.push("plain streams, replicas and moves are refused".to_owned());
        if crate::inheritance::has_plain_store(local).await? {
            notes.push("the S3 store exists, and stays plain; see `cairn explain unsafe-setting`".to_owned());
        }
    }
    Ok(notes)
}
