//! Deletes snapshots. Ticks pass each saved row on to the previous snapshot, or drop it.

use super::saved::{self, History, Saved};
use super::{content, key, name_key, reading, root_name, snapshot};
use crate::command::Answer;
use crate::directory_quotas;
use crate::handlers::NamespaceHandler;
use crate::layers;
use crate::storage::keys;
use crate::tx::Tx;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::directory_snapshots::{DirectorySnapshot, SnapshotId};
use cairn_wire::mds::{MdsReply, Severity};

/// Freeing a file with layers costs this many rows of the budget. It may queue a sealing job, which reads a thousand
/// others.
const LAYERED_FILE_ROWS: usize = 64;

pub(super) fn delete(tx: &mut Tx, id: SnapshotId) -> Answer {
    let DirectorySnapshot { directory, name, .. } = snapshot(tx, id)?;
    tx.event(Severity::Info, "MDS-6006", format!("snapshot {name} of {} was deleted", root_name(tx, directory)));
    tx.delete(&key(id));
    tx.delete(&name_key(directory, &name));
    tx.delete(&keys::two(keys::ROOT_SNAPSHOT, directory.0, id.0));
    tx.put_row(&keys::one(keys::DELETED_SNAPSHOT, id.0), &directory.0);
    tx.snapshots.deleted.insert(id, directory);
    let others = tx.snapshots.live.entry(directory).or_default();
    others.remove(&id);
    if others.is_empty() {
        tx.snapshots.live.remove(&directory);
        super::touch_root(tx, directory);
        directory_quotas::remove_if_unused(tx, directory);
    }
    Ok(MdsReply::Done)
}

pub(super) fn sweep(namespace: &mut NamespaceHandler<'_>, mut left: usize) {
    while left > 0
        && let Some((&id, &root)) = namespace.tx.snapshots.deleted.first_key_value()
    {
        let prefix = keys::one(keys::SAVED_BY, id.0);
        let limit = left;
        let page = namespace.tx.kv().scan_prefix(&prefix, limit);
        for (key, _) in &page {
            if left == 0 {
                return;
            }
            left = left.saturating_sub(pass_on(namespace, History { root, live: &key[prefix.len()..] }, id));
        }
        if page.len() < limit {
            namespace.tx.delete(&keys::one(keys::DELETED_SNAPSHOT, id.0));
            namespace.tx.snapshots.deleted.remove(&id);
            left = left.saturating_sub(1);
        }
    }
}

/// Hands a saved row to the previous snapshot, or drops it. Returns the cost in rows.
fn pass_on(namespace: &mut NamespaceHandler<'_>, history: History<'_>, id: SnapshotId) -> usize {
    let tx = &mut *namespace.tx;
    let root = history.root;
    let inode = InodeId(keys::number(history.live, 1));
    let is_entry = history.live[0] == keys::DENTRY;
    let saved = history.at(tx, id).expect("the index names rows that exist");
    let previous = tx.snapshots.of(root).rfind(|other| *other < id);
    let heir = previous.filter(|previous| {
        let reads_it = history.since(tx, *previous, 1).pop().is_some_and(|(first, _)| first == id);
        // No snapshot before it has the directory either.
        reads_it && (!is_entry || reading::holder(tx, root, *previous, inode).is_some())
    });
    history.delete(tx, id);
    if let Some(heir) = heir {
        history.put(tx, heir, saved);
    }
    let is_absent = if is_entry { !tx.kv().contains(history.live) } else { !saved::is_member(tx, root, inode) };
    if let Some(previous) = previous.filter(|_| is_absent) {
        history.forget_absence(tx, previous);
    }
    let (Saved::Inode(copy), None) = (saved, heir) else { return 1 };
    let has_layers = [inode, copy].iter().any(|file| layers::extras(tx, VolumeId::of_inode(*file)).head.is_some());
    content::free(namespace, inode, copy);
    if has_layers { LAYERED_FILE_ROWS } else { 1 }
}
