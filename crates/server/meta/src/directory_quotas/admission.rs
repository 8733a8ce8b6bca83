//! Refuses calls that would exceed a quota or move a directory across its border.
//!
//! Removals are never refused. Neither are reports of writes and deferred creates, which programs have already been
//! told succeeded: their clients are told to stop instead.

use super::{QuotaId, counting, enclosing, ledger, quota};
use crate::state::{Meta, errno, posix};
use crate::storage::kv::Kv;
use crate::storage::record::Dentry;
use cairn_types::{ClientId, InodeId};
use cairn_wire::mds::file_layers::FileLayerRequest;
use cairn_wire::mds::layers::LayerRequest;
use cairn_wire::mds::{InodeKind, MdsError, MdsRequest, RenameMode};

pub(crate) fn admit<K: Kv>(meta: &Meta<K>, request: &MdsRequest) -> Result<(), MdsError> {
    use MdsRequest::*;
    if meta.quotas.is_empty() {
        return Ok(());
    }
    // A name that is taken gets its own error.
    let is_free = |parent: &InodeId, name: &[u8]| meta.entry(*parent, name).is_none();
    match request {
        Create { parent, name, .. } | Symlink { parent, name, .. } if is_free(parent, name) => create(meta, *parent, 0),
        CreateUnnamed(file) => create(meta, file.parent, 0),
        Layer(LayerRequest::File(FileLayerRequest::Clone { source, parent, name, .. })) if is_free(parent, name) => {
            create(meta, *parent, cost_of(meta, *source))
        }
        Link { inode, parent, name } if is_free(parent, name) => enter(meta, *inode, counting(meta, *parent), None),
        Rename { parent, name, new_parent, new_name, mode } if parent != new_parent => {
            let (Some(source), target) = (meta.entry(*parent, name), meta.entry(*new_parent, new_name)) else {
                return Ok(());
            };
            let (from, to) = (enclosing(meta, *parent), enclosing(meta, *new_parent));
            match (mode, target) {
                (RenameMode::NoReplace, Some(_)) | (RenameMode::Exchange, None) => Ok(()),
                (RenameMode::Exchange, Some(other)) => {
                    cross(meta, source, (&from, &to), target).and(cross(meta, other, (&to, &from), Some(source)))
                }
                _ => cross(meta, source, (&from, &to), target),
            }
        }
        _ => Ok(()),
    }
}

fn cost_of<K: Kv>(meta: &Meta<K>, inode: InodeId) -> u64 {
    meta.inode(inode).as_ref().map_or(0, ledger::cost)
}

fn create<K: Kv>(meta: &Meta<K>, directory: InodeId, bytes: u64) -> Result<(), MdsError> {
    let mut quotas = counting(meta, directory).into_iter().map(|id| quota(meta, id));
    let is_refused = quotas.any(|quota| quota.is_used_up() || quota.bytes_left().is_some_and(|left| left < bytes));
    if is_refused { Err(posix(errno::EDQUOT)) } else { Ok(()) }
}

/// On `EXDEV`, mv(1) copies the directory.
fn cross<K: Kv>(
    meta: &Meta<K>,
    moved: Dentry,
    (from, to): (&[QuotaId], &[QuotaId]),
    replaced: Option<Dentry>,
) -> Result<(), MdsError> {
    if moved.kind == InodeKind::Directory && from != to {
        return Err(posix(errno::EXDEV));
    }
    let entered = to.iter().copied().filter(|id| !from.contains(id)).collect();
    enter(meta, moved.inode, entered, replaced.map(|entry| entry.inode))
}

/// Checks that an existing inode fits into those of `quotas` that it is not in, in the place of `replaced`.
fn enter<K: Kv>(
    meta: &Meta<K>,
    inode: InodeId,
    quotas: Vec<QuotaId>,
    replaced: Option<InodeId>,
) -> Result<(), MdsError> {
    let (own, bytes) = (ledger::charge(meta, inode), cost_of(meta, inode));
    let leaving = replaced.map(|inode| ledger::charge(meta, inode)).unwrap_or_default();
    let fits = |id: &QuotaId| {
        let (quota, frees) = (quota(meta, *id), leaving.shares.get(id) == Some(&1));
        let added = bytes.saturating_sub(if frees { leaving.bytes } else { 0 });
        (frees || quota.files_left() != Some(0)) && quota.bytes_left().is_none_or(|left| added <= left)
    };
    let is_admitted = quotas.iter().all(|id| own.shares.contains_key(id) || fits(id));
    if is_admitted { Ok(()) } else { Err(posix(errno::EDQUOT)) }
}

/// False for a directory in which a create would be refused, so that no client may answer one before it commits.
pub(crate) fn allows_deferral<K: Kv>(meta: &Meta<K>, inode: InodeId) -> bool {
    meta.quotas.is_empty() || meta.directory(inode).is_err() || create(meta, inode, 0).is_ok()
}

/// A batch of `client` is about to create an inode in `directory`.
pub(crate) fn note_deferred_create<K: Kv>(meta: &mut Meta<K>, client: ClientId, directory: InodeId) {
    ledger::settle(meta);
    if !allows_deferral(meta, directory) {
        meta.quotas.overruns.insert(client);
    }
}
