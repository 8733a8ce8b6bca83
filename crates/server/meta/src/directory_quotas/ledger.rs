//! Keeps the usage of quotas current.
//!
//! Every write of a directory entry or an inode is noted, and accounted for when its call has ended. So no operation
//! can forget a quota, and the order of the writes within one does not matter.

use super::{QuotaId, count, counting, key, quota, remove};
use crate::directory_snapshots;
use crate::namespace::{inodes, tree};
use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::record::{Dentry, Inode};
use crate::tx::Tx;
use cairn_types::{BLOCK_SIZE_U64, InodeId};
use cairn_wire::mds::InodeKind;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What an inode is charged, and to which quotas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Charge {
    pub bytes: u64,
    /// How many names it has in each quota. A file without any name stays where it had its last, until it is freed.
    pub shares: BTreeMap<QuotaId, u32>,
}

/// The writes that are not accounted for.
#[derive(Debug, Default)]
pub(super) struct Journal {
    /// The key of an entry, what it led to, and what it leads to now.
    entries: Vec<(Vec<u8>, Option<Dentry>, Option<Dentry>)>,
    inodes: BTreeSet<InodeId>,
}

/// The bytes that an inode costs. Holes are free.
pub(crate) fn cost(inode: &Inode) -> u64 {
    if inode.kind == InodeKind::File { inode.allocated.min(inode.size.next_multiple_of(BLOCK_SIZE_U64)) } else { 0 }
}

/// The charge of an inode, without the shares of quotas that were removed.
pub(super) fn charge(tx: &Tx, inode: InodeId) -> Charge {
    let mut charge: Charge = tx.row(&keys::one(keys::CHARGE, inode.0)).unwrap_or_default();
    charge.shares.retain(|id, _| tx.quotas.is_live(*id));
    charge
}

/// The record of an inode that has not been freed, and is not kept for snapshots alone.
pub(super) fn living(tx: &Tx, id: InodeId) -> Option<Inode> {
    let is_only_borrowed =
        |inode: &Inode| inode.nlink == 0 && inode.handles == 0 && directory_snapshots::has_borrowers(tx, id);
    tx.inode(id).ok().filter(|inode| {
        inode.kind != InodeKind::Volume && !inodes::is_garbage(tx, id, inode) && !is_only_borrowed(inode)
    })
}

pub(super) fn put_charge(tx: &mut Tx, inode: InodeId, charge: &Charge) {
    let key = keys::one(keys::CHARGE, inode.0);
    if charge.shares.is_empty() { tx.delete(&key) } else { tx.put_row(&key, charge) }
}

/// Changes the charge of an inode, and the usage of its quotas with it (Q1).
fn change(tx: &mut Tx, inode: InodeId, edit: impl FnOnce(&Tx, &mut Charge)) {
    let old = charge(tx, inode);
    let mut new = old.clone();
    edit(tx, &mut new);
    if new == old {
        return;
    }
    put_charge(tx, inode, &new);
    for id in old.shares.keys().chain(new.shares.keys()).collect::<BTreeSet<_>>() {
        match [&old, &new].map(|charge| charge.shares.get(id).is_some_and(|names| *names > 0)) {
            [false, true] => directory_snapshots::entered(tx, id.directory, inode),
            [true, false] => directory_snapshots::left(tx, id.directory, inode),
            _ => {}
        }
        let part = |charge: &Charge| if charge.shares.contains_key(id) { (charge.bytes, 1) } else { (0, 0) };
        let before = part(&old);
        let after = part(&new);
        if before != after {
            let mut row = quota(tx, *id);
            // Clients report any number they like, so a sum may wrap. It is right again when that file goes.
            row.used.bytes = row.used.bytes.wrapping_sub(before.0).wrapping_add(after.0);
            row.used.files = row.used.files + after.1 - before.1;
            tx.put_row(&key(id.directory), &row);
        }
    }
}

/// Counts one name of an inode in these quotas.
pub(super) fn add_name(tx: &mut Tx, quotas: &[QuotaId], entry: Dentry) {
    let inode = living(tx, entry.inode);
    let mut joined = Vec::new();
    change(tx, entry.inode, |_, charge| {
        charge.bytes = inode.as_ref().map_or(0, cost);
        for id in quotas {
            let names = charge.shares.entry(*id).or_default();
            if entry.kind != InodeKind::Directory {
                *names += 1;
            } else if std::mem::replace(names, 1) == 0 {
                joined.push(*id);
            }
        }
    });
    if inode.is_some_and(|inode| inode.size > 0) {
        for id in joined {
            count::queue(tx, id, entry.inode);
        }
    }
}

/// A directory keeps its shares until it is freed (Q3).
fn remove_name(tx: &mut Tx, quotas: &[QuotaId], entry: Dentry) {
    if entry.kind != InodeKind::Directory {
        change(tx, entry.inode, |_, charge| {
            let counted = charge.shares.iter_mut().filter(|(id, _)| quotas.contains(id));
            counted.for_each(|(_, names)| *names = names.saturating_sub(1));
        });
    }
}

/// Charges a file that is created without a name to the quotas of its directory.
pub(crate) fn add_unnamed(tx: &mut Tx, directory: InodeId, file: InodeId) {
    if !tx.quotas.is_empty() {
        let quotas = counting(tx, directory);
        change(tx, file, |_, charge| charge.shares.extend(quotas.into_iter().map(|id| (id, 0))));
    }
}

/// A truncation may come without a new count of blocks. The old one would be charged again when the file is extended.
pub(crate) fn clamp_allocated(tx: &Tx, file: InodeId, inode: &mut Inode) {
    if !tx.quotas.is_empty() && !charge(tx, file).shares.is_empty() {
        inode.allocated = cost(inode);
    }
}

/// Notes a row that is about to be written or deleted.
pub(crate) fn note_row(tx: &mut Tx, key: &[u8], value: Option<&[u8]>) {
    match key[0] {
        _ if tx.quotas.is_empty() => {}
        keys::INODE => drop(tx.quotas.journal.inodes.insert(InodeId(keys::number(key, 1)))),
        keys::DENTRY => {
            let old = tx.record(key);
            tx.quotas.journal.entries.push((key.to_vec(), old, value.map(decode_record)));
        }
        _ => {}
    }
}

/// Accounts for all that was noted.
pub(crate) fn settle(tx: &mut Tx) {
    let Journal { entries, mut inodes } = std::mem::take(&mut tx.quotas.journal);
    for (key, old, new) in entries {
        let mut quotas = counting(tx, InodeId(keys::number(&key, 1)));
        quotas.retain(|id| count::has_passed(tx, *id, &key));
        if !quotas.is_empty() {
            if let Some(entry) = old {
                remove_name(tx, &quotas, entry);
            }
            if let Some(entry) = new {
                add_name(tx, &quotas, entry);
            }
            inodes.extend(old.map(|entry| entry.inode));
        }
    }
    for id in inodes {
        change(tx, id, |tx, charge| match (!charge.shares.is_empty()).then(|| living(tx, id)).flatten() {
            Some(inode) => {
                charge.bytes = cost(&inode);
                charge.shares.retain(|_, names| *names > 0 || inode.nlink == 0);
            }
            None => charge.shares.clear(),
        });
        if tx.quotas.of(id).is_some() && tree::named_directory(tx, id).is_err() {
            remove(tx, id);
        }
    }
}
