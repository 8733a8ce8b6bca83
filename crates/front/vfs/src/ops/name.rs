//! Namespace operations: lookup, create, link, symlink, rename, unlink and rmdir.

use crate::core::{Core, Done, Stat};
use crate::kernel::interrupts::Caller;
use crate::ops::file::Opened;
use crate::ops::unlink;
use crate::{Errno, operation, spawn_operation};
use cairn_types::InodeId;
use cairn_wire::mds::{Attr, InodeKind, MdsError, MdsRequest, NAME_MAX, Presets, RenameMode, SYMLINK_MAX, ask};
use std::rc::Rc;

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryName {
    pub parent: InodeId,
    pub name: Vec<u8>,
}

/// The attributes with which an inode is created.
pub struct NewNode {
    pub kind: InodeKind,
    /// Permission bits, the umask already applied.
    pub mode: u32,
    pub uid: u32,
    /// Group of the caller; the metadata servers override it in a set-group-id directory.
    pub gid: u32,
    pub rdev: u32,
}

fn check_name(name: &[u8]) -> Result<(), Errno> {
    if name.len() > NAME_MAX { Err(Errno::ENAMETOOLONG) } else { Ok(()) }
}

impl Core {
    /// Looks a name up; none when it does not exist. `.` and `..` come from kernel NFS exports.
    pub fn lookup(self: &Rc<Self>, parent: InodeId, name: Vec<u8>, caller: Caller, done: Done<Option<Stat>>) {
        if let Err(errno) = check_name(&name) {
            return done(Err(errno));
        }
        let found: Done<Stat> = Box::new(|result| match result {
            Err(Errno::ENOENT) => done(Ok(None)),
            result => done(result.map(Some)),
        });
        if !matches!(name.as_slice(), b"." | b"..") {
            return self.retries.lookup(caller, EntryName { parent, name }, found);
        }
        let core = Rc::clone(self);
        let answered = move |result: Result<Attr, Errno>| {
            found(result.and_then(|attr| core.files.unless_removed(attr)).map(|attr| core.attrs.stat(attr)));
        };
        if name == b"." {
            self.mds.ask_errno(ask::GetAttr { inode: parent }, answered);
        } else {
            self.mds.ask_errno(ask::Parent { inode: parent }, answered);
        }
    }

    /// Makes a directory, a node, or an empty file nobody opens.
    pub fn make_node(self: &Rc<Self>, parent: InodeId, name: Vec<u8>, node: NewNode, done: Done<Stat>) {
        self.make_node_with(parent, name, node, Presets::default(), done);
    }

    pub(super) fn make_node_with(
        self: &Rc<Self>,
        parent: InodeId,
        name: Vec<u8>,
        node: NewNode,
        presets: Presets,
        done: Done<Stat>,
    ) {
        if let Err(errno) = check_name(&name) {
            return done(Err(errno));
        }
        let core = Rc::clone(self);
        self.mds.ask_errno(create_request(parent, name, node, presets, false), move |result| {
            done(result.map(|created| core.attrs.stat(created.attr)));
        });
    }

    /// Creates a file and opens it: one call, the exclusive lease comes with the answer.
    pub fn create(
        self: &Rc<Self>,
        parent: InodeId,
        name: Vec<u8>,
        node: NewNode,
        flags: i32,
        done: Done<(Stat, Opened)>,
    ) {
        self.create_with(parent, name, node, Presets::default(), flags, done);
    }

    pub(super) fn create_with(
        self: &Rc<Self>,
        parent: InodeId,
        name: Vec<u8>,
        node: NewNode,
        presets: Presets,
        flags: i32,
        done: Done<(Stat, Opened)>,
    ) {
        if let Err(errno) = check_name(&name) {
            return done(Err(errno));
        }
        let request = create_request(parent, name, node, presets, true);
        let changes = self.mds.change_count();
        let age = self.mds.attr_age();
        let core = Rc::clone(self);
        self.mds.ask(request, move |result| match result {
            // An encrypted file comes without a lease, and only a host that has the key can open it.
            Ok(ask::Created { attr, lease: None, .. }) => {
                let inode = attr.inode;
                let stat = core.attrs.stat(attr);
                let opened =
                    move |result: Result<Opened, Errno>| done(result.map(|file| (stat, Opened { flags, ..file })));
                core.open(inode, flags & !libc::O_ACCMODE | libc::O_RDWR, Box::new(opened));
            }
            Ok(ask::Created { attr, lease, parent: directory }) => {
                if core.mds.change_count() == changes {
                    core.mds.cache_parent(parent, directory);
                }
                let file = core.files.get_or_insert(attr.inode);
                // A file just created may be written whatever its mode or the access asked for says.
                core.leases.add_handle(&file, true);
                if let Some(grant) = lease {
                    core.leases.adopt(&file, core.backend.adopt(grant));
                }
                file.learn(&attr, age);
                let handle = core.handles.insert(&file, flags & !libc::O_ACCMODE | libc::O_RDWR);
                done(Ok((core.attrs.stat(attr), Opened { handle, flags })));
            }
            // Another client has created it since the lookup. On `ESTALE` the kernel looks it up again and opens it as
            // an existing file, with the permission check and `O_TRUNC`.
            Err(MdsError::Posix(libc::EEXIST)) if flags & libc::O_EXCL == 0 => done(Err(Errno::ESTALE)),
            Err(error) => done(Err(core.context.errno_of(&error))),
        });
    }

    /// Makes a symbolic link.
    pub fn symlink(
        self: &Rc<Self>,
        parent: InodeId,
        name: Vec<u8>,
        target: Vec<u8>,
        uid: u32,
        gid: u32,
        done: Done<Stat>,
    ) {
        if name.len() > NAME_MAX || target.len() > SYMLINK_MAX {
            return done(Err(Errno::ENAMETOOLONG));
        }
        let request = ask::Symlink { parent, name, target, uid, gid };
        let core = Rc::clone(self);
        self.mds.ask_errno(request, move |result| done(result.map(|attr| core.attrs.stat(attr))));
    }

    /// Reads a symbolic link.
    pub fn readlink(self: &Rc<Self>, inode: InodeId, done: Done<Vec<u8>>) {
        self.mds.ask_errno(ask::Readlink { inode }, done);
    }

    /// Creates a hard link.
    pub fn link(self: &Rc<Self>, inode: InodeId, parent: InodeId, name: Vec<u8>, done: Done<Stat>) {
        if let Err(errno) = check_name(&name) {
            return done(Err(errno));
        }
        let Some(file) = self.files.get(inode).filter(|file| file.orphan.get()) else {
            return self.link_now(inode, parent, name, done);
        };
        // `O_TMPFILE` is used so that nobody sees a partial file. So its size is stored before it gets its name.
        let core = Rc::clone(self);
        let link = move |reported| match reported {
            Ok(()) => core.link_now(inode, parent, name, done),
            Err(errno) => done(Err(errno)),
        };
        self.leases.report(&file, Box::new(link));
    }

    fn link_now(self: &Rc<Self>, inode: InodeId, parent: InodeId, name: Vec<u8>, done: Done<Stat>) {
        let core = Rc::clone(self);
        self.mds.ask_errno(ask::Link { inode, parent, name }, move |result| {
            done(result.map(|attr| {
                if let Some(file) = core.files.get(attr.inode) {
                    file.attr_changing();
                }
                core.attrs.stat(attr)
            }));
        });
    }

    /// Removes a name. If it is the last one of a file this mount has open, the metadata servers are asked to keep the
    /// file until it is closed.
    pub fn unlink(self: &Rc<Self>, parent: InodeId, name: Vec<u8>, done: Done<()>) {
        let request = MdsRequest::UnlinkIn { parent, name: name.clone() };
        operation::start(self, done, async move |core| {
            unlink::remove(core, &EntryName { parent, name }, &request).await
        });
    }

    /// Removes an empty directory and returns its last attributes.
    pub fn rmdir(self: &Rc<Self>, parent: InodeId, name: Vec<u8>, done: Done<Attr>) {
        self.mds.ask_errno(ask::Rmdir { parent, name }, done);
    }

    pub fn rename(self: &Rc<Self>, old: EntryName, new: EntryName, mode: RenameMode, done: Done<()>) {
        let EntryName { parent, name } = old;
        let EntryName { parent: new_parent, name: new_name } = new;
        if let Err(errno) = check_name(&new_name) {
            return done(Err(errno));
        }
        let target = EntryName { parent: new_parent, name: new_name.clone() };
        let request = MdsRequest::Rename { parent, name, new_parent, new_name, mode };
        if mode == RenameMode::Replace {
            operation::start(self, done, async move |core| unlink::remove(core, &target, &request).await);
        } else {
            self.mds.call_done(request, done);
        }
    }

    /// As [`Core::rename`]. Returns the last attributes of a directory that it has replaced. The kernel has just looked
    /// the new name up, so that is mostly known without a call.
    pub fn rename_over(self: &Rc<Self>, old: EntryName, new: EntryName, mode: RenameMode, done: Done<Option<Attr>>) {
        operation::start(self, done, async move |core| {
            let lookup = ask::Lookup { parent: new.parent, name: new.name.clone() };
            let replaced = if mode == RenameMode::Replace { core.mds.answer(lookup).await.ok() } else { None };
            operation::callback(|done| core.rename(old, new, mode, done)).await?;
            Ok(replaced.filter(|attr| attr.kind == InodeKind::Directory).map(|attr| Attr { nlink: 0, ..attr }))
        });
    }

    /// Renames, and then leaves a whiteout of overlayfs under the old name. The two steps are not atomic.
    pub fn rename_leaving_whiteout(
        self: &Rc<Self>,
        old: EntryName,
        new: EntryName,
        mode: RenameMode,
        uid: u32,
        gid: u32,
        done: Done<()>,
    ) {
        spawn_operation(self, done, async move |core: Rc<Self>| {
            crate::completion(|done| core.rename(old.clone(), new, mode, done)).await?;
            let whiteout = NewNode { kind: InodeKind::CharDevice, mode: 0, uid, gid, rdev: 0 };
            crate::completion(|done| core.make_node(old.parent, old.name, whiteout, done)).await.map(drop)
        });
    }
}

fn create_request(parent: InodeId, name: Vec<u8>, node: NewNode, presets: Presets, lease: bool) -> ask::CreateWith {
    let NewNode { kind, mode, uid, gid, rdev } = node;
    ask::CreateWith { parent, name, kind, mode, uid, gid, rdev, lease, presets: Box::new(presets) }
}
