//! Listings of objects, versions and uploads.

use super::{etag, format_id, parse_id, version_id, which};
use crate::attributes::{modified, timestamp};
use crate::call::Call;
use crate::error::Result;
use crate::history::{Entry, History};
use crate::request::subresources;
use crate::{acl, digests};
use cairn_objects::catalog::Bucket;
use cairn_objects::model::{Object, Permission, Which};
use cairn_objects::{After, Error, Kind, Listing};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::dto::*;

const PAGE_MAX: i32 = 1000;
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'*');

/// The size of a page.
pub fn limit(wanted: Option<i32>) -> Result<usize> {
    let limit = wanted.unwrap_or(PAGE_MAX).min(PAGE_MAX);
    usize::try_from(limit).map_err(|_| fail!(InvalidArgument, "the size of a page cannot be negative"))
}

/// The parameters that all listings have.
struct Query {
    prefix: String,
    delimiter: String,
    limit: usize,
    is_encoded: bool,
}

#[derive(Default)]
struct Listed {
    /// With encoded keys, and whether each is the latest version.
    objects: Vec<(Option<String>, Object, bool)>,
    prefixes: Option<Vec<CommonPrefix>>,
    /// The key and entry that the next page starts after; none on the last page.
    next: Option<(String, Option<Object>)>,
}

impl Query {
    fn new(
        prefix: Option<String>,
        delimiter: Option<String>,
        max: Option<i32>,
        encoding: &Option<EncodingType>,
    ) -> Result<Self> {
        if encoding.as_ref().is_some_and(|it| it.as_str() != EncodingType::URL) {
            return Err(fail!(InvalidArgument, "the only encoding type is url"));
        }
        let prefix = prefix.unwrap_or_default();
        let delimiter = delimiter.unwrap_or_default();
        Ok(Self { prefix, delimiter, limit: limit(max)?, is_encoded: encoding.is_some() })
    }

    fn encode(&self, text: &str) -> Option<String> {
        Some(if self.is_encoded { utf8_percent_encode(text, ENCODED).to_string() } else { text.to_owned() })
    }

    fn delimiter(&self) -> Option<String> {
        self.encode(&self.delimiter).filter(|it| !it.is_empty())
    }

    async fn run(&self, call: &Call, bucket: &Bucket, kind: Kind, after: Option<After>) -> Result<Listed> {
        let prefix = self.prefix.clone();
        let delimiter = self.delimiter.clone();
        let page = call.objects.list(bucket, &Listing { kind, prefix, delimiter, after, limit: self.limit }).await?;
        let next =
            page.entries.last().filter(|_| page.is_truncated).map(|last| (last.key.clone(), last.object.clone()));
        let mut listed = Listed { next, ..Listed::default() };
        for entry in page.entries {
            let key = self.encode(&entry.key);
            match entry.object {
                Some(object) => listed.objects.push((key, object, entry.is_latest)),
                None => listed.prefixes.get_or_insert_default().push(CommonPrefix { prefix: key }),
            }
        }
        Ok(listed)
    }
}

fn after(key: Option<&str>, sequence: Option<u64>) -> Option<After> {
    key.filter(|key| !key.is_empty()).map(|key| After { key: key.to_owned(), sequence })
}

async fn contents(
    call: &Call,
    bucket: &Bucket,
    objects: Vec<(Option<String>, Object, bool)>,
    with_owner: bool,
) -> Result<Option<Vec<s3s::dto::Object>>> {
    let mut all = Vec::with_capacity(objects.len());
    for (key, object, _) in objects {
        all.push(s3s::dto::Object {
            key,
            e_tag: etag(&object.etag),
            last_modified: modified(object.modified_ms),
            size: Some(object.size.cast_signed()),
            storage_class: Some(object.attributes.storage_class().to_owned().into()),
            checksum_algorithm: digests::algorithm_of(&object).map(|algorithm| vec![algorithm]),
            checksum_type: digests::type_of(&object),
            owner: if with_owner { Some(acl::owner(call, bucket, &object.attributes.owner).await?) } else { None },
            ..Default::default()
        });
    }
    Ok(Some(all))
}

pub async fn list_objects(call: &mut Call, input: ListObjectsInput) -> Result<ListObjectsOutput> {
    subresources::refuse_in_read(&call.uri)?;
    let bucket = call.bucket(&input.bucket, "ListBucket", Some(Permission::Read)).await?;
    let query = Query::new(input.prefix, input.delimiter, input.max_keys, &input.encoding_type)?;
    let listed = query.run(call, &bucket, Kind::Latest, after(input.marker.as_deref(), None)).await?;
    Ok(ListObjectsOutput {
        name: Some(input.bucket),
        // Clients do not decode this one.
        prefix: Some(query.prefix.clone()),
        marker: query.encode(&input.marker.unwrap_or_default()),
        max_keys: Some(input.max_keys.unwrap_or(PAGE_MAX)),
        is_truncated: Some(listed.next.is_some()),
        contents: contents(call, &bucket, listed.objects, true).await?,
        common_prefixes: listed.prefixes,
        delimiter: query.delimiter(),
        next_marker: listed.next.and_then(|(key, _)| query.encode(&key)),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

pub async fn list_objects_v2(call: &mut Call, input: ListObjectsV2Input) -> Result<ListObjectsV2Output> {
    subresources::refuse_in_read(&call.uri)?;
    let bucket = call.bucket(&input.bucket, "ListBucket", Some(Permission::Read)).await?;
    let query = Query::new(input.prefix, input.delimiter, input.max_keys, &input.encoding_type)?;
    let decode = |token: &str| {
        let key = base64_simd::URL_SAFE_NO_PAD.decode_to_vec(token).ok().and_then(|it| String::from_utf8(it).ok());
        key.ok_or_else(|| fail!(InvalidArgument, "the continuation token is invalid"))
    };
    let token = input.continuation_token.as_deref().filter(|it| !it.is_empty()).map(decode).transpose()?;
    let start = after(token.as_deref().or(input.start_after.as_deref()), None);
    let listed = query.run(call, &bucket, Kind::Latest, start).await?;
    Ok(ListObjectsV2Output {
        name: Some(input.bucket),
        prefix: query.encode(&query.prefix),
        max_keys: Some(input.max_keys.unwrap_or(PAGE_MAX)),
        key_count: Some((listed.objects.len() + listed.prefixes.as_ref().map_or(0, Vec::len)) as i32),
        continuation_token: input.continuation_token,
        is_truncated: Some(listed.next.is_some()),
        next_continuation_token: listed.next.map(|(key, _)| base64_simd::URL_SAFE_NO_PAD.encode_to_string(key)),
        contents: contents(call, &bucket, listed.objects, input.fetch_owner == Some(true)).await?,
        common_prefixes: listed.prefixes,
        delimiter: query.delimiter(),
        encoding_type: input.encoding_type,
        start_after: input.start_after.and_then(|key| query.encode(&key)),
        ..Default::default()
    })
}

pub async fn list_object_versions(call: &mut Call, input: ListObjectVersionsInput) -> Result<ListObjectVersionsOutput> {
    let bucket = call.bucket(&input.bucket, "ListBucketVersions", Some(Permission::Read)).await?;
    let query = Query::new(input.prefix, input.delimiter, input.max_keys, &input.encoding_type)?;
    let key_marker = input.key_marker.unwrap_or_default();
    let sequence = match which(input.version_id_marker.as_deref().filter(|it| !it.is_empty()))? {
        Which::Latest => None,
        _ if key_marker.is_empty() => return Err(fail!(InvalidArgument, "a version id marker needs a key marker")),
        Which::Id(sequence) => Some(sequence),
        Which::Null => match call.objects.get(&bucket, &key_marker, Which::Null, false).await {
            // Its place is not known any more. Repeating versions is better than skipping some.
            Err(Error::NoSuchVersion) => Some(u64::MAX),
            found => Some(found?.object.sequence),
        },
    };
    let listed = query.run(call, &bucket, Kind::Versions, after(Some(&key_marker), sequence)).await?;
    let entry = |object: &Object| if object.is_delete_marker { Entry::DeleteMarker } else { Entry::Version };
    call.reply_extensions.insert(History(listed.objects.iter().map(|(_, object, _)| entry(object)).collect()));
    let mut versions = Vec::new();
    let mut markers = Vec::new();
    for (key, object, is_latest) in listed.objects {
        let owner = Some(acl::owner(call, &bucket, &object.attributes.owner).await?);
        let is_latest = Some(is_latest);
        let version_id = Some(version_id(&object));
        let last_modified = modified(object.modified_ms);
        if object.is_delete_marker {
            markers.push(DeleteMarkerEntry { is_latest, key, last_modified, owner, version_id });
            continue;
        }
        versions.push(ObjectVersion {
            is_latest,
            key,
            last_modified,
            owner,
            version_id,
            e_tag: etag(&object.etag),
            size: Some(object.size.cast_signed()),
            storage_class: Some(object.attributes.storage_class().to_owned().into()),
            checksum_algorithm: digests::algorithm_of(&object).map(|algorithm| vec![algorithm]),
            checksum_type: digests::type_of(&object),
            ..Default::default()
        });
    }
    Ok(ListObjectVersionsOutput {
        name: Some(input.bucket),
        prefix: query.encode(&query.prefix),
        delimiter: query.delimiter(),
        encoding_type: input.encoding_type,
        max_keys: Some(input.max_keys.unwrap_or(PAGE_MAX)),
        key_marker: query.encode(&key_marker),
        version_id_marker: Some(input.version_id_marker.unwrap_or_default()),
        is_truncated: Some(listed.next.is_some()),
        next_key_marker: listed.next.as_ref().and_then(|(key, _)| query.encode(key)),
        next_version_id_marker: listed.next.and_then(|(_, object)| object).map(|it| version_id(&it)),
        versions: Some(versions),
        delete_markers: Some(markers),
        common_prefixes: listed.prefixes,
        ..Default::default()
    })
}

pub async fn list_multipart_uploads(
    call: &mut Call,
    input: ListMultipartUploadsInput,
) -> Result<ListMultipartUploadsOutput> {
    let bucket = call.bucket(&input.bucket, "ListBucketMultipartUploads", Some(Permission::Read)).await?;
    let query = Query::new(input.prefix, input.delimiter, input.max_uploads, &input.encoding_type)?;
    let start = after(input.key_marker.as_deref(), input.upload_id_marker.as_deref().and_then(parse_id));
    let listed = query.run(call, &bucket, Kind::Uploads, start).await?;
    let mut uploads = Vec::new();
    for (key, upload, _) in listed.objects {
        let owner = acl::owner(call, &bucket, &upload.attributes.owner).await?;
        uploads.push(MultipartUpload {
            key,
            upload_id: Some(format_id(upload.sequence)),
            initiated: Some(timestamp(upload.modified_ms)),
            initiator: Some(super::multipart::initiator(call, &upload, &owner).await?),
            owner: Some(owner),
            storage_class: Some(upload.attributes.storage_class().to_owned().into()),
            checksum_algorithm: digests::algorithm_of(&upload),
            checksum_type: digests::type_of(&upload),
        });
    }
    Ok(ListMultipartUploadsOutput {
        bucket: Some(input.bucket),
        prefix: query.encode(&query.prefix),
        delimiter: query.delimiter(),
        encoding_type: input.encoding_type,
        max_uploads: Some(query.limit as i32),
        key_marker: query.encode(&input.key_marker.unwrap_or_default()),
        upload_id_marker: Some(input.upload_id_marker.unwrap_or_default()),
        is_truncated: Some(listed.next.is_some()),
        next_key_marker: listed.next.as_ref().and_then(|(key, _)| query.encode(key)),
        next_upload_id_marker: listed.next.and_then(|(_, upload)| upload).map(|it| format_id(it.sequence)),
        uploads: Some(uploads),
        common_prefixes: listed.prefixes,
        ..Default::default()
    })
}
