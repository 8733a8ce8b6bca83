//! Divides the files of the cluster into the parts that are backed up separately.
//!
//! A backup needs a snapshot, and snapshots do not nest. So a policy for everything saves `/` in one piece only while
//! no directory has snapshots or is named by a policy. Otherwise it saves each of those, and each directory beside the
//! paths that lead to them.

use crate::coverage::CoverageKind;
use crate::policies::{self, BackupPolicy};
use crate::requests::is_below;
use cairn_admin::{Error, Local, Result, backup_jobs, directories, directory_snapshots, files};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

pub(crate) const ROOT: &str = "/";
/// The entries of one directory are read in so many pages of this size. The rest counts as its files.
const PAGES_MAX: usize = 10;
const PAGE_SIZE: u32 = 1000;
/// Restores build their results in such directories.
const TEMPORARY_PREFIX: &str = ".cairn-restore";

/// A directory with all that is below it, or the files that are directly in a directory.
pub(crate) struct Part {
    pub kind: CoverageKind,
    pub path: String,
    pub inode: u64,
    /// Another part includes it.
    pub is_nested: bool,
}

/// The directories that get backups of their own.
struct Division {
    inodes: BTreeMap<String, u64>,
    /// Directories above those, whose snapshots are only the bases of earlier backups.
    divided: Vec<String>,
}

impl Division {
    async fn read(local: &Local, policies: &[BackupPolicy]) -> Result<Self> {
        let of_snapshots = cairn_policy::list(&crate::store(local)).await?;
        let named = policies.iter().flat_map(|policy| &policy.directories);
        let mut inodes = BTreeMap::new();
        for path in BTreeSet::from_iter(named.chain(of_snapshots.iter().flat_map(|info| &info.policy.directories))) {
            match directories::get(local, path).await {
                Ok(directory) => drop(inodes.insert(path.clone(), directory.inode)),
                Err(error @ Error::Service(_)) => return Err(error),
                // The policy reports a path that names no directory.
                Err(_) => {}
            }
        }
        let has_everything = policies.iter().any(|policy| policy.all);
        let mut divided = Vec::new();
        for root in directory_snapshots::roots(local).await? {
            let is_above_named = inodes.keys().any(|path| is_below(path, &root.path));
            if has_everything && is_above_named && !inodes.contains_key(&root.path) {
                let snapshots = local.cluster.directory_snapshots(root.inode).await?;
                if snapshots.iter().all(|snapshot| backup_jobs::target_of_snapshot(&snapshot.name).is_some()) {
                    divided.push(root.path);
                    continue;
                }
            }
            inodes.insert(root.path, root.inode.0);
        }
        if has_everything && inodes.is_empty() {
            inodes.insert(ROOT.to_owned(), cairn_types::InodeId::ROOT.0);
        }
        Ok(Self { inodes, divided })
    }
}

/// All parts. The directories of `policies` are in the normal form.
pub(crate) async fn read(local: &Local, policies: &[BackupPolicy]) -> Result<Vec<Part>> {
    let Division { inodes, .. } = Division::read(local, policies).await?;
    let mut all = Vec::new();
    for (path, &inode) in &inodes {
        let mut above = Path::new(path).ancestors().skip(1).filter_map(Path::to_str);
        let is_nested = above.any(|parent| inodes.contains_key(parent));
        all.push(Part { kind: CoverageKind::Directory, path: path.clone(), inode, is_nested });
    }
    let parents = open_parents(&Vec::from_iter(inodes.keys().map(String::as_str)));
    for parent in &parents {
        let mut next = Some(0);
        let mut has_files = false;
        for _ in 0..PAGES_MAX {
            let Some(cookie) = next else { break };
            let (entries, following) = files::list(local, parent, cookie, PAGE_SIZE).await?;
            next = following;
            for entry in entries {
                let path = format!("{}/{}", parent.trim_end_matches('/'), entry.name);
                let is_listed = inodes.contains_key(&path) || parents.contains(path.as_str());
                if entry.kind != "directory" {
                    has_files = true;
                } else if !is_listed && !entry.name.starts_with(TEMPORARY_PREFIX) {
                    all.push(Part { kind: CoverageKind::Directory, path, inode: entry.inode, is_nested: false });
                }
            }
        }
        if has_files || next.is_some() {
            let inode = directories::get(local, parent).await?.inode;
            all.push(Part { kind: CoverageKind::Files, path: (*parent).to_owned(), inode, is_nested: false });
        }
    }
    Ok(all)
}

/// Deletes the snapshots with which earlier backups of everything keep the parts below them from having their own.
pub(crate) async fn release_divided(local: &Local) -> Result<()> {
    for path in Division::read(local, &policies::normalized(local).await?).await?.divided {
        for id in directory_snapshots::bases_within(local, &path).await? {
            match directory_snapshots::delete(local, id).await {
                Err(error) if error.is_not_found() => {}
                deleted => deleted?,
            }
        }
    }
    Ok(())
}

pub(crate) fn why_unsaved(parent: &str) -> String {
    format!(
        "the files directly in {parent} cannot be saved, because a directory below it has its own snapshots or \
         backups; move them into a directory"
    )
}

/// The root and the directories above the selected ones, unless a selected one includes them.
fn open_parents<'a>(selected: &[&'a str]) -> BTreeSet<&'a str> {
    let ancestors = selected.iter().flat_map(|path| Path::new(*path).ancestors()).filter_map(Path::to_str);
    let mut parents = BTreeSet::from_iter(ancestors.chain([ROOT]));
    let selected = BTreeSet::from_iter(selected.iter().map(Path::new));
    parents.retain(|parent| !Path::new(parent).ancestors().any(|path| selected.contains(path)));
    parents
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directories_above_a_selected_one_are_searched() {
        assert_eq!(open_parents(&[]), ["/"].into());
        assert_eq!(open_parents(&["/a/b/c", "/ab"]), ["/", "/a", "/a/b"].into());
        assert_eq!(open_parents(&["/a", "/a/b/c"]), ["/"].into());
        assert!(open_parents(&["/", "/a/b"]).is_empty());
    }
}
