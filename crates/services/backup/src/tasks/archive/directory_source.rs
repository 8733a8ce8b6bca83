//! Finds what differs between two snapshots of a directory, and reads the files of the later one. Times play no part.

use super::namespace::Namespace;
use super::{parents, unencryptable};
use crate::access::{FileSession, OpenFile};
use crate::archive::builder::{Builder, Stage};
use crate::archive::catalogue::{RowChange, Scan};
use crate::archive::sending::{self, Opened, Pending, Source as _};
use crate::archive::{header, left_out, malformed};
use crate::changes::extents_of;
use crate::format::rows::{DirectoryHeader, ENTRIES, INODES, UNLISTED, number_of, numbered};
use crate::format::{Bundle, Content, Entry, Node, Row, StorageAttributes, Value};
use crate::{Error, Result};
use cairn_env::block::{BlockError, Extent};
use cairn_export::Cluster;
use cairn_export::Error::{Block, Mds, Stale};
use cairn_export::packs::PackReader;
use cairn_layers::admin::Diff;
use cairn_types::{ClientId, InodeId, VolumeId, hex};
use cairn_vfs::snapshots::Place;
use cairn_wire::mds::directory_snapshots::{Changed, DirectorySnapshot, SnapshotId, SnapshotNode, Source};
use cairn_wire::mds::layers::{ChainOf, LayerInfo};
use cairn_wire::mds::quotas::QUOTA_PAGE_MAX;
use cairn_wire::mds::small_files::PACKED_SIZE_MAX;
use cairn_wire::mds::{InodeKind, MdsError, ask};
use futures::future::{join_all, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tokio::sync::OnceCell;

/// Calls to the metadata servers in flight, and directories of which a page is listed at once.
const CALLS_MAX: usize = 128;
const LISTINGS_MAX: usize = 16;
/// Records are read in the order of their packs, so few pieces are needed again.
const PACK_CACHE_SIZE_MAX: usize = 8 << 20;
/// A comparison of layers takes time for holes too. A larger file is read whole when it has changed.
const COMPARED_SIZE_MAX: u64 = 1 << 46;
/// Changed extents of one file that are kept apart.
const EXTENTS_MAX: usize = 1 << 20;
/// How often a comparison starts over because the file has been preserved.
const ATTEMPTS_MAX: usize = 4;
/// A small file is sent again if it cannot be compared with its base in this time.
const COMPARISON_TIME_MAX: Duration = Duration::from_secs(30);

pub(super) struct DirectorySource {
    session: FileSession,
    /// The id that the session had at first.
    session_id: Option<ClientId>,
    packs: PackReader,
    root: InodeId,
    snapshot: SnapshotId,
    base: Option<SnapshotId>,
    /// The backup is encrypted.
    has_key: bool,
}

/// What becomes of an inode.
enum Finding {
    /// It needs no content. For a directory that the base lacks, its inode.
    Row(RowChange, Option<u64>),
    /// With its place in the order of reading.
    Pending(Pending, Vec<u8>),
}

pub(super) struct FileReader {
    snapshot: SnapshotId,
    inode: InodeId,
    source: Source,
    file: OnceCell<OpenFile>,
}

impl FileReader {
    fn new(snapshot: SnapshotId, inode: InodeId, source: Source) -> Self {
        Self { snapshot, inode, source, file: OnceCell::new() }
    }
}

fn unless_absent(found: Result<SnapshotNode, cairn_export::Error>) -> Result<Option<SnapshotNode>> {
    match found {
        Err(Mds(MdsError::Posix(libc::ENOENT))) => Ok(None),
        found => Ok(Some(found?)),
    }
}

fn entry_of(node: &SnapshotNode) -> Value {
    let is_directory = node.attr.kind == InodeKind::Directory;
    Value::plain(Entry { name: b"", inode: node.attr.inode.0, is_directory }.encode())
}

/// The value of a row of [`UNLISTED`].
fn listed_up_to(cookie: u64) -> Value {
    Value::plain(numbered(UNLISTED, cookie))
}

impl DirectorySource {
    pub fn new(session: FileSession, snapshot: &DirectorySnapshot, base: Option<SnapshotId>, has_key: bool) -> Self {
        let packs = PackReader::with_cache(&session.local.cluster, PACK_CACHE_SIZE_MAX);
        let session_id = session.local.client.session();
        Self { session, packs, session_id, root: snapshot.directory, snapshot: snapshot.id, base, has_key }
    }

    fn cluster(&self) -> &Cluster {
        &self.session.local.cluster
    }

    /// Changes the rows that need no content, and queues the others.
    pub async fn compare(&self, builder: &mut Builder<'_>) -> Result<()> {
        if builder.state.stage == Stage::New {
            Box::pin(self.revisit_base(builder)).await?;
            builder.set_header(&self.header().await?).await?;
            self.note_changes(builder, &[Changed::Inode(self.root)]).await?;
            builder.state.stage = Stage::Comparing(String::new());
        }
        while let (Stage::Comparing(after), Some(from)) = (builder.state.stage.clone(), self.base) {
            let request = ask::directory_snapshots::Changes {
                from,
                to: self.snapshot,
                after: hex::decode(&after).unwrap_or_default(),
            };
            let (changes, next) = self.cluster().ask(request).await?;
            self.note_changes(builder, &changes).await?;
            builder.state.stage = next.map_or(Stage::Listing, |next| Stage::Comparing(hex::encode(&next)));
            builder.checkpoint_if_due().await?;
        }
        while builder.state.stage != Stage::Sending {
            let mut scan = Scan::prefix(vec![UNLISTED]);
            let mut stage = Stage::Sending;
            while let Some(rows) = scan.rows(&builder.catalogue).await? {
                for some in rows.chunks(LISTINGS_MAX) {
                    self.list(builder, some).await?;
                    builder.checkpoint_if_due().await?;
                    stage = Stage::Listing;
                }
            }
            builder.state.stage = stage;
        }
        Ok(())
    }

    async fn header(&self) -> Result<DirectoryHeader> {
        let local = &self.session.local;
        let covering = cairn_admin::quotas::covering(local, self.root).await?;
        let own = parents::quota_of(&covering, self.root);
        let (parents, parent_details) = parents::describe(local, self.root, &covering).await?.into_iter().unzip();
        Ok(DirectoryHeader {
            inode: self.root.0,
            quota_bytes: own.quota_bytes,
            quota_files: own.quota_files,
            parents,
            parent_details,
            nested_quotas: self.nested_quotas().await?,
            tracks_keys: true,
        })
    }

    /// Examines what may differ from the base although the snapshots show no change: the files that it has left out,
    /// and the keys of directories.
    async fn revisit_base(&self, builder: &mut Builder<'_>) -> Result<()> {
        let changed = |inode: u64| Changed::Inode(InodeId(inode));
        let mut marks = left_out::scan();
        while let Some(keys) = left_out::take(builder, &mut marks).await? {
            let files = Vec::from_iter(keys.iter().filter_map(|key| number_of(key)).map(changed));
            self.note_changes(builder, &files).await?;
            builder.checkpoint_if_due().await?;
        }
        if self.base.is_none() || header::<DirectoryHeader>(&builder.catalogue).await?.tracks_keys {
            return Ok(());
        }
        let mut names = Scan::prefix(vec![ENTRIES]);
        while let Some(rows) = names.rows(&builder.catalogue).await? {
            let entries = rows.iter().filter_map(|(key, value)| Entry::decode(key, &value.bytes));
            let directories = entries.filter(|entry| entry.is_directory).map(|entry| changed(entry.inode));
            self.note_changes(builder, &Vec::from_iter(directories)).await?;
            builder.checkpoint_if_due().await?;
        }
        Ok(())
    }

    /// A lost lease or session gives the same error as lost data. So a file is bad only if it fails twice while the
    /// session holds.
    async fn confirmed<T>(&self, read: impl AsyncFn() -> Result<T>) -> Result<T> {
        match read().await {
            Err(Error::BadItem(_)) => {}
            outcome => return outcome,
        }
        let outcome = read().await;
        self.cluster().snapshot_node(self.snapshot, self.root).await?;
        if self.session.local.client.session() != self.session_id {
            return Err(Error::Waiting("the session with the cluster was lost".to_owned()));
        }
        outcome
    }

    /// The present limits of the directories below the root, since a snapshot keeps none.
    async fn nested_quotas(&self) -> Result<BTreeMap<u64, (u64, u64)>> {
        let mut nested = BTreeMap::new();
        let mut next = Some(InodeId(0));
        while let Some(after) = next {
            let page = self.session.local.client.ask(ask::quotas::List { after }).await?;
            next = page.get(QUOTA_PAGE_MAX - 1).map(|last| last.directory);
            let nodes = join_all(page.iter().map(|it| self.cluster().snapshot_node(self.snapshot, it.directory))).await;
            for (quota, node) in page.iter().zip(nodes) {
                if unless_absent(node)?.is_some() && quota.directory != self.root {
                    nested.insert(quota.directory.0, (quota.limit.bytes, quota.limit.files));
                }
            }
        }
        Ok(nested)
    }

    async fn fetch(&self, change: &Changed) -> Result<Option<SnapshotNode>> {
        unless_absent(match change {
            Changed::Inode(inode) => self.cluster().snapshot_node(self.snapshot, *inode).await,
            Changed::Entry(parent, name) => self.cluster().snapshot_lookup(self.snapshot, *parent, name).await,
        })
    }

    async fn note_changes(&self, builder: &mut Builder<'_>, changes: &[Changed]) -> Result<()> {
        let fetches = stream::iter(changes).map(|change| self.fetch(change));
        let found: Vec<Option<SnapshotNode>> = fetches.buffered(CALLS_MAX).try_collect().await?;
        let mut nodes = Vec::new();
        let mut removed = Vec::new();
        for (change, node) in changes.iter().zip(found) {
            match change {
                Changed::Inode(inode) if node.is_none() => removed.push((numbered(INODES, inode.0), None)),
                Changed::Inode(_) => nodes.extend(node.map(|node| (node, true))),
                Changed::Entry(parent, name) => {
                    builder.catalogue.set(Entry::key(parent.0, name), node.as_ref().map(entry_of));
                    nodes.extend(node.map(|node| (node, false)));
                }
            }
        }
        builder.apply(removed).await?;
        self.note_nodes(builder, nodes).await
    }

    /// Lists the next page of each of these directories.
    async fn list(&self, builder: &mut Builder<'_>, unlisted: &[Row]) -> Result<()> {
        let place = |(key, value): &Row| number_of(key).zip(number_of(&value.bytes)).ok_or_else(|| malformed(key));
        let places = unlisted.iter().map(place).collect::<Result<Vec<(u64, u64)>>>()?;
        let ask =
            |&(inode, cookie): &(u64, u64)| self.cluster().snapshot_entries(self.snapshot, InodeId(inode), cookie);
        let pages = try_join_all(places.iter().map(ask)).await?;
        let mut nodes = Vec::new();
        for (&(directory, _), (entries, next)) in places.iter().zip(pages) {
            builder.catalogue.set(numbered(UNLISTED, directory), next.map(listed_up_to));
            for (entry, node) in entries {
                builder.catalogue.set(Entry::key(directory, &entry.name), Some(entry_of(&node)));
                nodes.push((node, false));
            }
        }
        self.note_nodes(builder, nodes).await
    }

    /// Each node comes with whether it is known to have changed. One that is not counts only if it has no row.
    async fn note_nodes(&self, builder: &mut Builder<'_>, nodes: Vec<(SnapshotNode, bool)>) -> Result<()> {
        let keys = Vec::from_iter(nodes.iter().map(|(node, _)| numbered(INODES, node.attr.inode.0)));
        let olds = builder.catalogue.get_many(&keys).await?;
        let wanted = nodes.into_iter().zip(olds).filter(|((_, has_changed), old)| *has_changed || old.is_none());
        let findings = stream::iter(wanted).map(|((node, _), old)| self.examine(node, old.map(|old| old.content)));
        let mut findings = findings.buffered(CALLS_MAX);
        let mut changes = Vec::new();
        while let Some(finding) = findings.try_next().await? {
            match finding {
                Finding::Pending(pending, order) => pending.queue(builder, &order),
                Finding::Row(change, unlisted) => {
                    if let Some(directory) = unlisted {
                        builder.catalogue.set(numbered(UNLISTED, directory), Some(listed_up_to(0)));
                    }
                    changes.push(change);
                }
            }
        }
        builder.apply(changes).await
    }

    /// `old` is its content in the base, if it is there.
    async fn examine(&self, node: SnapshotNode, old: Option<Content>) -> Result<Finding> {
        let inode = node.attr.inode;
        let kind = node.attr.kind;
        let key = numbered(INODES, inode.0);
        let bytes = self.describe(&node).await?.encode();
        let size = if kind == InodeKind::File { node.attr.size } else { 0 };
        let content = match old {
            _ if size == 0 => Content::Empty,
            Some(old) if old.size() == size && self.is_unchanged(&node).await? => old,
            _ => {
                let (pack, offset) = match node.source {
                    Source::Packed { pointer, .. } => (pointer.pack.0, pointer.offset.into()),
                    _ => (u64::MAX, 0),
                };
                let order = [pack, offset, inode.0].map(u64::to_be_bytes).concat();
                let hint = cairn_wire::encode(&node.source);
                let base = old.unwrap_or_default();
                return Ok(Finding::Pending(Pending { key, bytes, size, hint, base }, order));
            }
        };
        let unlisted = (kind == InodeKind::Directory && old.is_none()).then_some(inode.0);
        Ok(Finding::Row((key, Some(Value { bytes, content })), unlisted))
    }

    /// True if it is certain that a file has the content that it had in the base.
    async fn is_unchanged(&self, node: &SnapshotNode) -> Result<bool> {
        let Some(base) = self.base else { return Ok(false) };
        let inode = node.attr.inode;
        let size = node.attr.size;
        let Some(old) = unless_absent(self.cluster().snapshot_node(base, inode).await)? else { return Ok(false) };
        match (old.source, node.source) {
            // The base still borrows it, so nobody has written to it since.
            (Source::Live { .. }, _) => return Ok(true),
            // Encryption gives each record of the same content another checksum.
            (Source::Packed { pointer: old, .. }, Source::Packed { pointer, .. })
                if old.has_content_of(&pointer) || (pointer.key.is_none() && old.checksum != pointer.checksum) =>
            {
                return Ok(old.has_content_of(&pointer));
            }
            // Its layers are compared when it is sent.
            _ if size >= Bundle::SIZE => return Ok(false),
            _ => {}
        }
        // A file that is open for writing leaves its pack, gets layers or is packed again, even without a write.
        let earlier = FileReader::new(base, inode, old.source);
        let later = FileReader::new(self.snapshot, inode, node.source);
        let compared =
            tokio::time::timeout(COMPARISON_TIME_MAX, Box::pin(self.are_equal(&earlier, &later, size))).await;
        // The backup does not need the content of its base. Any other error comes again when the file is sent.
        Ok(matches!(compared, Ok(Ok(true))))
    }

    /// Compares the layers of a small file in the two snapshots, or its bytes if they share no layer.
    async fn are_equal(&self, earlier: &FileReader, later: &FileReader, size: u64) -> Result<bool> {
        if let Some(extents) = self.changed(later).await? {
            return Ok(extents.is_empty());
        }
        for start in (0..size).step_by(PACKED_SIZE_MAX as usize) {
            let range = start..size.min(start + PACKED_SIZE_MAX);
            if self.read(earlier, range.clone()).await? != self.read(later, range).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// None for a directory or an empty file that was removed after the snapshot.
    async fn storage(&self, node: &SnapshotNode) -> Result<Option<StorageAttributes>> {
        if !matches!(node.attr.kind, InodeKind::File | InodeKind::Directory) {
            return Ok(None);
        }
        let namespace = Namespace(&self.session.local);
        let inode = node.attr.inode;
        let holder = |source: Source| match source {
            Source::Packed { file, .. } | Source::Saved(file) => file,
            Source::None | Source::Live { .. } => inode,
        };
        match namespace.storage(holder(node.source)).await? {
            // It was removed just now, so a saved inode has its content.
            None => namespace.storage(holder(self.cluster().snapshot_node(self.snapshot, inode).await?.source)).await,
            found => Ok(found),
        }
    }

    async fn describe(&self, node: &SnapshotNode) -> Result<Node> {
        let snapshot = self.snapshot;
        let inode = node.attr.inode;
        let attr = &node.attr;
        let mut target = Vec::new();
        let mut xattrs = Vec::new();
        if attr.kind == InodeKind::Symlink {
            target = self.cluster().ask(ask::directory_snapshots::Readlink { snapshot, inode }).await?;
        }
        let names = if node.has_xattrs {
            self.cluster().ask(ask::directory_snapshots::ListXattr { snapshot, inode }).await?
        } else {
            Vec::new()
        };
        for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            xattrs.push((
                name.to_vec(),
                self.cluster().ask(ask::directory_snapshots::GetXattr { snapshot, inode, name: name.to_vec() }).await?,
            ));
        }
        Ok(Node {
            kind: attr.kind,
            mode: attr.mode & 0o7777,
            uid: attr.uid,
            gid: attr.gid,
            nlink: attr.nlink,
            rdev: attr.rdev,
            atime_ns: attr.atime_ns,
            mtime_ns: attr.mtime_ns,
            key: node.key,
            storage: self.storage(node).await?,
            target,
            xattrs,
        })
    }

    async fn file<'r>(&self, reader: &'r FileReader) -> Result<&'r OpenFile> {
        let place = Place { snapshot: reader.snapshot, inode: reader.inode };
        reader.file.get_or_try_init(|| self.session.open_in_snapshot(place)).await
    }

    /// Compares the layers of a file with those of `saved`, its inode in the base. None if they share none.
    async fn compare_layers(&self, saved: InodeId, inode: InodeId) -> Result<Option<Vec<Extent>>> {
        let cluster = self.cluster();
        let chain_of = |file: InodeId| ChainOf::Volume(VolumeId::of_inode(file));
        for _ in 0..ATTEMPTS_MAX {
            let (file, is_live, is_held) = match cluster.snapshot_node(self.snapshot, inode).await?.source {
                Source::Saved(file) => (file, false, false),
                Source::Live { holder } => (inode, true, holder.is_some()),
                Source::None | Source::Packed { .. } => break,
            };
            let earlier = cluster.chain(chain_of(saved)).await?;
            let later = cluster.chain(chain_of(file)).await?;
            if is_live && (is_held || !later.layers[0].clean) {
                cluster.preserve_file(inode).await?;
                continue;
            }
            let is_shared = |it: &LayerInfo| earlier.layers.iter().any(|other| other.data == it.data);
            if !later.layers.iter().any(is_shared) {
                break;
            }
            let mut found = extents_of(Diff::new(cluster, Some(chain_of(saved)), chain_of(file)).await?);
            let mut all = Vec::new();
            while let Some(more) = found.try_next().await? {
                all.extend(more);
                if all.len() > EXTENTS_MAX {
                    all = coarser(&all);
                }
            }
            // As a read of a borrowed file, it counts only if the file is still borrowed.
            if !is_live || matches!(cluster.snapshot_node(self.snapshot, inode).await?.source, Source::Live { .. }) {
                return Ok(Some(all));
            }
        }
        Ok(None)
    }
}

/// Half as many extents, which cover these.
fn coarser(extents: &[Extent]) -> Vec<Extent> {
    let join = |pair: &[Extent]| {
        let first = pair[0];
        let last = pair[pair.len() - 1];
        Extent { offset: first.offset, len: last.offset + last.len - first.offset, data: true }
    };
    extents.chunks(2).map(join).collect()
}

impl sending::Source for DirectorySource {
    type Reader = FileReader;

    async fn open(&self, pending: &Pending) -> Result<Option<Opened<FileReader>>> {
        let source = cairn_wire::decode::<Source>("the source of a file", &pending.hint).ok();
        let (inode, source) = number_of(&pending.key).zip(source).ok_or_else(|| malformed(&pending.key))?;
        if !self.has_key && Node::decode(&pending.bytes).is_none_or(|node| node.key.is_some()) {
            return Err(unencryptable("the file"));
        }
        let reader = FileReader::new(self.snapshot, InodeId(inode), source);
        Ok(Some(Opened {
            key: pending.key.clone(),
            bytes: pending.bytes.clone(),
            size: pending.size,
            reader,
            is_substitute: false,
        }))
    }

    async fn read(&self, reader: &FileReader, range: Range<u64>) -> Result<Vec<u8>> {
        if let Source::Packed { file, pointer } = reader.source {
            match self.packs.read(file, pointer).await {
                Ok(record) => {
                    return Ok(record.get(range.start as usize..range.end as usize).unwrap_or_default().to_vec());
                }
                // The file logic finds a record that has moved, and tells a missing key from other refusals.
                Err(Stale | Mds(MdsError::Refused(_))) => {}
                Err(Block(error @ BlockError::Damaged { .. })) => {
                    return Err(Error::BadItem(format!("the file with inode {}: {error}", reader.inode.0)));
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.confirmed(async || self.file(reader).await?.read(range.clone()).await).await
    }

    async fn data_from(&self, reader: &FileReader, offset: u64) -> Result<Option<Range<u64>>> {
        self.confirmed(async || self.file(reader).await?.data_from(offset).await).await
    }

    async fn changed(&self, reader: &FileReader) -> Result<Option<Vec<Extent>>> {
        let (Some(base), inode) = (self.base, reader.inode) else { return Ok(None) };
        let old = self.cluster().snapshot_node(base, inode).await?;
        let size = self.cluster().snapshot_node(self.snapshot, inode).await?.attr.size.max(old.attr.size);
        let (Source::Saved(saved), ..=COMPARED_SIZE_MAX) = (old.source, size) else { return Ok(None) };
        match Box::pin(self.compare_layers(saved, inode)).await {
            Err(Error::Other(cairn_admin::Error::Service(error))) if !error.is_unavailable() => {
                tracing::info!("the file with inode {} is read whole, since its layers are unclear: {error}", inode.0);
                Ok(None)
            }
            compared => compared,
        }
    }
}
