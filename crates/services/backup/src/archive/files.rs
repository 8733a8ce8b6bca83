//! The tree of a directory's backup. Whatever its rows say, each directory is visited once, and each name is one
//! component of a path.

use super::catalogue::{Catalogue, Chunk, Scan};
use super::reading::{BATCH_SIZE_MAX, Batches, ITEM_OVERHEAD, Item, Reading};
use super::{header, left_out, malformed};
use crate::format::rows::{DirectoryHeader, INODES, numbered};
use crate::format::{Entry, Node, StorageAttributes, Value};
use crate::{Error, Result};
use cairn_admin::Error::{Invalid, NotFound};
use cairn_admin::directory_snapshots::names_within;
use cairn_admin::quotas::QuotaChange;
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::encryption::KeyId;
use std::collections::{BTreeMap, BTreeSet};

/// The name of the top of a tree in folder 0.
pub(crate) const TOP: &[u8] = b"unfinished";
/// The extended attribute with the flags of chattr(1). An immutable inode takes no further change or name.
pub(crate) const FLAGS: &[u8] = b"system.cairn.flags";
/// Directories of one tree. Each takes about 100 bytes of memory.
const FOLDERS_MAX: usize = 1 << 24;
/// Inodes that are looked up at once.
pub(crate) const LOOKUPS_MAX: usize = 8192;

/// An inode with its row.
pub(crate) struct Located {
    pub inode: u64,
    pub node: Node,
    pub value: Value,
}

/// The value of [`FLAGS`].
pub(crate) fn flags_of(node: &Node) -> Option<&[u8]> {
    node.xattrs.iter().find(|(name, _)| name == FLAGS).map(|(_, value)| &value[..])
}

/// What a path within the backup leads to. Symbolic links are not followed.
pub(crate) async fn find(catalogue: &Catalogue<'_>, names: &[&[u8]]) -> Result<Located> {
    let mut inode = header::<DirectoryHeader>(catalogue).await?.inode;
    let mut is_directory = true;
    for (depth, name) in names.iter().enumerate() {
        let path = |count: usize| String::from_utf8_lossy(&names[..count].join(&b'/')).into_owned();
        if !is_directory {
            return Err(Invalid(format!("{:?} is not a directory in the backup", path(depth))).into());
        }
        let key = Entry::key(inode, name);
        let row = catalogue.get(key.clone()).await?;
        let row = row.ok_or_else(|| NotFound(format!("{:?} does not exist in the backup", path(depth + 1))))?;
        let entry = Entry::decode(&key, &row.bytes).ok_or_else(|| malformed(&key))?;
        inode = entry.inode;
        is_directory = entry.is_directory;
    }
    let key = numbered(INODES, inode);
    let row = catalogue.get(key.clone()).await?;
    if row.is_none()
        && let Some(reason) = left_out::reason(catalogue, &key).await?
    {
        let path = String::from_utf8_lossy(&names.join(&b'/')).into_owned();
        return Err(NotFound(format!("{path:?} was left out of this backup ({reason}); try an earlier one")).into());
    }
    locate(inode, row)
}

/// The limits that a directory of the backup had.
pub(crate) fn quota_of(header: &DirectoryHeader, inode: u64) -> Option<QuotaChange> {
    if let Some(&(bytes, files)) = header.nested_quotas.get(&inode) {
        return Some(QuotaChange { quota_bytes: Some(bytes), quota_files: Some(files) });
    }
    let own = QuotaChange { quota_bytes: header.quota_bytes, quota_files: header.quota_files };
    (inode == header.inode && own != QuotaChange::default()).then_some(own)
}

/// Reads the row of an inode that has a name.
pub(crate) fn locate(inode: u64, row: Option<Value>) -> Result<Located> {
    let located = row.and_then(|value| Some(Located { inode, node: Node::decode(&value.bytes)?, value }));
    located.ok_or_else(|| Error::Damaged(format!("the row of inode {inode} is missing or damaged")))
}

/// A directory of a tree.
pub(crate) struct Folder {
    pub inode: u64,
    /// The index of its parent, which is lower than its own.
    pub parent: usize,
    pub name: Vec<u8>,
    pub key: Option<KeyId>,
    pub storage: Option<StorageAttributes>,
}

/// A name: the index of its folder, itself, and its inode.
pub(crate) type Name = (usize, Vec<u8>, u64);

/// The directories below some inode of a backup, level by level. Folder 0 is not of the backup, and holds that inode.
pub(crate) struct Tree<'a> {
    catalogue: &'a Catalogue<'a>,
    pub folders: Vec<Folder>,
    /// The top, unless it is a directory.
    top_file: Option<u64>,
    /// The path that the top had.
    path: String,
}

impl<'a> Tree<'a> {
    pub async fn read(reading: &Reading<'_>, catalogue: &'a Catalogue<'a>, top: &Located, path: &str) -> Result<Self> {
        Self::read_without(reading, catalogue, top, path, &[]).await
    }

    /// It lacks the directories with the paths `omitted`, which are relative to the top of the backup.
    pub async fn read_without(
        reading: &Reading<'_>,
        catalogue: &'a Catalogue<'a>,
        top: &Located,
        path: &str,
        omitted: &[String],
    ) -> Result<Self> {
        let mut omitted_inodes = BTreeSet::new();
        for path in omitted {
            match find(catalogue, &names_within(path.as_bytes())?).await {
                Ok(found) => drop(omitted_inodes.insert(found.inode)),
                // The walk meets the same damage.
                Err(Error::Other(NotFound(_) | Invalid(_)) | Error::Damaged(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let folder = |(parent, name, inode): Name| Folder { inode, parent, name, key: None, storage: None };
        let top_file = (top.node.kind != InodeKind::Directory).then_some(top.inode);
        let mut tree = Self { catalogue, folders: vec![folder((0, Vec::new(), 0))], top_file, path: path.to_owned() };
        tree.folders.extend(top_file.is_none().then(|| folder((0, TOP.to_vec(), top.inode))));
        let mut seen = BTreeSet::from([top.inode]);
        let mut cursor = Cursor::default();
        while let Some(names) = cursor.next(&tree, reading, true).await? {
            for name in names.into_iter().filter(|name| !omitted_inodes.contains(&name.2)) {
                if seen.insert(name.2) {
                    tree.folders.push(folder(name))
                } else {
                    reading.pass_over(&format!("{}: a directory has two names", tree.path(name.0, &name.1)))?
                }
            }
            if tree.folders.len() > FOLDERS_MAX {
                return Err(Error::refused(format!("it has more than {FOLDERS_MAX} directories; restore it in parts")));
            }
        }
        for first in (1..tree.folders.len()).step_by(LOOKUPS_MAX) {
            for (index, node) in tree.folder_nodes(reading, first).await? {
                tree.folders[index].key = node.key;
                tree.folders[index].storage = node.storage;
            }
        }
        Ok(tree)
    }

    /// The names in the top.
    pub async fn top_names(&self, reading: &Reading<'_>) -> Result<Vec<Vec<u8>>> {
        let mut all = Vec::from_iter(self.folders.iter().filter(|it| it.parent == 1).map(|it| it.name.clone()));
        let mut cursor = Cursor::default();
        while let Some(names) = cursor.next(self, reading, false).await?.filter(|_| cursor.folder == 1) {
            all.extend(names.into_iter().map(|(_, name, _)| name));
        }
        Ok(all)
    }

    /// The path that a name had, quoted.
    pub fn path(&self, folder: usize, name: &[u8]) -> String {
        format!("{:?}", self.path_from(&self.path, folder, name))
    }

    /// The path of a name if the top is at `top`.
    pub fn path_from(&self, top: &str, mut folder: usize, name: &[u8]) -> String {
        let mut names = vec![name];
        while folder > 0 {
            names.push(&self.folders[folder].name);
            folder = self.folders[folder].parent;
        }
        let below = names.into_iter().rev().skip(1).map(String::from_utf8_lossy);
        below.fold(top.to_owned(), |path, name| format!("{}/{name}", path.trim_end_matches('/')))
    }

    /// The index of each folder that had a quota, with its limits.
    pub async fn quotas(&self) -> Result<Vec<(usize, QuotaChange)>> {
        let header = header::<DirectoryHeader>(self.catalogue).await?;
        let limits = |folder: &Folder| quota_of(&header, folder.inode);
        Ok(self.folders.iter().enumerate().skip(1).filter_map(|(index, it)| Some((index, limits(it)?))).collect())
    }

    /// The inodes of at most [`LOOKUPS_MAX`] folders from the index `first` on, which is not 0. Each has its index.
    pub async fn folder_nodes(&self, reading: &Reading<'_>, first: usize) -> Result<Vec<(usize, Node)>> {
        let folders = self.folders[first..].iter().take(LOOKUPS_MAX);
        let names = Vec::from_iter(folders.map(|it| (it.parent, it.name.clone(), it.inode)));
        let nodes = self.nodes(reading, &names, true).await?.into_iter().zip(first..);
        Ok(nodes.filter_map(|(found, index)| Some((index, found?.node))).collect())
    }

    /// None for each that a salvage passes over, or that the backup has left out.
    async fn nodes(&self, reading: &Reading<'_>, names: &[Name], are_folders: bool) -> Result<Vec<Option<Located>>> {
        let keys = Vec::from_iter(names.iter().map(|(_, _, inode)| numbered(INODES, *inode)));
        let mut nodes = Vec::with_capacity(names.len());
        for ((folder, name, inode), found) in names.iter().zip(self.catalogue.lookup(&keys).await?) {
            if matches!(found, Ok(None)) {
                match left_out::reason(self.catalogue, &numbered(INODES, *inode)).await {
                    Ok(Some(reason)) => {
                        reading.note_left_out(&self.path(*folder, name), &reason);
                        nodes.push(None);
                        continue;
                    }
                    Ok(None) | Err(Error::Damaged(_)) => {}
                    Err(error) => return Err(error),
                }
            }
            let why = match found.map_err(Error::Damaged).and_then(|row| locate(*inode, row)) {
                Ok(it) if (it.node.kind == InodeKind::Directory) == are_folders => {
                    nodes.push(Some(it));
                    continue;
                }
                Ok(_) => format!("inode {inode} is not of the kind that its name says"),
                Err(error) => error.to_string(),
            };
            reading.pass_over(&format!("{}: {why}", self.path(*folder, name)))?;
            nodes.push(None);
        }
        Ok(nodes)
    }
}

/// A position among the entries of all folders.
#[derive(Default)]
struct Cursor {
    folder: usize,
    scan: Option<Scan>,
}

impl Cursor {
    /// The next names of directories, or of all else. None at the end.
    async fn next(&mut self, tree: &Tree<'_>, reading: &Reading<'_>, of_folders: bool) -> Result<Option<Vec<Name>>> {
        let Chunk { rows, damage } = loop {
            if let Some(scan) = &mut self.scan
                && let Some(chunk) = scan.next(tree.catalogue).await?
            {
                break chunk;
            }
            let Some(next) = tree.folders.get(self.folder + 1) else { return Ok(None) };
            self.folder += 1;
            self.scan = Some(Scan::prefix(Entry::key(next.inode, b"")));
        };
        let index = self.folder;
        let folder = &tree.folders[self.folder];
        let mut names = Vec::new();
        let pass_over =
            |why: String| reading.pass_over(&format!("names in {}: {why}", tree.path(folder.parent, &folder.name)));
        damage.into_iter().try_for_each(pass_over)?;
        for (key, value) in &rows {
            match Entry::decode(key, &value.bytes) {
                Some(it) if it.is_directory == of_folders => names.push((index, it.name.to_vec(), it.inode)),
                Some(_) => {}
                None => pass_over(malformed(key).to_string())?,
            }
        }
        Ok(Some(names))
    }
}

/// All of a tree but its directories. Within a batch, the names of one inode are one item.
pub(crate) struct Files<'a> {
    tree: &'a Tree<'a>,
    top: Option<u64>,
    cursor: Cursor,
    /// Some inode so far has [`FLAGS`].
    pub has_flags: bool,
}

impl<'a> Files<'a> {
    pub fn new(tree: &'a Tree<'a>) -> Self {
        Self { tree, top: tree.top_file, cursor: Cursor::default(), has_flags: false }
    }
}

impl Batches for Files<'_> {
    async fn next(&mut self, reading: &Reading<'_>) -> Result<Option<Vec<Item>>> {
        let mut items = BTreeMap::<u64, Item>::new();
        let mut size = 0;
        let mut is_end = false;
        while size < BATCH_SIZE_MAX && !is_end {
            let mut names = Vec::from_iter(self.top.take().map(|inode| (0, TOP.to_vec(), inode)));
            while names.len() < LOOKUPS_MAX && !is_end {
                let more = self.cursor.next(self.tree, reading, false).await?;
                is_end = more.is_none();
                names.extend(more.into_iter().flatten());
            }
            let nodes = self.tree.nodes(reading, &names, false).await?;
            for ((folder, name, _), found) in names.into_iter().zip(nodes) {
                let Some(Located { inode, node, value }) = found else { continue };
                self.has_flags |= flags_of(&node).is_some();
                size += ITEM_OVERHEAD + name.len() + value.bytes.len();
                let new = || Item { key: numbered(INODES, inode), value, names: Vec::with_capacity(1) };
                items.entry(inode).or_insert_with(new).names.push((folder, name));
            }
        }
        Ok(Some(Vec::from_iter(items.into_values())).filter(|items| !items.is_empty()))
    }

    fn describe(&self, item: &Item) -> String {
        self.tree.path(item.names[0].0, &item.names[0].1)
    }
}
