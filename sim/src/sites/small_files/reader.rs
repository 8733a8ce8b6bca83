//! Lookups, listings and reads, each checked against the history of its tree.

use super::mount::Mount;
use super::{NAMES, Tree};
use crate::checkers::tree::{Begun, Contents, Name, NodeIndex};
use crate::sites::{below, pause};
use cairn_types::InodeId;
use cairn_vfs::Errno;
use cairn_wire::mds::{Attr, InodeKind};

pub(super) async fn run(mount: &Mount) {
    let workspace = &mount.shared.workspace;
    loop {
        pause(mount.shared.think_ms).await;
        let tree = workspace.trees.borrow().get(below(workspace.trees.borrow().len() as u64) as usize).cloned();
        if let Some(tree) = tree {
            let directory = workspace.directories()[below(2) as usize];
            // The calls have judged their own errors.
            for _ in 0..1 + below(6) {
                let _ = walk(mount, &tree, directory).await;
                pause(60).await;
            }
        }
        workspace.progress.borrow_mut().insert((mount.process, "reader"));
    }
}

/// Follows some path from `directory` to its end.
async fn walk(mount: &Mount, tree: &Tree, mut directory: InodeId) -> Result<(), Errno> {
    loop {
        if below(5) == 0 {
            list(mount, tree, directory).await?;
        }
        match lookup(mount, tree, &(directory, tree.any_name())).await? {
            Some((_, attr)) if attr.kind == InodeKind::Directory => directory = attr.inode,
            Some((file, attr)) => return use_file(mount, tree, file, attr.inode).await,
            None => return Ok(()),
        }
    }
}

fn check_entry(
    mount: &Mount,
    tree: &Tree,
    begun: &Begun,
    name: &Name,
    inode: Option<InodeId>,
    attr: Option<&Attr>,
) -> Result<Option<NodeIndex>, Errno> {
    let history = tree.history.borrow();
    let node = mount.require(tree, history.check_name(begun, name, inode))?;
    if let Some((file, attr)) = node.zip(attr).filter(|(_, attr)| attr.kind == InodeKind::File) {
        mount.require(tree, history.check_size(begun, file, attr.size))?;
    }
    Ok(node)
}

pub(super) async fn lookup(mount: &Mount, tree: &Tree, name: &Name) -> Result<Option<(NodeIndex, Attr)>, Errno> {
    let begun = tree.history.borrow_mut().begin();
    let attr = mount.lookup(name).await?;
    let node = check_entry(mount, tree, &begun, name, attr.as_ref().map(|attr| attr.inode), attr.as_ref())?;
    Ok(node.zip(attr))
}

async fn list(mount: &Mount, tree: &Tree, directory: InodeId) -> Result<(), Errno> {
    let begun = tree.history.borrow_mut().begin();
    let entries = mount.list(directory, below(2) == 0).await?;
    for name in (0..NAMES).map(|index| (directory, tree.name(index))) {
        let entry = entries.iter().find(|(listed, ..)| *listed == name);
        let inode = entry.map(|(_, inode, _)| *inode);
        let attr = entry.and_then(|(.., attr)| attr.as_ref());
        check_entry(mount, tree, &begun, &name, inode, attr)?;
    }
    Ok(())
}

/// Passes on the outcome of a call on an inode, which may be gone only if it has lost its name.
pub(super) fn unless_removed<T>(
    mount: &Mount,
    tree: &Tree,
    begun: &Begun,
    file: NodeIndex,
    outcome: Result<T, Errno>,
) -> Result<T, Errno> {
    let history = tree.history.borrow();
    if matches!(outcome, Err(Errno::ESTALE)) && !history.may_be_removed(begun, file) {
        return mount.require(tree, Err(format!("{:?} is gone, and has a name", history.inode(file))));
    }
    outcome
}

async fn use_file(mount: &Mount, tree: &Tree, file: NodeIndex, inode: InodeId) -> Result<(), Errno> {
    // The kernel keeps a name for a second.
    if below(3) == 0 {
        pause(1_000).await;
    }
    let begun = tree.history.borrow_mut().begin();
    if below(4) == 0 {
        let attr = unless_removed(mount, tree, &begun, file, mount.stat(inode).await)?;
        return mount.require(tree, tree.history.borrow().check_size(&begun, file, attr.size));
    }
    let open = unless_removed(mount, tree, &begun, file, mount.open(inode, libc::O_RDONLY).await)?;
    // Meanwhile the file may be replaced, or its pack compacted.
    if below(3) == 0 {
        pause(3_000).await;
    }
    let content = open.read_all().await?;
    mount.require(tree, tree.history.borrow().check_content(&begun, file, &content))?;
    open.close().await
}

/// Reads a whole tree that nobody changes, and ends the doubts about it.
pub(super) async fn audit(mount: &Mount, tree: &Tree) -> Result<(), Errno> {
    let workspace = &mount.shared.workspace;
    let begun = tree.history.borrow_mut().begin();
    let power_cuts = workspace.power_cuts.get();
    let mut contents = Contents::new();
    let mut directories = workspace.directories().to_vec();
    while let Some(directory) = directories.pop() {
        for (name, inode, attr) in mount.list(directory, true).await? {
            if (0..NAMES).all(|index| name.1 != tree.name(index)) {
                continue;
            }
            let content = if attr.is_some_and(|attr| attr.kind == InodeKind::Directory) {
                directories.push(inode);
                None
            } else {
                let opened = mount.open(inode, libc::O_RDONLY).await;
                if matches!(opened, Err(Errno::ESTALE)) {
                    return mount.require(tree, Err(format!("{name:?} leads to {inode}, which is gone")));
                }
                Some(opened?.read_all().await?)
            };
            contents.insert(name, (inode, content));
        }
    }
    if workspace.power_cuts.get() != power_cuts {
        return Err(Errno::EAGAIN);
    }
    mount.require(tree, tree.history.borrow_mut().audit(&begun, contents))
}
