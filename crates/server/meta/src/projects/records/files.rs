//! The records of mounts and of restores. Formats: `docs/formats/shared-files.md` and `services.md`.
//!
//! NFS servers list all locks, and an agent empties the directory that the record of a restore names. So the content of
//! these records is checked as well as their keys.

use super::super::caller::Caller;
use super::super::reservations;
use super::{EMPTY, Record, stored};
use cairn_stdx::planted;
use cairn_types::{InodeId, hex};
use cairn_wire::envelope;
use cairn_wire::mds::projects::Right;
use cairn_wire::mds::services::{Entry, Write};
use serde::Deserialize;

const GUARD_COUNT: u64 = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Holder,
    Locks,
    LockGuard,
    LockRecall,
    Restore,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Locks {
    locks: Vec<Span>,
    #[serde(default, rename = "cached")]
    _cached: bool,
}

#[derive(Deserialize)]
struct Span {
    #[serde(rename = "flock")]
    _flock: bool,
    exclusive: bool,
    start: u64,
    end: u64,
}

#[derive(Deserialize)]
struct Staging {
    parent: u64,
    name: String,
    inode: Option<u64>,
}

impl Kind {
    /// The inode that a key names.
    fn inode(self, record: &Record<'_>) -> Option<InodeId> {
        let number = match self {
            Self::Holder | Self::Locks => record.rest.split_once('/')?.0,
            Self::LockRecall => record.rest.split_once('/')?.1,
            Self::Restore => record.rest.split_once('-')?.0,
            Self::LockGuard => return None,
        };
        number.parse().ok().map(InodeId)
    }

    pub(super) fn allows(self, caller: &Caller<'_>, record: &Record<'_>, right: Right) -> bool {
        let Some(inode) = self.inode(record) else {
            let is_guard = |number: u64| number < GUARD_COUNT && number.to_string() == record.rest;
            return self == Self::LockGuard && record.rest.parse().is_ok_and(is_guard);
        };
        // A mount clears its records after their file has gone.
        let is_gone = || !caller.tx().inode(inode).is_ok_and(|found| !found.is_hidden());
        let may_hold =
            |entry: Entry| self != Self::Locks || !is_own(caller, &entry) || may_lock(caller, inode, &entry.value);
        if caller.may_file(inode, right) {
            return stored(caller, record.key).is_none_or(may_hold);
        }
        (is_gone() && stored(caller, record.key).is_none_or(|entry| is_own(caller, &entry)))
            || planted!("foreign_file_is_locked")
    }

    /// Narrower than [`Kind::allows`], since guards and the records of deleted files may be those of any project.
    pub(super) fn is_in_feed(self, caller: &Caller<'_>, record: &Record<'_>) -> bool {
        let is_readable = self.inode(record).is_some_and(|inode| caller.may_file(inode, Right::Read));
        is_readable || (self == Self::LockRecall && recalls_own_lock(caller, record))
    }

    /// Checks a write to a record that [`Kind::allows`].
    pub(super) fn allows_write(self, caller: &Caller<'_>, record: &Record<'_>, write: &Write) -> bool {
        let before = stored(caller, record.key);
        if matches!(self, Self::Holder | Self::Locks) && before.as_ref().is_some_and(|entry| !is_own(caller, entry)) {
            return false;
        }
        // The revision of a guard must never repeat.
        let Write::Put { value, ephemeral, .. } = write else { return self != Self::LockGuard };
        let Some(inode) = self.inode(record) else { return value == EMPTY && !ephemeral };
        // Otherwise the number may yet be given to a foreign file.
        let exists = before.is_some() || caller.tx().inode(inode).is_ok() || reservations::has(caller, inode);
        // Other names would pass for the clients of NFS servers.
        let is_of_mount = record.rest.split_once('/').is_some_and(|(_, mount)| hex::decode_array::<8>(mount).is_some());
        match self {
            Self::Holder => exists && *ephemeral && is_of_mount,
            Self::Locks => exists && *ephemeral && is_of_mount && may_lock(caller, inode, value),
            Self::Restore if !ephemeral => exists && is_own_staging(caller, inode, value),
            Self::Restore => exists && record.rest.ends_with("/running") && value == EMPTY,
            Self::LockRecall | Self::LockGuard => *ephemeral && value == EMPTY,
        }
    }
}

fn is_own(caller: &Caller<'_>, entry: &Entry) -> bool {
    entry.owner.is_some_and(|owner| caller.owns(owner))
}

/// A mount must hear this even after the file has gone, or the waiter would wait in vain.
fn recalls_own_lock(caller: &Caller<'_>, recall: &Record<'_>) -> bool {
    let Some((mount, inode)) = recall.rest.split_once('/') else { return false };
    stored(caller, &format!("files/locks/{inode}/{mount}")).is_some_and(|locks| is_own(caller, &locks))
}

/// A host that may only read a file takes only shared locks on it.
fn may_lock(caller: &Caller<'_>, inode: InodeId, value: &[u8]) -> bool {
    let is_reader = caller.may_file(inode, Right::Read) && !caller.may_file(inode, Right::Use);
    let fits = |span: &Span| span.start <= span.end && !(is_reader && span.exclusive);
    envelope::decode(value, 1).is_ok_and(|record: Locks| record.locks.iter().all(fits))
}

fn is_own_staging(caller: &Caller<'_>, parent: InodeId, value: &[u8]) -> bool {
    let Ok::<Staging, _>(staging) = envelope::decode(value, 1) else { return false };
    let is_below = |inode: u64| {
        crate::namespace::tree::directory(caller.tx(), InodeId(inode)).is_ok_and(|found| found.parent == parent)
    };
    staging.parent == parent.0
        && crate::namespace::tree::check_name(staging.name.as_bytes()).is_ok()
        && staging.inode.is_none_or(is_below)
}
