//! Open files, their share reservations, and the ids by which clients name opens and locks (RFC 8881, section 9).

use super::Holder;
use super::locks::{beyond, stored_spans};
use crate::records::{ClientKey, Holdings, Share};
use crate::v4::status::{Outcome, Status, require};
use cairn_types::InodeId;
use cairn_vfs::locks::Table;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

pub(crate) const SHARE_READ: u32 = 1;
pub(crate) const SHARE_WRITE: u32 = 2;
/// Opens and lock owners of the server, and of one client.
const STATES_MAX: usize = 1 << 19;
pub(super) const CLIENT_STATES_MAX: usize = 1 << 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StateId {
    /// Rises with each change. Zero stands for the latest.
    pub sequence: u32,
    /// Differs between a server and its successor.
    pub epoch: u32,
    pub number: u64,
}

impl StateId {
    pub const ANONYMOUS: Self = Self { sequence: 0, epoch: 0, number: 0 };
    pub const BYPASS: Self = Self { sequence: u32::MAX, epoch: u32::MAX, number: u64::MAX };
    /// Stands for the one that the compound got last.
    pub const CURRENT: Self = Self { sequence: 1, ..Self::ANONYMOUS };
    pub const INVALID: Self = Self { sequence: u32::MAX, ..Self::ANONYMOUS };
}

impl Share {
    pub fn union(self, other: Self) -> Self {
        Self { access: self.access | other.access, deny: self.deny | other.deny }
    }

    pub fn conflicts(self, other: Self) -> bool {
        (self.access & other.deny) | (self.deny & other.access) != 0
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// `uid` had the permission for all of `share`. It is none if several users share the owner.
    Open { share: Share, uid: Option<u32> },
    /// The locks of one owner, which end with this open.
    Locks { open: u64 },
}

pub(super) struct State {
    pub holder: Holder,
    pub owner: Vec<u8>,
    /// The export through which the file was opened.
    pub export: Route,
    sequence: u32,
    pub kind: Kind,
}

impl State {
    fn share(&self) -> Option<Share> {
        if let Kind::Open { share, .. } = self.kind { Some(share) } else { None }
    }
}

#[derive(Default)]
pub(super) struct File {
    pub states: BTreeMap<u64, State>,
    /// Its owners are numbers of `states`.
    pub table: Table,
    /// What the predecessor's clients held, for as long as they may reclaim it.
    pub inherited: BTreeMap<ClientKey, Holdings>,
    path: Option<String>,
}

impl File {
    /// The number of an owner's open through an export, or without one that of its locks.
    pub fn find(&self, holder: Holder, owner: &[u8], export: Option<u64>) -> Option<u64> {
        let is_match = |state: &State| {
            state.holder == holder && state.owner == owner && state.share().map(|_| state.export.0) == export
        };
        self.states.iter().find(|(_, state)| is_match(state)).map(|(number, _)| *number)
    }

    /// What a client would hold with this table. An owner without a state is one that it is about to add.
    pub fn holdings(&self, key: ClientKey, table: &Table) -> Holdings {
        let Holdings { mut locks, share, access, .. } = self.inherited.get(&key).cloned().unwrap_or_default();
        let own =
            table.0.iter().filter(|lock| self.states.get(&lock.owner).is_none_or(|state| state.holder.key == key));
        locks.extend(own.flat_map(|lock| stored_spans(lock.span)));
        locks.sort_unstable();
        locks.dedup();
        let opens = self.states.values().filter(|state| state.holder.key == key).filter_map(State::share);
        let access = opens.clone().fold(access, |all, open| all | open.access);
        Holdings {
            locks,
            access,
            share: opens.filter(|open| open.deny != 0).fold(share, Share::union),
            path: self.path.clone(),
        }
    }

    fn excludes(&self, wanted: Share, own: Option<u64>, key: ClientKey) -> bool {
        let opens =
            self.states.iter().filter(|(number, _)| Some(**number) != own).filter_map(|(_, state)| state.share());
        let inherited = self.inherited.iter().filter(|(other, _)| **other != key).map(|(_, holdings)| holdings.share);
        opens.chain(inherited).any(|held| held.conflicts(wanted))
    }
}

/// An open that was granted, and what [`Files::undo_open`] needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Opened {
    pub id: StateId,
    before: Option<Kind>,
}

/// The id of an export, and the address from which a client has reached it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route(pub u64, pub SocketAddr);

impl Route {
    /// It keeps of the port only whether that is privileged, so a client that reconnects has the same route.
    pub const fn new(export: u64, client: SocketAddr) -> Self {
        Self(export, SocketAddr::new(client.ip(), if client.port() < 1024 { 0 } else { u16::MAX }))
    }
}

/// The states of one client.
#[derive(Default)]
struct Owned {
    files: BTreeMap<u64, InodeId>,
    /// Includes the export of each.
    exports: BTreeSet<Route>,
}

/// Who opens a file, and through which export.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Opener<'a> {
    pub owner: &'a [u8],
    pub uid: u32,
    pub export: Route,
}

/// The opens and locks of all clients.
#[derive(Default)]
pub(crate) struct Files {
    epoch: u32,
    last_number: u64,
    pub(super) files: BTreeMap<InodeId, File>,
    by_client: BTreeMap<u64, Owned>,
    state_count: usize,
    pub(super) lock_count: usize,
    /// Records that may differ from [`Files::holdings`]. They never lack a lock that was granted.
    pub unsaved: BTreeSet<(InodeId, ClientKey)>,
}

impl Files {
    pub(super) fn new(epoch: u32) -> Self {
        Self { epoch, ..Self::default() }
    }

    pub(super) fn inherit(&mut self, inode: InodeId, key: ClientKey, holdings: Holdings) {
        let file = self.files.entry(inode).or_default();
        file.path = file.path.take().or(holdings.path.clone());
        file.inherited.insert(key, holdings);
    }

    /// Drops what a client has not reclaimed. True when that was anything.
    pub(super) fn disinherit(&mut self, key: ClientKey) -> bool {
        let mut has_lost = false;
        for (inode, file) in self.files.iter_mut().filter(|(_, file)| file.inherited.contains_key(&key)) {
            let inherited = file.inherited.remove(&key).expect("it is there");
            let kept = file.holdings(key, &file.table);
            if (&inherited.locks, inherited.share) != (&kept.locks, kept.share) {
                self.unsaved.insert((*inode, key));
                has_lost |= !beyond(&kept.locks, &inherited.locks).is_empty() || inherited.share != kept.share;
            }
        }
        self.files.retain(|_, file| !file.states.is_empty() || !file.inherited.is_empty());
        has_lost
    }

    /// What the cluster should have of a client on a file.
    pub fn holdings(&self, inode: InodeId, key: ClientKey) -> Holdings {
        self.files.get(&inode).map(|file| file.holdings(key, &file.table)).unwrap_or_default()
    }

    pub fn is_open(&self, inode: InodeId) -> bool {
        self.files.get(&inode).is_some_and(|file| !file.states.is_empty())
    }

    pub fn set_path(&mut self, inode: InodeId, path: String) {
        if let Some(file) = self.files.get_mut(&inode) {
            file.path = Some(path);
        }
    }

    pub(super) fn has_state(&self, client: u64) -> bool {
        self.by_client.contains_key(&client)
    }

    /// Fails when the client may have no further open or lock owner.
    pub fn require_room(&self, holder: Holder) -> Outcome {
        let own = self.by_client.get(&holder.id).map_or(0, |own| own.files.len());
        require(self.state_count < STATES_MAX && own < CLIENT_STATES_MAX, Status::NOSPC)
    }

    pub(super) fn add(&mut self, holder: Holder, inode: InodeId, owner: &[u8], export: Route, kind: Kind) -> u64 {
        self.last_number += 1;
        self.state_count += 1;
        let state = State { holder, owner: owner.to_vec(), export, sequence: 0, kind };
        self.files.entry(inode).or_default().states.insert(self.last_number, state);
        let own = self.by_client.entry(holder.id).or_default();
        own.files.insert(self.last_number, inode);
        own.exports.insert(export);
        self.last_number
    }

    fn state_mut(&mut self, inode: InodeId, number: u64) -> &mut State {
        self.files.get_mut(&inode).and_then(|file| file.states.get_mut(&number)).expect("it was just found")
    }

    /// The id of a state that has changed.
    pub(super) fn advance(&mut self, inode: InodeId, number: u64) -> StateId {
        let epoch = self.epoch;
        let state = self.state_mut(inode, number);
        state.sequence = state.sequence.wrapping_add(1).max(1);
        StateId { sequence: state.sequence, epoch, number }
    }

    /// Removes a state. True when it had locks or denied something.
    fn remove(&mut self, inode: InodeId, number: u64) -> bool {
        let file = self.files.get_mut(&inode).expect("it has a state");
        let state = file.states.remove(&number).expect("it was just found");
        let released = file.table.0.extract_if(.., |lock| lock.owner == number).count();
        self.state_count -= 1;
        self.lock_count -= released;
        if file.states.is_empty() && file.inherited.is_empty() {
            self.files.remove(&inode);
        }
        let own = self.by_client.get_mut(&state.holder.id).expect("it has a state");
        own.files.remove(&number);
        if own.files.is_empty() {
            self.by_client.remove(&state.holder.id);
        }
        let was_stored = released > 0 || state.share().is_some_and(|share| share.deny != 0);
        self.unsaved.extend(was_stored.then_some((inode, state.holder.key)));
        was_stored
    }

    /// Removes the states of a client, except those in the exports that it `keeps`. True when they had locks.
    pub(super) fn release_outside(&mut self, client: u64, keeps: impl Fn(Route) -> bool) -> bool {
        let own = self.by_client.get_mut(&client).filter(|own| !own.exports.iter().all(|route| keeps(*route)));
        let Some(own) = own else { return false };
        own.exports.retain(|export| keeps(*export));
        let mut all = own.files.clone();
        all.retain(|number, inode| !own.exports.contains(&self.files[inode].states[number].export));
        all.into_iter().filter(|(number, inode)| self.remove(*inode, *number)).count() > 0
    }

    /// The file of a state that the client has.
    pub fn locate(&self, holder: Holder, id: StateId) -> Outcome<InodeId> {
        let inode = self.by_client.get(&holder.id).and_then(|own| own.files.get(&id.number));
        let inode = *inode.filter(|_| id.epoch == self.epoch).ok_or(Status::BAD_STATEID)?;
        match id.sequence.wrapping_sub(self.files[&inode].states[&id.number].sequence) as i32 {
            _ if id.sequence == 0 => Ok(inode),
            0 => Ok(inode),
            ..0 => Err(Status::OLD_STATEID),
            1.. => Err(Status::BAD_STATEID),
        }
    }

    pub(super) fn state(&self, holder: Holder, inode: InodeId, id: StateId) -> Outcome<&State> {
        require(self.locate(holder, id)? == inode, Status::BAD_STATEID)?;
        Ok(&self.files[&inode].states[&id.number])
    }

    /// The open that a state is or belongs to, and its user.
    pub(super) fn open_of(&self, inode: InodeId, state: &State) -> (Share, Option<u32>) {
        match state.kind {
            Kind::Open { share, uid } => (share, uid),
            Kind::Locks { open } => self.open_of(inode, &self.files[&inode].states[&open]),
        }
    }

    /// Checks the id of a read or a write. Returns the user who has opened the file for that.
    pub fn check_io(&self, holder: Holder, inode: InodeId, id: StateId, access: u32) -> Outcome<Option<u32>> {
        if matches!(id, StateId::ANONYMOUS | StateId::BYPASS) {
            let is_denied = |file: &File| file.excludes(Share { access, deny: 0 }, None, holder.key);
            return require(!self.files.get(&inode).is_some_and(is_denied), Status::LOCKED).map(|()| None);
        }
        let (share, uid) = self.open_of(inode, self.state(holder, inode, id)?);
        // A client that only writes still reads, to fill its pages.
        require(share.access & access != 0 || access == SHARE_READ, Status::OPENMODE)?;
        Ok(uid.filter(|_| share.access & access != 0))
    }

    /// True when the predecessor's record has these denials.
    pub fn has_inherited_share(&self, key: ClientKey, inode: InodeId, share: Share) -> bool {
        let inherited = self.files.get(&inode).and_then(|file| file.inherited.get(&key));
        share.deny & !inherited.map_or(0, |holdings| holdings.share.deny) == 0
    }

    /// What the predecessor had let a client with locks do.
    pub fn inherited_access(&self, key: ClientKey, inode: InodeId) -> u32 {
        self.files.get(&inode).and_then(|file| file.inherited.get(&key)).map_or(0, |holdings| holdings.access)
    }

    /// Opens a file, or widens the open that the owner has.
    pub fn open(&mut self, holder: Holder, inode: InodeId, opener: Opener<'_>, wanted: Share) -> Outcome<Opened> {
        let Opener { owner, uid: user, export } = opener;
        let file = self.files.get(&inode);
        let own = file.and_then(|file| file.find(holder, owner, Some(export.0)));
        require(!file.is_some_and(|file| file.excludes(wanted, own, holder.key)), Status::SHARE_DENIED)?;
        let before = own.map(|number| self.state_mut(inode, number).kind);
        let kind = match before {
            Some(Kind::Open { share, uid }) => {
                Kind::Open { share: share.union(wanted), uid: uid.filter(|opener| *opener == user) }
            }
            _ => self.require_room(holder).map(|()| Kind::Open { share: wanted, uid: Some(user) })?,
        };
        let number = own.unwrap_or_else(|| self.add(holder, inode, owner, export, kind));
        self.set_open(inode, number, kind);
        Ok(Opened { id: self.advance(inode, number), before })
    }

    fn set_open(&mut self, inode: InodeId, number: u64, kind: Kind) {
        let state = self.state_mut(inode, number);
        let old = std::mem::replace(&mut state.kind, kind);
        let key = state.holder.key;
        if [old, kind].iter().any(|state_kind| matches!(state_kind, Kind::Open { share, .. } if share.deny != 0)) {
            self.unsaved.insert((inode, key));
        }
    }

    /// Takes back an open whose operation has failed, unless the client has changed it since.
    pub fn undo_open(&mut self, holder: Holder, Opened { id, before }: Opened) {
        match (self.locate(holder, id), before) {
            (Ok(inode), Some(kind)) => {
                self.set_open(inode, id.number, kind);
                self.state_mut(inode, id.number).sequence -= 1;
            }
            (Ok(inode), None) => self.close(holder, inode, id).expect("it is this open"),
            (Err(_), _) => {}
        }
    }

    pub fn downgrade(&mut self, holder: Holder, inode: InodeId, id: StateId, wanted: Share) -> Outcome<StateId> {
        let Kind::Open { share, uid } = self.state(holder, inode, id)?.kind else { return Err(Status::BAD_STATEID) };
        require(share.union(wanted) == share, Status::INVAL)?;
        self.set_open(inode, id.number, Kind::Open { share: wanted, uid });
        Ok(self.advance(inode, id.number))
    }

    /// Ends an open, and the locks that were taken through it.
    pub fn close(&mut self, holder: Holder, inode: InodeId, id: StateId) -> Outcome {
        self.state(holder, inode, id)?.share().ok_or(Status::BAD_STATEID)?;
        let lockers =
            self.files[&inode].states.iter().filter(|(_, state)| state.kind == Kind::Locks { open: id.number });
        for number in lockers.map(|(number, _)| *number).chain([id.number]).collect::<Vec<_>>() {
            self.remove(inode, number);
        }
        Ok(())
    }

    /// Forgets an owner that has no locks left.
    pub fn free(&mut self, holder: Holder, id: StateId) -> Outcome {
        let inode = self.locate(holder, id)?;
        let file = &self.files[&inode];
        let is_locked = file.table.0.iter().any(|lock| lock.owner == id.number);
        require(!is_locked && file.states[&id.number].share().is_none(), Status::LOCKS_HELD)?;
        self.remove(inode, id.number);
        Ok(())
    }
}
