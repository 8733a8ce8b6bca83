//! Making an old version of an object the latest again, by a copy or by removing the delete markers above it.

use super::{BucketAccess, DirectError, ListQuery, ListedObject, ObjectName, Result, StoredObject};
use crate::call::{Call, header, set};
use crate::encryption::{ALGORITHM, KEY_ID};
use crate::ops::{self, copy};
use cairn_objects::catalog::Bucket;
use cairn_objects::model::{Condition, Versioning};
use futures::StreamExt;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::dto::{CopyObjectInput, CopySource};

/// Most versions of one key that are searched for its content.
const VERSIONS_MAX: usize = 1000;
/// Keys that are restored at a time, so that they share commits.
const UNDELETIONS_MAX: usize = 64;

impl BucketAccess {
    /// Copies a version over its key, with its headers, tags and encryption. The latest version is left as it is.
    pub async fn restore(&self, key: String, version: String) -> Result<StoredObject> {
        let old = self.details(ObjectName { key: key.clone(), version: Some(version.clone()) }).await?;
        if old.object.latest {
            return Ok(StoredObject { key, etag: old.object.etag.unwrap_or_default(), version: Some(version) });
        }
        let mut call = self.served_call().await?;
        if call.addressed_bucket(&self.bucket).await?.versioning != Versioning::Enabled {
            let why = "the copy would replace the latest version for good; enable the bucket's versioning first";
            return Err(DirectError::Refused(why.to_owned()));
        }
        if let Some(encryption) = old.encryption {
            set(&mut call.headers, ALGORITHM, encryption.algorithm);
            encryption.key.into_iter().for_each(|name| set(&mut call.headers, KEY_ID, name));
        }
        let path = format!("{}/{}", self.bucket, utf8_percent_encode(&key, NON_ALPHANUMERIC));
        set(&mut call.headers, "x-amz-copy-source", format!("{path}?versionId={version}"));
        let source = CopySource::Bucket {
            bucket: self.bucket.as_str().into(),
            key: key.as_str().into(),
            version_id: Some(version.into()),
        };
        let input = CopyObjectInput::builder().bucket(self.bucket.clone()).key(key.clone()).copy_source(source);
        let output = copy::copy_object(&mut call, input.build().expect("the required fields are set")).await?;
        let etag = output.copy_object_result.and_then(|result| result.e_tag).map(|etag| etag.into_value());
        let version = header(&call.reply, "x-amz-version-id").map(str::to_owned);
        Ok(StoredObject { key, etag: etag.unwrap_or_default(), version })
    }

    /// Removes the delete markers that hide an object, or those of all objects in the folder `key`. Returns the number
    /// of objects that are back.
    pub async fn undelete(&self, key: String, is_folder: bool) -> Result<u64> {
        let versions = if is_folder { self.folder(key, true).await?.entries } else { self.versions_of(key).await? };
        let keys = versions.chunk_by(|a, b| a.key == b.key);
        let deleted: Vec<&[ListedObject]> = keys.map(hiding_markers).filter(|markers| !markers.is_empty()).collect();
        if deleted.is_empty() {
            return Err(DirectError::NotFound("no deleted object there has a version to restore".to_owned()));
        }
        let call = self.served_call().await?;
        let bucket = call.addressed_bucket(&self.bucket).await?;
        let removals: Vec<_> = deleted.iter().map(|markers| remove_markers(&call, &bucket, markers)).collect();
        let mut outcomes = futures::stream::iter(removals).buffered(UNDELETIONS_MAX);
        let mut restored = 0;
        while let Some(outcome) = outcomes.next().await {
            match outcome {
                Ok(()) => restored += 1,
                Err(error) if deleted.len() == 1 => return Err(error),
                Err(error) => {
                    let counts = format!("at least {restored} of {} objects are back", deleted.len());
                    return Err(DirectError::Unavailable(format!("{counts}; try again for the others: {error}")));
                }
            }
        }
        Ok(restored)
    }

    async fn versions_of(&self, key: String) -> Result<Vec<ListedObject>> {
        let prefix = key.clone();
        let query = ListQuery { prefix, is_recursive: true, with_versions: true, after: None, limit: VERSIONS_MAX };
        let (mut versions, _) = self.list(query).await?;
        versions.retain(|version| version.key == key);
        Ok(versions)
    }
}

/// The delete markers above the newest content of a key. `versions` has the newest first.
fn hiding_markers(versions: &[ListedObject]) -> &[ListedObject] {
    &versions[..versions.iter().position(|version| version.kind != "delete_marker").unwrap_or(0)]
}

async fn remove_markers(call: &Call, bucket: &Bucket, markers: &[ListedObject]) -> Result {
    for ListedObject { key, version, .. } in markers {
        call.require(bucket, "DeleteObjectVersion", Some(key), call.has(bucket, None))?;
        let which = ops::which(Some(version.as_deref().unwrap_or("null")))?;
        // While versioning is suspended, an upload takes the place and the id of a marker.
        let found = call.objects.get(bucket, key, which, false).await?.object;
        if !found.is_delete_marker {
            return Err(DirectError::Changed);
        }
        let condition = Condition { unchanged: Some((found.sequence, found.revision)), ..Condition::default() };
        match call.objects.delete(bucket, key, which, call.creator(bucket), condition, false).await {
            Err(cairn_objects::Error::PreconditionFailed) => return Err(DirectError::Changed),
            outcome => outcome?,
        };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_markers_above_the_newest_content_hide_an_object() {
        let count = |kinds: &[&'static str]| {
            let key = || "k".to_owned();
            let version = |kind| ListedObject {
                key: key(),
                kind,
                size: None,
                modified: None,
                etag: None,
                version: None,
                latest: false,
            };
            hiding_markers(&Vec::from_iter(kinds.iter().copied().map(version))).len()
        };
        assert_eq!(count(&["delete_marker", "delete_marker", "object", "delete_marker", "object"]), 2);
        assert_eq!(count(&["object", "delete_marker", "object"]), 0);
        assert_eq!(count(&["delete_marker"]), 0);
    }
}
