//! The kernel's caches of names and attributes, above a mount. Source: `fs/fuse/dir.c` and `fs/namei.c` of Linux.

use super::mount::{CALLER, Mount, OpenFile, entry_name, new_node};
use crate::checkers::tree::Name;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::sleep;
use cairn_types::{Duration, InodeId, Instant};
use cairn_vfs::core::{Notice, Stat};
use cairn_vfs::{Errno, completion};
use cairn_wire::mds::InodeKind;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::mpsc;

const NOTICE_DELAY: Duration = Duration::from_millis(2);

pub(super) struct Kernel {
    pub mount: Mount,
    /// What each name leads to, and until when that is believed.
    names: RefCell<BTreeMap<Name, (Option<InodeId>, Instant)>>,
    sizes: RefCell<BTreeMap<InodeId, (u64, Instant)>>,
}

impl Kernel {
    pub fn new(mount: Mount) -> Self {
        Self { mount, names: RefCell::default(), sizes: RefCell::default() }
    }

    /// Forgets attributes when the mount says so.
    pub async fn obey(&self, notices: mpsc::Receiver<Notice>) {
        loop {
            sleep(NOTICE_DELAY).await;
            for notice in notices.try_iter() {
                self.sizes.borrow_mut().remove(&notice.inode);
                self.mount.core.noticed(notice.token);
            }
        }
    }

    fn note_size(&self, stat: &Stat) -> u64 {
        self.sizes.borrow_mut().insert(stat.attr.inode, (stat.attr.size, monotonic() + stat.ttl));
        stat.attr.size
    }

    fn note_name(&self, name: &Name, found: Option<&Stat>) -> Option<InodeId> {
        let ttl = self.mount.core.name_ttl(name.0, name.1.as_bytes(), found.map(|it| (it.attr.inode, it.attr.kind)));
        let inode = found.inspect(|stat| _ = self.note_size(stat)).map(|stat| stat.attr.inode);
        self.names.borrow_mut().insert(name.clone(), (inode, monotonic() + ttl));
        inode
    }

    pub async fn lookup(&self, name: &Name) -> Result<Option<InodeId>, Errno> {
        if let Some((inode, _)) = self.names.borrow().get(name).filter(|(_, until)| monotonic() < *until) {
            return Ok(*inode);
        }
        let found = completion(|done| self.mount.core.lookup(name.0, entry_name(name).name, CALLER, done)).await?;
        Ok(self.note_name(name, found.as_ref()))
    }

    pub async fn size(&self, inode: InodeId) -> Result<u64, Errno> {
        if let Some((size, _)) = self.sizes.borrow().get(&inode).filter(|(_, until)| monotonic() < *until) {
            return Ok(*size);
        }
        Ok(self.note_size(&completion(|done| self.mount.core.getattr(inode, done)).await?))
    }

    /// After `ESTALE`, the path is walked once more without the cache.
    pub async fn open(&self, name: &Name, flags: i32) -> Result<OpenFile<'_>, Errno> {
        let open = async || self.mount.open(self.lookup(name).await?.ok_or(Errno::ENOENT)?, flags).await;
        match open().await {
            Err(Errno::ESTALE) => {
                self.names.borrow_mut().remove(name);
                open().await
            }
            outcome => outcome,
        }
    }

    /// Writes at the start of a file, and closes it.
    pub async fn fill(&self, file: OpenFile<'_>, data: &[u8]) -> Result<(), Errno> {
        file.write(0, data).await?;
        self.sizes.borrow_mut().remove(&file.inode);
        file.close().await
    }

    /// Makes a new name: a link to a file, or else an inode of this kind. Fails with `EEXIST` if it is taken.
    pub async fn make(&self, name: &Name, kind: InodeKind, link_to: Option<InodeId>) -> Result<(), Errno> {
        if self.lookup(name).await?.is_some() {
            return Err(Errno::EEXIST);
        }
        let core = &self.mount.core;
        let node = new_node(kind);
        let made = match (link_to, kind) {
            (Some(inode), _) => completion(|done| core.link(inode, name.0, entry_name(name).name, done)).await,
            (None, InodeKind::Directory) => {
                completion(|done| core.make_node_inheriting(entry_name(name), node, 0, done)).await
            }
            (None, _) => {
                let created =
                    completion(|done| core.create_inheriting(entry_name(name), node, 0, libc::O_EXCL, done)).await;
                created.map(|(stat, opened)| (core.release(opened.handle), stat).1)
            }
        };
        self.names.borrow_mut().remove(name);
        made.map(|stat| _ = self.note_name(name, Some(&stat)))
    }

    pub async fn remove(&self, name: &Name, kind: InodeKind) -> Result<(), Errno> {
        self.lookup(name).await?.ok_or(Errno::ENOENT)?;
        match kind {
            InodeKind::Directory => self.mount.rmdir(name).await?,
            _ => self.mount.unlink(name).await?,
        }
        self.names.borrow_mut().remove(name);
        Ok(())
    }

    /// The entry moves, with the time that it has left.
    pub async fn rename(&self, from: &Name, to: &Name) -> Result<(), Errno> {
        self.lookup(from).await?.ok_or(Errno::ENOENT)?;
        self.mount.rename(from, to).await?;
        let mut names = self.names.borrow_mut();
        let moved = names.remove(from).expect("it was looked up");
        names.insert(to.clone(), moved);
        Ok(())
    }
}
