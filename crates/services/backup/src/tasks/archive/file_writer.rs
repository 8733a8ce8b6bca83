//! Creates the tree of a backup in a temporary directory. Each step can be repeated.
//!
//! Most files are small, and are created with their records in batches, as `async-metadata` does. A file with several
//! names is completed in a directory of its own and linked from there, so nothing has to be remembered about it. So is
//! an encrypted file whose directory is not.

use super::namespace::{EntryName, Namespace, PRIVATE_MODE, attributes_of};
use super::placement::Placer;
use crate::access::{FileSession, OpenFile};
use crate::archive::files::{Files, LOOKUPS_MAX, Tree, flags_of};
use crate::archive::malformed;
use crate::archive::reading::{Batches, Destination, Feed, Item, Losses, Reading};
use crate::format::rows::number_of;
use crate::format::{Blocks, Node, StorageAttributes};
use crate::{Error, Result};
use cairn_admin::quotas::{self, Quota};
use cairn_admin::{attributes, directories};
use cairn_env::Buf;
use cairn_export::packs::{NewRecord, PackWriter, Placed};
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, InodeId};
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::small_files::{BATCH_MAX, PACKED_SIZE_MAX, PackClass, RESERVED_INODES, Step, StepDone};
use cairn_wire::mds::{Attr, InodeKind, MdsRequest, RenameMode, SetAttr, ask};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::ops::Range;
use tokio::sync::Mutex;

/// The directory beside the result that holds the files to be linked, in one directory for each key.
const LINKS: &str = "links";
/// Calls to the metadata servers in flight, and files of one group that are written one by one at a time.
const CALLS_MAX: usize = 128;
const FILES_MAX: usize = 8;

pub(super) struct FileWriter<'a> {
    session: &'a FileSession,
    tree: &'a Tree<'a>,
    /// The name of the key that stands in for those that the cluster lacks.
    spare_key: Option<String>,
    /// What each folder of the tree has become.
    folders: Vec<Directory>,
    /// None once the result is complete, since it may be immutable then.
    placer: Option<Placer<'a>>,
    links: Mutex<BTreeMap<Option<KeyId>, InodeId>>,
    packs: PackWriter,
    /// Inode numbers that are reserved for this session.
    numbers: Mutex<Range<u64>>,
    allowance: Mutex<Allowance>,
}

/// A directory of the result, and what its new entries inherit.
#[derive(Clone, Copy)]
struct Directory {
    inode: InodeId,
    is_encrypted: bool,
    storage: StorageAttributes,
}

/// What batches may still create. The metadata servers do not hold them to quotas, as they do single files.
struct Allowance {
    bytes: u64,
    files: u64,
}

impl Allowance {
    fn under<'q>(quotas: impl Iterator<Item = &'q Quota> + Clone) -> Self {
        let least = |left: fn(&Quota) -> Option<u64>| quotas.clone().filter_map(left).min().unwrap_or(u64::MAX);
        Self {
            bytes: least(|it| Some(it.quota_bytes?.saturating_sub(it.used_bytes))),
            files: least(|it| Some(it.quota_files?.saturating_sub(it.used_files))),
        }
    }

    /// Charges a file, and returns whether it has fitted.
    fn take(&mut self, size: u64) -> bool {
        let bytes = size.next_multiple_of(BLOCK_SIZE_U64);
        let fits = bytes <= self.bytes && self.files > 0;
        self.bytes = self.bytes.saturating_sub(bytes);
        self.files = self.files.saturating_sub(1);
        fits
    }
}

#[derive(Clone, Copy)]
enum Data<'a> {
    Bytes(&'a [u8]),
    Feed(&'a Feed<'a>),
}

struct SmallFile<'a> {
    item: &'a Item,
    node: Node,
    bytes: &'a [u8],
}

fn node_of(item: &Item) -> Result<Node> {
    Node::decode(&item.value.bytes).ok_or_else(|| malformed(&item.key))
}

/// The ranges of a small file to write. Blocks of zeros stay holes, unless the file fits into a pack.
fn ranges_of(bytes: &[u8]) -> Vec<Range<usize>> {
    let mut blocks = Blocks::default();
    let is_packed = bytes.len() as u64 <= PACKED_SIZE_MAX;
    let (head, tail) = bytes.split_at(bytes.len().min(crate::format::SEGMENT_SIZE as usize));
    let with_data = head.chunks(BLOCK_SIZE).enumerate().filter(|(_, it)| is_packed || it.iter().any(|byte| *byte != 0));
    with_data.for_each(|(block, _)| blocks.insert(block..block + 1));
    let ranges = blocks.runs().map(|run| run.start * BLOCK_SIZE..head.len().min(run.end * BLOCK_SIZE));
    ranges.chain((!tail.is_empty()).then_some(head.len()..bytes.len())).collect()
}

async fn write_runs(file: &OpenFile, piece: Result<crate::contents::Content>) -> Result<u64> {
    let piece = piece?;
    try_join_all(piece.runs.iter().map(|(offset, bytes)| file.write(*offset, bytes))).await?;
    Ok(piece.end)
}

impl<'a> FileWriter<'a> {
    /// Makes the directories of `tree` in `staging`. `filled` has been given the entries of the top.
    pub async fn new(
        session: &'a FileSession,
        tree: &'a Tree<'a>,
        staging: InodeId,
        filled: Option<InodeId>,
        spare_key: Option<String>,
        placer: Option<Placer<'a>>,
    ) -> Result<Self> {
        let settings = attributes::get(&session.local, staging).await?;
        let is_encrypted = settings.iter().any(|(name, value)| name == "encryption" && value != "none");
        let storage = Namespace(&session.local).storage(staging).await?;
        let storage = storage.ok_or_else(|| Error::refused("the unfinished result was deleted"))?;
        let mut folders = vec![Directory { inode: staging, is_encrypted, storage }];
        folders.extend(filled.map(|inode| Directory { inode, is_encrypted, storage }));
        let packs = PackWriter::new(&session.local.cluster);
        let numbers = Mutex::new(0..0);
        let covering = quotas::covering(&session.local, staging).await?;
        let mut allowance = Allowance::under(covering.iter().map(|(_, quota)| quota));
        allowance.files = allowance.files.saturating_sub(tree.folders.len() as u64);
        let links = Mutex::default();
        let allowance = Mutex::new(allowance);
        let mut writer = Self { session, tree, spare_key, folders, placer, links, packs, numbers, allowance };
        while writer.folders.len() < tree.folders.len() {
            let count = writer.folders.len();
            let ready = (count..tree.folders.len()).take_while(|index| tree.folders[*index].parent < count);
            let makes = stream::iter(ready).map(|index| writer.make_folder(index));
            let made: Vec<Directory> = makes.buffered(CALLS_MAX).try_collect().await?;
            writer.folders.extend(made);
        }
        Ok(writer)
    }

    fn namespace(&self) -> Namespace<'a> {
        Namespace(&self.session.local)
    }

    async fn make_folder(&self, index: usize) -> Result<Directory> {
        let folder = &self.tree.folders[index];
        let parent = self.folders[folder.parent];
        let made = self.namespace().directory(EntryName { parent: parent.inode, name: &folder.name[..] }).await?;
        self.encrypt(&made, folder.key.filter(|_| !parent.is_encrypted)).await?;
        let storage = self.set_storage(made.inode, folder.storage, parent.storage).await?;
        Ok(Directory { inode: made.inode, is_encrypted: parent.is_encrypted || folder.key.is_some(), storage })
    }

    /// Returns the attributes that the inode has now.
    async fn set_storage(
        &self,
        inode: InodeId,
        former: Option<StorageAttributes>,
        inherited: StorageAttributes,
    ) -> Result<StorageAttributes> {
        let Some(placer) = &self.placer else { return Ok(inherited) };
        let wanted = placer.wanted(former, inherited);
        placer.apply(inode, wanted, inherited).await.map(|()| wanted)
    }

    /// The directory of its first name.
    fn parent(&self, item: &Item) -> Directory {
        self.folders[item.names[0].0]
    }

    /// True for a file that a batch can create.
    fn is_packable(&self, SmallFile { item, node, bytes }: &SmallFile<'_>) -> bool {
        let Directory { is_encrypted, storage, .. } = self.parent(item);
        node.kind == InodeKind::File
            && !is_encrypted
            && bytes.len() as u64 <= PACKED_SIZE_MAX
            && !self.is_linked(item, node)
            && self.placer.as_ref().is_none_or(|placer| placer.wanted(node.storage, storage) == storage)
    }

    /// Gives a new directory the key that its original had, or else that of the backup.
    async fn encrypt(&self, directory: &Attr, original: Option<KeyId>) -> Result<()> {
        // One with entries got its key in an earlier attempt.
        let Some(original) = original.filter(|_| directory.size == 0) else { return Ok(()) };
        self.namespace().encrypt(directory.inode, original, self.spare_key.as_deref()).await
    }

    async fn links_directory(&self, key: Option<KeyId>) -> Result<InodeId> {
        let mut known = self.links.lock().await;
        let staging = self.folders[0];
        if let Some(directory) = known.get(&key) {
            return Ok(*directory);
        }
        let name = key.map_or_else(|| "plain".to_owned(), |key| key.to_string());
        let parent =
            self.namespace().directory(EntryName { parent: staging.inode, name: LINKS.as_bytes() }).await?.inode;
        let made = self.namespace().directory(EntryName { parent, name: name.as_bytes() }).await?;
        self.encrypt(&made, key.filter(|_| !staging.is_encrypted)).await?;
        known.insert(key, made.inode);
        Ok(made.inode)
    }

    fn entry_name<'n>(&self, link: &'n (usize, Vec<u8>)) -> EntryName<'n> {
        let (folder, name) = link;
        EntryName { parent: self.folders[*folder].inode, name }
    }

    fn is_linked(&self, item: &Item, node: &Node) -> bool {
        node.nlink > 1 || item.names.len() > 1 || (node.key.is_some() && !self.parent(item).is_encrypted)
    }

    /// Makes one inode with all its names.
    async fn place(&self, item: &Item, node: &Node, data: Data<'_>) -> Result<()> {
        if !self.is_linked(item, node) {
            return self.make(self.entry_name(&item.names[0]), self.parent(item).storage, node, data).await.map(drop);
        }
        let namespace = self.namespace();
        let directory = self.links_directory(node.key).await?;
        let name = number_of(&item.key).ok_or_else(|| malformed(&item.key))?.to_string();
        let complete = EntryName { parent: directory, name: name.as_bytes() };
        let unfinished = format!("{name}.new");
        let inode = match namespace.lookup(complete).await? {
            Some(attr) => attr.inode,
            None => {
                let inode = self
                    .make(
                        EntryName { parent: directory, name: unfinished.as_bytes() },
                        self.folders[0].storage,
                        node,
                        data,
                    )
                    .await?;
                namespace
                    .rename(EntryName { parent: directory, name: unfinished.as_bytes() }, complete, RenameMode::Replace)
                    .await?;
                inode
            }
        };
        let links = stream::iter(&item.names).map(|name| namespace.link(inode, self.entry_name(name)));
        links.buffer_unordered(FILES_MAX).try_collect().await
    }

    async fn make(
        &self,
        entry_name: EntryName<'_>,
        inherited: StorageAttributes,
        node: &Node,
        data: Data<'_>,
    ) -> Result<InodeId> {
        let (size, start) = match data {
            Data::Bytes(bytes) => (bytes.len() as u64, 0),
            Data::Feed(feed) => (feed.size, feed.start),
        };
        let begun = if start > 0 { self.namespace().lookup(entry_name).await? } else { None };
        let (inode, start) = match begun {
            Some(attr) => (attr.inode, start),
            None => (self.namespace().create(entry_name, node).await?, 0),
        };
        if node.kind == InodeKind::File && start == 0 {
            self.set_storage(inode, node.storage, inherited).await?;
        }
        if node.kind == InodeKind::File && size > 0 {
            let file = self.session.open_for_writing(inode).await?;
            match data {
                Data::Bytes(bytes) => {
                    try_join_all(ranges_of(bytes).into_iter().map(|it| file.write(it.start as u64, &bytes[it])))
                        .await?;
                }
                Data::Feed(feed) => {
                    let mut ends =
                        feed.pieces(start, true).map(|piece| write_runs(&file, piece)).buffered(feed.width());
                    while let Some(end) = ends.try_next().await? {
                        if feed.is_checkpoint_due() {
                            file.sync().await?;
                            feed.save(end).await?;
                        }
                    }
                }
            }
            file.finish(size).await?;
        }
        self.namespace().set_attributes(inode, node).await.map(|()| inode)
    }

    /// The first of so many new inode numbers.
    async fn reserve(&self, count: u64) -> Result<u64> {
        let mut numbers = self.numbers.lock().await;
        if numbers.end - numbers.start < count {
            let first = self.session.local.client.ask(ask::small_files::ReserveInodes).await?.0;
            *numbers = first..first + RESERVED_INODES;
        }
        numbers.start += count;
        Ok(numbers.start - count)
    }

    async fn append(&self, class: PackClass, inode: InodeId, bytes: &[u8]) -> Result<Option<Placed>> {
        if bytes.is_empty() {
            return Ok(None);
        }
        let cluster = &self.session.local.cluster;
        let now = cairn_env_real::clock::wall();
        let record = NewRecord::new(cluster, inode, None, now, Buf::copy_from(bytes)).await?;
        Ok(Some(self.packs.append(class, record).await.map_err(cairn_export::Error::from)?))
    }

    /// Creates files with one write and one commit. Returns those that were refused.
    async fn pack<'f>(&self, class: PackClass, files: &[&'f SmallFile<'f>]) -> Result<Vec<&'f SmallFile<'f>>> {
        let first = self.reserve(files.len() as u64).await?;
        let now_ns = cairn_env_real::clock::wall_ns();
        let numbered = || files.iter().copied().zip((first..).map(InodeId));
        let placed = try_join_all(numbered().map(|(file, inode)| self.append(class, inode, file.bytes))).await?;
        let mut steps = Vec::new();
        for ((file, inode), placed) in numbered().zip(&placed) {
            let EntryName { parent, name } = self.entry_name(&file.item.names[0]);
            let kind = InodeKind::File;
            let allocated = Some((file.bytes.len() as u64).next_multiple_of(BLOCK_SIZE_U64));
            let set = SetAttr { allocated, ..attributes_of(&file.node) };
            let record = placed.as_ref().map(|it| it.written);
            let create = Step::Create { parent, name: name.to_vec(), inode, kind, mode: PRIVATE_MODE, uid: 0, gid: 0 };
            steps.extend([(now_ns, create), (now_ns, Step::SetAttr { inode, set, record })]);
        }
        let done = self.session.local.client.ask(ask::small_files::Batch(steps)).await?;
        if done.len() != 2 * files.len() {
            return Err(Error::refused(format!(
                "the metadata servers answered {} of {} steps",
                done.len(),
                2 * files.len()
            )));
        }
        drop(placed);
        let lease =
            |step: &StepDone| if let StepDone::Created(Some(it)) = step { Some((it.volume, it.epoch)) } else { None };
        let leases = done.iter().filter_map(lease).collect();
        self.session.local.client.call(MdsRequest::LeaseRelease { leases }).await?;
        let mut refused = Vec::new();
        let mut xattrs = Vec::new();
        for (index, (file, inode)) in numbered().enumerate() {
            match done[2 * index..] {
                [StepDone::Created(_), StepDone::Changed(_), ..] => {
                    xattrs.push(self.namespace().set_xattrs(inode, &file.node))
                }
                _ => refused.push(file),
            }
        }
        try_join_all(xattrs).await.map(|_| refused)
    }

    /// Packs files whose directories have the same attributes. Returns those that must be written one by one.
    async fn pack_all<'f>(&self, files: &[&'f SmallFile<'f>]) -> Result<Vec<&'f SmallFile<'f>>> {
        let inode = self.parent(files[0].item).inode;
        let (_, class) = self.session.local.client.ask(ask::small_files::Describe { inode }).await?;
        let Some(class) = class else { return Ok(files.to_vec()) };
        let mut left = Vec::new();
        for some in files.chunks(BATCH_MAX / 2) {
            let refused = self.pack(class, some).await?;
            if !refused.is_empty() {
                // An earlier attempt has made them. Any other cause shows when they are written one by one.
                try_join_all(refused.iter().map(|it| self.namespace().unlink(self.entry_name(&it.item.names[0]))))
                    .await?;
                left.extend(self.pack(class, &refused).await?);
            }
        }
        Ok(left)
    }

    /// Removes the extra names, and gives the directories their attributes.
    pub async fn finish(&self, reading: &Reading<'_>) -> Result<()> {
        let namespace = self.namespace();
        let staging = self.folders[0].inode;
        if let Some(links) = namespace.lookup(EntryName { parent: staging, name: LINKS.as_bytes() }).await? {
            directories::remove_by_inode(&self.session.local, staging, LINKS, links.inode).await?;
        }
        for first in (1..self.folders.len()).step_by(LOOKUPS_MAX) {
            let nodes = self.tree.folder_nodes(reading, first).await?;
            let sets =
                stream::iter(&nodes).map(|(index, node)| namespace.set_attributes(self.folders[*index].inode, node));
            sets.buffer_unordered(CALLS_MAX).try_collect::<()>().await?;
        }
        Ok(())
    }

    /// Sets the quotas of a complete result, which is to get the path `top`. Returns those that were refused.
    pub async fn set_quotas(&self, top: &str, filled: Option<InodeId>) -> Result<Losses> {
        let mut refused = Losses::default();
        for (index, limits) in self.tree.quotas().await? {
            if filled == Some(self.folders[index].inode) {
                continue;
            }
            let folder = &self.tree.folders[index];
            let path = self.tree.path_from(top, folder.parent, &folder.name);
            match quotas::set(&self.session.local, self.folders[index].inode, &path, limits).await {
                Ok(_) => {}
                Err(cairn_admin::Error::Service(error)) if error.is_unavailable() => return Err(error.into()),
                Err(error) => refused.add(&format!("{path:?} lacks its quota: {error}")),
            }
        }
        Ok(refused)
    }

    /// Sets the flags of all below the top. `in_files` is false if only directories can have any.
    pub async fn set_flags(&self, reading: &Reading<'_>, in_files: bool) -> Result<()> {
        let mut files = Files::new(self.tree);
        while in_files && let Some(items) = files.next(reading).await? {
            let below = stream::iter(items.iter().filter(|item| item.names[0].0 > 0));
            below.map(|item| self.flag_file(item)).buffer_unordered(CALLS_MAX).try_collect::<()>().await?;
        }
        for first in (2..self.folders.len()).step_by(LOOKUPS_MAX) {
            let nodes = self.tree.folder_nodes(reading, first).await?;
            let sets =
                stream::iter(&nodes).map(|(index, node)| self.namespace().set_flags(self.folders[*index].inode, node));
            sets.buffer_unordered(CALLS_MAX).try_collect::<()>().await?;
        }
        Ok(())
    }

    async fn flag_file(&self, item: &Item) -> Result<()> {
        let node = node_of(item)?;
        // A salvage may have left it out.
        let found = if flags_of(&node).is_some() {
            self.namespace().lookup(self.entry_name(&item.names[0])).await?
        } else {
            None
        };
        match found {
            Some(attr) => self.namespace().set_flags(attr.inode, &node).await,
            None => Ok(()),
        }
    }
}

impl Destination for FileWriter<'_> {
    async fn write_small(&self, items: &[(&Item, &[u8])]) -> Result<()> {
        let mut files = Vec::new();
        for &(item, bytes) in items {
            files.push(SmallFile { item, node: node_of(item)?, bytes });
        }
        let mut allowance = self.allowance.lock().await;
        let (mut batched, mut single): (Vec<&SmallFile<'_>>, Vec<_>) =
            files.iter().partition(|it| allowance.take(it.bytes.len() as u64) && self.is_packable(it));
        drop(allowance);
        batched.sort_by_key(|it| self.parent(it.item).storage.encode());
        for alike in batched.chunk_by(|one, other| self.parent(one.item).storage == self.parent(other.item).storage) {
            single.extend(self.pack_all(alike).await?);
        }
        let writes = stream::iter(single).map(|it| self.place(it.item, &it.node, Data::Bytes(it.bytes)));
        writes.buffer_unordered(FILES_MAX).try_collect().await
    }

    async fn write_large(&self, item: &Item, feed: &Feed<'_>) -> Result<()> {
        self.allowance.lock().await.take(feed.size);
        self.place(item, &node_of(item)?, Data::Feed(feed)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_end_at_the_tightest_quota() {
        let quota = |quota_bytes, quota_files| Quota {
            path: String::new(),
            quota_bytes,
            quota_files,
            used_bytes: 4096,
            used_files: 1,
            counting: false,
        };
        let fitting = |quotas: &[Quota]| {
            let mut allowance = Allowance::under(quotas.iter());
            (0..9).filter(|_| allowance.take(100)).count()
        };
        assert_eq!(fitting(&[quota(None, None)]), 9);
        assert_eq!(fitting(&[quota(Some(3 * 4096), None), quota(None, Some(5))]), 2);
        assert_eq!(fitting(&[quota(Some(9 * 4096), Some(4))]), 3);
    }

    #[test]
    fn zeros_stay_holes_in_a_file_that_is_not_packed() {
        let mut bytes = vec![0; 30 * BLOCK_SIZE + 5];
        bytes[BLOCK_SIZE] = 1;
        bytes[30 * BLOCK_SIZE] = 1;
        assert_eq!(ranges_of(&bytes), [BLOCK_SIZE..2 * BLOCK_SIZE, 30 * BLOCK_SIZE..bytes.len()]);
        assert_eq!(ranges_of(&bytes[..9000]).pop(), Some(0..9000));
    }
}
