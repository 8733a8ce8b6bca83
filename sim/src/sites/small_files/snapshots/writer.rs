//! The turns of a mount at changing a tree. Each ends with a sync of the whole tree.

use super::{Tree, Truth, any, reader};
use crate::checkers::shadow::Invariant;
use crate::checkers::snapshots::{History, Node, NodeIndex, OUTSIDE, Path, ROOT, State};
use crate::checkers::tree::Name;
use crate::sites::small_files::FLIGHT_TIME;
use crate::sites::small_files::mount::{FILE_SIZE_MAX, Mount, NEW_MODE, OpenFile};
use crate::sites::{below, pause};
use cairn_stdx::Rng;
use cairn_types::InodeId;
use cairn_vfs::Errno;
use cairn_wire::mds::SetAttr;
use std::cell::RefMut;
use std::rc::Rc;

/// How many names a tree may have in one directory.
const NAMES: u64 = 3;
const DIRECTORIES_MAX: usize = 2;
const HELD_MAX: usize = 2;
const CHANGES_MAX: u64 = 16;
/// The most changes that follow each other closely around a snapshot.
const BURST_MAX: u64 = 10;

/// The right to change a tree. A turn that is dropped before it is complete, also by a kill, leaves the tree in doubt.
struct Turn<'a> {
    mount: &'a Mount,
    truth: &'a Truth,
    tree: &'a Tree,
    /// Files that stay open until the end, also without a name.
    held: Vec<(NodeIndex, OpenFile<'a>)>,
    is_complete: bool,
}

pub(super) async fn run(mount: &Mount, truth: &Truth) {
    let is_over = |process: usize| truth.now() > truth.shared.workspace.troubled_until(process);
    let is_quiet = |(process, at): (usize, u64)| truth.now() > at + FLIGHT_TIME && is_over(process);
    let is_free = |tree: &&Tree| tree.writer.get().is_none() && tree.abandoned.get().is_none_or(is_quiet);
    loop {
        truth.pause(2_000).await;
        let begun = truth.now();
        let free = truth.trees.iter().filter(is_free).collect::<Vec<&Tree>>();
        let Some(tree) = any(&free).filter(|_| is_over(mount.process)) else { continue };
        tree.writer.set(Some(mount.process));
        let mut turn = Turn { mount, truth, tree, held: Vec::new(), is_complete: false };
        if turn.run().await.is_ok() {
            turn.is_complete = true;
            continue;
        }
        // A mount may tell of a loss at any later time.
        if !mount.was_ever_troubled() {
            let detail = format!("process {} fails in tree {}: {}", mount.process, tree.number, mount.last_failure());
            truth.judge_error(begun, Invariant::Files, &detail);
        }
        turn.history().raise_doubt(truth.tick());
        turn.held.clear();
        // None of its changes may take effect after the next audit.
        let _ = turn.sync_all().await;
    }
}

/// A third are too large for a pack.
fn any_size() -> usize {
    (match below(3) {
        0 => 60_000 + below(30_000),
        1 => 1 + below(10_000),
        _ => 1 + below(200),
    }) as usize
}

fn random_bytes(count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    Rng::new(below(u64::MAX)).fill(&mut bytes);
    bytes
}

impl Turn<'_> {
    fn history(&self) -> RefMut<'_, History> {
        self.tree.history.borrow_mut()
    }

    fn is_in_doubt(&self) -> bool {
        self.history().is_in_doubt()
    }

    fn node_at(&self, path: &str) -> Option<NodeIndex> {
        self.history().latest().names.get(path).copied()
    }

    fn content(&self, node: NodeIndex) -> Option<Rc<[u8]>> {
        self.history().latest().nodes[&node].content.clone()
    }

    fn inode(&self, node: NodeIndex) -> InodeId {
        self.history().inode(node).expect("a turn ends with a creation that fails")
    }

    /// The directories that this tree has made. All are below the root.
    fn directories(&self) -> Vec<Path> {
        let history = self.history();
        let State { names, nodes } = history.latest();
        names.iter().filter(|(_, node)| nodes[*node].content.is_none()).map(|(path, _)| path.clone()).collect()
    }

    fn path_in(&self, directory: &str) -> Path {
        format!("{directory}/{}-{}", self.tree.number, below(NAMES))
    }

    fn any_path(&self) -> Path {
        match (below(5), any(&self.directories())) {
            (0, _) => self.path_in(OUTSIDE),
            (2.., Some(directory)) => self.path_in(&directory),
            _ => self.path_in(ROOT),
        }
    }

    fn name(&self, path: &str) -> Name {
        let (directory, name) = path.rsplit_once('/').expect("a path has a directory");
        let parent = match directory {
            ROOT => self.truth.root,
            OUTSIDE => self.truth.outside,
            _ => self.inode(self.node_at(directory).expect("paths are chosen in directories that exist")),
        };
        (parent, name.to_owned())
    }

    /// Makes a call that changes the tree like `change`.
    async fn step<T>(
        &self,
        what: String,
        change: impl FnOnce(&mut State),
        call: impl Future<Output = Result<T, Errno>>,
    ) -> Result<T, Errno> {
        let tick = self.truth.tick();
        tracing::info!("tick {tick}, tree {}: {what}", self.tree.number);
        self.history().begin(tick, what, change);
        let output = call.await?;
        self.history().end(self.truth.tick());
        Ok(output)
    }

    async fn run(&mut self) -> Result<(), Errno> {
        let needs_audit = self.is_in_doubt() || below(8) == 0;
        if needs_audit && !reader::audit(self.mount, self.truth, self.tree).await? {
            return Ok(());
        }
        let gap_ms = [2, 100, 600][below(3) as usize];
        for _ in 0..2 + below(CHANGES_MAX) {
            self.change().await?;
            if self.truth.pause(gap_ms).await {
                for _ in 0..below(BURST_MAX) {
                    self.change().await?;
                    pause(6).await;
                }
            }
        }
        while let Some((_, open)) = self.held.pop() {
            open.close().await?;
        }
        pause(below(2) * 1_500).await;
        self.sync_all().await?;
        self.history().note_sync(self.truth.tick(), None);
        if !self.is_in_doubt() {
            self.truth.note_progress(self.mount.process, "writer");
        }
        Ok(())
    }

    /// It goes on after an error, because each loss is told once.
    async fn sync_all(&self) -> Result<(), Errno> {
        let inodes: Vec<InodeId> = {
            let history = self.history();
            history.latest().names.values().filter_map(|node| history.inode(*node)).collect()
        };
        let mut outcome = Ok(());
        for inode in inodes.into_iter().chain([self.truth.root, self.truth.outside]) {
            outcome = outcome.and(self.mount.sync_directory(inode).await);
        }
        outcome
    }

    /// In doubt it changes no names, which might lead elsewhere than it thinks.
    async fn change(&mut self) -> Result<(), Errno> {
        if let Some((file, open)) = self.held.get(below(2 * HELD_MAX as u64) as usize) {
            return self.edit(*file, open).await;
        }
        let mount = self.mount;
        let path = self.any_path();
        let name = self.name(&path);
        let node = self.node_at(&path);
        let found = mount.lookup(&name).await?.map(|attr| attr.inode);
        let expected = node.map(|it| self.inode(it));
        let is_sure = !self.is_in_doubt();
        if found != expected {
            let detail = format!("in process {}, {path} leads to {found:?} instead of {expected:?}", mount.process);
            if is_sure {
                self.truth.shared.ledger.fail(detail.clone());
            }
            return Err(mount.note_failure(detail));
        }
        let Some(node) = node else { return if is_sure { self.create(&path).await } else { Ok(()) } };
        let inode = self.inode(node);
        match below(20) {
            0 | 1 => {
                let mode = NEW_MODE | below(0o100) as u32;
                let change = |state: &mut State| state.node_mut(node).mode = mode;
                self.step(format!("chmod {mode:o} {path}"), change, mount.chmod(inode, mode)).await
            }
            2 => {
                let value = random_bytes(4);
                let change = |state: &mut State| state.node_mut(node).xattr = Some(value.clone());
                self.step(format!("setxattr {path}"), change, mount.set_xattr(inode, &value)).await
            }
            3..6 if is_sure => self.rename(&path, node).await,
            6..10 if is_sure => self.remove(&path, node).await,
            _ if self.content(node).is_none() => Ok(()),
            10 if is_sure => self.link(&path, node).await,
            choice => {
                let open = mount.open(inode, if choice < 15 { libc::O_RDWR } else { libc::O_WRONLY }).await?;
                self.edit(node, &open).await?;
                if below(3) == 0 && self.held.len() < HELD_MAX {
                    self.held.push((node, open));
                    return Ok(());
                }
                open.close().await
            }
        }
    }

    async fn create(&mut self, path: &str) -> Result<(), Errno> {
        let mount = self.mount;
        let name = self.name(path);
        let node = self.history().new_node();
        let is_directory = below(3) == 0 && path.starts_with(ROOT) && self.directories().len() < DIRECTORIES_MAX;
        let change = |state: &mut State| {
            let content = (!is_directory).then(|| Rc::from(Vec::new()));
            state.names.insert(path.to_owned(), node);
            state.nodes.insert(node, Node { mode: NEW_MODE, xattr: None, content });
        };
        if is_directory {
            let inode = self.step(format!("mkdir {path}"), change, mount.mkdir(&name)).await?;
            self.history().set_inode(node, inode);
            return Ok(());
        }
        let open = self.step(format!("create {path}"), change, mount.create(&name)).await?;
        self.history().set_inode(node, open.inode);
        if below(8) > 0 {
            self.edit(node, &open).await?;
        }
        if below(4) == 0 && self.held.len() < HELD_MAX {
            self.held.push((node, open));
            return Ok(());
        }
        open.close().await
    }

    async fn remove(&self, path: &str, node: NodeIndex) -> Result<(), Errno> {
        let name = self.name(path);
        let below_it = format!("{path}/");
        let change = |state: &mut State| _ = state.names.remove(path);
        if self.content(node).is_some() {
            return self.step(format!("unlink {path}"), change, self.mount.unlink(&name)).await;
        }
        let has_entries = self.history().latest().names.keys().any(|other| other.starts_with(&below_it));
        if has_entries { Ok(()) } else { self.step(format!("rmdir {path}"), change, self.mount.rmdir(&name)).await }
    }

    async fn rename(&self, from: &str, node: NodeIndex) -> Result<(), Errno> {
        let is_directory = self.content(node).is_none();
        // A directory can neither leave the root nor end up below itself.
        let to = if is_directory { self.path_in(ROOT) } else { self.any_path() };
        if self.node_at(&to).is_some_and(|other| other == node || is_directory || self.content(other).is_none()) {
            return Ok(());
        }
        if is_directory {
            // An entry whose removal is lost would get a path that no step has.
            self.mount.sync_directory(self.inode(node)).await?;
            if self.is_in_doubt() {
                return Ok(());
            }
        }
        let old = self.name(from);
        let new = self.name(&to);
        let change = |state: &mut State| state.rename(from, &to);
        self.step(format!("rename {from} to {to}"), change, self.mount.rename(&old, &new)).await
    }

    async fn link(&self, from: &str, file: NodeIndex) -> Result<(), Errno> {
        let to = self.any_path();
        if self.node_at(&to).is_some() {
            return Ok(());
        }
        let inode = self.inode(file);
        let name = self.name(&to);
        let change = |state: &mut State| _ = state.names.insert(to.clone(), file);
        self.step(format!("link {from} as {to}"), change, self.mount.link(inode, &name)).await
    }

    /// Overwrites, appends or truncates once.
    async fn edit(&self, file: NodeIndex, open: &OpenFile<'_>) -> Result<(), Errno> {
        let mut content = self.content(file).expect("only files are opened").to_vec();
        let size = content.len();
        let inode = open.inode;
        if size == FILE_SIZE_MAX || (size > 0 && below(4) == 0) {
            let new = [0, below(size as u64) as usize, any_size()][below(3) as usize];
            content.resize(new, 0);
            let change = |state: &mut State| state.node_mut(file).content = Some(Rc::from(content));
            let set = SetAttr { size: Some(new as u64), ..SetAttr::default() };
            self.step(format!("truncate {inode} from {size} to {new}"), change, open.set(set)).await?;
        } else {
            let offset = if below(3) == 0 { size } else { below(size as u64) as usize };
            let data = random_bytes(any_size().min(FILE_SIZE_MAX - offset));
            content.resize(size.max(offset + data.len()), 0);
            content[offset..][..data.len()].copy_from_slice(&data);
            let change = |state: &mut State| state.node_mut(file).content = Some(Rc::from(content));
            let what = format!("write {} at {offset} of the {size} bytes of {inode}", data.len());
            self.step(what, change, open.write(offset, &data)).await?;
        }
        if below(8) == 0 {
            open.sync().await?;
            self.history().note_sync(self.truth.tick(), Some(file));
        }
        Ok(())
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.tree.writer.set(None);
        if !self.is_complete {
            self.history().raise_doubt(self.truth.tick());
        }
        if self.is_in_doubt() {
            self.tree.abandoned.set(Some((self.mount.process, self.truth.now())));
        }
    }
}
