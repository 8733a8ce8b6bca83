//! The immutable and append-only flags of chattr(1).
//!
//! The metadata servers enforce them for names and attributes. They do not see writes, so those are checked here.

use crate::convert::of_inode;
use crate::core::{Core, Done, Stat};
use crate::file::table::File;
use crate::operation::{self, callback};
use crate::ops::attr::ChangedBy;
use crate::ops::file::Opened;
use crate::ops::privileges::CAPABILITY;
use crate::snapshots::is_in_snapshot;
use crate::{Errno, completion, spawn_operation};
use cairn_types::InodeId;
use cairn_wire::mds::{MdsRequest, SetAttr, ask};
use std::rc::Rc;

/// Linux calls this flag `FS_IMMUTABLE_FL`.
pub const IMMUTABLE: u32 = 0x10;
/// Linux calls this flag `FS_APPEND_FL`.
pub const APPEND_ONLY: u32 = 0x20;
/// The extended attribute that holds the flags. Format: `docs/formats/shared-files.md`.
pub(crate) const FLAGS_ATTRIBUTE: &[u8] = cairn_wire::mds::FLAGS_XATTR;

impl Core {
    /// The flags of an inode. A file keeps them under its exclusive lease, until another mount opens it.
    pub fn flags(self: &Rc<Self>, inode: InodeId, done: Done<u32>) {
        let file = self.files.get(inode);
        let is_alone = |file: &File| file.is_exclusive() && !file.lease.is_recalled();
        if let Some(file) = file.as_ref().filter(|file| file.protection.are_flags_current() && is_alone(file)) {
            return done(Ok(file.protection.flags()));
        }
        let changes_before = file.as_ref().map(|file| file.attr_changes());
        let listed = file.clone().filter(|file| file.is_exclusive() && file.capabilities.get().is_none());
        let learn = move |result: Result<Vec<u8>, Errno>| {
            let flags = match result {
                Ok(bytes) => bytes.try_into().map(u32::from_le_bytes).map_err(|_| Errno::EIO),
                Err(Errno::ENODATA) => Ok(0),
                Err(errno) => Err(of_inode(errno)),
            };
            if let (Some(file), Ok(flags)) = (file, flags) {
                file.protection.set_flags(flags);
                if Some(file.attr_changes()) == changes_before {
                    file.protection.confirm_flags();
                } else {
                    file.protection.expire_flags();
                }
            }
            done(flags);
        };
        let request = ask::GetXattr { inode, name: FLAGS_ATTRIBUTE.to_vec() };
        let Some(file) = listed else { return self.mds.ask_errno(request, learn) };
        // The kernel asks for the capabilities before the first write. Most files have neither: one call tells both.
        let core = Rc::clone(self);
        let on_listed = move |result: Result<Vec<u8>, Errno>| {
            let Ok(names) = result else { return learn(result) };
            let has = |wanted: &[u8]| names.split(|byte| *byte == 0).any(|name| name == wanted);
            if Some(file.attr_changes()) == changes_before {
                file.capabilities.set(Some(has(CAPABILITY)));
            }
            if has(FLAGS_ATTRIBUTE) { core.mds.ask_errno(request, learn) } else { learn(Err(Errno::ENODATA)) }
        };
        self.mds.ask_errno(ask::ListXattr { inode }, on_listed);
    }

    /// Replaces the flags of an inode. The kernel has checked that the caller may.
    pub fn set_flags(self: &Rc<Self>, inode: InodeId, flags: u32, done: Done<()>) {
        spawn_operation(self, done, async move |core: Rc<Self>| {
            let name = FLAGS_ATTRIBUTE.to_vec();
            let request = match flags {
                0 => MdsRequest::RemoveXattr { inode, name },
                _ if flags & !(IMMUTABLE | APPEND_ONLY) != 0 => return Err(Errno::EOPNOTSUPP),
                _ => MdsRequest::SetXattr { inode, name, value: flags.to_le_bytes().to_vec(), exists: None },
            };
            match completion(|done| core.xattrs.change(inode, request, done)).await {
                Ok(()) | Err(Errno::ENODATA) => {
                    if let Some(file) = core.files.get(inode) {
                        file.protection.set_flags(flags);
                    }
                }
                Err(errno) => return Err(errno),
            }
            Ok(())
        });
    }

    /// As [`Core::open`], unless the file's flags forbid writing in that way.
    pub fn open_unless_protected(self: &Rc<Self>, inode: InodeId, open_flags: i32, done: Done<Opened>) {
        if open_flags & libc::O_ACCMODE == libc::O_RDONLY {
            return self.open(inode, open_flags, done);
        }
        let forbidden = if open_flags & libc::O_APPEND == 0 { IMMUTABLE | APPEND_ONLY } else { IMMUTABLE };
        let core = Rc::clone(self);
        let check = move |result: Result<Opened, Errno>| {
            let Ok(opened) = result else { return done(result) };
            let owner = Rc::clone(&core);
            let decide = move |flags: Result<u32, Errno>| match flags {
                Ok(flags) if flags & forbidden == 0 => done(Ok(opened)),
                _ => {
                    owner.release(opened.handle);
                    done(Err(flags.err().unwrap_or(Errno::EPERM)));
                }
            };
            core.flags(inode, Box::new(decide));
        };
        self.open(inode, open_flags, Box::new(check));
    }

    /// As [`Core::setattr`], for times that the caller has chosen. An append-only inode takes only the present time,
    /// which the metadata servers cannot tell from any other.
    pub fn set_times_unless_protected(self: &Rc<Self>, inode: InodeId, set: SetAttr, by: ChangedBy, done: Done<Stat>) {
        operation::start(self, done, async move |core| {
            if !is_in_snapshot(inode) && callback(|done| core.flags(inode, done)).await? != 0 {
                return Err(Errno::EPERM);
            }
            callback(|done| core.setattr(inode, set, by, done)).await
        });
    }

    /// As [`Core::setattr`]. A truncation discards data before the metadata servers could refuse it, so it is checked.
    pub fn setattr_unless_protected(self: &Rc<Self>, inode: InodeId, set: SetAttr, by: ChangedBy, done: Done<Stat>) {
        if set.size.is_none() {
            return self.setattr(inode, set, by, done);
        }
        let core = Rc::clone(self);
        let decide = move |flags: Result<u32, Errno>| match flags {
            Ok(0) => core.setattr(inode, set, by, done),
            _ => done(Err(flags.err().unwrap_or(Errno::EPERM))),
        };
        self.flags(inode, Box::new(decide));
    }
}
