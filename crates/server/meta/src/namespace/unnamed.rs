//! Files that are created without a name (`O_TMPFILE`).
//!
//! Such a file is like an open file whose last name was removed: a handle of its session keeps it. The difference is a
//! mark on that handle, which allows one link. Format: `docs/formats/metadata.md`.

use crate::command::Answer;
use crate::handlers::NamespaceHandler;
use crate::namespace::tree::{self, S_ISGID};
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::tx::Tx;
use cairn_types::{ClientId, InodeId, Timestamp};
use cairn_wire::mds::{InodeKind, MdsReply, UnnamedFile};

/// The value of [`keys::HANDLE_OF`] while the file may get its first name.
const LINKABLE: &[u8] = &[1];

/// Creates a file with the policy and the key of its directory, and opens a handle of `client` on it.
pub(crate) fn create(
    namespace: &mut NamespaceHandler<'_>,
    client: ClientId,
    new: &UnnamedFile,
    now: Timestamp,
) -> Answer {
    let directory = tree::named_directory(namespace.tx, new.parent)?;
    let gid = if directory.mode & S_ISGID == 0 { new.gid } else { directory.gid };
    let inode = InodeId(namespace.tx.globals.next_inode);
    namespace.tx.globals.next_inode += 1;
    let mut record = Inode::new(InodeKind::File, new.mode, new.uid, gid, directory.policy, now);
    record.nlink = 0;
    record.handles = 1;
    namespace.inherit_storage(new.parent, inode, &record);
    namespace.tx.put_inode(inode, &record);
    crate::directory_quotas::add_unnamed(namespace.tx, new.parent, inode);
    namespace.tx.put_record(&keys::two(keys::HANDLE, inode.0, client.0), &record.handles);
    let mark = if new.is_linkable { LINKABLE } else { &[] };
    namespace.tx.put(&keys::two(keys::HANDLE_OF, client.0, inode.0), mark.to_vec());
    namespace.tx.globals.inodes += 1;
    Ok(MdsReply::Attr(record.attr(inode)))
}

/// The key of the mark of a file that may get its first name.
fn mark_of(tx: &Tx, inode: InodeId) -> Option<Vec<u8>> {
    let prefix = keys::one(keys::HANDLE, inode.0);
    let handles = tx.kv().scan_prefix(&prefix, usize::MAX);
    let mut keys = handles.iter().map(|(key, _)| keys::two(keys::HANDLE_OF, keys::number(key, 9), inode.0).to_vec());
    keys.find(|key| tx.kv().map_value(key, |value| value == LINKABLE) == Some(true))
}

/// True when a file without names has never had one, and may be linked.
pub(super) fn is_linkable(tx: &Tx, inode: InodeId) -> bool {
    mark_of(tx, inode).is_some()
}

/// The file got its first name. If it loses that, it cannot get another.
pub(super) fn clear_mark(tx: &mut Tx, inode: InodeId) {
    if let Some(key) = mark_of(tx, inode) {
        tx.put(&key, Vec::new());
    }
}
