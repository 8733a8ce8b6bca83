//! The objects that have met the preconditions of a change. A change that destroys data applies to their ids, so that
//! it spares another object that has taken the name since the check.

use super::problem::Problem;
use crate::App;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use cairn_admin::Error;
use cairn_admin::directory_snapshots::DirectorySnapshot;
use cairn_admin::snapshots::Snapshot;
use cairn_wire::mds::layers::SnapshotInfo;
use serde_json::Value;

/// The objects that have both a name and an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Volume,
    TrashedVolume,
    Snapshot,
    DirectorySnapshot,
    Key,
    Bucket,
    S3User,
}

/// It is empty for a request without preconditions.
#[derive(Clone, Default)]
pub struct Checked(Vec<(Kind, Value)>);

impl Kind {
    /// What a `GET` of this path and query returns. The ids of another member mean nothing here.
    fn at(target: &str) -> Option<Self> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        if url::form_urlencoded::parse(query.as_bytes()).any(|(name, _)| name == "cluster" || name == "multi_cluster") {
            return None;
        }
        match path.split('/').skip(1).collect::<Vec<_>>()[..] {
            ["volumes"] | ["volumes", _] => Some(Self::Volume),
            ["trash"] => Some(Self::TrashedVolume),
            ["snapshots"] | ["volumes", _, "snapshots"] | ["volumes", _, "snapshots", _] => Some(Self::Snapshot),
            ["directory-snapshots"] | ["directory-snapshots", _] => Some(Self::DirectorySnapshot),
            ["keys"] | ["keys", _] => Some(Self::Key),
            ["s3", "buckets"] | ["s3", "buckets", _] => Some(Self::Bucket),
            ["s3", "users"] | ["s3", "users", _] => Some(Self::S3User),
            _ => None,
        }
    }
}

impl Checked {
    /// Adds objects from the answer to a `GET` of `target`.
    pub fn add(&mut self, target: &str, objects: &[&Value]) {
        if let Some(kind) = Kind::at(target) {
            self.0.extend(objects.iter().map(|object| (kind, (*object).clone())));
        }
    }

    fn named<'a>(&'a self, kind: Kind, name: &'a str) -> impl Iterator<Item = &'a Value> {
        self.0.iter().filter(move |(other, object)| *other == kind && object["name"] == name).map(|(_, object)| object)
    }

    /// The id of the checked object with this name. None if there are several, as there can be in the trash.
    pub fn id(&self, kind: Kind, name: &str) -> Option<String> {
        let mut ids = self.named(kind, name).map(|object| &object["id"]);
        let first = ids.next()?;
        ids.all(|id| id == first).then(|| first.as_str().map_or_else(|| first.to_string(), str::to_owned))
    }

    /// The same, or else the name, for an operation that takes either.
    pub fn id_or_name(&self, kind: Kind, name: String) -> String {
        self.id(kind, &name).unwrap_or(name)
    }

    /// Refuses a snapshot that has taken the name of a checked one.
    pub fn confirm_snapshot(&self, found: &SnapshotInfo) -> cairn_admin::Result<()> {
        let Snapshot { id, volume, volume_id, name, .. } = Snapshot::from(found);
        let is_other = |it: &Value| (it["volume_id"] == volume_id || it["volume"] == volume) && it["id"] != id;
        if self.named(Kind::Snapshot, &name).any(is_other) {
            return Err(Error::NotFound(format!("the snapshot {volume}@{name} is no longer the one that was read")));
        }
        Ok(())
    }

    /// The same for a snapshot of a directory.
    pub fn confirm_directory_snapshot(&self, found: &DirectorySnapshot) -> cairn_admin::Result<()> {
        let DirectorySnapshot { id, path, inode, name, .. } = found;
        let is_other = |it: &Value| (it["inode"] == *inode || it["path"] == *path) && it["id"] != *id;
        if self.named(Kind::DirectorySnapshot, name).any(is_other) {
            return Err(Error::NotFound(format!(
                "the snapshot {name:?} of {path:?} is no longer the one that was read"
            )));
        }
        Ok(())
    }
}

impl FromRequestParts<App> for Checked {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &App) -> Result<Self, Problem> {
        Ok(parts.extensions.remove::<Self>().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::{ClusterId, GlobalId, LayerId, VolumeId};
    use cairn_wire::mds::layers::SnapshotLabel;
    use serde_json::json;

    #[test]
    fn a_name_stands_for_the_id_that_was_checked() {
        let mut checked = Checked::default();
        checked.add("/volumes?tag=old", &[&json!({"id": 7, "name": "a"})]);
        checked.add("/volumes/b?cluster=other", &[&json!({"id": 8, "name": "b"})]);
        checked.add("/volumes/7/snapshots/c", &[&json!({"id": 9, "name": "c"})]);
        checked.add("/s3/buckets/a", &[&json!({"id": "0f", "name": "a"})]);
        checked.add("/trash", &[&json!({"id": 1, "name": "d"}), &json!({"id": 2, "name": "d"})]);
        assert_eq!(["a", "b", "c"].map(|name| checked.id_or_name(Kind::Volume, name.to_owned())), ["7", "b", "c"]);
        assert_eq!(checked.id(Kind::Bucket, "a").as_deref(), Some("0f"));
        assert_eq!(checked.id(Kind::TrashedVolume, "d"), None);
    }

    #[test]
    fn a_snapshot_that_has_taken_the_name_of_the_checked_one_is_refused() {
        let mut checked = Checked::default();
        checked.add("/volumes/a/snapshots/s", &[&json!({"id": 9, "name": "s", "volume": "a", "volume_id": 7})]);
        let is_allowed = |layer: u64, volume: u64, volume_name: &str| {
            let id = GlobalId { cluster: ClusterId::default(), id: layer };
            let found = SnapshotInfo {
                layer: LayerId(layer),
                label: SnapshotLabel { name: "s".to_owned(), id, created_ns: 1 },
                volume: VolumeId(volume),
                volume_name: volume_name.to_owned(),
                size: 4096,
                parent: None,
                frozen: true,
            };
            checked.confirm_snapshot(&found).is_ok()
        };
        assert!(is_allowed(9, 7, "a") && is_allowed(10, 8, "b"));
        assert!(!is_allowed(10, 7, "renamed") && !is_allowed(10, 8, "a"));
    }

    #[test]
    fn a_snapshot_of_a_directory_that_has_taken_the_name_of_the_checked_one_is_refused() {
        let mut checked = Checked::default();
        checked.add("/directory-snapshots?path=/a", &[&json!({"id": 9, "name": "s", "path": "/a", "inode": 7})]);
        let is_allowed = |id: u64, inode: u64, path: &str| {
            let path = path.to_owned();
            let name = "s".to_owned();
            let kept_files = None;
            let kept_bytes = None;
            let found =
                DirectorySnapshot { id, path, inode, name, created_ns: 1, inexact: false, kept_files, kept_bytes };
            checked.confirm_directory_snapshot(&found).is_ok()
        };
        assert!(is_allowed(9, 7, "/a") && is_allowed(10, 8, "/b"));
        assert!(!is_allowed(10, 7, "/renamed") && !is_allowed(10, 8, "/a"));
    }
}
