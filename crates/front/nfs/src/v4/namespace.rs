//! The tree that a client sees: read-only pseudo directories that lead to its exports (RFC 8881, section 7).

use super::state::digest;
use crate::export::ExportRecord;
use crate::server::State;
use cairn_types::InodeId;
use cairn_wire::mds::{Attr, InodeKind};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;

/// Begins the handle of a pseudo directory. The hash of its path follows.
pub(super) const PSEUDO_HANDLE: [u8; 4] = [3, 0, 0, 0];

/// What a file handle names.
#[derive(Clone)]
pub(super) enum Node {
    /// Its path, which is empty for the root.
    Pseudo(String),
    Real(Rc<ExportRecord>, InodeId),
}

pub(super) fn pseudo_id(path: &str) -> u64 {
    // It also serves as a cookie, which must be above 2 and not negative.
    (u64::from_be_bytes(digest(&[path.as_bytes()])) >> 1) | 4
}

pub(super) fn pseudo_handle(path: &str) -> Vec<u8> {
    [&PSEUDO_HANDLE[..], &pseudo_id(path).to_be_bytes()].concat()
}

fn root_of(export: &Rc<ExportRecord>) -> Node {
    Node::Real(Rc::clone(export), InodeId(export.root))
}

/// The exports that admit one client.
pub(super) struct Namespace(Vec<Rc<ExportRecord>>);

impl Namespace {
    pub fn of(state: &State, client: SocketAddr) -> Self {
        Self(state.exports.borrow().values().filter(|export| export.admits(client)).cloned().collect())
    }

    /// The export or the pseudo directory with this path.
    pub fn at(&self, path: &str) -> Option<Node> {
        let export = self.0.iter().find(|export| export.path.trim_end_matches('/') == path);
        export.map(root_of).or_else(|| (!self.children(path).is_empty()).then(|| Node::Pseudo(path.to_owned())))
    }

    /// The names in a pseudo directory.
    pub fn children(&self, path: &str) -> BTreeSet<&str> {
        let below = self.0.iter().filter_map(|export| export.path.strip_prefix(path)?.strip_prefix('/'));
        below.filter_map(|rest| rest.split('/').next()).filter(|name| !name.is_empty()).collect()
    }

    pub fn pseudo_directory(&self, handle: &[u8]) -> Option<Node> {
        let mut ancestors =
            self.0.iter().flat_map(|export| export.path.match_indices('/').map(|(end, _)| &export.path[..end]));
        ancestors.find(|path| pseudo_handle(path) == handle).map(|path| Node::Pseudo(path.to_owned()))
    }

    /// An entry of a directory in `outer`. If it is exported itself, that export applies.
    pub fn enter(&self, outer: &Rc<ExportRecord>, inode: InodeId) -> Node {
        let inner = self.0.iter().find(|export| export.root == inode.0);
        inner.map_or_else(|| Node::Real(Rc::clone(outer), inode), root_of)
    }

    pub fn pseudo_attr(&self, path: &str) -> Attr {
        // Clients compare the change time, to learn that exports have come, gone or moved.
        let ctime_ns =
            self.0.iter().fold(0, |all, export| all ^ export.id.wrapping_mul(pseudo_id(&export.path) | 1)) >> 24;
        let (uid, gid, size, allocated, rdev, atime_ns) = Default::default();
        let inode = InodeId(pseudo_id(path));
        let kind = InodeKind::Directory;
        let mtime_ns = ctime_ns;
        Attr { inode, kind, mode: 0o555, uid, gid, nlink: 2, size, allocated, rdev, atime_ns, mtime_ns, ctime_ns }
    }
}
