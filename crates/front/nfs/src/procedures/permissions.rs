//! What the caller may do, by the rules of Linux. ACCESS reports it.

use super::{Session, succeeded};
use crate::rpc::{Outcome, Reader};
use cairn_vfs::Errno;
use cairn_vfs::acl::AclKind;
use cairn_vfs::snapshots::is_in_snapshot;
use cairn_wire::mds::{Attr, InodeKind};
use nfs3_types::nfs3::{self, ACCESS3resok};

pub(crate) const READ: u32 = 4;
pub(crate) const WRITE: u32 = 2;
pub(crate) const EXECUTE: u32 = 1;

impl Session<'_> {
    pub fn is_root(&self) -> bool {
        self.user.uid == 0
    }

    pub fn owns(&self, object: &Attr) -> bool {
        self.is_root() || self.user.uid == object.uid
    }

    pub async fn may(&self, object: &Attr, wanted: u32) -> Outcome<bool> {
        if self.is_root() {
            return Ok(wanted & EXECUTE == 0 || object.kind == InodeKind::Directory || object.mode & 0o111 != 0);
        }
        if self.user.uid == object.uid {
            return Ok((object.mode >> 6) & wanted == wanted);
        }
        // As in Linux, an ACL whose mask is empty is not consulted.
        if object.mode & 0o070 != 0
            && let Some(acl) = self.files.acl(object.inode, AclKind::Access).await?
        {
            return Ok(acl.permits(object, self.user.uid, |group| self.user.is_in(group), wanted));
        }
        let granted = if self.user.is_in(object.gid) { object.mode >> 3 } else { object.mode };
        Ok(granted & wanted == wanted)
    }

    pub async fn require(&self, object: &Attr, wanted: u32) -> Outcome<()> {
        if self.may(object, wanted).await? { Ok(()) } else { Err(Errno::EACCES.into()) }
    }

    pub async fn require_in_directory(&self, directory: &Attr, wanted: u32) -> Outcome<()> {
        if directory.kind != InodeKind::Directory {
            return Err(Errno::ENOTDIR.into());
        }
        self.require(directory, wanted).await
    }

    /// For the contents of a file. The owner always passes, because the client may have opened the file before its mode
    /// changed, and a program is run by reading it (RFC 1813, section 4.4).
    pub async fn require_for_contents(&self, file: &Attr, wanted: u32) -> Outcome<()> {
        match file.kind {
            InodeKind::File if self.has_opened => Ok(()),
            InodeKind::File if self.owns(file) || (wanted == READ && self.may(file, EXECUTE).await?) => Ok(()),
            InodeKind::File => self.require(file, wanted).await,
            InodeKind::Directory => Err(Errno::EISDIR.into()),
            _ => Err(Errno::EINVAL.into()),
        }
    }

    /// In a sticky directory, only its owner and the owner of an entry may remove that entry.
    pub(super) fn require_removable(&self, directory: &Attr, entry: &Attr) -> Outcome<()> {
        let is_protected = directory.mode & libc::S_ISVTX != 0 && !self.owns(directory) && !self.owns(entry);
        if is_protected { Err(Errno::EPERM.into()) } else { Ok(()) }
    }

    /// The mode without a set-group-id bit for a group that the caller is not in.
    pub(super) fn permitted_mode(&self, mode: u32, group: u32) -> u32 {
        mode & if self.is_root() || self.user.is_in(group) { 0o7777 } else { 0o5777 }
    }

    pub(super) async fn access(&self, object: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let access = self.rights(object, arguments.fixed()?).await?;
        succeeded(ACCESS3resok { obj_attributes: self.known(object), access })
    }

    pub fn is_read_only(&self, object: &Attr) -> bool {
        self.export.read_only || is_in_snapshot(object.inode)
    }

    /// Those of the bits of ACCESS that the caller has.
    pub async fn rights(&self, object: &Attr, asked: u32) -> Outcome<u32> {
        let change = nfs3::ACCESS3_MODIFY | nfs3::ACCESS3_EXTEND;
        let rights = match object.kind {
            InodeKind::Directory => [
                (nfs3::ACCESS3_READ, READ),
                (nfs3::ACCESS3_LOOKUP, EXECUTE),
                (change | nfs3::ACCESS3_DELETE, WRITE | EXECUTE),
            ],
            _ => [(nfs3::ACCESS3_READ, READ), (nfs3::ACCESS3_EXECUTE, EXECUTE), (change, WRITE)],
        };
        // Writing to a device or a pipe does not change the file system.
        let is_read_only = self.is_read_only(object) && matches!(object.kind, InodeKind::File | InodeKind::Directory);
        let mut access = 0;
        for (bits, wanted) in rights {
            if !(is_read_only && wanted & WRITE != 0) && self.may(object, wanted).await? {
                access |= bits & asked;
            }
        }
        Ok(access)
    }
}
