//! Reads snapshots, restored files and live trees through a mount, and has them checked.

use super::{Restored, Snapshot, Tree, Truth, any};
use crate::checkers::shadow::Invariant;
use crate::checkers::snapshots::{Entry, History, Listing, Node, OUTSIDE, ROOT, check_snapshot, check_unchanged};
use crate::checkers::tree::Name;
use crate::sites::small_files::mount::Mount;
use crate::sites::{below, pause};
use cairn_types::InodeId;
use cairn_vfs::Errno;
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::directory_snapshots::SNAPSHOTS_DIRECTORY;
use std::cell::Ref;
use std::rc::Rc;

pub(super) async fn run(mount: &Mount, truth: &Truth) {
    loop {
        pause(4_000).await;
        let restored = any(truth.restored.borrow().as_slice()).filter(|_| below(3) == 0);
        if let Some(restored) = restored {
            let begun = truth.now();
            if read_restored(mount, truth, &restored).await.is_err() {
                let detail = format!("the clone of {} cannot be read: {}", restored.source, mount.last_failure());
                truth.judge_error(begun, Invariant::I13, &detail);
            }
        }
        // The newest has the most files that are borrowed and being written.
        let begun = truth.now();
        let all = truth.undeleted();
        let snapshot = if below(3) == 0 { all.last().cloned() } else { any(&all) };
        let Some(snapshot) = snapshot else { continue };
        match read_snapshot(mount, truth, &snapshot).await {
            Ok(()) if snapshot.must_exist() => truth.note_progress(mount.process, "reader"),
            Err(_) if !snapshot.is_deleted.get() => {
                let detail = format!("snapshot {} cannot be read: {}", snapshot.name, mount.last_failure());
                truth.judge_error(begun, Invariant::I13, &detail);
            }
            _ => {}
        }
    }
}

/// For the end, when no other mount is left.
pub(super) async fn read_all(mount: &Mount, truth: &Truth) -> Result<(), Errno> {
    for snapshot in truth.undeleted() {
        read_snapshot(mount, truth, &snapshot).await?;
    }
    let all = truth.restored.borrow().clone();
    for restored in all {
        read_restored(mount, truth, &restored).await?;
    }
    for tree in &truth.trees {
        audit(mount, truth, tree).await?;
    }
    Ok(())
}

/// Reads a whole live tree that nobody changes, and ends the doubt about it. False if a fault has come between.
pub(super) async fn audit(mount: &Mount, truth: &Truth, tree: &Tree) -> Result<bool, Errno> {
    let faults = tree.faults.get();
    let prefix = format!("{}-", tree.number);
    let tops = vec![(ROOT.to_owned(), truth.root), (OUTSIDE.to_owned(), truth.outside)];
    let found = walk(mount, tops, |name| name.starts_with(&prefix)).await?;
    // This mount may have read its own changes.
    for entry in found.values() {
        mount.sync_directory(entry.inode).await?;
    }
    if tree.faults.get() != faults {
        return Ok(false);
    }
    if let Err(why) = tree.history.borrow_mut().audit(truth.tick(), &found) {
        truth.shared.ledger.fail(format!("process {} in the live tree {}: {why}", mount.process, tree.number));
    }
    Ok(true)
}

async fn read_snapshot(mount: &Mount, truth: &Truth, snapshot: &Snapshot) -> Result<(), Errno> {
    let must_exist = snapshot.must_exist();
    let mut directory = truth.root;
    for name in [String::from_utf8_lossy(SNAPSHOTS_DIRECTORY).into_owned(), snapshot.name.clone()] {
        match mount.lookup(&(directory, name.clone())).await? {
            Some(attr) => directory = attr.inode,
            None if must_exist => return Err(mount.note_failure(format!("{name} does not exist"))),
            None => return Ok(()),
        }
    }
    let window = snapshot.asked..*snapshot.taken.get_or_init(|| truth.tick());
    // Restored files belong to no tree.
    let is_of_tree = |name: &str| name.starts_with(|first: char| first.is_ascii_digit());
    let found = walk(mount, vec![(ROOT.to_owned(), directory)], is_of_tree).await?;
    if snapshot.is_deleted.get() {
        return Ok(());
    }
    let verdict = match snapshot.listing.get() {
        Some(first) => check_unchanged(&found, first).map_err(|why| format!("it has changed since it was read: {why}")),
        None => {
            let borrowed: Vec<Ref<'_, History>> = truth.trees.iter().map(|tree| tree.history.borrow()).collect();
            let histories: Vec<&History> = borrowed.iter().map(|history| &**history).collect();
            let exact = check_snapshot(&histories, &window, &found);
            exact.map(|exact| truth.compared.update(|(snapshots, trees)| (snapshots + 1, trees + exact)))
        }
    };
    snapshot.listing.get_or_init(|| found);
    if let Err(why) = verdict {
        let detail = format!("snapshot {} of the ticks {window:?}, in process {}: {why}", snapshot.name, mount.process);
        truth.shared.ledger.fail_as(Invariant::I13, detail);
    }
    Ok(())
}

async fn read_restored(mount: &Mount, truth: &Truth, restored: &Restored) -> Result<(), Errno> {
    if let Err(why) = read_entry(mount, &restored.name).await?.node.compare(&restored.node) {
        let detail = format!("{:?} was restored from {}, and {why}", restored.name, restored.source);
        truth.shared.ledger.fail_as(Invariant::I13, detail);
    }
    Ok(())
}

/// Reads all that is below these directories, each with its path.
async fn walk(
    mount: &Mount,
    mut directories: Vec<(String, InodeId)>,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Listing, Errno> {
    let mut found = Listing::new();
    while let Some((path, directory)) = directories.pop() {
        for (name, ..) in mount.list(directory, below(2) == 0).await? {
            if !is_wanted(&name.1) {
                continue;
            }
            let path = format!("{path}/{}", name.1);
            let entry = read_entry(mount, &name).await?;
            if entry.node.content.is_none() {
                directories.push((path.clone(), entry.inode));
            }
            if found.insert(path, entry).is_some() {
                return Err(mount.note_failure(format!("{name:?} is listed twice")));
            }
        }
    }
    Ok(found)
}

async fn read_entry(mount: &Mount, name: &Name) -> Result<Entry, Errno> {
    let attr = mount.lookup(name).await?.ok_or_else(|| mount.note_failure(format!("{name:?} does not exist")))?;
    let mut node = Node { mode: attr.mode, xattr: mount.xattr(attr.inode).await?, content: None };
    if attr.kind == InodeKind::File {
        let open = mount.open(attr.inode, libc::O_RDONLY).await?;
        // Meanwhile a borrowed file may be preserved and written, or a pack compacted.
        if below(16) == 0 {
            pause(1_500).await;
        }
        node.content = Some(Rc::from(open.read_all().await?));
        open.close().await?;
    }
    let times_ns = (attr.mtime_ns, attr.ctime_ns);
    Ok(Entry { node, inode: attr.inode, links: attr.nlink, size: attr.size, times_ns })
}
