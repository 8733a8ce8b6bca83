//! PutObject, form uploads and CopyObject. Nothing becomes visible until the whole body is stored and verified.

use super::read::{is_wanted, set_checksum, shown_version};
use super::{etag, version_id};
use crate::attributes::{self, modified};
use crate::body::{body_failure, is_chunked};
use crate::call::{Access, Call};
use crate::digests::{self, Digests, with_checksum};
use crate::error::{Failure, Result};
use crate::lifecycle;
use bytes::Bytes;
use cairn_objects::catalog::Bucket;
use cairn_objects::model::{Checksum, Condition, Object, Usage};
use cairn_objects::{Body, BodyWriter, Error, Found};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use hyper::{HeaderMap, StatusCode};
use s3s::dto::*;

/// The largest body of one request.
const SIZE_MAX: u64 = 5 << 30;
const KEY_SIZE_MAX: usize = 1024;

/// Bytes to store, and how many they must be.
pub struct Source {
    pub size: u64,
    stream: BoxStream<'static, Result<Bytes>>,
    digests: Digests,
}

impl Source {
    pub fn of_request(call: &Call, body: Option<StreamingBlob>, length: Option<i64>, digests: Digests) -> Result<Self> {
        let size = if call.is_form {
            Some(length.unwrap_or(0))
        } else if is_chunked(&call.headers) {
            // `s3s` decodes chunks only for Signature V4 in a header, and then it sets this.
            call.trailers.as_ref().ok_or_else(|| fail!(InvalidRequest, "aws-chunked needs Signature V4"))?;
            call.header("x-amz-decoded-content-length").and_then(|it| it.parse().ok())
        } else {
            length
        };
        let size = size.and_then(|size| u64::try_from(size).ok());
        let size = size.ok_or_else(|| fail!(MissingContentLength, "the request needs a Content-Length header"))?;
        Ok(Self { size, stream: futures::stream::iter(body).flatten().map_err(body_failure).boxed(), digests })
    }

    pub fn of_object(call: &Call, found: &Found, range: std::ops::Range<u64>, digests: Digests) -> Self {
        Self {
            size: range.end - range.start,
            stream: call.objects.read(found, range).map_err(Failure::from).boxed(),
            digests,
        }
    }

    /// Stores the bytes, and returns them with their MD5 digest and checksum.
    pub async fn store(mut self, call: &Call, mut writer: BodyWriter) -> Result<(Body, [u8; 16], Option<Checksum>)> {
        let wrong_length = || fail!(IncompleteBody, "the body does not have the announced length");
        // The stream is read to its end, because that is where `s3s` reports a wrong signature or hash.
        while let Some(bytes) = self.stream.try_next().await? {
            if bytes.len() as u64 > writer.remaining() {
                return Err(wrong_length());
            }
            self.digests.update(&bytes);
            writer.push(&bytes).await?;
        }
        if writer.remaining() > 0 {
            return Err(wrong_length());
        }
        let (md5, checksum) = self.digests.finish(call.trailers.as_ref())?;
        Ok((writer.finish().await?, md5, checksum))
    }
}

/// Checks the size limit and the quotas.
pub async fn admit(call: &Call, bucket: &Bucket, more: Usage) -> Result {
    if more.bytes > SIZE_MAX {
        return Err(fail!(EntityTooLarge, "one request stores at most 5 GiB; use a multipart upload"));
    }
    if !call.objects.catalog().admits(bucket, more).await? {
        let message = "the quota of the bucket or of its owner is used up";
        return Err(Failure::custom(StatusCode::FORBIDDEN, "QuotaExceeded", message));
    }
    Ok(())
}

pub fn condition(call: &Call) -> Condition {
    let etag = |name| call.header(name).map(|it| it.trim_matches('"').to_owned());
    Condition { if_match: etag("if-match"), if_none_match: etag("if-none-match"), ..Condition::default() }
}

/// Sets the headers that every new version has.
pub fn announce(call: &mut Call, bucket: &Bucket, key: &str, object: &Object) {
    if !object.is_null {
        call.set("x-amz-version-id", version_id(object));
    }
    lifecycle::expiration_header(bucket, key, object).into_iter().for_each(|it| call.set("x-amz-expiration", it));
}

async fn store(
    call: &mut Call,
    bucket: &Bucket,
    key: &str,
    source: Source,
    attributes: cairn_objects::model::Attributes,
    unchanged: Option<(u64, u32)>,
) -> Result<Object> {
    admit(call, bucket, Usage { objects: 1, bytes: source.size }).await?;
    let writer = call.objects.write(bucket, key, source.size).await?;
    let (body, md5, checksum) = source.store(call, writer).await?;
    let object = Object { etag: digests::hex(&md5), checksum, attributes, ..Object::default() };
    let condition = condition(call);
    let is_unconditional = condition == Condition::default();
    let object = match call.objects.put(bucket, key, body, object, Condition { unchanged, ..condition }).await {
        Err(Error::PreconditionFailed) if is_unconditional => return Err(Error::Conflict.into()),
        outcome => outcome?,
    };
    announce(call, bucket, key, &object);
    Ok(object)
}

pub async fn put_object(call: &mut Call, input: PutObjectInput) -> Result<PutObjectOutput> {
    call.refuse_subresources()?;
    let key = input.key;
    if key.is_empty() || key.len() > KEY_SIZE_MAX {
        return Err(fail!(KeyTooLongError, "a key has 1 to {KEY_SIZE_MAX} bytes"));
    }
    let bucket = call.writable(&input.bucket, &key, "PutObject").await?;
    let attributes = attributes::from_request(call, &bucket, &key).await?;
    let source = Source::of_request(call, input.body, input.content_length, Digests::new(&call.headers, None)?)?;
    let object = store(call, &bucket, &key, source, attributes, None).await?;
    set_checksum(call, object.checksum.as_ref(), 0);
    object.checksum.iter().for_each(|it| call.set("x-amz-checksum-type", digests::type_name(it)));
    call.set("etag", format!("\"{}\"", object.etag));
    Ok(PutObjectOutput { e_tag: etag(&object.etag), ..Default::default() })
}

fn source_bucket(call: &Call, parsed: &str) -> String {
    crate::relay::renamed_source(&call.headers).unwrap_or_else(|| parsed.to_owned())
}

/// The source of a copy, if the caller may read it and the request's conditions hold.
pub async fn copy_source(call: &mut Call, source: &CopySource) -> Result<Found> {
    let CopySource::Bucket { bucket, key, version_id } = source else {
        return Err(fail!(NotImplemented, "the source of a copy must be a bucket"));
    };
    let name = source_bucket(call, bucket);
    let bucket = call.find_bucket(&name).await?;
    if call.header("x-amz-source-expected-bucket-owner").is_some_and(|owner| owner != bucket.owner) {
        return Err(Failure::denied());
    }
    let found = call.object(&bucket, key, version_id.as_deref(), Access::READ).await?;
    if !is_wanted(call, "x-amz-copy-source-", &found.object)? {
        return Err(Error::PreconditionFailed.into());
    }
    shown_version(&bucket, &found.object).into_iter().for_each(|id| call.set("x-amz-copy-source-version-id", id));
    if call.require_on(&bucket, key, &found.object, "GetObjectTagging", None).is_ok() {
        return Ok(found);
    }
    let mut found = found;
    found.object.attributes.tags.clear();
    Ok(found)
}

pub async fn copy_object(call: &mut Call, input: CopyObjectInput) -> Result<CopyObjectOutput> {
    call.refuse_subresources()?;
    let replaces = |name| match call.header(name) {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(_) => Err(fail!(InvalidArgument, "{name} is COPY or REPLACE")),
    };
    let (replaces_headers, replaces_tags) =
        (replaces("x-amz-metadata-directive")?, replaces("x-amz-tagging-directive")?);
    let bucket = call.writable(&input.bucket, &input.key, "PutObject").await?;
    let found = copy_source(call, &input.copy_source).await?;
    let is_onto_itself = matches!(&input.copy_source,
        CopySource::Bucket { bucket, key, version_id: None } if source_bucket(call, bucket) == input.bucket && **key == input.key);
    if is_onto_itself && !replaces_headers && input.storage_class.is_none() && input.checksum_algorithm.is_none() {
        return Err(fail!(InvalidRequest, "a copy of an object onto itself must change its metadata"));
    }
    let mut attributes = attributes::from_request(call, &bucket, &input.key).await?;
    if !replaces_headers {
        attributes.headers.clone_from(&found.object.attributes.headers);
    }
    if !replaces_tags {
        attributes.tags.clone_from(&found.object.attributes.tags);
    }
    let algorithm = input.checksum_algorithm.map(|it| digests::parse_algorithm(it.as_str())).transpose()?;
    let digests = Digests::new(&HeaderMap::new(), algorithm.or(found.object.checksum.as_ref().map(|it| it.algorithm)))?;
    let source = Source::of_object(call, &found, 0..found.object.size, digests);
    // A change of the metadata must not bring the old body back over a write that came in between.
    let unchanged = is_onto_itself.then_some((found.object.sequence, found.object.revision));
    let object = store(call, &bucket, &input.key, source, attributes, unchanged).await?;
    let result = CopyObjectResult {
        e_tag: etag(&object.etag),
        last_modified: modified(object.modified_ms),
        ..Default::default()
    };
    Ok(CopyObjectOutput { copy_object_result: Some(with_checksum!(result, object.checksum)), ..Default::default() })
}
