//! Listing, reading and deleting objects.

use super::{BucketAccess, DirectError, Result, check_key};
use crate::call::{Call, set};
use crate::ops::{self, delete, read};
use bytes::Bytes;
use cairn_objects::catalog::Bucket;
use cairn_objects::model::Permission;
use cairn_objects::{After, Entry, Error, Kind, Listing};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use hyper::HeaderMap;
use s3s::dto::{ETag, GetObjectInput, HeadObjectInput, ObjectIdentifier};
use serde::Serialize;
use utoipa::ToSchema;

/// The key and the sequence number after which a listing continues.
pub type Position = (String, Option<u64>);

/// Names an object, or one of its versions.
#[derive(Clone, Debug)]
pub struct ObjectName {
    pub key: String,
    /// The id of a version. None means the latest.
    pub version: Option<String>,
}

/// Selects a page of a listing.
#[derive(Clone, Debug)]
pub struct ListQuery {
    /// Only keys that start with this.
    pub prefix: String,
    /// Lists all keys, and forms no folders at `/`.
    pub is_recursive: bool,
    /// Lists all versions and delete markers.
    pub with_versions: bool,
    /// Where the page starts.
    pub after: Option<Position>,
    /// The maximum number of entries to return.
    pub limit: usize,
}

/// An object, a version or a folder.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3Object)]
pub struct ListedObject {
    /// The whole key. That of a folder is the prefix of the keys in it.
    pub key: String,
    /// `folder`, `object` or `delete_marker`.
    pub kind: &'static str,
    /// The size of an object in bytes.
    pub size: Option<u64>,
    /// When it was written, in Unix seconds.
    pub modified: Option<u64>,
    /// The ETag of an object.
    pub etag: Option<String>,
    /// Its id, in a listing of versions and in the details of an object that has one.
    pub version: Option<String>,
    /// No newer version has this key.
    pub latest: bool,
}

/// The content of an object.
pub struct Download {
    /// The number of bytes that follow.
    pub size: u64,
    /// The headers with which a gateway would send it.
    pub headers: HeaderMap,
    pub body: BoxStream<'static, std::io::Result<Bytes>>,
}

pub(super) fn describe(Entry { key, object, is_latest }: Entry, with_versions: bool) -> ListedObject {
    let content = object.as_ref().filter(|it| !it.is_delete_marker);
    ListedObject {
        key,
        kind: object.as_ref().map_or("folder", |it| if it.is_delete_marker { "delete_marker" } else { "object" }),
        size: content.map(|it| it.size),
        modified: object.as_ref().map(|it| it.modified_ms / 1000),
        etag: content.map(|it| it.etag.clone()),
        version: object.as_ref().filter(|_| with_versions).map(ops::version_id),
        latest: is_latest || object.is_none(),
    }
}

impl BucketAccess {
    /// A page of entries in the order of their keys, newest version first, and the position of the next page.
    pub async fn list(&self, query: ListQuery) -> Result<(Vec<ListedObject>, Option<Position>)> {
        let ListQuery { prefix, is_recursive, with_versions, after, limit } = query;
        if !s3s::path::check_key(&prefix) {
            return Err(DirectError::Invalid("a prefix has at most 1024 bytes".to_owned()));
        }
        let mut call = self.served_call().await?;
        let delimiter = if is_recursive { "" } else { "/" };
        // The conditions of a policy read these.
        let pairs = [("prefix", prefix.as_str()), ("delimiter", delimiter)];
        let parameters = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
        call.uri = format!("/?{parameters}").parse().expect("the query is encoded");
        let (kind, action) =
            if with_versions { (Kind::Versions, "ListBucketVersions") } else { (Kind::Latest, "ListBucket") };
        let bucket = call.bucket(&self.bucket, action, Some(Permission::Read)).await?;
        let after = after.map(|(key, sequence)| After { key, sequence });
        let listing = Listing { kind, prefix, delimiter: delimiter.to_owned(), after, limit };
        let page = self.objects.list(&bucket, &listing).await?;
        let position =
            |last: &Entry| (last.key.clone(), last.object.as_ref().filter(|_| with_versions).map(|it| it.sequence));
        let next = page.entries.last().filter(|_| page.is_truncated).map(position);
        Ok((page.entries.into_iter().map(|entry| describe(entry, with_versions)).collect(), next))
    }

    /// Checks that an object can be read.
    pub async fn check_readable(&self, ObjectName { key, version }: ObjectName) -> Result {
        check_key(&key)?;
        let input = HeadObjectInput { bucket: self.bucket.clone(), key, version_id: version, ..Default::default() };
        read::head_object(&mut self.served_call().await?, input).await?;
        Ok(())
    }

    /// Reads an object, or the part that `Range` and `If-Range` in `headers` select.
    pub async fn download(&self, ObjectName { key, version }: ObjectName, headers: &HeaderMap) -> Result<Download> {
        check_key(&key)?;
        let mut call = self.served_call().await?;
        for name in ["range", "if-range"] {
            headers.get(name).into_iter().for_each(|value| set(&mut call.headers, name, value));
        }
        let input = GetObjectInput { bucket: self.bucket.clone(), key, version_id: version, ..Default::default() };
        let output = read::get_object(&mut call, input).await?;
        let (size, body) = output.content_length.zip(output.body).expect("an object has a body and a size");
        Ok(Download {
            size: size.cast_unsigned(),
            headers: call.reply,
            body: body.map_err(std::io::Error::other).boxed(),
        })
    }

    /// Deletes a version for good. Without one, a bucket that keeps versions gets a delete marker. With `etag`, an
    /// object that has another one stays. Returns false if there is no such object or version.
    pub async fn delete(&self, ObjectName { key, version }: ObjectName, etag: Option<String>) -> Result<bool> {
        check_key(&key)?;
        let call = self.served_call().await?;
        let bucket = call.addressed_bucket(&self.bucket).await?;
        let e_tag = etag.map(|it| ETag::Strong(it.trim_matches('"').to_owned()));
        let target = ObjectIdentifier { key, version_id: version, e_tag, size: None, last_modified_time: None };
        Ok(exists(&call, &bucket, &target).await? && remove(&call, &bucket, &target).await?)
    }
}

/// A delete marker counts only if `target` names its version.
async fn exists(call: &Call, bucket: &Bucket, target: &ObjectIdentifier) -> Result<bool> {
    let which = ops::which(target.version_id.as_deref())?;
    match call.objects.get(bucket, &target.key, which, false).await {
        Ok(found) => Ok(target.version_id.is_some() || !found.object.is_delete_marker),
        Err(Error::NoSuchKey | Error::NoSuchVersion) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Deletes an object if it meets the conditions of `target`. Returns false if it is gone already.
pub(super) async fn remove(call: &Call, bucket: &Bucket, target: &ObjectIdentifier) -> Result<bool> {
    match delete::delete(call, bucket, target).await.map_err(DirectError::from) {
        Ok(removed) => Ok(removed.is_some()),
        // S3 has one error for all conditions, and the marker of another deletion fails them too.
        Err(DirectError::Exists) => {
            if exists(call, bucket, target).await? {
                Err(DirectError::Changed)
            } else {
                Ok(false)
            }
        }
        Err(error) => Err(error),
    }
}
