//! Refuses calls that would exceed a quota or move a directory across its border.
//!
//! Removals are never refused. Neither are reports of writes and deferred creates, which programs have already been
//! told succeeded: their clients are told to stop instead.

use super::{QuotaId, counting, enclosing, ledger, quota};
use crate::namespace::tree;
use crate::state::{errno, posix};
use crate::storage::record::Dentry;
use crate::tx::Tx;
use cairn_types::{ClientId, InodeId};
use cairn_wire::mds::file_layers::FileLayerRequest;
use cairn_wire::mds::layers::LayerRequest;
use cairn_wire::mds::{InodeKind, MdsError, MdsRequest, RenameMode};

pub(crate) fn admit(tx: &Tx, request: &MdsRequest) -> Result<(), MdsError> {
    use MdsRequest::*;
    if tx.quotas.is_empty() {
        return Ok(());
    }
    // A name that is taken gets its own error.
    let is_free = |parent: &InodeId, name: &[u8]| tree::entry(tx, *parent, name).is_none();
    match request {
        Create { parent, name, .. } | CreateWith { parent, name, .. } | Symlink { parent, name, .. }
            if is_free(parent, name) =>
        {
            create(tx, *parent, 0)
        }
        CreateUnnamed(file) => create(tx, file.parent, 0),
        Layer(LayerRequest::File(FileLayerRequest::Clone { source, parent, name, .. })) if is_free(parent, name) => {
            create(tx, *parent, cost_of(tx, *source))
        }
        Link { inode, parent, name } if is_free(parent, name) => enter(tx, *inode, counting(tx, *parent), None),
        Rename { parent, name, new_parent, new_name, mode } if parent != new_parent => {
            let (Some(source), target) = (tree::entry(tx, *parent, name), tree::entry(tx, *new_parent, new_name))
            else {
                return Ok(());
            };
            let from = enclosing(tx, *parent);
            let to = enclosing(tx, *new_parent);
            match (mode, target) {
                (RenameMode::NoReplace, Some(_)) | (RenameMode::Exchange, None) => Ok(()),
                (RenameMode::Exchange, Some(other)) => {
                    cross(tx, source, &from, &to, target).and(cross(tx, other, &to, &from, Some(source)))
                }
                _ => cross(tx, source, &from, &to, target),
            }
        }
        _ => Ok(()),
    }
}

fn cost_of(tx: &Tx, inode: InodeId) -> u64 {
    tx.inode(inode).as_ref().map_or(0, ledger::cost)
}

fn create(tx: &Tx, directory: InodeId, bytes: u64) -> Result<(), MdsError> {
    let mut quotas = counting(tx, directory).into_iter().map(|id| quota(tx, id));
    let is_refused = quotas.any(|quota| quota.is_used_up() || quota.bytes_left().is_some_and(|left| left < bytes));
    if is_refused { Err(posix(errno::EDQUOT)) } else { Ok(()) }
}

/// On `EXDEV`, mv(1) copies the directory.
fn cross(tx: &Tx, moved: Dentry, from: &[QuotaId], to: &[QuotaId], replaced: Option<Dentry>) -> Result<(), MdsError> {
    if moved.kind == InodeKind::Directory && from != to {
        return Err(posix(errno::EXDEV));
    }
    let entered = to.iter().copied().filter(|id| !from.contains(id)).collect();
    enter(tx, moved.inode, entered, replaced.map(|entry| entry.inode))
}

/// Checks that an existing inode fits into those of `quotas` that it is not in, in the place of `replaced`.
fn enter(tx: &Tx, inode: InodeId, quotas: Vec<QuotaId>, replaced: Option<InodeId>) -> Result<(), MdsError> {
    let own = ledger::charge(tx, inode);
    let bytes = cost_of(tx, inode);
    let leaving = replaced.map(|inode| ledger::charge(tx, inode)).unwrap_or_default();
    let fits = |id: &QuotaId| {
        let quota = quota(tx, *id);
        let frees = leaving.shares.get(id) == Some(&1);
        let added = bytes.saturating_sub(if frees { leaving.bytes } else { 0 });
        (frees || quota.files_left() != Some(0)) && quota.bytes_left().is_none_or(|left| added <= left)
    };
    let is_admitted = quotas.iter().all(|id| own.shares.contains_key(id) || fits(id));
    if is_admitted { Ok(()) } else { Err(posix(errno::EDQUOT)) }
}

/// False for a directory in which a create would be refused, so that no client may answer one before it commits.
pub(crate) fn allows_deferral(tx: &Tx, inode: InodeId) -> bool {
    tx.quotas.is_empty() || tree::directory(tx, inode).is_err() || create(tx, inode, 0).is_ok()
}

/// A batch of `client` is about to create an inode in `directory`.
pub(crate) fn note_deferred_create(tx: &mut Tx, client: ClientId, directory: InodeId) {
    ledger::settle(tx);
    if !allows_deferral(tx, directory) {
        tx.quotas.overruns.insert(client);
    }
}
