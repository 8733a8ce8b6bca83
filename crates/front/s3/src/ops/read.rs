//! GetObject, HeadObject and GetObjectAttributes.

use super::{etag, listings, version_id};
use crate::attributes::{STANDARD_HEADERS, format_time, mode_name, modified};
use crate::call::{Call, parameter};
use crate::digests::{self, with_checksum};
use crate::error::Result;
use crate::permissions::Access;
use crate::request::{subresources, syntax};
use crate::{encryption, keepalive, lifecycle};
use cairn_objects::catalog::Bucket;
use cairn_objects::encryption::Cipher;
use cairn_objects::model::{Checksum, Object, Versioning};
use cairn_objects::{Error, Found};
use futures::{StreamExt, TryStreamExt};
use s3s::dto::*;
use std::sync::Arc;

/// Checks the conditional headers that start with `prefix`. Returns false if the client has this version already.
pub fn is_wanted(call: &Call, prefix: &str, object: &Object) -> Result<bool> {
    let has_etag = |name: &str| {
        let mut etags = call.header(&format!("{prefix}{name}"))?.split(',');
        Some(etags.any(|it| ["*", &object.etag].contains(&it.trim().trim_start_matches("W/").trim_matches('"'))))
    };
    let is_newer = |name: &str| {
        let time = syntax::date(call.header(&format!("{prefix}{name}"))?)?;
        Some((object.modified_ms / 1000).cast_signed() > time)
    };
    if !has_etag("if-match").or(is_newer("if-unmodified-since").map(|is| !is)).unwrap_or(true) {
        return Err(Error::PreconditionFailed.into());
    }
    Ok(has_etag("if-none-match").map(|has| !has).or(is_newer("if-modified-since")).unwrap_or(true))
}

pub fn shown_version(bucket: &Bucket, object: &Object) -> Option<String> {
    (bucket.versioning != Versioning::Off).then(|| version_id(object))
}

pub fn set_checksum(call: &mut Call, checksum: Option<&Checksum>, parts: u32) {
    if let Some(checksum) = checksum {
        call.set(digests::header_name(checksum.algorithm), digests::text(checksum, parts));
    }
}

/// The bytes that a request selects, unless it wants all, and their checksum if there is one.
type Selection<'a> = (Option<std::ops::Range<u64>>, Option<&'a Checksum>);

fn select<'a>(
    call: &mut Call,
    found: &'a Found,
    range: Option<std::ops::Range<u64>>,
    part: Option<i32>,
) -> Result<Selection<'a>> {
    let object = &found.object;
    match (range, part) {
        (Some(_), Some(_)) => Err(fail!(InvalidRequest, "a range and a part number cannot be combined")),
        (Some(range), None) if range.is_empty() => {
            call.set("content-range", format!("bytes */{}", object.size));
            Err(fail!(InvalidRange, "the range lies outside the object"))
        }
        (Some(range), None) => Ok((Some(range), None)),
        (None, None) => Ok((None, object.checksum.as_ref())),
        (None, Some(1)) if object.parts == 0 => Ok((None, object.checksum.as_ref())),
        (None, Some(number)) => {
            let at = usize::try_from(number).ok().and_then(|it| it.checked_sub(1)).filter(|at| *at < found.parts.len());
            let at = at.ok_or_else(|| fail!(InvalidPart, "the object has no part {number}"))?;
            let start: u64 = found.parts[..at].iter().map(|part| part.size).sum();
            call.set("x-amz-mp-parts-count", object.parts.to_string());
            Ok((Some(start..start + found.parts[at].size), found.parts[at].checksum.as_ref()))
        }
    }
}

/// Sets the headers that describe a version and its attributes.
fn describe(call: &mut Call, bucket: &Bucket, key: &str, object: &Object) -> Result {
    let attributes = &object.attributes;
    call.set("accept-ranges", "bytes");
    call.set("content-type", "binary/octet-stream");
    attributes.visible_headers().for_each(|(name, value)| call.set(name, value));
    for name in STANDARD_HEADERS {
        let Some(value) = parameter(&call.uri, &format!("response-{name}")) else { continue };
        if call.user.is_none() {
            return Err(fail!(InvalidRequest, "an anonymous request cannot override response headers"));
        }
        call.set(name, value);
    }
    let may = |call: &Call, action| call.require_on(bucket, key, object, action, None).is_ok();
    if !attributes.tags.is_empty() && may(call, "GetObjectTagging") {
        call.set("x-amz-tagging-count", attributes.tags.len().to_string());
    }
    if let Some(retention) = attributes.retention.filter(|_| may(call, "GetObjectRetention")) {
        call.set("x-amz-object-lock-mode", mode_name(retention));
        call.set("x-amz-object-lock-retain-until-date", format_time(retention.until_ms, TimestampFormat::DateTime));
    }
    if let Some(is_on) = attributes.legal_hold.filter(|_| may(call, "GetObjectLegalHold")) {
        call.set("x-amz-object-lock-legal-hold", if is_on { "ON" } else { "OFF" });
    }
    Ok(())
}

/// The version that a GET or HEAD names.
async fn find(call: &mut Call, name: &str, key: &str, version: Option<&str>) -> Result<(Arc<Bucket>, Found)> {
    subresources::refuse_in_object_read(&call.uri, call.user.is_none())?;
    let bucket = call.addressed_bucket(name).await?;
    match call.object(&bucket, key, version, Access::READ).await {
        // rclone asks whether the folder that it was given is an object, and gives up if it is refused.
        Err(failure) if failure.is_denied() && call.sees_only_folder(&bucket, key) => Err(Error::NoSuchKey.into()),
        found => Ok((bucket, found?)),
    }
}

/// The bytes of a version that a response has.
pub struct Content {
    found: Found,
    range: std::ops::Range<u64>,
    cipher: Option<Cipher>,
}

impl Content {
    pub fn size(&self) -> u64 {
        self.range.end - self.range.start
    }

    pub async fn into_body(self, call: &mut Call) -> Result<StreamingBlob> {
        let mut rest = call.objects.read(&self.found, self.range, self.cipher).boxed();
        // An error in the first piece can still be told. A later one breaks the connection.
        let first = rest.try_next().await.inspect_err(|_| call.reply.clear())?;
        let rest = rest.inspect_err(|error| tracing::warn!("a download was cut short: {error}"));
        Ok(keepalive::streamed(futures::stream::iter(first.map(Ok)).chain(rest)))
    }
}

/// Applies the conditions and the range of a GET or HEAD, and sets the headers of its response.
pub async fn open(call: &mut Call, bucket: &Bucket, key: &str, found: Found, part: Option<i32>) -> Result<Content> {
    let object = &found.object;
    call.set("etag", format!("\"{}\"", object.etag));
    call.set("last-modified", format_time(object.modified_ms, TimestampFormat::HttpDate));
    shown_version(bucket, object).into_iter().for_each(|id| call.set("x-amz-version-id", id));
    if !is_wanted(call, "", object)? {
        // RFC 9110, section 15.4.5: a cache renews its copy with these.
        for name in ["cache-control", "expires"] {
            if let Some(value) = object.attributes.property(name) {
                call.set(name, value);
            }
        }
        return Err(fail!(NotModified, "Not Modified"));
    }
    let is_stale = call.header("if-range").is_some_and(|wanted| {
        call.reply["etag"] != wanted && syntax::date(wanted) != Some((object.modified_ms / 1000).cast_signed())
    });
    let range = call.header("range").filter(|_| !is_stale).and_then(|text| syntax::range(text, object.size));
    let (range, checksum) = select(call, &found, range, part)?;
    let cipher = encryption::open_for_reading(call, object).await?;
    describe(call, bucket, key, object)?;
    let is_latest = || parameter(&call.uri, "versionId").is_none();
    if let Some(expiration) = lifecycle::expiration_header(bucket, key, object).filter(|_| is_latest()) {
        call.set("x-amz-expiration", expiration);
    }
    if checksum.is_some() && call.header("x-amz-checksum-mode").is_some_and(|it| it.eq_ignore_ascii_case("enabled")) {
        set_checksum(call, checksum, object.parts);
        object.checksum.iter().for_each(|it| call.set("x-amz-checksum-type", digests::type_name(it)));
    }
    if let Some(range) = range.as_ref().filter(|range| !range.is_empty()) {
        call.set("content-range", format!("bytes {}-{}/{}", range.start, range.end - 1, object.size));
    }
    let range = range.unwrap_or(0..object.size);
    Ok(Content { found, range, cipher })
}

pub async fn get_object(call: &mut Call, input: GetObjectInput) -> Result<GetObjectOutput> {
    let (bucket, found) = find(call, &input.bucket, &input.key, input.version_id.as_deref()).await?;
    let content = open(call, &bucket, &input.key, found, input.part_number).await?;
    let content_length = Some(content.size().cast_signed());
    Ok(GetObjectOutput { body: Some(content.into_body(call).await?), content_length, ..Default::default() })
}

pub async fn head_object(call: &mut Call, input: HeadObjectInput) -> Result<HeadObjectOutput> {
    let (bucket, found) = find(call, &input.bucket, &input.key, input.version_id.as_deref()).await?;
    super::feeds::announce_status(call, &input.bucket, &input.key, &found.object).await?;
    let content = open(call, &bucket, &input.key, found, input.part_number).await?;
    Ok(HeadObjectOutput { content_length: Some(content.size().cast_signed()), ..Default::default() })
}

pub async fn get_object_attributes(
    call: &mut Call,
    input: GetObjectAttributesInput,
) -> Result<GetObjectAttributesOutput> {
    let bucket = call.addressed_bucket(&input.bucket).await?;
    let Found { object, parts, .. } =
        call.object(&bucket, &input.key, input.version_id.as_deref(), Access::READ).await?;
    encryption::open_for_reading(call, &object).await?;
    let wants =
        |name: &str| input.object_attributes.iter().any(|it| it.as_str().split(',').any(|it| it.trim() == name));
    let marker = input.part_number_marker.unwrap_or(0);
    let limit = listings::limit(input.max_parts)?;
    let mut rest = parts.iter().filter(|part| part.number.cast_signed() > marker);
    let describe = |part: &cairn_objects::model::Part| {
        let part_number = Some(part.number.cast_signed());
        let size = Some(part.size.cast_signed());
        with_checksum!(ObjectPart { part_number, size, ..Default::default() }, part.checksum)
    };
    let page: Vec<ObjectPart> = rest.by_ref().take(limit).map(describe).collect();
    let object_parts = GetObjectAttributesParts {
        is_truncated: Some(rest.next().is_some()),
        max_parts: Some(limit as i32),
        next_part_number_marker: page.last().and_then(|part| part.part_number),
        part_number_marker: Some(marker),
        parts: Some(page),
        total_parts_count: Some(object.parts.cast_signed()),
    };
    let checksum = object.checksum.as_ref().filter(|_| wants("Checksum")).map(|it| {
        let checksum_type = Some(ChecksumType::from_static(digests::type_name(it)));
        with_checksum!(s3s::dto::Checksum { checksum_type, ..Default::default() }, object.checksum)
    });
    Ok(GetObjectAttributesOutput {
        checksum,
        e_tag: etag(&object.etag).filter(|_| wants("ETag")),
        last_modified: modified(object.modified_ms),
        object_parts: (object.parts > 0 && wants("ObjectParts")).then_some(object_parts),
        object_size: wants("ObjectSize").then_some(object.size.cast_signed()),
        storage_class: wants("StorageClass").then(|| object.attributes.storage_class().to_owned().into()),
        version_id: shown_version(&bucket, &object),
        ..Default::default()
    })
}
