//! Byte-range locks between the clients of one server. A lock is planned, then stored in the cluster, then granted.

use super::Holder;
use super::files::{Files, Kind, SHARE_READ, SHARE_WRITE, StateId};
use crate::records::{ClientKey, Holdings};
use crate::v4::status::{Outcome, Status, require};
use cairn_types::InodeId;
use cairn_vfs::locks::{LOCKS_MAX, Lock, Span, Table};

/// Locks of the server on all files.
const ALL_LOCKS_MAX: usize = 1 << 20;
/// Stands for an owner that has no state yet.
const NEW_OWNER: u64 = 0;

/// Linux sends flock(2) as a lock of the whole file, and mounts keep the two kinds apart. So that is stored as both.
pub(crate) fn stored_spans(span: Span) -> impl Iterator<Item = Span> {
    let is_whole = (span.start, span.end) == (0, u64::MAX);
    std::iter::once(span).chain(is_whole.then_some(Span { flock: true, ..span }))
}

fn lock(owner: u64, span: Span) -> Lock {
    Lock { span, owner, handle: 0, pid: 0 }
}

/// True when `held` excludes all that `span` does.
fn covers(held: &[Span], span: Span) -> bool {
    let mut missing = Table(vec![lock(NEW_OWNER, span)]);
    held.iter()
        .filter(|other| other.exclusive || !span.exclusive)
        .for_each(|other| missing.remove(&lock(NEW_OWNER, *other)));
    missing.0.is_empty()
}

/// Those of `spans` that `held` does not cover. Both are sorted.
pub(super) fn beyond(held: &[Span], spans: &[Span]) -> Vec<Span> {
    spans.iter().filter(|span| held.binary_search(span).is_err() && !covers(held, **span)).copied().collect()
}

/// Who asks for a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Locker<'a> {
    New { open: StateId, owner: &'a [u8] },
    Known(StateId),
}

/// A lock that is in the way. Its owner is named only to its own client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Denial {
    pub span: Span,
    pub owner: Option<Vec<u8>>,
}

/// A request whose ids were checked.
#[derive(Clone, Debug)]
pub(crate) struct Claim {
    holder: Holder,
    inode: InodeId,
    open: u64,
    pub owner: Vec<u8>,
    span: Span,
}

impl Files {
    pub fn claim(&self, holder: Holder, inode: InodeId, locker: Locker<'_>, span: Span) -> Outcome<Claim> {
        let (Locker::New { open: id, .. } | Locker::Known(id)) = locker;
        let state = self.state(holder, inode, id)?;
        let (open, owner) = match (locker, state.kind) {
            (Locker::New { owner, .. }, Kind::Open { .. }) => (id.number, owner.to_vec()),
            (Locker::Known(_), Kind::Locks { open }) => (open, state.owner.clone()),
            _ => return Err(Status::BAD_STATEID),
        };
        let needed = if span.exclusive { SHARE_WRITE } else { SHARE_READ };
        require(self.open_of(inode, state).0.access & needed != 0, Status::OPENMODE)?;
        Ok(Claim { holder, inode, open, owner, span })
    }

    /// A lock of this server's clients that excludes `span`.
    pub fn conflict(&self, holder: Holder, inode: InodeId, owner: &[u8], span: Span) -> Option<Denial> {
        let file = self.files.get(&inode)?;
        let held = file.table.conflict(&lock(file.find(holder, owner, None).unwrap_or(NEW_OWNER), span))?;
        let state = &file.states[&held.owner];
        Some(Denial { span: held.span, owner: (state.holder == holder).then(|| state.owner.clone()) })
    }

    /// True when the predecessor's record has all bytes of `span`. A read lock counts for a write lock: the reply to a
    /// downgrade may have been lost, and nobody can have written since.
    pub fn has_inherited_lock(&self, key: ClientKey, inode: InodeId, span: Span) -> bool {
        let Some(inherited) = self.files.get(&inode).and_then(|file| file.inherited.get(&key)) else { return false };
        covers(&inherited.locks, Span { exclusive: false, ..span })
    }

    /// The record that must be stored before the lock is granted, and the spans that it adds. None if it adds nothing.
    pub fn plan(&self, claim: &Claim) -> Outcome<Option<(Holdings, Vec<Span>)>> {
        let file = self.files.get(&claim.inode).ok_or(Status::BAD_STATEID)?;
        let mut table = file.table.clone();
        let number = file.find(claim.holder, &claim.owner, None);
        if number.is_none() {
            self.require_room(claim.holder)?;
        }
        table.insert(lock(number.unwrap_or(NEW_OWNER), claim.span));
        self.require_lock_room(&file.table, &table)?;
        let [old, mut new] = [&file.table, &table].map(|table| file.holdings(claim.holder.key, table));
        let added = beyond(&old.locks, &new.locks);
        // N1: if the outcome of the commit is unknown, the client keeps a write lock that it meant to downgrade.
        new.locks.extend(beyond(&new.locks, &old.locks));
        Ok((!added.is_empty()).then_some((new, added)))
    }

    fn require_lock_room(&self, old: &Table, new: &Table) -> Outcome {
        let has_room = new.0.len() <= LOCKS_MAX && self.lock_count < ALL_LOCKS_MAX;
        require(has_room || new.0.len() <= old.0.len(), Status::NOSPC)
    }

    fn set_table(&mut self, inode: InodeId, key: ClientKey, table: Table) {
        let file = self.files.get_mut(&inode).expect("it has a state");
        if file.holdings(key, &table) != file.holdings(key, &file.table) {
            self.unsaved.insert((inode, key));
        }
        self.lock_count = self.lock_count + table.0.len() - file.table.0.len();
        file.table = table;
    }

    /// Grants a lock that the cluster has stored. No other was granted on the file since [`Files::conflict`].
    pub fn grant(&mut self, Claim { holder, inode, open, owner, span }: &Claim) -> Outcome<StateId> {
        let file =
            self.files.get(inode).filter(|file| file.states.get(open).is_some_and(|state| state.holder == *holder));
        let file = file.ok_or(Status::BAD_STATEID)?;
        let mut table = file.table.clone();
        let known = file.find(*holder, owner, None);
        let export = file.states[open].export;
        let number = known.unwrap_or_else(|| self.add(*holder, *inode, owner, export, Kind::Locks { open: *open }));
        assert_eq!(table.conflict(&lock(number, *span)), None, "{span:?} is granted beside a lock that excludes it");
        table.insert(lock(number, *span));
        self.set_table(*inode, holder.key, table);
        Ok(self.advance(*inode, number))
    }

    pub fn unlock(&mut self, holder: Holder, inode: InodeId, id: StateId, span: Span) -> Outcome<StateId> {
        require(matches!(self.state(holder, inode, id)?.kind, Kind::Locks { .. }), Status::BAD_STATEID)?;
        let file = &self.files[&inode];
        let mut table = file.table.clone();
        table.remove(&lock(id.number, span));
        self.require_lock_room(&file.table, &table)?;
        self.set_table(inode, holder.key, table);
        Ok(self.advance(inode, id.number))
    }
}
