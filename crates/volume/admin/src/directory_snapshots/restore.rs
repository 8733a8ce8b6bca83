//! Restores a file or a tree from a snapshot by cloning, which copies no data.

use super::staging::{self, Staging, UNFINISHED};
use super::{DirectorySnapshot, former_path, names_within, node_at};
use crate::directories::{has_errno, join_path, names_of, path_error, walk};
use crate::file_clones::tree::{self, Original};
use crate::file_clones::with_action;
use crate::files::kind_name;
use crate::jobs::activities::{Kind, Tracker};
use crate::snapshot_readers::{Reader, Snapshot};
use crate::{Error, Local, Result};
use cairn_macros::boxed;
use cairn_types::InodeId;
use cairn_types::text::escape;
use cairn_wire::mds::ask;
use cairn_wire::mds::directory_snapshots::{SNAPSHOTS_DIRECTORY, SnapshotId, SnapshotNode};
use cairn_wire::mds::{FLAGS_XATTR, InodeKind, MdsError, MdsRequest, RenameMode};
use futures::FutureExt;
use serde::Serialize;
use std::io::ErrorKind;
use utoipa::ToSchema;

/// What to restore, and where to.
#[derive(Clone, Copy, Debug)]
pub struct RestoreRequest<'a> {
    pub snapshot: &'a DirectorySnapshot,
    /// The path of a file or directory, relative to the directory of the snapshot. Empty for that directory itself.
    pub file: &'a [u8],
    /// The path that it gets, from the root of the cluster. By default the one that it had.
    pub to: Option<&'a str>,
    /// A file replaces another that has this path, atomically. A directory neither replaces nor is replaced.
    pub overwrite: bool,
}

/// What a restore has done, or would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct Restoration {
    /// The path of the result from the root of the cluster.
    pub path: String,
    /// `file`, `directory`, `symlink` or `special`.
    pub kind: &'static str,
    /// It takes the place of another file.
    pub replaces: bool,
    /// The inode number of the result; null in a dry run.
    pub inode: Option<u64>,
    /// Names that were restored, including that of the result; 0 in a dry run.
    pub restored: u64,
}

/// A request whose paths were found.
struct Resolved {
    snapshot: SnapshotId,
    node: SnapshotNode,
    source_path: String,
    parent: InodeId,
    name: Vec<u8>,
    path: String,
    overwrite: bool,
}

/// Fails where [`restore`] would because of a path, and changes nothing.
#[boxed]
pub async fn plan_restore(local: &Local, request: RestoreRequest<'_>) -> Result<Restoration> {
    Resolved::new(local, request).await?.plan(local).await
}

/// True while [`restore`] would wait for another one to the same path, or for the session of one that has died.
#[boxed]
pub async fn is_restoring(local: &Local, request: RestoreRequest<'_>) -> Result<bool> {
    let Resolved { parent, name, .. } = Resolved::new(local, request).await?;
    staging::has_claim(local, parent, &name).await
}

/// Restores a file or a tree. The result gets its name when it is complete. Nothing remains after a failure, or if
/// `stop` completes first. After a crash, the next restore or [`super::sweep`] cleans up.
///
/// A restore that takes more than a moment is a job, and can be cancelled as one.
pub async fn restore(
    local: &Local,
    request: RestoreRequest<'_>,
    stop: impl Future<Output = ()>,
) -> Result<Restoration> {
    let resolved = Resolved::new(local, request).await?;
    let job = Tracker::new(local, Kind::RestoreFiles, resolved.path.clone());
    let stop = job.stopped(stop).shared();
    let check_stop = || match stop.clone().now_or_never() {
        Some(()) => Err(Error::Refused("the restore was interrupted, and nothing was restored".to_owned())),
        None => Ok(()),
    };
    let reader = Reader::begin(local, &[Snapshot::OfDirectory(request.snapshot.id)]).await;
    let outcome = job.run(Box::pin(resolved.run(local, &job, &check_stop))).await;
    reader.end().await;
    outcome
}

impl Resolved {
    async fn new(local: &Local, request: RestoreRequest<'_>) -> Result<Self> {
        let RestoreRequest { snapshot, file, to, overwrite } = request;
        let within = names_within(file)?;
        let node = node_at(local, snapshot, &within).await?;
        let mut names: Vec<&[u8]> = names_of(to.unwrap_or(&snapshot.path))?.into_iter().map(str::as_bytes).collect();
        if to.is_none() {
            names.extend_from_slice(&within);
        }
        let Some((name, above)) = names.split_last() else {
            return Err(Error::Exists("\"/\" exists already; restore to another path".to_owned()));
        };
        let parent = match walk(local, above, false).await {
            Err(Error::NotFound(text)) => {
                return Err(Error::NotFound(format!("{text}; restore or create it first, or restore to another path")));
            }
            found => found?.inode,
        };
        let source_path = former_path(snapshot, &within);
        let name = name.to_vec();
        let path = join_path(&names);
        Ok(Self { snapshot: SnapshotId(snapshot.id), node, source_path, parent, name, path, overwrite })
    }

    async fn plan(&self, local: &Local) -> Result<Restoration> {
        let path = self.path.clone();
        let kind = self.node.attr.kind;
        let present = match local.client.ask(ask::Lookup { parent: self.parent, name: self.name.clone() }).await {
            Ok(present) => Some(present.kind),
            Err(error) if has_errno(&error, ErrorKind::NotFound) => None,
            Err(error) => return Err(path_error(error, &path)),
        };
        let advice = match present {
            Some(present) if [present, kind].contains(&InodeKind::Directory) => {
                "only a file can overwrite a file, so restore to another path, or restore single files"
            }
            Some(_) if !self.overwrite => "overwrite it, or restore to another path",
            None if self.name == SNAPSHOTS_DIRECTORY
                && !local.cluster.directory_snapshots(self.parent).await?.is_empty() =>
            {
                "it has the snapshots of its directory, so restore to another path"
            }
            _ => {
                self.check_directory(local).await?;
                let replaces = present.is_some();
                return Ok(Restoration { path, kind: kind_name(kind), replaces, inode: None, restored: 0 });
            }
        };
        Err(Error::Exists(format!("{path:?} exists already; {advice}")))
    }

    /// Refuses a target directory in which the result could not be created, or the staging directory not be removed.
    async fn check_directory(&self, local: &Local) -> Result<()> {
        let flags = match local.client.ask(ask::GetXattr { inode: self.parent, name: FLAGS_XATTR.to_vec() }).await {
            Ok(flags) => flags,
            Err(MdsError::Posix(_)) => Vec::new(),
            Err(error) => return Err(error.into()),
        };
        let pairs = local.client.ask(ask::AttributesGet { inode: self.parent }).await?;
        let key = pairs.into_iter().find(|(name, _)| name == "encryption").map(|(_, key)| key);
        let own_key = self.node.key.map(|key| key.to_string());
        match obstacle(&flags, key, self.node.attr.kind, own_key) {
            Some(why) => Err(Error::Refused(format!("cannot restore to {:?}: its directory is {why}", self.path))),
            None => Ok(()),
        }
    }

    async fn run(&self, local: &Local, job: &Tracker, check_stop: &dyn Fn() -> Result<()>) -> Result<Restoration> {
        check_stop()?;
        // A failure to clean up after other restores must not fail this one.
        let _ = staging::sweep(local).await;
        let staging = Staging::claim(local, self.parent, self.name.as_slice(), &self.path, check_stop).await?;
        let outcome = self.build(local, &staging, job, check_stop).await;
        let Err(left) = staging.end().await else { return outcome };
        let what = outcome.map_or_else(|error| error.to_string(), |done| format!("{:?} was restored", done.path));
        let text = format!("{what}; its temporary directory may be left, which the next restore removes: {left}");
        Err(Error::Partial(Box::new(Error::Refused(text))))
    }

    async fn build(
        &self,
        local: &Local,
        staging: &Staging,
        job: &Tracker,
        check_stop: &dyn Fn() -> Result<()>,
    ) -> Result<Restoration> {
        let plan = self.plan(local).await?;
        let directory = staging.create(self.parent, &self.path).await?;
        let original = Original::InSnapshot(self.snapshot, Box::new(self.node.clone()));
        let failed = |error| original.failure(error, &self.source_path);
        let inode = original.clone_to(local, directory, UNFINISHED).await.map_err(failed)?;
        let on_progress = |names: u64, bytes: u64| {
            job.set_progress(&format!("{names} files and directories restored"), bytes, None);
            check_stop()
        };
        let below = tree::clone_below(local, original, inode, &self.source_path, &on_progress).await?;
        check_stop()?;
        staging.check_claim().await?;
        let mode = if plan.replaces { RenameMode::Replace } else { RenameMode::NoReplace };
        let new_parent = self.parent;
        let new_name = self.name.clone();
        let rename = MdsRequest::Rename { parent: directory, name: UNFINISHED.to_vec(), new_parent, new_name, mode };
        let failed = |error| with_action(error, format!("name the restored {}", escape(&self.path)));
        local.cluster.call(rename).await.map_err(failed)?;
        Ok(Restoration { inode: Some(inode.0), restored: 1 + below, ..plan })
    }
}

/// Why an inode of this kind and key cannot be restored into a directory with these flags of chattr(1) and this key.
fn obstacle(flags: &[u8], key: Option<String>, kind: InodeKind, own_key: Option<String>) -> Option<&'static str> {
    if flags.iter().any(|byte| *byte != 0) {
        return Some("append-only or immutable; clear that with chattr(1), or restore to another path");
    }
    let is_foreign = matches!(kind, InodeKind::File | InodeKind::Directory) && key.is_some() && key != own_key;
    is_foreign.then_some("encrypted, and the source is not encrypted with its key; copy it from `.snapshots` instead")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_with_flags_or_with_another_key_takes_no_restore() {
        let key = |name: &str| Some(name.to_owned());
        assert!(obstacle(&[0x20, 0, 0, 0], None, InodeKind::File, None).unwrap().contains("append-only"));
        for own_key in [None, key("b")] {
            assert!(obstacle(&[], key("a"), InodeKind::File, own_key).unwrap().contains("encrypted"));
        }
        assert_eq!(obstacle(&[0; 4], key("a"), InodeKind::Directory, key("a")), None);
        assert_eq!(obstacle(&[], key("a"), InodeKind::Symlink, None), None);
        assert_eq!(obstacle(&[], None, InodeKind::File, key("a")), None);
    }
}
