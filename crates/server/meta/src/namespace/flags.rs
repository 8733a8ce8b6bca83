//! Enforces the immutable and append-only flags of chattr(1) on names and attributes. Format:
//! `docs/formats/shared-files.md`.

use crate::state::{Meta, errno, posix};
use crate::storage::keys;
use crate::storage::kv::Kv;
use cairn_types::{InodeId, Level};
use cairn_wire::mds::file_layers::FileLayerRequest;
use cairn_wire::mds::layers::LayerRequest;
use cairn_wire::mds::{MdsError, MdsRequest};

pub(super) const ATTRIBUTE: &[u8] = b"system.cairn.flags";
const IMMUTABLE: u8 = 0x10;
const APPEND_ONLY: u8 = 0x20;

impl<K: Kv> Meta<K> {
    fn has_flag(&self, inode: InodeId, flags: u8) -> bool {
        let is_set = |value: Option<&[u8]>| value.and_then(<[u8]>::first).is_some_and(|set| set & flags != 0);
        self.inode(inode).is_ok_and(|record| record.xattr_bytes > 0)
            && self.kv.view(&keys::xattr(inode, ATTRIBUTE), is_set)
    }

    /// True when a name exists and must not be removed or replaced.
    fn is_pinned(&self, parent: InodeId, name: &[u8]) -> bool {
        let is_protected = |inode| self.has_flag(inode, IMMUTABLE | APPEND_ONLY);
        self.entry(parent, name).is_some_and(|entry| is_protected(parent) || is_protected(entry.inode))
    }

    /// Refuses what the flags of an inode forbid.
    pub(crate) fn refuse_if_protected(&self, request: &MdsRequest) -> Result<(), MdsError> {
        use MdsRequest::*;
        let any = IMMUTABLE | APPEND_ONLY;
        let is_refused = match request {
            _ if self.level() < Level::SERVICES => false,
            Create { parent, .. } | Symlink { parent, .. } => self.has_flag(*parent, IMMUTABLE),
            CreateUnnamed(file) => self.has_flag(file.parent, IMMUTABLE),
            Layer(LayerRequest::File(FileLayerRequest::Clone { parent, .. })) => self.has_flag(*parent, IMMUTABLE),
            Link { inode, parent, .. } => self.has_flag(*parent, IMMUTABLE) || self.has_flag(*inode, any),
            Unlink { parent, name } | UnlinkIn { parent, name } | Rmdir { parent, name } => {
                self.is_pinned(*parent, name)
            }
            Rename { parent, name, new_parent, new_name, .. } => {
                self.is_pinned(*parent, name)
                    || self.is_pinned(*new_parent, new_name)
                    || self.has_flag(*new_parent, IMMUTABLE)
            }
            SetXattr { inode, name, .. } | RemoveXattr { inode, name } => {
                name != ATTRIBUTE && self.has_flag(*inode, any)
            }
            SetAttr { inode, set } if set.mode.or(set.uid).or(set.gid).is_some() || set.size.is_some() => {
                self.has_flag(*inode, any)
            }
            // A holder's report of earlier writes carries `allocated`, and always passes.
            SetAttr { inode, set } if set.atime_ns.is_some() || (set.mtime_ns.is_some() && set.allocated.is_none()) => {
                self.has_flag(*inode, IMMUTABLE)
            }
            _ => false,
        };
        if is_refused { Err(posix(errno::EPERM)) } else { Ok(()) }
    }
}
