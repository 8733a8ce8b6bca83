//! A source, a destination and a journal in memory, and a target in a directory.

use crate::archive::Journal;
use crate::archive::builder::{Builder, Stage, State};
use crate::archive::catalogue::{Catalogue, RowChange};
use crate::archive::files::{self, Files, Tree};
use crate::archive::left_out;
use crate::archive::reading::{Batches, Destination, Feed, Item, Losses, Reading};
use crate::archive::sending::{self, Opened, Pending, Source};
use crate::catalog::tests::backup;
use crate::format::rows::{DirectoryHeader, HEADER, INODES, number_of, numbered, tests::node};
use crate::format::{Entry, Manifest, Node, SourceKind, Value, VolumeSettings};
use crate::keys::KeyMaterial;
use crate::objects::Objects;
use crate::repository::Repository;
use crate::targets::BackupTarget;
use crate::tree::Uploader;
use crate::{Error, Result};
use cairn_admin::keys::SecretSource;
use cairn_env::block::Extent;
use cairn_wire::mds::InodeKind;
use futures::TryStreamExt;
use futures::future::LocalBoxFuture;
use serde::de::DeserializeOwned;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

pub const MIB: usize = 1 << 20;
pub const ROOT: u64 = 7;

/// Bytes that do not compress.
pub fn noise(seed: u64, size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    cairn_stdx::rng::Rng::new(seed).fill(&mut bytes);
    bytes
}

/// The row of a file or a version, and its content.
pub struct File {
    pub row: Vec<u8>,
    pub size: u64,
    pub runs: Vec<(u64, Vec<u8>)>,
}

pub fn file(bytes: Vec<u8>) -> File {
    File { row: node(InodeKind::File).encode(), size: bytes.len() as u64, runs: vec![(0, bytes)] }
}

impl File {
    pub fn bytes(&self, range: Range<u64>) -> Vec<u8> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        for (offset, run) in &self.runs {
            let start = range.start.max(*offset);
            let end = range.end.min(offset + run.len() as u64);
            if start < end {
                let part = &run[(start - offset) as usize..(end - offset) as usize];
                bytes[(start - range.start) as usize..][..part.len()].copy_from_slice(part);
            }
        }
        bytes
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    BadLastByte,
    NoKey,
    Deleted,
}

/// What has changed since the base.
#[derive(Default)]
pub struct Input {
    pub rows: Vec<RowChange>,
    pub files: BTreeMap<Vec<u8>, File>,
    /// The changed blocks of each large file.
    pub changed: Option<Vec<Extent>>,
    /// Bytes that were read.
    pub read: Cell<u64>,
    /// What goes wrong with some of the files.
    pub faults: BTreeMap<Vec<u8>, Fault>,
}

impl Input {
    pub fn with_header(header: &impl serde::Serialize) -> Self {
        let row = (HEADER.to_vec(), Some(Value::plain(serde_json::to_vec(header).unwrap())));
        Self { rows: vec![row], ..Self::default() }
    }

    pub fn directory() -> Self {
        let mut input = Self::with_header(&DirectoryHeader { inode: ROOT, ..DirectoryHeader::default() });
        input.rows.push((numbered(INODES, ROOT), Some(Value::plain(node(InodeKind::Directory).encode()))));
        input
    }

    pub fn link(&mut self, parent: u64, name: &[u8], inode: u64, is_directory: bool) {
        self.rows.push((Entry::key(parent, name), Some(Value::plain(Entry { name, inode, is_directory }.encode()))));
    }

    pub fn add(&mut self, parent: u64, name: &[u8], inode: u64, file: File) {
        self.link(parent, name, inode, false);
        self.files.insert(numbered(INODES, inode), file);
    }

    pub fn add_empty(&mut self, parent: u64, name: &[u8], inode: u64, node: &Node) {
        self.link(parent, name, inode, node.kind == InodeKind::Directory);
        self.rows.push((numbered(INODES, inode), Some(Value::plain(node.encode()))));
    }
}

impl Source for Input {
    type Reader = Vec<u8>;

    async fn open(&self, Pending { key, bytes, size, .. }: &Pending) -> Result<Option<Opened<Vec<u8>>>> {
        match self.faults.get(key) {
            Some(Fault::Deleted) => Ok(None),
            Some(Fault::NoKey) => Err(Error::NoItemKey("no key".to_owned())),
            _ => Ok(Some(Opened {
                key: key.clone(),
                bytes: bytes.clone(),
                size: *size,
                reader: key.clone(),
                is_substitute: false,
            })),
        }
    }

    async fn read(&self, key: &Vec<u8>, range: Range<u64>) -> Result<Vec<u8>> {
        if self.faults.get(key) == Some(&Fault::BadLastByte) && range.end == self.files[key].size {
            return Err(Error::BadItem("bad block".to_owned()));
        }
        self.read.set(self.read.get() + range.end - range.start);
        Ok(self.files[key].bytes(range))
    }

    async fn data_from(&self, key: &Vec<u8>, offset: u64) -> Result<Option<Range<u64>>> {
        let mut runs = self.files[key].runs.iter().map(|(start, run)| offset.max(*start)..start + run.len() as u64);
        Ok(runs.find(|run| !run.is_empty()))
    }

    async fn changed(&self, _key: &Vec<u8>) -> Result<Option<Vec<Extent>>> {
        Ok(self.changed.clone())
    }
}

/// The contents by inode.
#[derive(Default)]
pub struct Output {
    pub files: RefCell<BTreeMap<u64, Vec<u8>>>,
    pub written: Cell<usize>,
}

impl Output {
    fn write(&self, item: &Item, offset: u64, bytes: &[u8]) {
        let mut files = self.files.borrow_mut();
        let size = item.value.content.size() as usize;
        let file = files.entry(number_of(&item.key).unwrap()).or_insert_with(|| vec![0; size]);
        file[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        self.written.set(self.written.get() + bytes.len());
    }
}

impl Destination for Output {
    async fn write_small(&self, items: &[(&Item, &[u8])]) -> Result<()> {
        items.iter().for_each(|(item, bytes)| self.write(item, 0, bytes));
        Ok(())
    }

    async fn write_large(&self, item: &Item, feed: &Feed<'_>) -> Result<()> {
        self.write(item, 0, &[]);
        let mut pieces = feed.pieces(feed.start, true);
        while let Some(piece) = pieces.try_next().await? {
            piece.runs.iter().for_each(|(offset, bytes)| self.write(item, *offset, bytes));
            if feed.is_checkpoint_due() {
                feed.save(piece.end).await?;
            }
        }
        Ok(())
    }
}

/// By default no checkpoint is ever due.
#[derive(Default)]
pub struct Notes {
    fails_at: Option<u32>,
    count: Cell<u32>,
    last: RefCell<serde_json::Value>,
}

impl Notes {
    /// A checkpoint is always due. So many are stored, and the one after them is not, as if the agent had died.
    pub fn failing_after(count: u32) -> Self {
        Self { fails_at: Some(count), ..Self::default() }
    }

    fn last<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_value(self.last.borrow().clone()).ok()
    }
}

impl Journal for Notes {
    fn is_due(&self) -> bool {
        self.fails_at.is_some()
    }

    fn record(&self, _progress: (u64, u64), checkpoint: serde_json::Value) -> LocalBoxFuture<'_, Result<()>> {
        if self.fails_at == Some(self.count.replace(self.count.get() + 1)) {
            return Box::pin(std::future::ready(Err(Error::refused("the agent has died"))));
        }
        self.last.replace(checkpoint);
        Box::pin(std::future::ready(Ok(())))
    }
}

/// A manifest without content.
pub fn draft(kind: SourceKind, second: u64) -> Manifest {
    let name = if kind == SourceKind::Bucket { "bucket/photos" } else { "/data" };
    let mut manifest = backup('a', ROOT, name, second, &[]).1.unwrap();
    manifest.version = kind.version();
    manifest.id.series.kind = kind;
    manifest.snapshot.take_if(|_| kind == SourceKind::Bucket);
    Manifest { settings: VolumeSettings::default(), ..manifest }
}

/// The secret of the key in the fixtures.
pub fn secret() -> KeyMaterial {
    KeyMaterial {
        secret: Some(SecretSource::Command("printf 'a secret of thirty-two bytes or more'".into())),
        export: None,
    }
}

pub struct Target {
    pub place: BackupTarget,
    pub repository: Repository,
}

pub fn with_target(test: impl AsyncFnOnce(Target)) {
    let scratch = tempfile::tempdir().unwrap();
    let run = async {
        let target = Target::at(scratch.path());
        target.repository.prepare().await.unwrap();
        test(target).await;
    };
    cairn_env_real::block_on_local(run).unwrap();
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = directory.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

impl Target {
    pub fn at(directory: &Path) -> Self {
        let place = BackupTarget { url: directory.display().to_string(), ..BackupTarget::default() };
        Self { repository: Repository::new(&place).unwrap(), place }
    }

    /// Its pages, roots, bundles and data.
    pub fn files(&self) -> Vec<PathBuf> {
        files_below(&Path::new(&self.place.url).join("objects"))
    }

    pub fn size(&self) -> usize {
        self.files().iter().map(|path| path.metadata().unwrap().len() as usize).sum()
    }

    pub async fn objects(&self, backup: &Manifest) -> Objects {
        secret().objects(&self.repository.storage, backup).await.unwrap()
    }

    /// Makes a backup of the directory.
    pub async fn save(&self, second: u64, base: Option<&Manifest>, input: &Input) -> Manifest {
        self.build(draft(SourceKind::Directory, second), base, input, &Notes::default()).await.unwrap()
    }

    pub async fn build(
        &self,
        draft: Manifest,
        base: Option<&Manifest>,
        input: &Input,
        notes: &Notes,
    ) -> Result<Manifest> {
        let state = notes.last::<State>().unwrap_or_else(|| State::new(draft.id.time_ns, base));
        let uploader = Uploader::new(self.objects(&draft).await, state.time_ns, state.sent);
        let mut builder = Builder::new(&uploader, notes, state);
        builder.catalogue.page_size = 1024;
        if builder.state.stage == Stage::New {
            let mut marks = left_out::scan();
            while left_out::take(&mut builder, &mut marks).await?.is_some() {}
            builder.apply(input.rows.clone()).await?;
            for (key, file) in &input.files {
                let base = builder.catalogue.get(key.clone()).await?.unwrap_or_default().content;
                let pending =
                    Pending { key: key.clone(), bytes: file.row.clone(), size: file.size, hint: Vec::new(), base };
                pending.queue(&mut builder, key);
            }
            builder.state.stage = Stage::Sending;
            builder.checkpoint().await?;
        }
        sending::finish(&mut builder, input).await?;
        let State { base_ns, root, size, sent, .. } = builder.state;
        let owner = (draft.id.series.kind == SourceKind::Bucket).then(|| "ann".to_owned());
        let archive = builder.state.record(owner);
        let manifest = Manifest {
            version: crate::format::SHARING_VERSION,
            base_ns,
            root: root.unwrap(),
            archive: Some(archive),
            size,
            data_size: size,
            sent_size: sent,
            ..draft
        };
        self.repository.publish(&manifest).await.map(|()| manifest)
    }

    /// Returns the inode of each path but those of directories, and what was lost.
    pub async fn restore_to(
        &self,
        backup: &Manifest,
        output: &Output,
        notes: &Notes,
        salvage: bool,
    ) -> Result<(BTreeMap<String, u64>, Option<Losses>)> {
        let objects = self.objects(backup).await;
        let catalogue = Catalogue::new(&objects, Some(backup.root));
        let reading = Reading::new(&objects, notes, notes.last().unwrap_or_default(), salvage, 0);
        let tree = Tree::read(&reading, &catalogue, &files::find(&catalogue, &[]).await?, &backup.name).await?;
        reading.copy(&mut Files::new(&tree), output).await?;
        let mut files = Files::new(&tree);
        let mut paths = BTreeMap::new();
        while let Some(items) = files.next(&reading).await? {
            for (item, (folder, name)) in items.iter().flat_map(|item| item.names.iter().map(move |it| (item, it))) {
                paths.insert(tree.path(*folder, name), number_of(&item.key).unwrap());
            }
        }
        Ok((paths, reading.losses()))
    }

    /// Returns the content of each path that was restored, and what was lost.
    pub async fn restore(&self, backup: &Manifest, salvage: bool) -> Result<(Restored, Option<Losses>)> {
        let output = Output::default();
        let (paths, losses) = self.restore_to(backup, &output, &Notes::default(), salvage).await?;
        let files = output.files.take();
        Ok((paths.into_iter().filter_map(|(path, inode)| Some((path, files.get(&inode)?.clone()))).collect(), losses))
    }
}

pub type Restored = BTreeMap<String, Vec<u8>>;
