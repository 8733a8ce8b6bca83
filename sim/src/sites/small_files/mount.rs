//! The calls that the kernel would make on a mount, and the verdict on their errors.

use super::Tree;
use crate::checkers::tree::Name;
use crate::sites::machine::Machine;
use crate::sites::{Shared, connect};
use cairn_client::ClientConfig;
use cairn_env::Buf;
use cairn_types::InodeId;
use cairn_vfs::client::ClientBackend;
use cairn_vfs::core::{Core, Done, Notice, Settings};
use cairn_vfs::file::concat::join;
use cairn_vfs::kernel::credentials::Credentials;
use cairn_vfs::kernel::interrupts::Caller;
use cairn_vfs::log::Log;
use cairn_vfs::ops::attr::ChangedBy;
use cairn_vfs::ops::file::WriteArgs;
use cairn_vfs::ops::name::{EntryName, NewNode};
use cairn_vfs::small::{Options, SmallFiles};
use cairn_vfs::{Errno, completion};
use cairn_wire::mds::{Attr, InodeKind, RenameMode, SetAttr};
use std::cell::RefCell;
use std::fmt::Arguments;
use std::rc::Rc;
use std::sync::mpsc;

/// No file grows larger.
pub(super) const FILE_SIZE_MAX: usize = 100_000;
pub(super) const CALLER: Caller = Caller::Thread(0);
pub(super) const NEW_MODE: u32 = 0o700;
const XATTR: &[u8] = b"user.tag";

pub(super) struct Mount {
    pub shared: Rc<Shared>,
    pub process: usize,
    pub is_async: bool,
    pub core: Rc<Core>,
    /// The true time at which it was mounted.
    started: u64,
    /// The last error, in words. Present if the callers judge errors themselves.
    failure: Option<RefCell<String>>,
}

/// An open file. Dropping it releases the handle.
pub(super) struct OpenFile<'a> {
    mount: &'a Mount,
    pub inode: InodeId,
    pub handle: u64,
    /// The true time at which the open began.
    opened: u64,
}

pub(super) fn new_node(kind: InodeKind) -> NewNode {
    NewNode { kind, mode: NEW_MODE, uid: 0, gid: 0, rdev: 0 }
}

pub(super) fn entry_name(name: &Name) -> EntryName {
    EntryName { parent: name.0, name: name.1.clone().into_bytes() }
}

impl Mount {
    pub async fn new(
        shared: Rc<Shared>,
        process: usize,
        machine: &Machine,
        config: ClientConfig,
        is_async: bool,
    ) -> Self {
        Self::with_notices(shared, process, machine, config, is_async, mpsc::channel().0).await
    }

    /// The same for a kernel that has caches.
    pub async fn with_notices(
        shared: Rc<Shared>,
        process: usize,
        machine: &Machine,
        config: ClientConfig,
        is_async: bool,
        notices: mpsc::Sender<Notice>,
    ) -> Self {
        let started = shared.time.get();
        let backend = ClientBackend::new(connect(&config).await.client).sharing(machine.addrs[0].ip());
        let backend =
            SmallFiles::over(backend, Options { async_metadata: is_async, log: Log::silent(), ..Options::default() });
        let settings = Settings { lease_wait_seconds: 600, ..Settings::default() };
        let core = Core::new(backend, Log::silent(), settings, notices);
        core.backend.bind_changes_to_session();
        core.start_clock();
        Self { shared, process, is_async, core, started, failure: None }
    }

    /// The same mount for one task, which judges its errors itself.
    pub fn unjudged(&self) -> Self {
        let shared = Rc::clone(&self.shared);
        let core = Rc::clone(&self.core);
        Self { shared, core, failure: Some(RefCell::default()), ..*self }
    }

    pub fn note_failure(&self, what: String) -> Errno {
        if let Some(failure) = &self.failure {
            failure.replace(what);
        }
        Errno::EIO
    }

    pub fn last_failure(&self) -> String {
        self.failure.as_ref().map(|failure| failure.borrow().clone()).unwrap_or_default()
    }

    pub fn was_ever_troubled(&self) -> bool {
        self.was_troubled(self.started)
    }

    pub fn now(&self) -> u64 {
        self.shared.time.get()
    }

    /// True when a fault has affected this mount at some time from `since` on.
    fn was_troubled(&self, since: u64) -> bool {
        self.shared.workspace.troubled_until(self.process) > since
    }

    /// Fails the seed unless a check has passed.
    pub fn require<T>(&self, tree: &Tree, checked: Result<T, String>) -> Result<T, Errno> {
        checked.map_err(|detail| {
            self.shared.ledger.fail(format!("process {} in tree {}: {detail}", self.process, tree.number));
            Errno::EIO
        })
    }

    /// Makes a call. It may fail with one of `expected`, or if the mount was in trouble from `since` on.
    async fn call<T: 'static>(
        &self,
        what: Arguments<'_>,
        since: u64,
        expected: &[Errno],
        start: impl FnOnce(Done<T>),
    ) -> Result<T, Errno> {
        // Faults prefer a process that has just begun or ended a call.
        self.shared.ledger.tick();
        let result = completion(start).await;
        self.shared.ledger.tick();
        tracing::info!("{what}: {:?}", result.as_ref().map(drop));
        match &result {
            Err(errno) if self.failure.is_some() => _ = self.note_failure(format!("{what}: {errno}")),
            Err(errno) if !expected.contains(errno) && !self.was_troubled(since) => {
                self.shared.ledger.fail(format!("process {}: {what} fails without a fault: {errno}", self.process));
            }
            _ => {}
        }
        result
    }

    pub async fn lookup(&self, name: &Name) -> Result<Option<Attr>, Errno> {
        let lookup = |done| self.core.lookup(name.0, entry_name(name).name, CALLER, done);
        Ok(self.call(format_args!("lookup {name:?}"), self.now(), &[], lookup).await?.map(|stat| stat.attr))
    }

    /// Fails with `ESTALE` if the inode is gone.
    pub async fn stat(&self, inode: InodeId) -> Result<Attr, Errno> {
        let stat = |done| self.core.getattr(inode, done);
        Ok(self.call(format_args!("stat {inode}"), self.now(), &[Errno::ESTALE], stat).await?.attr)
    }

    /// The names of a directory with their inodes, and with `attributes` their sizes.
    pub async fn list(
        &self,
        directory: InodeId,
        attributes: bool,
    ) -> Result<Vec<(Name, InodeId, Option<Attr>)>, Errno> {
        let handle = self.core.new_handle();
        let mut position = 0;
        let mut entries = Vec::new();
        loop {
            let read = |done| self.core.read_directory(directory, handle, position, attributes, done);
            let lines = self.call(format_args!("list {directory}"), self.now(), &[], read).await?;
            let Some(last) = lines.last() else { break };
            position = last.position;
            self.core.taken(handle, position);
            for line in lines.into_iter().filter(|line| line.name[0] != b'.') {
                let name = (directory, String::from_utf8_lossy(&line.name).into_owned());
                entries.push((name, line.inode, line.stat.map(|stat| stat.attr)));
            }
        }
        self.core.release_directory(handle);
        Ok(entries)
    }

    /// Fails with `ESTALE` if the inode is gone.
    pub async fn open(&self, inode: InodeId, flags: i32) -> Result<OpenFile<'_>, Errno> {
        let opened = self.now();
        let open = |done| self.core.open_unless_protected(inode, flags, done);
        let handle = self.call(format_args!("open {inode}, {flags}"), opened, &[Errno::ESTALE], open).await?.handle;
        Ok(OpenFile { mount: self, inode, handle, opened })
    }

    pub async fn create(&self, name: &Name) -> Result<OpenFile<'_>, Errno> {
        let opened = self.now();
        let flags = libc::O_WRONLY | libc::O_EXCL;
        let create = |done| self.core.create_inheriting(entry_name(name), new_node(InodeKind::File), 0, flags, done);
        let (stat, file) = self.call(format_args!("create {name:?}"), opened, &[], create).await?;
        Ok(OpenFile { mount: self, inode: stat.attr.inode, handle: file.handle, opened })
    }

    pub async fn mkdir(&self, name: &Name) -> Result<InodeId, Errno> {
        let make = |done| self.core.make_node_inheriting(entry_name(name), new_node(InodeKind::Directory), 0, done);
        Ok(self.call(format_args!("mkdir {name:?}"), self.now(), &[], make).await?.attr.inode)
    }

    pub async fn unlink(&self, name: &Name) -> Result<(), Errno> {
        let unlink = |done| self.core.unlink(name.0, entry_name(name).name, done);
        self.call(format_args!("unlink {name:?}"), self.now(), &[], unlink).await
    }

    pub async fn rmdir(&self, name: &Name) -> Result<(), Errno> {
        let rmdir = |done| self.core.rmdir(name.0, entry_name(name).name, done);
        self.call(format_args!("rmdir {name:?}"), self.now(), &[], rmdir).await.map(drop)
    }

    pub async fn rename(&self, from: &Name, to: &Name) -> Result<(), Errno> {
        let rename = |done| self.core.rename(entry_name(from), entry_name(to), RenameMode::Replace, done);
        self.call(format_args!("rename {from:?} to {to:?}"), self.now(), &[], rename).await
    }

    pub async fn link(&self, inode: InodeId, name: &Name) -> Result<(), Errno> {
        let link = |done| self.core.link(inode, name.0, entry_name(name).name, done);
        self.call(format_args!("link {inode} as {name:?}"), self.now(), &[], link).await.map(drop)
    }

    pub async fn chmod(&self, inode: InodeId, mode: u32) -> Result<(), Errno> {
        let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
        let by = ChangedBy { handle: None, credentials: Credentials::ROOT };
        let change = |done| self.core.setattr_unless_protected(inode, set, by, done);
        self.call(format_args!("chmod {inode}"), self.now(), &[], change).await.map(drop)
    }

    pub async fn set_xattr(&self, inode: InodeId, value: &[u8]) -> Result<(), Errno> {
        let set = |done| self.core.setxattr(inode, XATTR.to_vec(), value.to_vec(), 0, done);
        self.call(format_args!("setxattr {inode}"), self.now(), &[], set).await
    }

    pub async fn xattr(&self, inode: InodeId) -> Result<Option<Vec<u8>>, Errno> {
        let get = |done| self.core.getxattr(inode, XATTR.to_vec(), done);
        match self.call(format_args!("getxattr {inode}"), self.now(), &[Errno::ENODATA], get).await {
            Err(Errno::ENODATA) => Ok(None),
            value => value.map(Some),
        }
    }

    /// It may report a loss from any time since the mount. It syncs a file just as well.
    pub async fn sync_directory(&self, inode: InodeId) -> Result<(), Errno> {
        self.call(format_args!("fsync {inode}"), self.started, &[], |done| self.core.sync(inode, done)).await
    }
}

impl OpenFile<'_> {
    async fn call<T: 'static>(&self, what: Arguments<'_>, start: impl FnOnce(&Rc<Core>, Done<T>)) -> Result<T, Errno> {
        let what = format_args!("{what} of {}", self.inode);
        self.mount.call(what, self.opened, &[], |done| start(&self.mount.core, done)).await
    }

    pub async fn read_all(&self) -> Result<Vec<u8>, Errno> {
        let read = |core: &Rc<Core>, done| core.read(self.handle, 0, FILE_SIZE_MAX as u32 + 1, done);
        let content = join(self.call(format_args!("read"), read).await?).to_vec();
        self.mount.shared.ledger.work.update(|(writes, reads)| (writes, reads + 1));
        Ok(content)
    }

    pub async fn write(&self, offset: usize, data: &[u8]) -> Result<(), Errno> {
        self.write_with(0, offset, data).await
    }

    /// `flags` are those of open(2).
    pub async fn write_with(&self, flags: i32, offset: usize, data: &[u8]) -> Result<(), Errno> {
        let offset = offset as u64;
        let len = data.len();
        let data = Buf::copy_from(data);
        let write = WriteArgs { offset, data, flags, from_cache: false, caller: CALLER, kill_privileges: false };
        self.call(format_args!("write {len} at {offset}"), |core, done| core.write(self.handle, write, done)).await?;
        self.mount.shared.ledger.work.update(|(writes, reads)| (writes + 1, reads));
        Ok(())
    }

    pub async fn set(&self, set: SetAttr) -> Result<(), Errno> {
        let size = set.size;
        let by = ChangedBy { handle: Some(self.handle), credentials: Credentials::ROOT };
        let change = |core: &Rc<Core>, done| core.setattr_unless_protected(self.inode, set, by, done);
        self.call(format_args!("setattr with the size {size:?}"), change).await.map(drop)
    }

    /// It may report a loss from any time since the mount.
    pub async fn sync(&self) -> Result<(), Errno> {
        let sync = |done| self.mount.core.fsync(self.handle, false, done);
        self.mount.call(format_args!("fsync of {}", self.inode), self.mount.started, &[], sync).await
    }

    pub async fn close(self) -> Result<(), Errno> {
        self.call(format_args!("close"), |core, done| core.close(self.inode, self.handle, 1, done)).await
    }
}

impl Drop for OpenFile<'_> {
    fn drop(&mut self) {
        self.mount.core.release(self.handle);
    }
}
