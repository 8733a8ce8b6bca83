//! The background work of quotas: counts what a directory held before it got one, and deletes the shares of removed
//! quotas.
//!
//! The tree may change during a count. Each directory that is not finished has a cursor. Names up to it are kept
//! current by [`super::ledger`], and those behind it are left to the count (Q2).

use super::QuotaId;
use super::ledger::{self, Charge};
use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::versioned::decode_row;
use crate::tx::Tx;
use cairn_types::InodeId;

/// Names that are counted by the command that sets a quota.
const INLINE_NAMES_MAX: usize = 256;

/// The quota that is being counted, and the key of the last counted entry of one directory.
type Cursor = (QuotaId, Vec<u8>);

fn cursor_key(id: QuotaId, directory: InodeId) -> [u8; 17] {
    keys::two(keys::QUOTA_COUNT, id.generation, directory.0)
}

/// Holds the inode at which the sweep continues.
fn sweep_key() -> [u8; 9] {
    keys::one(keys::CHARGE, 0)
}

fn first_cursor(tx: &Tx, prefix: &[u8]) -> Option<(InodeId, Cursor)> {
    let (key, value) = tx.kv().scan_prefix(prefix, 1).pop()?;
    Some((InodeId(keys::number(&key, 9)), decode_row(&value)))
}

pub(super) fn is_counting(tx: &Tx, id: QuotaId) -> bool {
    first_cursor(tx, &keys::one(keys::QUOTA_COUNT, id.generation)).is_some()
}

/// True when the count is past the entry with this key, in a directory that it has reached.
pub(super) fn has_passed(tx: &Tx, id: QuotaId, entry: &[u8]) -> bool {
    let cursor: Option<Cursor> = tx.row(&cursor_key(id, InodeId(keys::number(entry, 1))));
    cursor.is_none_or(|(_, last)| entry <= &last[..])
}

/// Queues a directory for the count.
pub(super) fn queue(tx: &mut Tx, id: QuotaId, directory: InodeId) {
    tx.put_row(&cursor_key(id, directory), &(id, keys::one(keys::DENTRY, directory.0).to_vec()));
}

/// Starts the count of a new quota. That of a small tree ends at once.
pub(super) fn begin(tx: &mut Tx, id: QuotaId) {
    queue(tx, id, id.directory);
    count(tx, &keys::one(keys::QUOTA_COUNT, id.generation), INLINE_NAMES_MAX);
}

pub(super) fn begin_sweep(tx: &mut Tx) {
    tx.put_row(&sweep_key(), &1u64);
}

pub(crate) fn has_work(tx: &Tx) -> bool {
    first_cursor(tx, &[keys::QUOTA_COUNT]).is_some() || tx.kv().contains(&sweep_key())
}

/// Counts at most `limit` names, and sweeps as many charges.
pub(crate) fn run(tx: &mut Tx, limit: usize) {
    ledger::settle(tx);
    count(tx, &[keys::QUOTA_COUNT], limit);
    sweep(tx, limit);
}

fn count(tx: &mut Tx, prefix: &[u8], mut left: usize) {
    while left > 0
        && let Some((directory, (id, last))) = first_cursor(tx, prefix)
    {
        let from = [&last[..], &[0]].concat();
        let to = keys::after(&keys::one(keys::DENTRY, directory.0));
        let mut page = if tx.quotas.is_live(id) { tx.kv().scan(&from, &to, left) } else { Vec::new() };
        page.iter().for_each(|(_, entry)| ledger::add_name(tx, &[id], decode_record(entry)));
        let found = page.len();
        match page.pop().filter(|_| found == left) {
            Some((last, _)) => tx.put_row(&cursor_key(id, directory), &(id, last)),
            None => tx.delete(&cursor_key(id, directory)),
        }
        left -= found.max(1);
    }
}

fn sweep(tx: &mut Tx, limit: usize) {
    let Some(from) = tx.row::<u64>(&sweep_key()) else { return };
    let page = tx.kv().scan(&keys::one(keys::CHARGE, from), &[keys::CHARGE + 1], limit);
    for (key, value) in &page {
        let inode = InodeId(keys::number(key, 1));
        let live = ledger::charge(tx, inode);
        if live != decode_row::<Charge>(value) {
            ledger::put_charge(tx, inode, &live);
        }
    }
    match page.last().filter(|_| page.len() == limit) {
        Some((key, _)) => tx.put_row(&sweep_key(), &(keys::number(key, 1) + 1)),
        None => tx.delete(&sweep_key()),
    }
}
