//! Clones of files, and copies of the other inodes of a tree that is being cloned.

use super::tree::{NewInode, check_name};
use crate::command::Answer;
use crate::handlers::NamespaceHandler;
use crate::jobs;
use crate::layers::{self, files, snapshots, whole_blocks};
use crate::namespace::tree;
use crate::nodes::sessions::Sessions;
use crate::state::{errno, posix};
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::tx::Tx;
use cairn_types::{ClientId, InodeId, LayerId, Timestamp, VolumeId};
use cairn_wire::mds::file_layers::CloneBasis;
use cairn_wire::mds::layers::{LayerReply, LayerState};
use cairn_wire::mds::{InodeKind, MdsError, MdsReply};

/// What a clone reads at first.
pub(crate) struct Content {
    /// Absent when it has only holes.
    pub layer: Option<LayerId>,
    size: u64,
    /// The layer may have data past `size`.
    pub remains: bool,
}

impl NamespaceHandler<'_> {
    /// The clone has the owner, mode, times and extended attributes of its source, but not the flags of chattr(1).
    /// Without a `basis`, that of a file is empty, whatever a holder of the source has written.
    pub(crate) fn clone_inode(
        &mut self,
        client: ClientId,
        source: InodeId,
        parent: InodeId,
        name: &[u8],
        basis: Option<CloneBasis>,
    ) -> Answer {
        let from = self.tx.inode(source)?;
        let now = self.tx.globals.wall_ns;
        if from.kind == InodeKind::Volume {
            return Err(posix(errno::ENOENT));
        }
        if !super::storage::may_enter(self.tx, source, parent) {
            let text =
                "the target directory is encrypted, and the source is not encrypted with its key; copy it instead";
            return Err(MdsError::Refused(text.into()));
        }
        check_name(name)?;
        tree::named_directory(self.tx, parent)?;
        if tree::entry(self.tx, parent, name).is_some() {
            return Err(posix(errno::EEXIST));
        }
        // The clone of a packed file shares its record.
        let pointer = crate::packs::pointer(self.tx, source);
        let is_file = from.kind == InodeKind::File && crate::packs::refuse_if_packed(self.tx, source).is_ok();
        let content = match basis {
            _ if !is_file => None,
            Some(basis) => content_of(self.tx, &self.sessions, VolumeId::of_inode(source), &from, basis),
            None => Some(Content { layer: None, size: 0, remains: false }),
        };
        if is_file && content.is_none() {
            return Ok(MdsReply::Layer(LayerReply::Busy));
        }
        snapshots::check_depth(self.tx, content.as_ref().and_then(|content| content.layer))?;
        let Inode { kind, mode, uid, gid, rdev, .. } = from;
        let new = NewInode { kind, mode, uid, gid, rdev, text: from.text.clone() };
        let MdsReply::CreatedIn { attr, .. } = self.create(client, parent, name, new, false, now)? else {
            unreachable!("a creation is answered by the new inode");
        };
        let id = attr.inode;
        let original = from.attr(source);
        let mut inode = self.tx.inode(id).expect("just created");
        inode.mode = mode;
        inode.gid = gid;
        inode.set_atime(Timestamp::from_nanos(original.atime_ns));
        inode.set_mtime(Timestamp::from_nanos(original.mtime_ns));
        inode.xattr_bytes = self.copy_xattrs(source, id);
        if kind == InodeKind::Directory {
            inode.policy = from.policy;
            let extras = layers::extras(self.tx, VolumeId::of_inode(source));
            self.layers().change_extras(VolumeId::of_inode(id), |own| *own = extras);
        }
        if let Some(content) = &content {
            inode.policy.chunk_shift = from.policy.chunk_shift;
            inode.size = content.size;
            inode.lease.remains = content.remains;
            inode.allocated = if content.size == from.size { from.allocated } else { whole_blocks(content.size) };
        }
        if pointer.is_some() {
            inode.size = from.size;
            inode.allocated = from.allocated;
        }
        self.tx.put_inode(id, &inode);
        if let Some(key) = super::storage::key_of(self.tx, source).filter(|_| kind == InodeKind::File && !is_file) {
            self.packs().make_bare(id, key);
        }
        self.packs().set_pointer(id, pointer);
        if let Some(content) = content {
            self.replace_content(source, id, &inode, content.layer);
            if content.remains {
                layers::tails::note_inherited(self.tx, VolumeId::of_inode(id));
            }
        }
        Ok(MdsReply::Attr(inode.attr(id)))
    }

    /// Puts the first head of a clone in the place of the one that it got from an encrypted directory.
    pub(crate) fn replace_content(&mut self, source: InodeId, id: InodeId, inode: &Inode, layer: Option<LayerId>) {
        let file = VolumeId::of_inode(id);
        let inherited = layers::extras(self.tx, file).head;
        match (layer, super::storage::key_of(self.tx, source)) {
            (Some(layer), _) => {
                crate::projects::trees::note_clone(self.tx, source, id, layer);
                self.layers().new_head(file, layer);
            }
            (None, Some(key)) => self.encrypt_new_file(file, inode.policy, key),
            (None, None) => return,
        }
        if let Some(head) = inherited {
            self.layers().drop_layer(head);
        }
    }

    /// Returns the bytes of names and values that were copied.
    fn copy_xattrs(&mut self, from: InodeId, to: InodeId) -> u32 {
        let prefix = keys::one(keys::XATTR, from.0);
        let mut bytes = 0;
        for (key, value) in self.tx.kv().scan_prefix(&prefix, usize::MAX) {
            let name = &key[prefix.len()..];
            if name != super::flags::ATTRIBUTE {
                bytes += (name.len() + value.len()) as u32;
                self.tx.put(&keys::xattr(to, name), value);
            }
        }
        bytes
    }
}

/// The content that a basis stands for, if it still does.
pub(crate) fn content_of(
    tx: &Tx,
    sessions: &Sessions,
    file: VolumeId,
    inode: &Inode,
    basis: CloneBasis,
) -> Option<Content> {
    let (layer, size, remains) = match basis {
        CloneBasis::Nothing => return None,
        CloneBasis::BelowHead(data, epoch) => {
            let lease = layers::data_inode(tx, sessions, layers::head_data(tx, file)).lease;
            let is_unchanged = layers::head_data(tx, file) == data && lease.epoch == epoch && !lease.unclean;
            let parent = layers::head(tx, file).and_then(|(_, head)| head.parent);
            // A merge may have given the parent the header of the head.
            let is_merged = parent
                .and_then(|id| layers::layer(tx, id).ok()?.job)
                .is_some_and(|job| jobs::is_unfinished(tx, sessions, job));
            let is_lost = layers::extras(tx, file).head.is_none() && layers::role(tx, file).is_some();
            (is_unchanged && !is_merged && !is_lost).then_some((parent, inode.size, false))?
        }
        // The holder may have written past the size that it had reported.
        CloneBasis::Cut(id) if layers::layer(tx, id).ok()?.volume == file => {
            (Some(id), files::pinned_size(tx, id)?, true)
        }
        CloneBasis::Cut(_) => return None,
    };
    let is_frozen = layer.is_none_or(|id| layers::layer(tx, id).is_ok_and(|layer| layer.state == LayerState::Frozen));
    is_frozen.then_some(Content { layer, size, remains: layer.is_some() && (remains || inode.lease.remains) })
}
