//! All objects below a prefix. They are listed first, so that a deletion takes exactly what its caller was shown.

use super::objects::remove;
use super::{BucketAccess, DirectError, ListQuery, ListedObject, Result};
use crate::attributes::timestamp;
use crate::call::Call;
use cairn_objects::catalog::Bucket;
use futures::StreamExt;
use ring::digest::{Context, SHA256};
use s3s::dto::{ETag, ObjectIdentifier};
use serde::Serialize;
use utoipa::ToSchema;

/// Most entries of a folder. All are held in memory.
const ENTRIES_MAX: usize = 100_000;
const PAGE_SIZE: usize = 1000;
/// Keys that are deleted at a time, so that they share commits.
const DELETIONS_MAX: usize = 64;

/// The content of a folder at the time of its listing.
#[derive(Clone, Debug)]
pub struct Folder {
    /// It ends with `/`, or is empty for the whole bucket.
    pub prefix: String,
    /// In the order of their keys, the newest version first.
    pub entries: Vec<ListedObject>,
}

/// The sums of a folder.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3Folder)]
pub struct FolderSummary {
    /// The number of its objects, or of its versions and delete markers.
    pub objects: u64,
    /// Their bytes.
    pub bytes: u64,
    /// It changes when one of them is added, replaced or deleted.
    pub fingerprint: String,
}

/// What the deletion of a folder has done.
#[derive(Debug)]
pub struct FolderDeletion {
    /// The number of entries that are gone now.
    pub deleted: u64,
    /// The keys that stay, each with the reason.
    pub kept: Vec<(String, DirectError)>,
}

impl Folder {
    pub fn summary(&self) -> FolderSummary {
        let mut digest = Context::new(&SHA256);
        for ListedObject { key, etag, version, modified, .. } in &self.entries {
            let etag = etag.as_deref().unwrap_or_default();
            let version = version.as_deref().unwrap_or_default();
            digest.update(format!("{} {key} {etag} {version} {}\n", key.len(), modified.unwrap_or(0)).as_bytes());
        }
        FolderSummary {
            objects: self.entries.len() as u64,
            bytes: self.entries.iter().filter_map(|it| it.size).sum(),
            fingerprint: crate::digests::hex(&digest.finish().as_ref()[..16]),
        }
    }

    /// The path of an entry below the folder. It is empty or ends with `/` for an empty object that stands for a
    /// folder. None if the key would leave that directory, or cannot be the name of a file.
    pub fn path_of<'a>(&self, entry: &'a ListedObject) -> Option<&'a str> {
        let path = entry.key.strip_prefix(self.prefix.as_str())?;
        let is_directory = path.is_empty() || path.ends_with('/');
        let is_plain = path.split_terminator('/').all(is_file_name);
        (is_plain && (!is_directory || entry.size == Some(0))).then_some(path)
    }
}

pub(super) fn is_file_name(name: &str) -> bool {
    !["", ".", ".."].contains(&name) && !name.contains('\0')
}

impl BucketAccess {
    /// Lists a folder with all that lies below it.
    pub async fn folder(&self, prefix: String, with_versions: bool) -> Result<Folder> {
        if !prefix.is_empty() && !prefix.ends_with('/') {
            return Err(DirectError::Invalid("the prefix of a folder ends with `/`".to_owned()));
        }
        let mut entries = Vec::new();
        let mut after = None;
        loop {
            let query =
                ListQuery { prefix: prefix.clone(), is_recursive: true, with_versions, after, limit: PAGE_SIZE };
            let (page, next) = self.list(query).await?;
            entries.extend(page);
            if entries.len() > ENTRIES_MAX {
                let remedy = "take the folders in it one by one, or use a lifecycle rule or an S3 client";
                return Err(DirectError::Refused(format!("the folder has more than {ENTRIES_MAX} objects; {remedy}")));
            }
            after = next;
            if after.is_none() {
                return Ok(Folder { prefix, entries });
            }
        }
    }

    /// Deletes the entries of a folder. What has been written since its listing stays.
    pub async fn delete_folder(&self, folder: &Folder) -> Result<FolderDeletion> {
        if folder.prefix.is_empty() {
            return Err(DirectError::Invalid("name a folder; to delete all objects, delete the bucket".to_owned()));
        }
        let call = self.served_call().await?;
        let bucket = call.addressed_bucket(&self.bucket).await?;
        let has_versions = folder.entries.iter().any(|entry| entry.version.is_some());
        if has_versions && self.may_have_locks(&bucket).await? {
            self.refuse_if_locked(&bucket, &folder.prefix).await?;
        }
        let keys: Vec<&[ListedObject]> = folder.entries.chunk_by(|a, b| a.key == b.key).collect();
        let mut done = FolderDeletion { deleted: 0, kept: Vec::new() };
        for batch in keys.chunks(PAGE_SIZE) {
            let deletions: Vec<_> = batch.iter().map(|versions| delete_key(&call, &bucket, versions)).collect();
            let outcomes: Vec<_> = futures::stream::iter(deletions).buffered(DELETIONS_MAX).collect().await;
            for (deleted, kept) in outcomes {
                done.deleted += deleted;
                done.kept.extend(kept);
            }
            // Each further key would wait for the store too.
            if let Some((_, error)) = done.kept.iter().find(|(_, it)| matches!(it, DirectError::Unavailable(_))) {
                let deleted = done.deleted;
                let all = folder.entries.len();
                return Err(DirectError::Unavailable(format!("{deleted} of {all} objects were deleted: {error}")));
            }
        }
        Ok(done)
    }
}

/// Deletes the oldest version first and stops at one that stays, so that no old version becomes the latest.
async fn delete_key(call: &Call, bucket: &Bucket, versions: &[ListedObject]) -> (u64, Option<(String, DirectError)>) {
    let mut deleted = 0;
    for entry in versions.iter().rev() {
        let target = ObjectIdentifier {
            key: entry.key.clone(),
            version_id: entry.version.clone(),
            e_tag: entry.etag.clone().map(ETag::Strong),
            size: None,
            last_modified_time: entry.modified.map(|seconds| timestamp(seconds * 1000)),
        };
        if let Err(error) = remove(call, bucket, &target).await {
            return (deleted, Some((target.key, error)));
        }
        deleted += 1;
    }
    (deleted, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &str, size: u64) -> ListedObject {
        let key = key.to_owned();
        let etag = Some(size.to_string());
        ListedObject { key, kind: "object", size: Some(size), modified: Some(1), etag, version: None, latest: true }
    }

    #[test]
    fn no_key_leads_out_of_the_directory_of_its_folder() {
        let folder = Folder { prefix: "d/".to_owned(), entries: Vec::new() };
        for (key, size) in [("d/a", 1), ("d/a b/..c", 0), ("d/", 0), ("d/e/", 0)] {
            assert_eq!(folder.path_of(&entry(key, size)), Some(&key[2..]));
        }
        for key in ["d/../a", "d//etc/passwd", "d/a/./b", "d/..", "d/a\0", "d/e/", "d/", "other/a"] {
            assert_eq!(folder.path_of(&entry(key, 1)), None, "{key}");
        }
        assert_eq!(folder.path_of(&entry("d//", 0)), None);
    }

    #[test]
    fn the_fingerprint_changes_with_each_object() {
        let of = |entries: Vec<ListedObject>| Folder { prefix: String::new(), entries }.summary();
        let one = of(vec![entry("a", 3)]);
        assert_eq!((one.objects, one.bytes, &one.fingerprint), (1, 3, &of(vec![entry("a", 3)]).fingerprint));
        for other in [vec![], vec![entry("b", 3)], vec![entry("a", 4)], vec![entry("a", 3), entry("b", 0)]] {
            assert_ne!(of(other).fingerprint, one.fingerprint);
        }
    }
}
