//! Namespace operations: lookup, create, link, symlink, rename, unlink and rmdir.

use crate::Errno;
use crate::core::{Core, Done, Handle, Stat};
use crate::file::table::File;
use crate::kernel::interrupts::Caller;
use crate::ops::file::Opened;
use crate::snapshots;
use cairn_types::InodeId;
use cairn_wire::mds::{Attr, InodeKind, MdsError, MdsReply, MdsRequest, NAME_MAX, Presets, RenameMode, SYMLINK_MAX};
use std::cell::Cell;
use std::rc::Rc;

/// What a new inode is to be.
pub struct NewNode {
    pub kind: InodeKind,
    /// Permission bits, the umask already applied.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group of the caller; the metadata servers override it in a set-group-id directory.
    pub gid: u32,
    /// Device number.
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
        let request = match name.as_slice() {
            b"." => MdsRequest::GetAttr { inode: parent },
            b".." => MdsRequest::Parent { inode: parent },
            _ => return self.find(caller, (parent, name), found),
        };
        self.call_attr(request, |core, result| {
            found(result.and_then(|attr| snapshots::unless_removed(core, attr)).map(|attr| core.stat(attr)));
        });
    }

    /// Makes a directory, a node, or an empty file nobody opens.
    pub fn make_node(self: &Rc<Self>, parent: InodeId, name: Vec<u8>, node: NewNode, done: Done<Stat>) {
        self.make_node_with(parent, name, (node, Presets::default()), done);
    }

    pub(super) fn make_node_with(
        self: &Rc<Self>,
        parent: InodeId,
        name: Vec<u8>,
        node: (NewNode, Presets),
        done: Done<Stat>,
    ) {
        if let Err(errno) = check_name(&name) {
            return done(Err(errno));
        }
        self.call_attr(create_request(parent, name, node, false), |core, result| {
            done(result.map(|attr| core.stat(attr)));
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
        self.create_with(parent, name, (node, Presets::default()), flags, done);
    }

    pub(super) fn create_with(
        self: &Rc<Self>,
        parent: InodeId,
        name: Vec<u8>,
        node: (NewNode, Presets),
        flags: i32,
        done: Done<(Stat, Opened)>,
    ) {
        if let Err(errno) = check_name(&name) {
            return done(Err(errno));
        }
        let request = create_request(parent, name, node, true);
        let changes = self.changes.get();
        let age = self.attr_age();
        self.call(request, move |core, result| match result {
            // An encrypted file comes without a lease, and only a host that has the key can open it.
            Ok(MdsReply::CreatedIn { attr, lease: None, .. }) => {
                let inode = attr.inode;
                let stat = core.stat(attr);
                let opened = move |result: Result<Opened, Errno>| done(result.map(|it| (stat, Opened { flags, ..it })));
                core.open(inode, flags & !libc::O_ACCMODE | libc::O_RDWR, Box::new(opened));
            }
            Ok(MdsReply::CreatedIn { attr, lease, parent: directory }) => {
                if core.changes.get() == changes {
                    core.parents.borrow_mut().insert(parent, directory);
                }
                let file = core.file(attr.inode);
                // A file just created may be written whatever its mode or the access asked for says.
                core.add_handle(&file, true);
                if let Some(grant) = lease {
                    core.adopt(&file, core.backend.adopt(grant));
                }
                file.learn(&attr, age);
                let handle = core.enter_handle(&file, flags & !libc::O_ACCMODE | libc::O_RDWR);
                done(Ok((core.stat(attr), Opened { handle, flags })));
            }
            Ok(other) => done(Err(core.unexpected(&other))),
            // Somebody else created it since the kernel looked. It looks again, and opens it as what it is: checked,
            // and cut off where that is asked for.
            Err(MdsError::Posix(libc::EEXIST)) if flags & libc::O_EXCL == 0 => done(Err(Errno::ESTALE)),
            Err(error) => done(Err(core.refused(&error))),
        });
    }

    /// Enters a handle of a file whose handle count already includes it.
    pub fn enter_handle(&self, file: &Rc<File>, flags: i32) -> u64 {
        let number = self.new_handle();
        let writer = flags & libc::O_ACCMODE != libc::O_RDONLY;
        let direct = flags & libc::O_DIRECT != 0;
        let fences = Cell::new(file.fences.get());
        let losses = Cell::new(file.writes.losses());
        let opened_after = file.fences.get();
        let used = Cell::new(false);
        let opener = Cell::new(0);
        let generation = self.kernel_inodes.generation(file.inode);
        let handle = Handle {
            file: Rc::clone(file),
            writer,
            direct,
            fences,
            opened_after,
            losses,
            used,
            opener,
            generation,
            has_lost_locks: Cell::new(false),
        };
        file.handles.note_opened(&handle);
        self.handles.borrow_mut().insert(number, Rc::new(handle));
        number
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
        let request = MdsRequest::Symlink { parent, name, target, uid, gid };
        self.call_attr(request, |core, result| done(result.map(|attr| core.stat(attr))));
    }

    /// Reads a symbolic link.
    pub fn readlink(self: &Rc<Self>, inode: InodeId, done: Done<Vec<u8>>) {
        self.call_bytes(MdsRequest::Readlink { inode }, done);
    }

    /// Makes a call whose answer is bytes.
    pub fn call_bytes(self: &Rc<Self>, request: MdsRequest, done: Done<Vec<u8>>) {
        self.call(request, |core, result| {
            done(match result {
                Ok(MdsReply::Bytes(bytes)) => Ok(bytes),
                Ok(other) => Err(core.unexpected(&other)),
                Err(error) => Err(core.refused(&error)),
            });
        });
    }

    /// Gives an inode a further name.
    pub fn link(self: &Rc<Self>, inode: InodeId, parent: InodeId, name: Vec<u8>, done: Done<Stat>) {
        if let Err(errno) = check_name(&name) {
            return done(Err(errno));
        }
        let Some(file) = self.file_if_known(inode).filter(|file| file.orphan.get()) else {
            return self.link_now(inode, parent, name, done);
        };
        // A file is written without a name so that nobody sees a part of it. Its size must not come after its name.
        let core = Rc::clone(self);
        let link = move |reported| match reported {
            Ok(()) => core.link_now(inode, parent, name, done),
            Err(errno) => done(Err(errno)),
        };
        self.report(&file, Box::new(link));
    }

    fn link_now(self: &Rc<Self>, inode: InodeId, parent: InodeId, name: Vec<u8>, done: Done<Stat>) {
        self.call_attr(MdsRequest::Link { inode, parent, name }, |core, result| {
            done(result.map(|attr| {
                if let Some(file) = core.file_if_known(attr.inode) {
                    file.attr_changing();
                }
                core.stat(attr)
            }));
        });
    }

    /// Removes a name. If it is the last one of a file this mount has open, the metadata servers are asked to keep the
    /// file until it is closed.
    pub fn unlink(self: &Rc<Self>, parent: InodeId, name: Vec<u8>, done: Done<()>) {
        let entry = (parent, name.clone());
        let request = if self.lacks_unlink_in.get() {
            MdsRequest::Unlink { parent, name }
        } else {
            MdsRequest::UnlinkIn { parent, name }
        };
        self.remove(entry, request, done);
    }

    /// Removes an empty directory; tells what it was.
    pub fn rmdir(self: &Rc<Self>, parent: InodeId, name: Vec<u8>, done: Done<Attr>) {
        self.call_attr(MdsRequest::Rmdir { parent, name }, move |_, result| done(result));
    }

    pub fn rename(
        self: &Rc<Self>,
        (parent, name): (InodeId, Vec<u8>),
        (new_parent, new_name): (InodeId, Vec<u8>),
        mode: RenameMode,
        done: Done<()>,
    ) {
        if let Err(errno) = check_name(&new_name) {
            return done(Err(errno));
        }
        let target = new_name.clone();
        let request = MdsRequest::Rename { parent, name, new_parent, new_name, mode };
        if mode == RenameMode::Replace {
            self.remove((new_parent, target), request, done);
        } else {
            self.call_done(request, done);
        }
    }

    /// Renames, and then leaves a whiteout of overlayfs under the old name. The two steps are not atomic.
    pub fn rename_leaving_whiteout(
        self: &Rc<Self>,
        (old, new): ((InodeId, Vec<u8>), (InodeId, Vec<u8>)),
        mode: RenameMode,
        (uid, gid): (u32, u32),
        done: Done<()>,
    ) {
        self.spawn(done, async move |core: Rc<Self>| {
            crate::completion(|done| core.rename(old.clone(), new, mode, done)).await?;
            let whiteout = NewNode { kind: InodeKind::CharDevice, mode: 0, uid, gid, rdev: 0 };
            crate::completion(|done| core.make_node(old.0, old.1, whiteout, done)).await.map(drop)
        });
    }

    /// Before a name goes: if it leads to a file open here and is its last, tells the metadata servers so. The kernel
    /// names only the directory entry, hence the lookup; with nothing open there is nothing to ask.
    fn guard(
        self: &Rc<Self>,
        parent: InodeId,
        name: Vec<u8>,
        then: impl FnOnce(&Rc<Self>, Option<Rc<File>>) + 'static,
    ) {
        if self.open_count.get() == 0 {
            return then(self, None);
        }
        self.call_attr(MdsRequest::Lookup { parent, name }, move |core, result| {
            let open = result
                .ok()
                .filter(|attr| attr.kind == InodeKind::File && attr.nlink <= 1)
                .and_then(|attr| core.file_if_known(attr.inode))
                .filter(|file| file.is_open());
            let Some(file) = open else { return then(core, None) };
            core.keep(&Rc::clone(&file), move |core, result| then(core, result.is_ok().then_some(file)));
        });
    }

    /// Makes a call that takes this name from whatever has it.
    fn remove(self: &Rc<Self>, (parent, name): (InodeId, Vec<u8>), request: MdsRequest, done: Done<()>) {
        let losses = self.write_losses.get();
        self.guard(parent, name.clone(), move |core, guarded| {
            // By now the name may belong to another file.
            if core.may_be_superseded(losses) {
                return done(Err(Errno::EBUSY));
            }
            let changes = core.changes.get();
            let tells_parent = matches!(request, MdsRequest::UnlinkIn { .. });
            core.call(request.clone(), move |core, result| {
                core.quotas.removed_at.set(Some(core.now_tick.get()));
                // Where that failed it is kept all the same, until it is closed.
                if let Some(file) = guarded {
                    file.attr_changing();
                }
                match &result {
                    Ok(MdsReply::Attr(directory)) if tells_parent && core.changes.get() == changes => {
                        core.parents.borrow_mut().insert(parent, directory.clone());
                    }
                    Ok(_) => drop(core.parents.borrow_mut().remove(&parent)),
                    Err(_) => core.forget_parents(),
                }
                match result {
                    Err(MdsError::Refused(_) | MdsError::Invalid(_)) if tells_parent => {
                        core.lacks_unlink_in.set(true);
                        core.unlink(parent, name, done);
                    }
                    // The session that keeps the file has ended: the next one is to keep it first.
                    Err(MdsError::NotSent(_)) if !core.settings.is_stateless => {
                        core.remove((parent, name), request, done)
                    }
                    result => done(result.map(|_| ()).map_err(|error| core.refused(&error))),
                }
            });
        });
    }
}

fn create_request(parent: InodeId, name: Vec<u8>, (node, presets): (NewNode, Presets), lease: bool) -> MdsRequest {
    let NewNode { kind, mode, uid, gid, rdev } = node;
    if presets == Presets::default() {
        return MdsRequest::Create { parent, name, kind, mode, uid, gid, rdev, lease };
    }
    MdsRequest::CreateWith { parent, name, kind, mode, uid, gid, rdev, lease, presets: Box::new(presets) }
}
