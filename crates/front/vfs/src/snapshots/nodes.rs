//! Asks the metadata servers about snapshots, and keeps the answers for the rest of the second.
//!
//! Only the location of a node's content can change. A stale location either has the same content or fails.

use super::Place;
use crate::snapshots::Snapshots;
use cairn_records::backups::target_of_snapshot;
use cairn_types::InodeId;
use cairn_wire::mds::MdsError;
use cairn_wire::mds::ask::{Request, directory_snapshots as requests};
use cairn_wire::mds::directory_snapshots::{DirectorySnapshot, SnapshotId, SnapshotNode};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The answers of this second.
#[derive(Default)]
pub(super) struct Nodes {
    known: RefCell<BTreeMap<Place, SnapshotNode>>,
    entries: RefCell<BTreeMap<(Place, Vec<u8>), InodeId>>,
    roots: RefCell<BTreeMap<SnapshotId, InodeId>>,
    /// None of them is empty, so a first snapshot shows at once.
    lists: RefCell<BTreeMap<InodeId, Rc<[DirectorySnapshot]>>>,
}

impl Nodes {
    pub fn clear(&self) {
        self.known.borrow_mut().clear();
        self.entries.borrow_mut().clear();
        self.roots.borrow_mut().clear();
        self.lists.borrow_mut().clear();
    }

    pub fn put_entry(&self, directory: Place, name: Vec<u8>, node: &SnapshotNode) {
        self.entries.borrow_mut().insert((directory, name), node.attr.inode);
        self.put(directory.snapshot, node);
    }

    fn put(&self, snapshot: SnapshotId, node: &SnapshotNode) {
        self.known.borrow_mut().insert(Place { snapshot, inode: node.attr.inode }, node.clone());
    }
}

/// Makes a request about one snapshot. It fails with `ESTALE` if that was deleted.
pub(super) async fn ask<R: Request>(snapshots: &Snapshots, request: R) -> Result<R::Reply, MdsError> {
    match super::ask(snapshots, request).await {
        Err(MdsError::NotFound(_)) => {
            snapshots.nodes.clear();
            Err(MdsError::Posix(libc::ESTALE))
        }
        answer => answer,
    }
}

/// A node as it is after this call has begun.
pub(super) async fn fetch(snapshots: &Snapshots, Place { snapshot, inode }: Place) -> Result<SnapshotNode, MdsError> {
    let node = ask(snapshots, requests::Node { snapshot, inode }).await?;
    snapshots.nodes.put(snapshot, &node);
    Ok(node)
}

pub(super) async fn get(snapshots: &Snapshots, place: Place) -> Result<SnapshotNode, MdsError> {
    let known = snapshots.nodes.known.borrow().get(&place).cloned();
    match known {
        Some(node) => Ok(node),
        None => fetch(snapshots, place).await,
    }
}

/// The node that has this name in a directory.
pub(super) async fn look_up(snapshots: &Snapshots, directory: Place, name: Vec<u8>) -> Result<SnapshotNode, MdsError> {
    let Place { snapshot, inode: parent } = directory;
    let known = snapshots.nodes.entries.borrow().get(&(directory, name.clone())).copied();
    if let Some(inode) = known {
        return get(snapshots, Place { snapshot, inode }).await;
    }
    let node = ask(snapshots, requests::Lookup { snapshot, parent, name: name.clone() }).await?;
    snapshots.nodes.put_entry(directory, name, &node);
    Ok(node)
}

/// The live directory under which a place is shown.
pub(super) async fn root(snapshots: &Snapshots, place: Place) -> Result<InodeId, MdsError> {
    let known = snapshots.nodes.roots.borrow().get(&place.snapshot).copied();
    if let Some(root) = known.or(place.is_listing().then_some(place.inode)) {
        return Ok(root);
    }
    let root = ask(snapshots, requests::Get { snapshot: place.snapshot }).await?.directory;
    snapshots.nodes.roots.borrow_mut().insert(place.snapshot, root);
    Ok(root)
}

/// The snapshots of a directory, the oldest first, as they are after this call has begun.
///
/// Those that backups keep for themselves are left out. Nobody has asked for them, and they would show what users have
/// since closed or deleted.
pub(super) async fn fetch_list(snapshots: &Snapshots, directory: InodeId) -> Result<Rc<[DirectorySnapshot]>, MdsError> {
    let all = match super::ask(snapshots, requests::List { directory }).await {
        Ok(all) => all,
        // The directory is gone, or this host may not list its snapshots.
        Err(MdsError::Refused(_) | MdsError::NotFound(_) | MdsError::Posix(_)) => Vec::new(),
        Err(error) => return Err(error),
    };
    let all: Rc<[DirectorySnapshot]> = all.into_iter().filter(|it| target_of_snapshot(&it.name).is_none()).collect();
    let mut lists = snapshots.nodes.lists.borrow_mut();
    if all.is_empty() {
        lists.remove(&directory);
    } else {
        lists.insert(directory, Rc::clone(&all));
    }
    Ok(all)
}

pub(super) async fn list(snapshots: &Snapshots, directory: InodeId) -> Result<Rc<[DirectorySnapshot]>, MdsError> {
    let known = snapshots.nodes.lists.borrow().get(&directory).cloned();
    match known {
        Some(all) => Ok(all),
        None => fetch_list(snapshots, directory).await,
    }
}
