//! Queries: the tree that a snapshot has, what it keeps, and what differs between two.

use super::saved::{self, History, Saved};
use super::{attempt, content, reply, snapshot};
use crate::command::Answer;
use crate::directory_quotas;
use crate::layers;
use crate::namespace::{self, inodes, tree};
use crate::nodes::sessions::Sessions;
use crate::packs;
use crate::state::{decode_record, errno, posix};
use crate::storage::keys;
use crate::storage::kv::Pairs;
use crate::storage::record::{Dentry, Inode};
use crate::storage::versioned::decode_row;
use crate::tx::Tx;
use crate::volume::used;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::directory_snapshots::{
    Changed, DirectorySnapshot, DirectorySnapshotReply as Reply, DirectorySnapshotRequest as Request, ENTRIES_MAX,
    ROOTS_PAGE_MAX, RootInfo, SnapshotId, SnapshotNode, Source,
};
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::{DirEntry, InodeKind, MdsError, NAME_MAX};
use std::collections::BTreeMap;

/// Rows of one table that a page examines.
fn page_rows() -> usize {
    cairn_stdx::limit!(2048, 3)
}

/// An inode of a snapshot.
pub(super) struct Found {
    original: InodeId,
    /// The saved inode, or else the original.
    pub holder: InodeId,
    pub inode: Inode,
}

impl Found {
    pub fn source(&self, tx: &Tx, sessions: &Sessions) -> Source {
        let Self { original, holder, ref inode } = *self;
        if inode.kind != InodeKind::File || inode.size == 0 {
            Source::None
        } else if let Some(pointer) = packs::pointer(tx, holder) {
            Source::Packed { file: holder, pointer }
        } else if holder == original || tx.kv().contains(&content::borrow_key(original, holder)) {
            let head = layers::head_data(tx, VolumeId::of_inode(original));
            Source::Live { holder: layers::data_inode(tx, sessions, head).lease.exclusive }
        } else {
            Source::Saved(holder)
        }
    }

    fn node(&self, tx: &Tx, sessions: &Sessions) -> SnapshotNode {
        SnapshotNode {
            attr: self.inode.attr(self.original),
            parent: self.inode.parent,
            has_xattrs: self.inode.xattr_bytes > 0,
            key: namespace::storage::key_of(tx, self.holder),
            source: self.source(tx, sessions),
        }
    }
}

/// The inode that stands for `original` in a snapshot (N1).
pub(super) fn holder(tx: &Tx, root: InodeId, id: SnapshotId, original: InodeId) -> Option<InodeId> {
    match (History { root, live: &keys::inode(original) }).at(tx, id) {
        Some(Saved::Inode(copy)) => Some(copy),
        Some(_) => None,
        None => saved::is_member(tx, root, original).then_some(original),
    }
}

pub(super) fn find(tx: &Tx, of: &DirectorySnapshot, original: InodeId) -> Result<Found, MdsError> {
    let holder = holder(tx, of.directory, of.id, original).ok_or(posix(errno::ENOENT))?;
    let inode = tx.inode(holder).ok().filter(|inode| inode.nlink > 0).ok_or(posix(errno::ENOENT))?;
    Ok(Found { original, holder, inode })
}

fn check_directory(tx: &Tx, of: &DirectorySnapshot, id: InodeId) -> Result<(), MdsError> {
    if find(tx, of, id)?.inode.kind == InodeKind::Directory { Ok(()) } else { Err(posix(errno::ENOTDIR)) }
}

fn lookup(tx: &Tx, of: &DirectorySnapshot, parent: InodeId, name: &[u8]) -> Result<Found, MdsError> {
    check_directory(tx, of, parent)?;
    if name.len() > NAME_MAX {
        return Err(posix(errno::ENAMETOOLONG));
    }
    let entry = match (History { root: of.directory, live: &keys::dentry(parent, name) }) {
        _ if name.contains(&0) => None,
        history => match history.at(tx, of.id) {
            Some(Saved::Entry(entry)) => Some(entry),
            Some(_) => None,
            None => tree::entry(tx, parent, name),
        },
    };
    find(tx, of, entry.ok_or(posix(errno::ENOENT))?.inode)
}

fn hash_of(entry_key: &[u8]) -> u64 {
    keys::number(entry_key, keys::DENTRY_PREFIX - 8) & ((1 << 56) - 1)
}

/// The entries after a cookie, in the order of [`tree::read_dir`], and the cookie up to which they are complete if
/// more may follow.
pub(super) fn entries(
    tx: &Tx,
    of: &DirectorySnapshot,
    directory: InodeId,
    cookie: u64,
) -> (Vec<DirEntry>, Option<u64>) {
    let first = cookie.saturating_add(1) >> 8;
    let root = keys::one(keys::SAVED, of.directory.0);
    let from = keys::dentry_prefix(directory, first);
    let scan = |to: &[u8], limit: usize| -> [Pairs; 2] {
        let saved = tx.kv().scan(&[&root[..], &from].concat(), &[&root[..], to].concat(), limit);
        [tx.kv().scan(&from, to, limit), saved]
    };
    let [mut live, mut saved] = scan(&keys::after(&keys::one(keys::DENTRY, directory.0)), page_rows());
    // The last hash of a full page may have further rows.
    let last_hash = |page: &Pairs, at: usize| page.get(page_rows() - 1).map(|(key, _)| hash_of(&key[at..]));
    let mut end = last_hash(&live, 0).into_iter().chain(last_hash(&saved, root.len())).min();
    if end == Some(first) {
        [live, saved] = scan(&keys::after(&from), usize::MAX);
        end = Some(first + 1);
    }
    let mut rows: BTreeMap<&[u8], Saved> =
        live.iter().map(|(key, value)| (&key[..], Saved::Entry(decode_record::<Dentry>(value)))).collect();
    // The first row at or after the snapshot is written last.
    for (key, value) in saved.iter().rev() {
        let (history, id) = History::of_key(key);
        rows.extend((id >= of.id).then(|| (history.live, decode_row(value))));
    }
    let entry = |(key, row): (&[u8], Saved)| {
        let Saved::Entry(Dentry { inode, kind, slot }) = row else { return None };
        let name = key[keys::DENTRY_PREFIX..].to_vec();
        let cookie = hash_of(key) << 8 | u64::from(slot);
        Some(DirEntry { name, inode, kind, cookie, attr: None })
    };
    let next = end.map(|hash| (hash << 8) - 1);
    let is_in_page = |entry: &DirEntry| entry.cookie > cookie && next.is_none_or(|next| entry.cookie <= next);
    let mut entries: Vec<DirEntry> = rows.into_iter().filter_map(entry).filter(is_in_page).collect();
    entries.sort_by_key(|entry| entry.cookie);
    (entries, next)
}

fn read_dir(
    tx: &Tx,
    sessions: &Sessions,
    of: &DirectorySnapshot,
    directory: InodeId,
    cookie: u64,
    limit: u32,
) -> Answer {
    check_directory(tx, of, directory)?;
    let (mut page, mut next) = entries(tx, of, directory, cookie);
    let limit = (limit as usize).clamp(1, ENTRIES_MAX);
    if page.len() > limit {
        page.truncate(limit);
        next = page.last().map(|entry| entry.cookie);
    }
    let describe = |entry: DirEntry| find(tx, of, entry.inode).map(|found| (entry, found.node(tx, sessions)));
    reply(Reply::Entries { entries: page.into_iter().map(describe).collect::<Result<_, _>>()?, next })
}

/// An upper bound on the bytes that a saved inode does not share with its original.
fn kept_bytes(tx: &Tx, sessions: &Sessions, of: &DirectorySnapshot, found: &Found) -> u64 {
    let whole = directory_quotas::cost(&found.inode);
    match found.source(tx, sessions) {
        Source::Packed { pointer, .. } => match packs::pointer(tx, found.original) {
            Some(live) if live.has_content_of(&pointer) => 0,
            _ => pointer.len.into(),
        },
        Source::Live { .. } if tx.inode(found.original).is_ok_and(|inode| inode.nlink == 0) => whole,
        Source::Live { .. } | Source::None => 0,
        Source::Saved(_) => replaced_bytes(tx, sessions, of, found).map_or(whole, |bytes| bytes.min(whole)),
    }
}

/// An upper bound on the bytes of a preserved file that were overwritten or discarded before the next snapshot, or
/// until now. None if the file no longer uses the preserved layers by then.
fn replaced_bytes(tx: &Tx, sessions: &Sessions, of: &DirectorySnapshot, found: &Found) -> Option<u64> {
    let shared = layers::head(tx, VolumeId::of_inode(found.holder))?.1.parent?;
    let next = tx.snapshots.of(of.directory).find(|id| *id > of.id).unwrap_or(SnapshotId(u64::MAX));
    let holder = holder(tx, of.directory, next, found.original)?;
    let later = Found { original: found.original, holder, inode: tx.inode(holder).ok()? };
    let file = match later.source(tx, sessions) {
        Source::Saved(copy) => copy,
        Source::Live { .. } => found.original,
        Source::None | Source::Packed { .. } => return None,
    };
    // Discards take no chunks. They show as a loss of allocated bytes, unless as much was written.
    let mut bytes = directory_quotas::cost(&found.inode).saturating_sub(directory_quotas::cost(&later.inode));
    for (id, layer) in layers::ancestry(tx, layers::extras(tx, VolumeId::of_inode(file)).head?) {
        if id == shared {
            return Some(bytes);
        }
        bytes = bytes.saturating_add(used::of_layer(tx, sessions, &layer));
    }
    None
}

fn kept(tx: &Tx, sessions: &Sessions, of: &DirectorySnapshot, after: InodeId) -> Reply {
    let key = |live: &[u8]| History { root: of.directory, live }.index_key(of.id);
    let from = key(&keys::inode(InodeId(after.0.saturating_add(1))));
    let to = key(&[keys::INODE + 1]);
    let page = tx.kv().scan(&from, &to, page_rows());
    let mut ids = page.iter().map(|(key, _)| InodeId(keys::number(key, 10)));
    let found: Vec<Found> = ids.clone().filter_map(|id| find(tx, of, id).ok()).collect();
    let bytes = found.iter().map(|found| kept_bytes(tx, sessions, of, found)).fold(0, u64::saturating_add);
    Reply::Kept { inodes: found.len() as u64, bytes, next: ids.nth(page_rows() - 1) }
}

/// It reads the rows of the whole root, since those of one snapshot move when a later one is deleted.
fn changes(tx: &Tx, from: SnapshotId, to: SnapshotId, after: &[u8]) -> Answer {
    let root = snapshot(tx, from)?.directory;
    if snapshot(tx, to)?.directory != root || to < from {
        return Err(MdsError::Invalid("the second snapshot must be a later one of the same directory".into()));
    }
    let prefix = keys::one(keys::SAVED, root.0);
    let page = tx.kv().scan(&[&prefix[..], after, &[0]].concat(), &keys::after(&prefix), page_rows());
    let rows = page.iter().map(|(key, _)| History::of_key(key)).filter(|(_, id)| (from..to).contains(id));
    let changed = |(History { live, .. }, _): (History<'_>, SnapshotId)| match live[0] {
        keys::DENTRY => Changed::Entry(InodeId(keys::number(live, 1)), live[keys::DENTRY_PREFIX..].to_vec()),
        _ => Changed::Inode(InodeId(keys::number(live, 1))),
    };
    let mut changes: Vec<Changed> = rows.map(changed).collect();
    changes.dedup();
    reply(Reply::Changes { changes, next: page.get(page_rows() - 1).map(|(key, _)| key[prefix.len()..].to_vec()) })
}

fn key_user(tx: &Tx, key: KeyId, after: InodeId) -> Reply {
    let page =
        tx.kv().scan(&keys::one(keys::SAVED_INODE, after.0.saturating_add(1)), &[keys::SAVED_INODE + 1], page_rows());
    let mut copies = page.iter().map(|(key, _)| InodeId(keys::number(key, 1)));
    let next = copies.clone().nth(page_rows() - 1);
    // The rows of a root without snapshots are being deleted.
    let root =
        |copy| saved::original_of(tx, copy).map(|(root, _)| root).filter(|root| tx.snapshots.has_snapshots(*root));
    let directory = copies.find_map(|copy| root(copy).filter(|_| namespace::storage::key_of(tx, copy) == Some(key)));
    Reply::KeyUser { directory, next: next.filter(|_| directory.is_none()) }
}

fn roots(tx: &Tx, after: InodeId) -> Reply {
    let page = tx.snapshots.live.range(InodeId(after.0.saturating_add(1))..).take(ROOTS_PAGE_MAX);
    let info = |directory: InodeId, count: usize| RootInfo {
        directory,
        path: directory_quotas::current_path(tx, directory),
        snapshots: count as u32,
    };
    Reply::Roots(page.map(|(directory, all)| info(*directory, all.len())).collect())
}

pub(crate) fn query(tx: &Tx, sessions: &Sessions, request: &Request) -> Answer {
    let found = |id: SnapshotId, inode: InodeId| find(tx, &snapshot(tx, id)?, inode);
    let node = |found: Found| reply(Reply::Node(Box::new(found.node(tx, sessions))));
    match *request {
        Request::IsPending { attempt } => reply(Reply::Is(attempt::pending(tx, attempt).is_some())),
        Request::IsBorrowed { file } => reply(Reply::Is(content::is_borrowed(tx, file))),
        Request::Roots { after } => reply(roots(tx, after)),
        Request::List { directory } => {
            reply(Reply::Snapshots(tx.snapshots.of(directory).map(|id| snapshot(tx, id)).collect::<Result<_, _>>()?))
        }
        Request::Get { snapshot: id } => reply(Reply::Snapshots(vec![snapshot(tx, id)?])),
        Request::Node { snapshot, inode } => node(found(snapshot, inode)?),
        Request::Lookup { snapshot: id, parent, ref name } => node(lookup(tx, &snapshot(tx, id)?, parent, name)?),
        Request::ReadDir { snapshot: id, inode, cookie, limit } => {
            read_dir(tx, sessions, &snapshot(tx, id)?, inode, cookie, limit)
        }
        Request::Readlink { snapshot, inode } => tree::readlink(tx, found(snapshot, inode)?.holder),
        Request::GetXattr { snapshot, inode, ref name } => inodes::get_xattr(tx, found(snapshot, inode)?.holder, name),
        Request::ListXattr { snapshot, inode } => inodes::list_xattr(tx, found(snapshot, inode)?.holder),
        Request::Kept { snapshot: id, after } => reply(kept(tx, sessions, &snapshot(tx, id)?, after)),
        Request::Changes { from, to, ref after } => changes(tx, from, to, after),
        Request::KeyUser { key, after } => reply(key_user(tx, key, after)),
        _ => Err(MdsError::Invalid(format!("not a query: {request:?}"))),
    }
}
