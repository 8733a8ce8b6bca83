//! Snapshots of directories. Paths are as in [`crate::directories`]. Design: `docs/design/directory-snapshots.md`.

mod redundancy;
mod restore;
pub(crate) mod search;
mod staging;

pub(crate) use redundancy::set_redundancy;
pub use restore::{Restoration, RestoreRequest, is_restoring, plan_restore, restore};
pub(crate) use staging::quota_refusal;
pub use staging::{is_record, sweep};

use crate::backup_jobs::{self, BackupJob, Kind};
use crate::directories::{check_path, has_errno, join_path, names_of, walk};
use crate::files::FileEntry;
use crate::{Error, Local, Result, keys, quotas};
use cairn_export::Error::Mds;
use cairn_macros::boxed;
use cairn_types::{InodeId, hex};
use cairn_wire::mds::ask;
use cairn_wire::mds::directory_snapshots::{
    self as wire, DirectorySnapshotRequest as Request, SNAPSHOTS_DIRECTORY, SnapshotId, SnapshotNode,
};
use cairn_wire::mds::{DirEntry, InodeKind, MdsError, MdsRequest};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use utoipa::ToSchema;

/// The most roots or snapshots that are queried concurrently.
const REQUESTS_IN_FLIGHT_MAX: usize = 8;
const ENTRIES_READ_MAX: u32 = 1000;
/// A pack may be on a server that a recovery was not given, and is then never indexed.
const INDEX_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(60);

/// A snapshot of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DirectorySnapshot {
    /// Its id, which is never used again. A later snapshot of a directory has a higher one.
    pub id: u64,
    /// The path of its directory from the root of the cluster.
    pub path: String,
    /// The inode number of its directory.
    pub inode: u64,
    /// Its name, unique within its directory.
    pub name: String,
    /// Its instant in nanoseconds since 1970.
    pub created_ns: u64,
    /// It came back with a recovery of the metadata, so its files may have later content.
    pub inexact: bool,
    /// Files and directories that were changed or removed between it and the next snapshot; null unless counted.
    pub kept_files: Option<u64>,
    /// At most so many bytes are kept for those, before redundancy; null unless counted.
    pub kept_bytes: Option<u64>,
}

impl DirectorySnapshot {
    fn new(path: &str, snapshot: wire::DirectorySnapshot) -> Self {
        Self {
            id: snapshot.id.0,
            path: path.to_owned(),
            inode: snapshot.directory.0,
            name: snapshot.name,
            created_ns: snapshot.created_ns,
            inexact: snapshot.is_inexact,
            kept_files: None,
            kept_bytes: None,
        }
    }
}

/// A directory that has snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Root {
    /// Its path from the root of the cluster.
    pub path: String,
    pub inode: InodeId,
    /// How many snapshots it has.
    pub snapshots: u32,
}

/// An entry of a directory in a snapshot.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct SnapshotFile {
    /// Its name and its attributes at the instant of the snapshot.
    #[serde(flatten)]
    pub entry: FileEntry,
    /// Its path within the snapshot in hexadecimal, by which it can be browsed and restored even if that is not UTF-8.
    pub file_hex: String,
}

/// Takes a snapshot. The first one of a directory waits until its files are counted.
#[boxed]
pub async fn create(local: &Local, path: &str, name: &str) -> Result<DirectorySnapshot> {
    let (inode, path) = directory(local, path).await?;
    await_index(local).await?;
    match local.cluster.snapshot_directory(inode, path.as_bytes(), name).await {
        Err(Mds(MdsError::Exists(_))) => Err(Error::Exists(format!("{path:?} has a snapshot {name:?} already"))),
        taken => Ok(DirectorySnapshot::new(&path, taken?)),
    }
}

/// Call this before each snapshot: after a recovery, small files lack their content until their packs are indexed.
///
/// A lost pack must not block snapshots forever, so an indexing error is ignored once the operator releases the
/// recovery hold.
#[boxed]
pub async fn await_index(local: &Local) -> Result<()> {
    let indexing = Box::pin(cairn_export::packs::index_packs(&local.cluster));
    let why = match local.cluster.within(INDEX_WAIT_MAX, indexing).await {
        None => "their packs are still being read".to_owned(),
        Some(Err(error)) if local.clock().await?.status().is_recovery_hold => error.to_string(),
        Some(_) => return Ok(()),
    };
    Err(Error::Refused(format!("the recovery has not found all small files yet: {why}; see `cairn job list`")))
}

/// Warns if the directory of a snapshot has a real `.snapshots`, which mounts show in the place of its snapshots.
#[boxed]
pub async fn warning_if_hidden(local: &Local, snapshot: &DirectorySnapshot) -> Option<String> {
    let lookup = ask::Lookup { parent: InodeId(snapshot.inode), name: SNAPSHOTS_DIRECTORY.to_vec() };
    let path = former_path(snapshot, &[SNAPSHOTS_DIRECTORY]);
    match local.client.ask(lookup).await {
        Ok(_) => Some(format!("{path:?} exists, so mounts show it and not the snapshots; rename or remove it")),
        Err(error) if has_errno(&error, ErrorKind::NotFound) => None,
        Err(error) => Some(format!("could not check whether a real {path:?} hides the snapshots: {error}")),
    }
}

/// The directories that have snapshots, by path.
#[boxed]
pub async fn roots(local: &Local) -> Result<Vec<Root>> {
    let infos = local.cluster.snapshot_roots().await?;
    let mut paths = quotas::Paths::default();
    let mut roots = Vec::new();
    for info in infos {
        let path = paths.current(local, info.directory, info.path.as_deref()).await?;
        roots.extend(path.map(|path| Root { path, inode: info.directory, snapshots: info.snapshots }));
    }
    roots.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(roots)
}

/// The snapshots of one directory or of all, by path and then the oldest first, without their space usage.
#[boxed]
pub async fn list(local: &Local, path: Option<&str>) -> Result<Vec<DirectorySnapshot>> {
    let directories: Vec<(InodeId, String)> = match path {
        Some(path) => vec![directory(local, path).await?],
        None => roots(local).await?.into_iter().map(|root| (root.inode, root.path)).collect(),
    };
    let lists = stream::iter(directories).map(|(inode, path)| snapshots_of(local, inode, path));
    lists.buffered(REQUESTS_IN_FLIGHT_MAX).try_concat().await
}

/// Fills in `kept_files` and `kept_bytes`, and omits snapshots that were deleted meanwhile. The cost grows with the
/// number of changed files.
#[boxed]
pub async fn with_kept(local: &Local, snapshots: Vec<DirectorySnapshot>) -> Result<Vec<DirectorySnapshot>> {
    let counts = stream::iter(snapshots).map(|snapshot| count_kept(local, snapshot));
    let counted: Vec<Option<DirectorySnapshot>> = counts.buffered(REQUESTS_IN_FLIGHT_MAX).try_collect().await?;
    Ok(counted.into_iter().flatten().collect())
}

/// Finds a snapshot by name, without its space usage.
#[boxed]
pub async fn find(local: &Local, path: &str, name: &str) -> Result<DirectorySnapshot> {
    let found = list(local, Some(path)).await?.into_iter().find(|snapshot| snapshot.name == name);
    found.ok_or_else(|| missing(path, name))
}

/// Finds a snapshot by id, without its space usage.
pub async fn find_by_id(local: &Local, id: u64) -> Result<DirectorySnapshot> {
    let found = local.cluster.ask(ask::directory_snapshots::Get { snapshot: SnapshotId(id) }).await?;
    Ok(DirectorySnapshot::new(&quotas::path_of(local, found.directory).await?, found))
}

/// Finds a snapshot by name, and counts its space usage.
#[boxed]
pub async fn show(local: &Local, path: &str, name: &str) -> Result<DirectorySnapshot> {
    count_kept(local, find(local, path, name).await?).await?.ok_or_else(|| missing(path, name))
}

/// Deletes the snapshot with this id, and so never another that has taken its name. Its space returns in the
/// background.
#[boxed]
pub async fn delete(local: &Local, id: u64) -> Result<()> {
    local.cluster.call(MdsRequest::DirectorySnapshot(Request::Delete { snapshot: SnapshotId(id) })).await?;
    Ok(())
}

/// The first entries of a directory by name, among those that a reader wants.
pub struct FilePage {
    search: String,
    after: Option<String>,
    limit: usize,
    /// By `file_hex`, which sorts as the bytes of the names do. It has one more than the limit if the list goes on.
    files: BTreeMap<String, SnapshotFile>,
}

impl FilePage {
    /// A page of the names that contain `search` in any case. `after` is the `file_hex` that ended the previous one.
    pub fn new(search: &str, after: Option<String>, limit: usize) -> Self {
        Self { search: search.trim().to_lowercase(), after, limit, files: BTreeMap::new() }
    }

    fn offer(&mut self, file: SnapshotFile) {
        let is_new = self.after.as_ref().is_none_or(|after| file.file_hex > *after);
        if is_new && file.entry.name.to_lowercase().contains(&self.search) {
            self.files.insert(file.file_hex.clone(), file);
        }
        if self.files.len() > self.limit + 1 {
            self.files.pop_last();
        }
    }

    fn finish(self) -> (Vec<SnapshotFile>, Option<String>) {
        let goes_on = self.files.len() > self.limit;
        let files: Vec<SnapshotFile> = self.files.into_values().take(self.limit).collect();
        let next = files.last().filter(|_| goes_on).map(|last| last.file_hex.clone());
        (files, next)
    }
}

/// Fills a page from the directory `file` of a snapshot, and says where the next one begins.
///
/// The metadata servers do not keep names in order, so each page reads the whole directory.
#[boxed]
pub async fn browse(
    local: &Local,
    snapshot: &DirectorySnapshot,
    file: &[u8],
    mut page: FilePage,
) -> Result<(Vec<SnapshotFile>, Option<String>)> {
    let names = names_within(file)?;
    let directory = node_at(local, snapshot, &names).await?;
    check_is_directory(snapshot, &directory, &names)?;
    let describe = |(entry, node): (DirEntry, SnapshotNode)| {
        let path: Vec<&[u8]> = names.iter().copied().chain([entry.name.as_slice()]).collect();
        let file_hex = hex::encode(&path.join(&b'/'));
        FileEntry::new(DirEntry { attr: Some(node.attr), ..entry }).map(|entry| SnapshotFile { entry, file_hex })
    };
    let mut position = Some(0);
    while let Some(cookie) = position {
        let request = ask::directory_snapshots::ReadDir {
            snapshot: SnapshotId(snapshot.id),
            inode: directory.attr.inode,
            cookie,
            limit: ENTRIES_READ_MAX,
        };
        let (entries, next) = local.cluster.ask(request).await?;
        for found in entries.into_iter().filter_map(describe) {
            page.offer(found);
        }
        position = next;
    }
    Ok(page.finish())
}

/// Refuses the deletion of a directory that has snapshots, or that has such a directory below it. Those of finished
/// backups do not count.
#[boxed]
pub async fn check_none_within(local: &Local, path: &str) -> Result<()> {
    bases_within(local, path).await.map(drop)
}

/// As [`check_none_within`]. Returns the ids of the base snapshots of backups, which are deleted with their directory.
#[boxed]
pub async fn bases_within(local: &Local, path: &str) -> Result<Vec<u64>> {
    let path = join_path(&names_of(path)?);
    let mut all = Vec::new();
    for root in roots(local).await?.into_iter().filter(|root| Path::new(&root.path).starts_with(&path)) {
        all.extend(snapshots_of(local, root.inode, root.path).await?);
    }
    if all.is_empty() {
        return Ok(Vec::new());
    }
    let jobs = backup_jobs::queued(&keys::store(local)).await?.into_iter().map(|stored| stored.value);
    require_only_backup_bases(&all, &Vec::from_iter(jobs))
}

fn require_only_backup_bases(all: &[DirectorySnapshot], unfinished: &[BackupJob]) -> Result<Vec<u64>> {
    for DirectorySnapshot { path, inode, name, .. } in all {
        if backup_jobs::target_of_snapshot(name).is_none() {
            let advice = "delete them first: `cairn directory snapshot list` shows them";
            return Err(Error::Refused(format!("{path:?} has snapshots, so nothing was deleted; {advice}")));
        }
        let series = format!("dir-{inode}");
        if let Some(job) = unfinished.iter().find(|job| job.kind == Kind::Backup && job.series == series) {
            let advice = format!("wait for job {}, or cancel it", job.id);
            return Err(Error::Refused(format!("{path:?} is being backed up, so nothing was deleted; {advice}")));
        }
    }
    Ok(all.iter().map(|snapshot| snapshot.id).collect())
}

async fn directory(local: &Local, path: &str) -> Result<(InodeId, String)> {
    let names = names_of(path)?;
    Ok((walk(local, &names, false).await?.inode, join_path(&names)))
}

fn missing(path: &str, name: &str) -> Error {
    Error::NotFound(format!("{path:?} has no snapshot {name:?}"))
}

async fn snapshots_of(local: &Local, inode: InodeId, path: String) -> Result<Vec<DirectorySnapshot>> {
    let all = local.cluster.directory_snapshots(inode).await?;
    Ok(all.into_iter().map(|snapshot| DirectorySnapshot::new(&path, snapshot)).collect())
}

async fn count_kept(local: &Local, snapshot: DirectorySnapshot) -> Result<Option<DirectorySnapshot>> {
    match local.cluster.kept_by_snapshot(SnapshotId(snapshot.id)).await {
        Ok((files, bytes)) => {
            Ok(Some(DirectorySnapshot { kept_files: Some(files), kept_bytes: Some(bytes), ..snapshot }))
        }
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Splits a path within a snapshot into its components. The empty path is the snapshot's own directory.
pub fn names_within(file: &[u8]) -> Result<Vec<&[u8]>> {
    if file.split(|byte| *byte == b'/').any(|name| name == b"..") {
        return Err(Error::Invalid(format!(
            "{:?} contains `..`; give the path without it",
            String::from_utf8_lossy(file)
        )));
    }
    check_path(file)?;
    Ok(file.split(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".").collect())
}

/// The path that a file had when the snapshot was taken, for messages.
fn former_path(snapshot: &DirectorySnapshot, names: &[&[u8]]) -> String {
    match names {
        [] => snapshot.path.clone(),
        _ => format!("{}{}", snapshot.path.trim_end_matches('/'), join_path(names)),
    }
}

fn check_is_directory(snapshot: &DirectorySnapshot, node: &SnapshotNode, names: &[&[u8]]) -> Result<()> {
    if node.attr.kind == InodeKind::Directory {
        return Ok(());
    }
    let path = former_path(snapshot, names);
    Err(Error::Invalid(format!("{path:?} is not a directory in the snapshot {:?}", snapshot.name)))
}

async fn node_at(local: &Local, snapshot: &DirectorySnapshot, names: &[&[u8]]) -> Result<SnapshotNode> {
    let id = SnapshotId(snapshot.id);
    let mut node = local.cluster.snapshot_node(id, InodeId(snapshot.inode)).await?;
    for (depth, name) in names.iter().enumerate() {
        check_is_directory(snapshot, &node, &names[..depth])?;
        node = match local.cluster.snapshot_lookup(id, node.attr.inode, name).await {
            Err(Mds(error)) if has_errno(&error, ErrorKind::NotFound) => {
                let path = former_path(snapshot, &names[..=depth]);
                return Err(Error::NotFound(format!("{path:?} does not exist in the snapshot {:?}", snapshot.name)));
            }
            found => found?,
        };
    }
    Ok(node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::Timestamp;

    #[test]
    fn only_the_snapshots_of_finished_backups_go_with_their_directory() {
        let snapshot = |id: u64, name: &str| {
            let id = SnapshotId(id);
            let directory = InodeId(7);
            let name = name.to_owned();
            let taken = wire::DirectorySnapshot { id, directory, name, created_ns: 0, is_inexact: false };
            DirectorySnapshot::new("/data", taken)
        };
        let job = |kind: Kind, series: &str| BackupJob {
            id: 9,
            kind,
            subject: String::new(),
            target: "far".to_owned(),
            series: series.to_owned(),
            volume: "/data".to_owned(),
            state: backup_jobs::State::Queued,
            created_ns: Timestamp::EPOCH,
            late_ns: None,
            bandwidth_limit: 0,
            task: serde_json::Value::Null,
        };
        let all = [snapshot(1, "backup-far-20260101T000000.123Z"), snapshot(2, "backup-before-upgrade")];
        assert_eq!(
            require_only_backup_bases(&all[..1], &[job(Kind::Verify, "dir-7"), job(Kind::Backup, "7")]).unwrap(),
            [1]
        );
        assert!(require_only_backup_bases(&all, &[]).unwrap_err().to_string().contains("has snapshots"));
        assert!(
            require_only_backup_bases(&all[..1], &[job(Kind::Backup, "dir-7")])
                .unwrap_err()
                .to_string()
                .contains("job 9")
        );
    }

    #[test]
    fn a_path_within_a_snapshot_may_have_any_bytes_but_cannot_leave_it() {
        assert_eq!(names_within(b"/a//./\xff b/").unwrap(), [&b"a"[..], &b"\xff b"[..]]);
        assert!(names_within(b"").unwrap().is_empty() && names_within(b".").unwrap().is_empty());
        assert!(!names_within(b"../a").unwrap_err().to_string().contains("root of the cluster"));
        for bad in [&b"../a"[..], &b"a/.."[..], &b"a\0"[..], &[b'n'; 256][..]] {
            assert!(matches!(names_within(bad), Err(Error::Invalid(_))), "{bad:?}");
        }
    }

    #[test]
    fn files_come_in_pages_by_name_and_can_be_searched() {
        let page = |search: &str, after: Option<String>| {
            let mut page = FilePage::new(search, after, 2);
            for name in ["d.txt", "b.TXT", "e.pdf", "a.txt", "c.pdf"] {
                let entry = FileEntry {
                    name: name.to_owned(),
                    kind: "file",
                    inode: 2,
                    size: 0,
                    allocated: 0,
                    mode: "0644".to_owned(),
                    uid: 0,
                    gid: 0,
                    modified_ns: 0,
                };
                page.offer(SnapshotFile { entry, file_hex: hex::encode(name.as_bytes()) });
            }
            let (files, next) = page.finish();
            (Vec::from_iter(files.into_iter().map(|file| file.entry.name)).join(" "), next)
        };
        let (first, next) = page("", None);
        assert_eq!((first.as_str(), page("", next).0.as_str()), ("a.txt b.TXT", "c.pdf d.txt"));
        assert_eq!(page("txt ", page("txt ", None).1), ("d.txt".to_owned(), None));
        assert_eq!(page("pdf", None), ("c.pdf e.pdf".to_owned(), None));
    }
}
