//! Lists the backup of a directory or a bucket, and takes one file or object out of it. That reads a few pages of the
//! catalogue and only that content, and needs no cluster.

use crate::archive::catalogue::{Catalogue, Scan};
use crate::archive::files::{self, Located};
use crate::archive::versions::{self, Selection};
use crate::archive::{left_out, malformed, reading};
use crate::catalog::Filter;
use crate::contents::Holes;
use crate::format::rows::{INODES, numbered};
use crate::format::{Content, Entry, Manifest, Row, SourceKind};
use crate::keys::KeyMaterial;
use crate::objects::Objects;
use crate::offline::{choose, write_image};
use crate::repository::Repository;
use crate::storage::REQUESTS_MAX;
use crate::targets::{self, BackupTarget};
use cairn_admin::directory_snapshots::names_within;
use cairn_admin::images::{self, Format, OnProgress, Output};
use cairn_admin::{Error, Local, Result};
use cairn_macros::boxed;
use cairn_types::hex;
use cairn_wire::mds::InodeKind;
use futures::stream;
use serde::Serialize;
use utoipa::ToSchema;

/// Most entries in one page of a listing.
pub const PAGE_MAX: usize = 4096;

/// A name in the backup of a directory, or a version in that of a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct BackupEntry {
    /// Its name, or the key of its object.
    pub name: String,
    /// The path of a file within the backup in hexadecimal, which names it even if that is not UTF-8.
    pub path_hex: Option<String>,
    /// `file`, `directory`, `symlink` or `special`, or `left_out` for a file that could not be read;
    /// `object` or `delete_marker`.
    pub kind: &'static str,
    /// Its size in bytes.
    pub size: u64,
    /// When its content was last changed, in nanoseconds since 1970.
    pub modified_ns: u64,
    /// The permission bits of a file in octal.
    pub mode: Option<String>,
    /// The owner of a file.
    pub uid: Option<u32>,
    /// Its group.
    pub gid: Option<u32>,
    /// The text of a symbolic link.
    pub target: Option<String>,
    /// The id of a version. Those of one key are listed from the newest.
    pub version_id: Option<String>,
    /// The ETag of an object.
    pub etag: Option<String>,
}

/// One file or object of a backup.
#[derive(Clone, Copy, Debug)]
pub enum Member<'a> {
    /// The file with this path within the backup.
    File(&'a [u8]),
    /// The object with this key: the version with this id, or else the current one.
    Object(&'a str, Option<&'a str>),
}

/// The backup of a directory or a bucket, ready to be read.
pub struct OpenArchive {
    manifest: Manifest,
    objects: Objects,
}

/// A file or an object of an [`OpenArchive`], ready to be read.
pub struct OpenMember<'a> {
    objects: &'a Objects,
    content: Content,
}

fn describe_file(above: &[&[u8]], name: &[u8], Located { node, value, .. }: Located) -> BackupEntry {
    BackupEntry {
        name: String::from_utf8_lossy(name).into_owned(),
        path_hex: Some(hex::encode(&[above, &[name][..]].concat().join(&b'/'))),
        kind: cairn_admin::files::kind_name(node.kind),
        size: value.content.size(),
        modified_ns: node.mtime_ns,
        mode: Some(format!("{:04o}", node.mode)),
        uid: Some(node.uid),
        gid: Some(node.gid),
        target: (node.kind == InodeKind::Symlink).then(|| String::from_utf8_lossy(&node.target).into_owned()),
        ..BackupEntry::default()
    }
}

fn describe_version(row: &Row) -> crate::Result<BackupEntry> {
    let (position, value) = row;
    let (name, version) = versions::decode(position, value)?;
    let version_id = Some(version.id());
    let object = version.object;
    Ok(BackupEntry {
        name,
        kind: if object.is_delete_marker { "delete_marker" } else { "object" },
        size: object.size,
        modified_ns: object.modified_ms.saturating_mul(1_000_000),
        version_id,
        etag: (!object.is_delete_marker).then_some(object.etag),
        ..BackupEntry::default()
    })
}

/// At most `limit` rows, and the position after which more follow.
async fn page(catalogue: &Catalogue<'_>, mut scan: Scan, limit: usize) -> crate::Result<(Vec<Row>, Option<String>)> {
    let mut rows = Vec::new();
    while rows.len() <= limit
        && let Some(more) = scan.rows(catalogue).await?
    {
        rows.extend(more);
    }
    let next = (rows.len() > limit).then(|| hex::encode(&rows[limit - 1].0));
    rows.truncate(limit);
    Ok((rows, next))
}

async fn choose_archive(repository: &Repository, word: &str, filter: &Filter) -> Result<Manifest> {
    let (manifest, _) = choose(repository, word, filter).await?;
    if manifest.id.series.kind.is_volume() {
        return Err(Error::Invalid(format!("{} holds a volume, and no files or objects", manifest.id)));
    }
    Ok(manifest)
}

impl OpenArchive {
    /// Opens the backup that `word` means on a target of this cluster: an id, or for the newest the path of a directory
    /// or `bucket/NAME`. Without a secret in `key`, its key must be loaded on this host.
    #[boxed]
    pub async fn open(local: &Local, target: &str, word: &str, filter: &Filter, key: &KeyMaterial) -> Result<Self> {
        let repository = targets::open(&crate::store(local), target).await?;
        let manifest = choose_archive(&repository, word, filter).await?;
        let storage = &repository.storage;
        let loaded = match manifest.key.as_ref().filter(|_| key.secret.is_none()) {
            Some(id) => match cairn_admin::keys::find(local, id).await {
                // To read a backup imports no key.
                Err(error) if error.is_not_found() => None,
                found => Some(found?.open(&local.client).await.map_err(|error| Error::Refused(error.to_string()))?),
            },
            None => None,
        };
        let objects = match loaded {
            Some(key) => Objects::new(storage, &manifest.id.series, Some(key), 0),
            None => key.objects(storage, &manifest).await?,
        };
        Ok(Self { manifest, objects })
    }

    /// As [`OpenArchive::open`], without a cluster. `target` has its secret key.
    #[boxed]
    pub async fn open_offline(target: &BackupTarget, word: &str, filter: &Filter, key: &KeyMaterial) -> Result<Self> {
        let repository = Repository::new(target)?;
        let manifest = choose_archive(&repository, word, filter).await?;
        Ok(Self { objects: key.objects(&repository.storage, &manifest).await?, manifest })
    }

    pub fn id(&self) -> String {
        self.manifest.id.to_string()
    }

    /// True for the backup of a bucket.
    pub fn is_bucket(&self) -> bool {
        self.manifest.id.series.kind == SourceKind::Bucket
    }

    fn catalogue(&self) -> Catalogue<'_> {
        Catalogue::new(&self.objects, Some(self.manifest.root))
    }

    /// A page of the directory with the path `within`, or of the versions whose keys begin with it. The path of another
    /// file lists that file. `after` is empty at first, and then the position that came with the page before.
    #[boxed]
    pub async fn list(&self, within: &[u8], after: &str, limit: usize) -> Result<(Vec<BackupEntry>, Option<String>)> {
        let after =
            hex::decode(after).ok_or_else(|| Error::Invalid("the position is not that of a page".to_owned()))?;
        let catalogue = self.catalogue();
        let limit = limit.clamp(1, PAGE_MAX);
        if self.is_bucket() {
            let scan = Scan::prefix(crate::format::rows::object_prefix(within)).after(&after);
            let (rows, next) = page(&catalogue, scan, limit).await?;
            return Ok((rows.iter().map(describe_version).collect::<crate::Result<_>>()?, next));
        }
        let names = names_within(within)?;
        let found = files::find(&catalogue, &names).await?;
        if let Some((name, above)) = names.split_last().filter(|_| found.node.kind != InodeKind::Directory) {
            return Ok((vec![describe_file(above, name, found)], None));
        }
        let (rows, next) = page(&catalogue, Scan::prefix(Entry::key(found.inode, b"")).after(&after), limit).await?;
        let entries = rows.iter().map(|(key, value)| Entry::decode(key, &value.bytes).ok_or_else(|| malformed(key)));
        let entries = entries.collect::<crate::Result<Vec<_>>>()?;
        let keys = Vec::from_iter(entries.iter().map(|entry| numbered(INODES, entry.inode)));
        let mut described = Vec::new();
        for (entry, row) in entries.iter().zip(catalogue.get_many(&keys).await?) {
            if row.is_none() && left_out::reason(&catalogue, &numbered(INODES, entry.inode)).await?.is_some() {
                let name = String::from_utf8_lossy(entry.name).into_owned();
                let path_hex = Some(hex::encode(&[&names[..], &[entry.name]].concat().join(&b'/')));
                described.push(BackupEntry { name, path_hex, kind: "left_out", ..BackupEntry::default() });
                continue;
            }
            described.push(describe_file(&names, entry.name, files::locate(entry.inode, row)?));
        }
        Ok((described, next))
    }

    /// Finds a regular file or an object.
    #[boxed]
    pub async fn member(&self, member: Member<'_>) -> Result<OpenMember<'_>> {
        let content = match (member, self.is_bucket()) {
            (Member::File(path), false) => {
                let found = files::find(&self.catalogue(), &names_within(path)?).await?;
                if found.node.kind != InodeKind::File {
                    let path = String::from_utf8_lossy(path);
                    let advice = "`cairn backup restore` takes the others";
                    return Err(Error::Invalid(format!("{path:?} is not a regular file; {advice}")));
                }
                found.value.content
            }
            (Member::Object(key, version), true) => {
                let object = Some(key.to_owned());
                let version = version.map(str::to_owned);
                self.content_of(&Selection { object, version, prefix: String::new() }).await?
            }
            (_, true) => return Err(Error::Invalid(format!("{} holds a bucket; give --key", self.id()))),
            (_, false) => return Err(Error::Invalid(format!("{} holds a directory; give --path", self.id()))),
        };
        Ok(OpenMember { objects: &self.objects, content })
    }

    async fn content_of(&self, selection: &Selection) -> crate::Result<Content> {
        let catalogue = self.catalogue();
        let mut scan = selection.scan();
        while let Some(rows) = scan.rows(&catalogue).await? {
            for (position, value) in rows {
                match versions::decode(&position, &value)? {
                    (_, version) if !selection.admits(&version) => {}
                    (key, _) if selection.is_outdated(&catalogue, &position).await? => {
                        let why = "was left out of this backup; give --version-id for an older one";
                        return Err(crate::Error::refused(format!("the current version of {key:?} {why}")));
                    }
                    (_, version) if version.object.is_delete_marker => return Err(selection.missing()),
                    (key, version) if version.has_customer_key() => {
                        let why = "is encrypted with a customer's key; restore it to a bucket, and read it there";
                        return Err(crate::Error::refused(format!("{key:?} {why}")));
                    }
                    _ => return Ok(value.content),
                }
            }
        }
        Err(selection.missing())
    }
}

impl OpenMember<'_> {
    /// Its size in bytes.
    pub fn size(&self) -> u64 {
        self.content.size()
    }

    /// Writes its content. With `salvage`, what is damaged of 1 MiB or more becomes zeros.
    #[boxed]
    pub async fn extract(&self, output: Output, salvage: bool, on_progress: OnProgress<'_>) -> images::Result<Holes> {
        let objects = self.objects;
        let size = self.size();
        let mut runs = Vec::new();
        match self.content {
            Content::Indexed { root, .. } => {
                let root = objects.root(root).await.map_err(Error::from)?;
                let pieces = reading::pieces(objects, &root, size, 0, REQUESTS_MAX);
                return Ok(write_image(pieces, size, output, Format::Raw, salvage, on_progress).await?.1);
            }
            Content::Bundled { bundle, offset, size } => {
                let stored = objects.bundle(bundle).await.map_err(Error::from)?;
                let bytes = stored.content(offset, size).ok_or_else(|| Error::from(objects.misfit(bundle)))?;
                runs.push(images::Result::Ok((0, bytes.to_vec())));
            }
            Content::Empty | Content::Page(_) => {}
        }
        output.write_runs(size, Format::Raw, stream::iter(runs)).await.map(|_| Holes::default())
    }
}
