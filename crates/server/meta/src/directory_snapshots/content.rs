//! The content of files in snapshots: shared records of packs, borrowed chunks, and the layers that preserve them (N2).

use super::{reply, saved};
use crate::command::Answer;
use crate::handlers::NamespaceHandler;
use crate::layers::{self, files};
use crate::namespace::{self, clone};
use crate::packs;
use crate::state::{errno, posix};
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::storage::versioned::{DataRole, VolumeExtras};
use crate::tx::Tx;
use cairn_stdx::planted;
use cairn_types::{ClientId, InodeId, LayerId, VolumeId};
use cairn_wire::mds::directory_snapshots::DirectorySnapshotReply as Reply;
use cairn_wire::mds::encryption::KEY_TAG;
use cairn_wire::mds::file_layers::CloneBasis;
use cairn_wire::mds::layers::LayerState;
use cairn_wire::mds::small_files::Pointer;
use cairn_wire::mds::{InodeKind, MdsError, MdsReply, SetAttr};

pub(super) fn borrow_key(file: InodeId, copy: InodeId) -> [u8; 17] {
    keys::two(keys::BORROWED, file.0, copy.0)
}

/// The saved inodes that read the chunks of this file.
pub(crate) fn borrowers(tx: &Tx, file: InodeId, limit: usize) -> Vec<InodeId> {
    if !tx.snapshots.is_in_use() {
        return Vec::new();
    }
    tx.index_of(keys::BORROWED, file.0, 0, limit).into_iter().map(InodeId).collect()
}

/// True when a saved inode reads the chunks of this file, which is then not freed.
pub(crate) fn has_borrowers(tx: &Tx, file: InodeId) -> bool {
    !borrowers(tx, file, 1).is_empty()
}

/// Ends the claim of a saved inode on the chunks of its original. Other inodes have none.
pub(crate) fn stop_borrowing(tx: &mut Tx, copy: InodeId) {
    let key = saved::original_of(tx, copy).map(|(_, file)| borrow_key(file, copy));
    if let Some(key) = key.filter(|key| tx.kv().contains(key)) {
        tx.delete(&key);
    }
}

/// True when a snapshot reads the chunks of this file, or its holes.
pub(super) fn is_borrowed(tx: &Tx, file: InodeId) -> bool {
    let is_read_live = || {
        !saved::unsaved_roots(tx, file).is_empty()
            && tx.inode(file).is_ok_and(|inode| inode.kind == InodeKind::File && inode.size > 0 && inode.nlink > 0)
            && packs::pointer(tx, file).is_none()
    };
    has_borrowers(tx, file) || is_read_live()
}

/// Gives a new saved inode the content of its file, and returns the extras that it needs.
pub(super) fn share(tx: &mut Tx, file: InodeId, inode: &Inode, copy: InodeId) -> VolumeExtras {
    let mut extras = VolumeExtras::default();
    extras.tags.extend(namespace::storage::key_of(tx, file).map(|key| (KEY_TAG.to_owned(), key.to_string())));
    if let Some(pointer) = packs::pointer(tx, file) {
        // The encoding keeps the record in its storage class. A file that only borrows has nothing to seal.
        extras.encoding = layers::extras(tx, VolumeId::of_inode(file)).encoding;
        if planted!("pack_forgets_snapshot") {
            tx.put_row(&keys::one(keys::POINTER, copy.0), &pointer)
        } else {
            packs::add_pointer(tx, copy, pointer)
        }
    } else if inode.size > 0 && (inode.chunks > 0 || files::is_layered_file(tx, file, inode)) {
        tx.put(&borrow_key(file, copy), Vec::new());
    }
    extras
}

/// The pointer of a file is about to change.
pub(crate) fn note_pointer(tx: &mut Tx, file: InodeId, old: Option<Pointer>, new: Option<Pointer>) {
    match (old, new) {
        (Some(old), new) if new.is_none_or(|new| !old.has_content_of(&new)) => saved::save_inode(tx, file),
        // It is packed again, and its chunks go. Nobody has written to it, or it would have no borrowers.
        (None, Some(new)) => {
            for copy in borrowers(tx, file, usize::MAX) {
                tx.delete(&borrow_key(file, copy));
                packs::add_pointer(tx, copy, new);
            }
        }
        _ => {}
    }
}

/// Gives the snapshots that borrow a file content of their own, so that the file may be written.
pub(super) fn preserve(
    namespace: &mut NamespaceHandler<'_>,
    file: InodeId,
    cut: Option<(InodeId, CloneBasis)>,
) -> Answer {
    if is_borrowed(namespace.tx, file) {
        saved::save_inode(namespace.tx, file);
    }
    let volume = VolumeId::of_inode(file);
    let copies = borrowers(namespace.tx, file, usize::MAX);
    // The oldest snapshots are the first to be deleted.
    let Some(&newest) = copies.last() else { return Ok(MdsReply::Done) };
    let inode = namespace.tx.inode(file).expect("a borrowed file is not freed");
    let basis = cut.filter(|(witness, _)| copies.contains(witness)).map(|(_, basis)| basis);
    let content = basis.and_then(|basis| clone::content_of(namespace.tx, &namespace.sessions, volume, &inode, basis));
    let Some(content) = content else { return reply(Reply::NeedsCut(newest)) };
    preserve_in(namespace, file, content.layer, content.remains);
    namespace.free_if_orphan(file, inode);
    Ok(MdsReply::Done)
}

/// Makes each borrower of a file a clone over a frozen layer. With `remains`, that may have data past their end.
pub(crate) fn preserve_in(namespace: &mut NamespaceHandler<'_>, file: InodeId, layer: Option<LayerId>, remains: bool) {
    let encoding = layers::extras(namespace.tx, VolumeId::of_inode(file)).encoding;
    for copy in borrowers(namespace.tx, file, usize::MAX) {
        let inode = namespace.tx.inode(file).expect("a borrowed file is not freed");
        namespace.tx.delete(&borrow_key(file, copy));
        let mut saved = namespace.tx.inode(copy).expect("a borrower exists");
        saved.policy = inode.policy;
        saved.lease.remains = remains;
        namespace.tx.put_inode(copy, &saved);
        namespace.layers().change_extras(VolumeId::of_inode(copy), |extras| extras.encoding = encoding);
        namespace.replace_content(file, copy, &saved, layer);
        if remains {
            layers::tails::note_inherited(namespace.tx, VolumeId::of_inode(copy));
        }
    }
}

/// Frees a saved inode, and the file that only it has kept.
pub(super) fn free(namespace: &mut NamespaceHandler<'_>, file: InodeId, copy: InodeId) {
    namespace.tx.delete(&keys::one(keys::SAVED_INODE, copy.0));
    if namespace.tx.kv().contains(&borrow_key(file, copy)) {
        let inode = namespace.tx.inode(file).expect("a borrowed file is not freed");
        namespace.tx.delete(&borrow_key(file, copy));
        namespace.free_if_orphan(file, inode);
    }
    let mut saved = namespace.tx.inode(copy).expect("a saved row leads to an inode");
    saved.nlink = 0;
    if saved.kind == InodeKind::Directory {
        saved.size = 0;
    }
    namespace.tx.put_inode(copy, &saved);
    namespace.free_if_orphan(copy, saved);
}

/// The holder of a saved inode may report on it, but changes nothing that a snapshot shows.
pub(crate) fn set_attr_of_saved(tx: &Tx, id: InodeId, set: &SetAttr) -> Answer {
    let inode = tx.inode(id)?;
    let is_resized = set.size.is_some_and(|size| size != inode.size) || set.grow_to > Some(inode.size);
    if is_resized || set.mode.or(set.uid).or(set.gid).is_some() {
        return Err(posix(errno::EROFS));
    }
    Ok(MdsReply::Attr(inode.attr(id)))
}

/// The inode whose content can be changed under the lease of this volume.
pub(super) fn owner_of(tx: &Tx, volume: VolumeId) -> Option<InodeId> {
    match layers::role(tx, volume) {
        None => Some(InodeId(volume.0)),
        Some(DataRole::Layer(id)) => layers::layer(tx, id)
            .ok()
            .filter(|layer| layer.state == LayerState::Head)
            .map(|layer| InodeId(layer.volume.0)),
        Some(_) => None,
    }
}

fn join_key(client: ClientId) -> [u8; 9] {
    keys::one(keys::JOINED, client.0)
}

pub(super) fn join(tx: &mut Tx, client: ClientId) {
    tx.put(&join_key(client), Vec::new());
}

/// Refuses the exclusive lease of a borrowed file to a session that would write without a cut.
pub(crate) fn refuse_unless_joined(tx: &Tx, client: ClientId, volume: VolumeId) -> Result<(), MdsError> {
    if !tx.snapshots.is_in_use() || tx.kv().contains(&join_key(client)) {
        return Ok(());
    }
    owner_of(tx, volume).filter(|file| is_borrowed(tx, *file)).map_or(Ok(()), |file| Err(MdsError::Borrowed(file)))
}
