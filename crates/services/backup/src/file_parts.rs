//! Divides the files of the cluster into the parts whose protection is listed: each directory that has snapshots or is
//! named by a policy, and what lies beside the paths that lead to them.

use crate::coverage::CoverageKind;
use crate::policies::BackupPolicy;
use cairn_admin::{Error, Local, Result, directories, directory_snapshots, files};
use cairn_types::InodeId;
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
}

/// The directories that have snapshots or that a policy names, each with its inode.
async fn selected(local: &Local, policies: &[BackupPolicy]) -> Result<BTreeMap<String, u64>> {
    let roots = directory_snapshots::roots(local).await?;
    let mut inodes = BTreeMap::from_iter(roots.into_iter().map(|root| (root.path, root.inode.0)));
    inodes.extend(policies.iter().any(|policy| policy.all).then(|| (ROOT.to_owned(), InodeId::ROOT.0)));
    let of_snapshots = cairn_policy::list(&crate::store(local)).await?;
    let named = policies.iter().flat_map(|policy| &policy.directories);
    for path in BTreeSet::from_iter(named.chain(of_snapshots.iter().flat_map(|info| &info.policy.directories))) {
        match directories::get(local, path).await {
            Ok(directory) => drop(inodes.insert(path.clone(), directory.inode)),
            Err(error @ Error::Service(_)) => return Err(error),
            // The policy reports a path that names no directory.
            Err(_) => {}
        }
    }
    Ok(inodes)
}

/// All parts. The directories of `policies` are in the normal form.
pub(crate) async fn read(local: &Local, policies: &[BackupPolicy]) -> Result<Vec<Part>> {
    let inodes = selected(local, policies).await?;
    let part = |(path, &inode): (&String, &u64)| Part { kind: CoverageKind::Directory, path: path.clone(), inode };
    let mut all = Vec::from_iter(inodes.iter().map(part));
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
                    all.push(Part { kind: CoverageKind::Directory, path, inode: entry.inode });
                }
            }
        }
        if has_files || next.is_some() {
            let inode = directories::get(local, parent).await?.inode;
            all.push(Part { kind: CoverageKind::Files, path: (*parent).to_owned(), inode });
        }
    }
    Ok(all)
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
