//! The procedures that look up, create, link, rename and remove names.

use super::attributes::{Time, Wanted, device_number};
use super::permissions::{EXECUTE, WRITE};
use super::{Session, succeeded};
use crate::rpc::{Failure, Outcome, Reader};
use cairn_types::{InodeId, Timestamp};
use cairn_vfs::kernel::interrupts::Caller;
use cairn_vfs::ops::acl::create_dated;
use cairn_vfs::ops::name::{EntryName, NewNode};
use cairn_vfs::{Errno, completion};
use cairn_wire::mds::{Attr, InodeKind, RenameMode};
use nfs3_types::nfs3::{
    CREATE3resok, LINK3resok, LOOKUP3resok, Nfs3Option, READLINK3resok, RENAME3resok, createhow3, mknoddata3, nfsstat3,
    sattr3,
};

const EXISTS: Failure = Failure::Status(nfsstat3::NFS3ERR_EXIST);

impl Session<'_> {
    pub async fn entry(&self, directory: InodeId, name: &[u8]) -> Outcome<Option<Attr>> {
        let found = completion(|done| self.files.lookup(directory, name.to_vec(), Caller::Thread(0), done)).await?;
        match found {
            // A client may append at this size without asking again.
            Some(stat) if self.files.recover_size(stat.attr.inode).await => Ok(Some(self.attr(stat.attr.inode).await?)),
            found => Ok(found.map(|stat| stat.attr)),
        }
    }

    /// Looks a name up. `..` never leads out of the export, even from a directory that was moved out of it.
    pub async fn find(&self, directory: &Attr, name: &[u8]) -> Outcome<Attr> {
        self.require_in_directory(directory, EXECUTE).await?;
        let root = InodeId(self.export.root);
        if name == b".." && directory.inode == root {
            return Ok(directory.clone());
        }
        let found = self.entry(directory.inode, name).await?.ok_or(Errno::ENOENT)?;
        let mut ancestor = found.inode;
        while name == b".." && ancestor != root {
            if ancestor == InodeId::ROOT {
                return Err(Errno::ESTALE.into());
            }
            ancestor = self.entry(ancestor, b"..").await?.ok_or(Errno::ESTALE)?.inode;
        }
        Ok(found)
    }

    pub(super) async fn lookup(&self, directory: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let found = self.find(directory, arguments.opaque()?).await?;
        let obj_attributes = self.known(&found);
        let dir_attributes = self.known(directory);
        succeeded(LOOKUP3resok { object: self.handle(found.inode), obj_attributes, dir_attributes })
    }

    pub(super) async fn readlink(&self, link: &Attr) -> Outcome {
        let target = completion(|done| self.files.readlink(link.inode, done)).await?;
        succeeded(READLINK3resok { symlink_attributes: self.known(link), data: target.into() })
    }

    /// Creates an inode other than a symbolic link, with the mode of `wanted`.
    pub async fn make(
        &self,
        directory: &Attr,
        name: &[u8],
        kind: InodeKind,
        rdev: u32,
        wanted: &Wanted,
    ) -> Outcome<Attr> {
        self.make_dated(directory, name, kind, rdev, wanted, None).await
    }

    /// A file gets `times_ns` with its name, if the cluster can do that.
    async fn make_dated(
        &self,
        directory: &Attr,
        name: &[u8],
        kind: InodeKind,
        rdev: u32,
        wanted: &Wanted,
        times_ns: Option<(u64, u64)>,
    ) -> Outcome<Attr> {
        self.require_in_directory(directory, WRITE | EXECUTE).await?;
        let group = if directory.mode & libc::S_ISGID != 0 { directory.gid } else { self.user.gid };
        let mode = wanted.mode.unwrap_or(if kind == InodeKind::Directory { 0o700 } else { 0o600 });
        let node =
            NewNode { kind, mode: self.permitted_mode(mode, group), uid: self.user.uid, gid: self.user.gid, rdev };
        let entry = EntryName { parent: directory.inode, name: name.to_vec() };
        let files = self.changing()?;
        if kind != InodeKind::File {
            return Ok(completion(|done| files.make_node_inheriting(entry, node, wanted.umask, done)).await?.attr);
        }
        // The lease comes with the new file, and stays for the writes that follow.
        let flags = libc::O_RDWR | libc::O_EXCL;
        let (stat, opened) =
            completion(|done| create_dated(files, entry, node, wanted.umask, times_ns, flags, done)).await?;
        self.files.release(opened.handle);
        Ok(stat.attr)
    }

    /// Applies what is left of `wanted` to a new inode.
    pub async fn initialize(&self, new: Attr, mut wanted: Wanted) -> Outcome<Attr> {
        wanted.mode = None;
        wanted.umask = 0;
        if wanted.size == Some(new.size) || new.kind != InodeKind::File {
            wanted.size = None;
        }
        if !self.is_root() {
            wanted.uid = None;
            wanted.gid = None;
        }
        if wanted == Wanted::default() { Ok(new) } else { self.change(&new, wanted).await }
    }

    /// CREATE, MKDIR, SYMLINK and MKNOD have the same result.
    async fn created(&self, directory: &Attr, new: Attr, wanted: Wanted) -> Outcome {
        let attr = self.initialize(new, wanted).await?;
        let obj = Nfs3Option::Some(self.handle(attr.inode));
        let obj_attributes = self.known(&attr);
        succeeded(CREATE3resok { obj, obj_attributes, dir_wcc: self.changed(directory.inode).await })
    }

    async fn existing_file(&self, directory: &Attr, name: &[u8]) -> Outcome<Attr> {
        self.entry(directory.inode, name).await?.filter(|attr| attr.kind == InodeKind::File).ok_or(EXISTS)
    }

    /// Creates a file, or finds the one that an earlier attempt with this verifier made. The verifier is kept in the
    /// times, where any server finds it. The client then sets the real ones.
    pub async fn make_once(&self, directory: &Attr, name: &[u8], verifier: u64, wanted: &Wanted) -> Outcome<Attr> {
        let high = Timestamp::from_secs(verifier >> 32);
        let low = Timestamp::from_secs(verifier & 0xffff_ffff);
        let times_ns = (high.as_nanos(), low.as_nanos());
        let has_verifier = |file: &Attr| (file.atime_ns, file.mtime_ns) == times_ns;
        let size = wanted.size.unwrap_or(0);
        let file = match self.make_dated(directory, name, InodeKind::File, 0, wanted, Some(times_ns)).await {
            Err(EXISTS) => {
                // The earlier attempt may have ended before it set the size.
                let is_own = |file: &Attr| has_verifier(file) && [0, size].contains(&file.size) && self.owns(file);
                Some(self.existing_file(directory, name).await?).filter(is_own).ok_or(EXISTS)?
            }
            made => made?,
        };
        // A new size would replace the verifier, so the times go with it.
        let needs_times = !has_verifier(&file) || file.size != size;
        let [atime, mtime] = [times_ns.0, times_ns.1].map(|ns| needs_times.then_some(Time::At(ns)));
        self.initialize(file, Wanted { atime, mtime, ..*wanted }).await
    }

    pub(super) async fn create(&self, directory: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let name = arguments.opaque()?;
        let how: createhow3 = arguments.fixed()?;
        let may_exist = matches!(how, createhow3::UNCHECKED(_));
        let nothing = Wanted::default();
        let (file, wanted) = match how {
            createhow3::GUARDED(wanted) | createhow3::UNCHECKED(wanted) => {
                let wanted = Wanted::from(wanted);
                match self.make(directory, name, InodeKind::File, 0, &wanted).await {
                    // As with open(2), an existing file is only truncated.
                    Err(EXISTS) if may_exist => {
                        (self.existing_file(directory, name).await?, Wanted { size: wanted.size, ..nothing })
                    }
                    made => (made?, wanted),
                }
            }
            createhow3::EXCLUSIVE(verifier) => {
                (self.make_once(directory, name, u64::from_be_bytes(verifier.0), &nothing).await?, nothing)
            }
        };
        self.created(directory, file, wanted).await
    }

    pub(super) async fn mkdir(&self, directory: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let name = arguments.opaque()?;
        let wanted = arguments.fixed::<sattr3>()?.into();
        let new = self.make(directory, name, InodeKind::Directory, 0, &wanted).await?;
        self.created(directory, new, wanted).await
    }

    pub async fn make_symlink(&self, directory: &Attr, name: &[u8], target: &[u8]) -> Outcome<Attr> {
        if target.contains(&0) {
            return Err(Errno::EINVAL.into());
        }
        self.require_in_directory(directory, WRITE | EXECUTE).await?;
        let name = name.to_vec();
        let target = target.to_vec();
        let uid = self.user.uid;
        let gid = self.user.gid;
        let files = self.changing()?;
        Ok(completion(|done| files.symlink(directory.inode, name, target, uid, gid, done)).await?.attr)
    }

    pub(super) async fn symlink(&self, directory: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let name = arguments.opaque()?;
        let wanted: sattr3 = arguments.fixed()?;
        let new = self.make_symlink(directory, name, arguments.opaque()?).await?;
        self.created(directory, new, wanted.into()).await
    }

    pub(super) async fn mknod(&self, directory: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let name = arguments.opaque()?;
        let what: mknoddata3 = arguments.fixed()?;
        let (kind, rdev, wanted) = match what {
            mknoddata3::NF3CHR(_) | mknoddata3::NF3BLK(_) if !self.is_root() => return Err(Errno::EPERM.into()),
            mknoddata3::NF3CHR(it) => (InodeKind::CharDevice, device_number(&it.spec), it.dev_attributes),
            mknoddata3::NF3BLK(it) => (InodeKind::BlockDevice, device_number(&it.spec), it.dev_attributes),
            mknoddata3::NF3SOCK(wanted) => (InodeKind::Socket, Some(0), wanted),
            mknoddata3::NF3FIFO(wanted) => (InodeKind::Fifo, Some(0), wanted),
            mknoddata3::default => return Err(nfsstat3::NFS3ERR_BADTYPE.into()),
        };
        let wanted = wanted.into();
        let new = self.make(directory, name, kind, rdev.ok_or(Errno::EINVAL)?, &wanted).await?;
        self.created(directory, new, wanted).await
    }

    /// The entry with this name, if there is one. Fails unless the caller may remove or replace it.
    pub async fn removable(&self, directory: &Attr, name: &[u8]) -> Outcome<Option<Attr>> {
        self.require_in_directory(directory, WRITE | EXECUTE).await?;
        let entry = self.entry(directory.inode, name).await?;
        entry.iter().try_for_each(|entry| self.require_removable(directory, entry))?;
        Ok(entry)
    }

    pub(super) async fn remove(&self, directory: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let name = arguments.opaque()?;
        let entry = self.removable(directory, name).await?.ok_or(Errno::ENOENT)?;
        let files = self.changing()?;
        completion(|done| files.unlink(directory.inode, name.to_vec(), done)).await?;
        self.files.forget_attributes(entry.inode);
        succeeded(self.changed(directory.inode).await)
    }

    pub(super) async fn rmdir(&self, directory: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let name = arguments.opaque()?;
        self.removable(directory, name).await?;
        let files = self.changing()?;
        completion(|done| files.rmdir(directory.inode, name.to_vec(), done)).await?;
        succeeded(self.changed(directory.inode).await)
    }

    pub(super) async fn rename(&self, from: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let name = arguments.opaque()?;
        let to = self.other_object(arguments).await?;
        let new_name = arguments.opaque()?;
        self.move_entry(from, name, &to, new_name).await?;
        let (fromdir_wcc, todir_wcc) = futures::join!(self.changed(from.inode), self.changed(to.inode));
        succeeded(RENAME3resok { fromdir_wcc, todir_wcc })
    }

    /// Renames an entry, and returns its inode.
    pub async fn move_entry(&self, from: &Attr, name: &[u8], to: &Attr, new_name: &[u8]) -> Outcome<InodeId> {
        let moved = self.removable(from, name).await?.ok_or(Errno::ENOENT)?;
        self.removable(to, new_name).await?;
        if moved.kind == InodeKind::Directory && from.inode != to.inode {
            self.require(&moved, WRITE).await?;
        }
        let old = EntryName { parent: from.inode, name: name.to_vec() };
        let new = EntryName { parent: to.inode, name: new_name.to_vec() };
        let files = self.changing()?;
        completion(|done| files.rename(old, new, RenameMode::Replace, done)).await?;
        Ok(moved.inode)
    }

    pub(super) async fn link(&self, file: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let directory = self.other_object(arguments).await?;
        let name = arguments.opaque()?.to_vec();
        self.require_in_directory(&directory, WRITE | EXECUTE).await?;
        let files = self.changing()?;
        let linked = completion(|done| files.link(file.inode, directory.inode, name, done)).await?;
        let linkdir_wcc = self.changed(directory.inode).await;
        succeeded(LINK3resok { file_attributes: self.known(&linked.attr), linkdir_wcc })
    }
}
