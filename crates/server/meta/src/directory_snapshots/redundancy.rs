//! Changes the redundancy of what snapshots have saved. It has no name, so a walk of the live tree misses it.

use super::saved::{History, Saved};
use super::{content, reply};
use crate::command::Answer;
use crate::handlers::NamespaceHandler;
use crate::layers::{self, files};
use crate::state::truncated;
use crate::storage::keys;
use crate::storage::record::Policy;
use crate::storage::versioned::decode_row;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::compression::COMPRESSION;
use cairn_wire::mds::directory_snapshots::{DirectorySnapshotReply as Reply, REDUNDANCY_ATTRIBUTES};
use cairn_wire::mds::{InodeKind, MdsError};

/// Rows of one call. Each may queue a sealing job, which reads a thousand others.
const PAGE_ROWS_MAX: usize = 32;

/// Sets the redundancy of one page of saved inodes.
pub(super) fn set(
    namespace: &mut NamespaceHandler<'_>,
    root: InodeId,
    pairs: &[(String, String)],
    after: &[u8],
) -> Answer {
    if let Some((key, _)) = pairs.iter().find(|(key, _)| !REDUNDANCY_ATTRIBUTES.contains(&key.as_str())) {
        return Err(MdsError::Invalid(format!("`{}` cannot be changed in a snapshot", truncated(key))));
    }
    if pairs.iter().any(|(key, _)| key == COMPRESSION) {
        crate::stripes::compression::check_level(namespace.tx)?;
    }
    let prefix = [&keys::one(keys::SAVED, root.0)[..], &[keys::INODE]].concat();
    let page = namespace.tx.kv().scan(&[&prefix[..], after, &[0]].concat(), &keys::after(&prefix), PAGE_ROWS_MAX);
    for (key, value) in &page {
        let Saved::Inode(copy) = decode_row::<Saved>(value) else { continue };
        let original = InodeId(keys::number(History::of_key(key).0.live, 1));
        // An error would say that nothing was changed.
        if let Err(error) = set_saved(namespace, original, copy, pairs) {
            return reply(Reply::RedundancySet { refusal: Some(format!("{original}: {error}")), next: None });
        }
    }
    let next = page.get(PAGE_ROWS_MAX - 1).map(|(key, _)| key[prefix.len()..].to_vec());
    reply(Reply::RedundancySet { refusal: None, next })
}

fn set_saved(
    namespace: &mut NamespaceHandler<'_>,
    original: InodeId,
    copy: InodeId,
    pairs: &[(String, String)],
) -> Result<(), MdsError> {
    set_inode(namespace, copy, pairs)?;
    if !namespace.tx.kv().contains(&content::borrow_key(original, copy)) {
        return Ok(());
    }
    // A file that only borrows has nothing to seal.
    namespace.layers().change_extras(VolumeId::of_inode(copy), |extras| extras.encoding = None);
    // A file with a name has settings of its own.
    if namespace.tx.inode(original)?.nlink == 0 { set_inode(namespace, original, pairs) } else { Ok(()) }
}

/// It keeps the change time, which a snapshot shows.
fn set_inode(namespace: &mut NamespaceHandler<'_>, id: InodeId, pairs: &[(String, String)]) -> Result<(), MdsError> {
    let inode = namespace.tx.inode(id)?;
    if !matches!(inode.kind, InodeKind::File | InodeKind::Directory) {
        return Ok(());
    }
    let ctime = inode.ctime_ns();
    // As in the live tree, compression passes over what is encrypted.
    let is_encrypted = crate::namespace::storage::key_of(namespace.tx, id).is_some();
    let pairs = Vec::from_iter(pairs.iter().filter(|(key, _)| !is_encrypted || key != COMPRESSION).cloned());
    namespace.storage_set(id, inode, &pairs, ctime)?;
    let policy = namespace.tx.inode(id)?.policy;
    let Some(head) = layers::extras(namespace.tx, VolumeId::of_inode(id)).head else { return Ok(()) };
    let chain: Vec<_> = layers::ancestry(namespace.tx, head).collect();
    for (_, layer) in chain {
        let is_owned = files::layer_owner(namespace.tx, layer.volume).is_ok_and(|owner| owner.nlink > 0);
        let old = layers::data_inode(namespace.tx, &namespace.sessions, layer.data).policy;
        // Clones elsewhere may read the layer of a removed file too, so its redundancy is never lowered.
        if !is_owned && policy.replicas >= old.replicas && policy.domain >= old.domain {
            namespace.layers().volumes().set_data_policy(layer.data, Policy { chunk_shift: old.chunk_shift, ..policy });
        }
    }
    Ok(())
}
