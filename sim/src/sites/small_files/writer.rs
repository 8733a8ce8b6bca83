//! The turns of a mount at changing a tree.

use super::mount::{FILE_SIZE_MAX, Mount, OpenFile};
use super::{Tree, reader};
use crate::checkers::tree::{Doubt, History, Name, NodeIndex};
use crate::sites::{below, pause};
use cairn_stdx::Rng;
use cairn_types::InodeId;
use cairn_vfs::Errno;
use cairn_wire::mds::{Attr, InodeKind, SetAttr};
use std::cell::RefMut;
use std::rc::Rc;

/// The most directories of one tree.
const DIRECTORIES_MAX: usize = 3;
const CHANGES_MAX: u64 = 16;

/// The right to change a tree. A turn that is dropped before it is complete, also by a kill, leaves the tree in doubt.
struct Turn<'a> {
    mount: &'a Mount,
    tree: Rc<Tree>,
    is_complete: bool,
}

pub(super) async fn run(mount: &Mount) {
    let workspace = &mount.shared.workspace;
    loop {
        pause(2 * mount.shared.think_ms).await;
        let mut turn = Turn { mount, tree: workspace.free_tree(mount.now()), is_complete: false };
        // An audit changes nothing that could be lost.
        turn.tree.writer.set(Some((mount.process, false)));
        // The calls have judged their own errors.
        turn.is_complete = turn.run().await.is_ok();
        workspace.progress.borrow_mut().insert((mount.process, "writer"));
    }
}

fn any<T: Clone>(items: &[T]) -> T {
    items[below(items.len() as u64) as usize].clone()
}

/// Mostly a few KiB, and sometimes about as much as a pack takes.
fn any_size() -> usize {
    (if below(12) == 0 { 60_000 + below(25_000) } else { 1 + below(any(&[100, 5_000, 20_000])) }) as usize
}

impl Turn<'_> {
    fn history(&self) -> RefMut<'_, History> {
        self.tree.history.borrow_mut()
    }

    fn complete(&self) {
        self.history().complete(!self.mount.is_async);
        if self.mount.is_async {
            self.mount.shared.workspace.deferring.set(Some(self.mount.process));
        }
    }

    async fn run(&self) -> Result<(), Errno> {
        let mount = self.mount;
        let tree = &self.tree;
        if tree.history.borrow().needs_audit() || below(8) == 0 {
            reader::audit(mount, tree).await?;
        }
        tree.abandoned.set(None);
        tree.unordered_since.set(None);
        tree.writer.set(Some((mount.process, mount.is_async)));
        if mount.is_async && mount.shared.workspace.delayed_until(mount.process) > mount.now() {
            tree.raise_loss(mount.now());
        }
        // Changes follow each other closely, so that a batch has several.
        let gap_ms = any(&[1, 30, 300]);
        let mut directory = any(&self.directories());
        for _ in 0..1 + below(CHANGES_MAX) {
            if below(3) == 0 || !self.directories().contains(&directory) {
                directory = any(&self.directories());
            }
            self.change(&(directory, tree.any_name())).await?;
            pause(gap_ms).await;
            if tree.history.borrow().needs_audit() {
                break;
            }
        }
        if mount.is_async {
            pause(any(&[1, 1_500])).await;
            for directory in self.directories() {
                mount.sync_directory(directory).await?;
            }
            self.history().note_tree_sync();
        }
        Ok(())
    }

    fn directories(&self) -> Vec<InodeId> {
        let history = self.history();
        let own = history.names().values().filter(|node| history.content(**node).is_none());
        own.filter_map(|node| history.inode(*node)).chain(self.mount.shared.workspace.directories()).collect()
    }

    /// What the history says that a name leads to. As the kernel does, it looks the name up first.
    async fn find(&self, name: &Name) -> Result<Option<(NodeIndex, Attr)>, Errno> {
        let found = reader::lookup(self.mount, &self.tree, name).await?;
        // Where the two differ and the check has passed, changes were lost.
        if found.as_ref().map(|(node, _)| node) == self.history().names().get(name) {
            Ok(found)
        } else {
            Err(Errno::EIO)
        }
    }

    async fn change(&self, name: &Name) -> Result<(), Errno> {
        let found = self.find(name).await?;
        let choice = below(10);
        match found {
            _ if below(15) == 0 => {
                self.mount.sync_directory(name.0).await?;
                self.history().note_directory_sync(name.0);
            }
            None if choice < 2 && self.directories().len() < 2 + DIRECTORIES_MAX => {
                let directory = self.history().begin_create(name.clone(), true);
                let inode = self.mount.mkdir(name).await?;
                self.history().set_inode(directory, inode);
            }
            None => {
                let file = self.history().begin_create(name.clone(), false);
                let open = self.mount.create(name).await?;
                self.history().set_inode(file, open.inode);
                self.complete();
                self.write(file, open, true).await?;
                // As rsync does.
                if choice >= 7 {
                    self.complete();
                    self.rename(name, file, &[name.0]).await?;
                }
            }
            // In a shared directory, a directory cannot end up below itself.
            Some((node, attr)) if choice < 2 && attr.kind == InodeKind::Directory => {
                self.rename(name, node, &self.mount.shared.workspace.directories()).await?;
            }
            Some((node, _)) if choice < 2 => self.rename(name, node, &self.directories()).await?,
            Some((_, attr)) if attr.kind == InodeKind::Directory => {
                if self.history().names().keys().all(|(parent, _)| *parent != attr.inode) {
                    self.history().begin_change(|names| _ = names.remove(name));
                    self.mount.rmdir(name).await?;
                }
            }
            Some(_) if choice < 6 => {
                self.history().begin_change(|names| _ = names.remove(name));
                self.mount.unlink(name).await?;
            }
            Some((file, attr)) => {
                let was_synced = self.history().is_synced(file);
                let begun = self.history().begin();
                let opened = self.mount.open(attr.inode, any(&[libc::O_RDWR, libc::O_WRONLY])).await;
                let open = reader::unless_removed(self.mount, &self.tree, &begun, file, opened)?;
                self.write(file, open, was_synced).await?;
            }
        }
        self.complete();
        Ok(())
    }

    async fn rename(&self, from: &Name, node: NodeIndex, parents: &[InodeId]) -> Result<(), Errno> {
        let is_directory = self.history().content(node).is_none();
        let to = (any(parents), self.tree.any_name());
        let replaced = self.find(&to).await?;
        if replaced.is_some_and(|(other, attr)| other == node || is_directory || attr.kind == InodeKind::Directory) {
            return Ok(());
        }
        self.history().begin_change(|names| {
            names.remove(from);
            names.insert(to.clone(), node);
        });
        self.mount.rename(from, &to).await
    }

    /// Changes the content of an open file a few times, and closes it.
    async fn write(&self, file: NodeIndex, open: OpenFile<'_>, was_synced: bool) -> Result<(), Errno> {
        for _ in 0..any(&[0, 1, 1, 1, 1, 2, 3]) {
            let size = self.history().content(file).map_or(0, <[u8]>::len);
            if size == FILE_SIZE_MAX || (size > 0 && below(4) == 0) {
                let size = any(&[0, below(size as u64) as usize, any_size()]);
                self.history().begin_version(file, |content| content.resize(size, 0));
                open.set(SetAttr { size: Some(size as u64), ..SetAttr::default() }).await?;
            } else {
                let offset = any(&[size, below(size as u64) as usize]);
                let mut data = vec![0; any_size().min(FILE_SIZE_MAX - offset)];
                Rng::new(below(u64::MAX)).fill(&mut data);
                self.history().begin_version(file, |content| {
                    content.resize(size.max(offset + data.len()), 0);
                    content[offset..][..data.len()].copy_from_slice(&data);
                });
                open.write(offset, &data).await?;
            }
            match below(12) {
                0 => pause(1_500).await,
                1 => open.set(SetAttr { mode: Some(0o644), ..SetAttr::default() }).await?,
                2 | 3 => open.sync().await.map(|()| self.history().note_file_sync(file, was_synced))?,
                _ => {}
            }
        }
        self.history().begin_close(file);
        open.close().await?;
        if !self.mount.is_async {
            self.history().note_file_sync(file, was_synced);
        }
        Ok(())
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let tree = &self.tree;
        let now = self.mount.now();
        tree.writer.set(None);
        if self.is_complete {
            return;
        }
        tree.abandoned.set(Some((self.mount.process, now)));
        self.history().raise(Doubt::Uncommitted);
        // It died in the same instant as the servers, and so has not gone on after a loss.
        if tree.unordered_since.take() == Some(now) {
            self.history().settle(Doubt::Unordered);
        }
    }
}
