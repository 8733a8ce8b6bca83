//! Clones what is below a directory, of the live tree or of a snapshot, many files at a time.

use super::with_action;
use crate::directories::has_errno;
use crate::directory_snapshots::quota_refusal;
use crate::files::all_entries;
use crate::{Error, Local, Result};
use cairn_export::Error::Mds;
use cairn_types::InodeId;
use cairn_types::text::escape;
use cairn_wire::mds::directory_snapshots::{SnapshotId, SnapshotNode};
use cairn_wire::mds::{Attr, InodeKind, MdsError, MdsRequest, SetAttr};
use futures::StreamExt;
use futures::lock::Mutex;
use futures::stream::FuturesUnordered;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::rc::Rc;

/// Clones and listings that are in progress at once.
const STEPS_MAX: usize = 32;

/// An inode to clone.
pub(crate) enum Original {
    Live(Attr),
    InSnapshot(SnapshotId, Box<SnapshotNode>),
}

/// Entries of a directory, and the cookie after which it has more.
type Page = (Vec<(Vec<u8>, Original)>, Option<u64>);

impl Original {
    fn attr(&self) -> &Attr {
        match self {
            Self::Live(attr) => attr,
            Self::InSnapshot(_, node) => &node.attr,
        }
    }

    /// The clone of a directory is empty.
    pub(crate) async fn clone_to(
        &self,
        local: &Local,
        parent: InodeId,
        name: &[u8],
    ) -> Result<InodeId, cairn_export::Error> {
        let clone = match self {
            Self::Live(attr) => local.cluster.clone_inode(attr, parent, name).await?,
            Self::InSnapshot(id, node) => local.cluster.clone_from_snapshot(*id, node, parent, name).await?,
        };
        Ok(clone.inode)
    }

    /// The error when this inode of a tree, at `path`, could not be cloned.
    pub(crate) fn failure(&self, error: cairn_export::Error, path: &str) -> Error {
        match self {
            Self::Live(_) => with_action(error, format!("clone {}; the target is incomplete", escape(path))),
            Self::InSnapshot(..) => {
                let over_quota = if let Mds(error) = &error { quota_refusal(error, path) } else { None };
                over_quota
                    .unwrap_or_else(|| with_action(error, format!("restore {}; nothing was restored", escape(path))))
            }
        }
    }

    async fn page(&self, local: &Local, cookie: u64) -> Result<Page> {
        match self {
            Self::Live(attr) => {
                let entries = all_entries(local, attr.inode, true).await?.into_iter();
                Ok((entries.filter_map(|entry| Some((entry.name, Self::Live(entry.attr?)))).collect(), None))
            }
            Self::InSnapshot(id, directory) => {
                let (entries, next) = local.cluster.snapshot_entries(*id, directory.attr.inode, cookie).await?;
                let named =
                    entries.into_iter().map(|(entry, node)| (entry.name, Self::InSnapshot(*id, Box::new(node))));
                Ok((named.collect(), next))
            }
        }
    }

    /// True when a clone has failed because a live inode was removed meanwhile.
    async fn was_removed(&self, local: &Local, error: &cairn_export::Error) -> bool {
        let (Self::Live(attr), Mds(error)) = (self, error) else { return false };
        (matches!(error, MdsError::NotFound(_)) || has_errno(error, ErrorKind::NotFound))
            && local.client.call(MdsRequest::GetAttr { inode: attr.inode }).await.is_err()
    }
}

/// A directory whose clone is being filled. Each step that adds to it has a reference, and the last one sets its time.
struct PendingDirectory {
    original: Original,
    clone: InodeId,
    path: String,
}

enum Step {
    List(Rc<PendingDirectory>, u64),
    Clone(Rc<PendingDirectory>, Vec<u8>, Original),
}

/// The clone of an inode with several hard links. The lock is held while the clone is created.
type HardLinkedClone = Rc<Mutex<Option<InodeId>>>;

struct Tree<'a> {
    local: &'a Local,
    linked: RefCell<BTreeMap<InodeId, HardLinkedClone>>,
    names: Cell<u64>,
    bytes: Cell<u64>,
}

/// Fills `clone` if `original`, which is at `path`, is a directory. Returns how many names it made.
///
/// `on_progress` gets that count and the bytes of the files so far. After any error, including its own, the clones in
/// flight finish and no others start.
pub(crate) async fn clone_below(
    local: &Local,
    original: Original,
    clone: InodeId,
    path: &str,
    on_progress: &dyn Fn(u64, u64) -> Result<()>,
) -> Result<u64> {
    if original.attr().kind != InodeKind::Directory {
        return Ok(0);
    }
    let _writer = local.cluster.clone_writer();
    let tree = Tree { local, linked: RefCell::default(), names: Cell::new(0), bytes: Cell::new(0) };
    let top = PendingDirectory { original, clone, path: path.trim_end_matches('/').to_owned() };
    let mut steps = vec![Step::List(Rc::new(top), 0)];
    let mut running = FuturesUnordered::new();
    let mut outcome = Ok(());
    loop {
        while outcome.is_ok() && running.len() < STEPS_MAX {
            let Some(step) = steps.pop() else { break };
            running.push(tree.run(step));
        }
        let Some(more) = running.next().await else { return outcome.map(|()| tree.names.get()) };
        outcome = outcome.and(more).and_then(|more| {
            steps.extend(more);
            on_progress(tree.names.get(), tree.bytes.get())
        });
    }
}

impl Tree<'_> {
    /// Returns the follow-up steps, which go onto a stack.
    async fn run(&self, step: Step) -> Result<Vec<Step>> {
        let (directory, more) = match step {
            Step::List(directory, cookie) => {
                let (entries, next) = directory.original.page(self.local, cookie).await?;
                let mut more = Vec::from_iter(next.map(|cookie| Step::List(Rc::clone(&directory), cookie)));
                more.extend(
                    entries.into_iter().map(|(name, original)| Step::Clone(Rc::clone(&directory), name, original)),
                );
                (directory, more)
            }
            Step::Clone(directory, name, original) => {
                let below = self.clone_entry(&directory, &name, original).await?;
                (directory, Vec::from_iter(below.map(|below| Step::List(Rc::new(below), 0))))
            }
        };
        if let Some(PendingDirectory { original, clone, .. }) = Rc::into_inner(directory) {
            let set = SetAttr { mtime_ns: Some(original.attr().mtime_ns), ..SetAttr::default() };
            self.local.client.call(MdsRequest::SetAttr { inode: clone, set }).await?;
        }
        Ok(more)
    }

    /// Clones one entry. A directory is returned, because its own entries have yet to be cloned.
    async fn clone_entry(
        &self,
        directory: &PendingDirectory,
        name: &[u8],
        original: Original,
    ) -> Result<Option<PendingDirectory>> {
        let path = format!("{}/{}", directory.path, String::from_utf8_lossy(name));
        let clone = match self.clone_or_link(&original, directory.clone, name).await {
            Ok(clone) => clone,
            Err(error) => {
                let was_removed = original.was_removed(self.local, &error).await;
                return if was_removed { Ok(None) } else { Err(original.failure(error, &path)) };
            }
        };
        let Attr { kind, size, .. } = *original.attr();
        self.names.set(self.names.get() + 1);
        self.bytes.set(self.bytes.get().saturating_add(if kind == InodeKind::File { size } else { 0 }));
        Ok((kind == InodeKind::Directory).then_some(PendingDirectory { original, clone, path }))
    }

    async fn clone_or_link(
        &self,
        original: &Original,
        parent: InodeId,
        name: &[u8],
    ) -> Result<InodeId, cairn_export::Error> {
        let Attr { inode: source, kind, nlink, .. } = *original.attr();
        if kind == InodeKind::Directory || nlink < 2 {
            return original.clone_to(self.local, parent, name).await;
        }
        let linked = Rc::clone(self.linked.borrow_mut().entry(source).or_default());
        let mut first = linked.lock().await;
        let Some(inode) = *first else {
            let inode = original.clone_to(self.local, parent, name).await?;
            *first = Some(inode);
            return Ok(inode);
        };
        drop(first);
        self.local.cluster.call(MdsRequest::Link { inode, parent, name: name.to_vec() }).await.map(|_| inode)
    }
}
