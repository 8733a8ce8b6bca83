//! The backups and snapshots of a directory also protect the directories below it, if those existed at their instant.

use super::{Coverage, CoverageKind, Standing};
use crate::requests::is_below;
use cairn_admin::directory_snapshots::DirectorySnapshot;
use cairn_admin::{Local, Result};
use cairn_export::Error::Mds;
use cairn_types::InodeId;
use cairn_wire::mds::MdsError;
use cairn_wire::mds::directory_snapshots::{self as wire, SnapshotId};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// A listed directory.
#[derive(Clone)]
pub(super) struct Above {
    pub inode: u64,
    /// Those that get it on a schedule.
    pub targets: BTreeSet<String>,
}

pub(super) struct Outer<'a> {
    local: &'a Local,
    by_path: BTreeMap<String, Above>,
    /// By the inode of their directory, the oldest first.
    snapshots: BTreeMap<u64, Vec<wire::DirectorySnapshot>>,
}

impl<'a> Outer<'a> {
    pub fn new(local: &'a Local, all: &[Coverage]) -> Self {
        let directories = all.iter().filter(|item| item.kind == CoverageKind::Directory);
        let above = |item: &Coverage| (item.name.clone(), Above { inode: item.id, targets: item.targets.clone() });
        Self { local, by_path: directories.map(above).collect(), snapshots: BTreeMap::new() }
    }

    pub fn above(&self, item: &Coverage) -> Vec<Above> {
        let paths = Path::new(&item.name).ancestors().filter_map(Path::to_str);
        let paths = paths.filter(|path| item.kind == CoverageKind::Directory && is_below(&item.name, path));
        paths.filter_map(|path| self.by_path.get(path).cloned()).collect()
    }

    /// What the standing of `above` means for a directory below it.
    pub async fn narrow(&mut self, standing: Standing, above: &Above, item: &Coverage) -> Result<Standing> {
        let Some(time) = standing.whole_at else { return Ok(standing) };
        let snapshots = match self.snapshots.entry(above.inode) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(self.local.cluster.directory_snapshots(InodeId(above.inode)).await?),
        };
        // Once a later backup has replaced its snapshot, the next one is the best witness.
        let witness = snapshots.iter().find(|snapshot| snapshot.created_ns >= time.as_nanos());
        match witness {
            Some(snapshot) if !has_directory(self.local, snapshot.id, item.id).await? => {
                Ok(Standing { error: standing.error, ..Standing::default() })
            }
            _ => Ok(standing),
        }
    }
}

async fn has_directory(local: &Local, snapshot: SnapshotId, inode: u64) -> Result<bool> {
    match local.cluster.snapshot_node(snapshot, InodeId(inode)).await {
        Ok(_) => Ok(true),
        Err(Mds(MdsError::Posix(libc::ENOENT) | MdsError::NotFound(_))) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The time of the newest of these snapshots that has a directory.
pub(super) async fn newest_with(
    local: &Local,
    snapshots: impl Iterator<Item = &DirectorySnapshot>,
    inode: u64,
) -> Result<Option<u64>> {
    let mut snapshots = Vec::from_iter(snapshots);
    snapshots.sort_by_key(|snapshot| snapshot.created_ns);
    for snapshot in snapshots.into_iter().rev() {
        if snapshot.inode == inode || has_directory(local, SnapshotId(snapshot.id), inode).await? {
            return Ok(Some(snapshot.created_ns));
        }
    }
    Ok(None)
}
