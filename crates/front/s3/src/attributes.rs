//! The attributes that a request gives to a new object: stored headers, tags, owner, ACL and object lock.

use crate::call::{Call, header};
use crate::error::Result;
use crate::{acl, documents};
use cairn_objects::catalog::Bucket;
use cairn_objects::clock;
use cairn_objects::feeds::Stamp;
use cairn_objects::model::{Attributes, Retention};
use hyper::HeaderMap;
use s3s::dto::{ObjectLockConfiguration, Tag, Tagging, Timestamp, TimestampFormat};
use std::time::{Duration, UNIX_EPOCH};

pub const DAY_MS: u64 = 86_400_000;
pub const OBJECT_TAGS_MAX: usize = 10;
pub const REDIRECT: &str = "x-amz-website-redirect-location";
const METADATA: &str = "x-amz-meta-";
/// Amazon's limit for user metadata is 2 KiB; some backup tools need more.
const HEADERS_SIZE_MAX: usize = 16 << 10;
/// The standard headers that are stored, and that `response-*` parameters override.
pub const STANDARD_HEADERS: [&str; 6] =
    ["cache-control", "content-disposition", "content-encoding", "content-language", "content-type", "expires"];

pub fn timestamp(ms: u64) -> Timestamp {
    (UNIX_EPOCH + Duration::from_millis(ms)).into()
}

/// A time in whole seconds, as the `Last-Modified` header has it. Listings must agree with that header.
pub fn modified(ms: u64) -> Option<Timestamp> {
    Some(timestamp(ms - ms % 1000))
}

pub fn millis(time: &Timestamp) -> u64 {
    (time::OffsetDateTime::from(time.clone()).unix_timestamp_nanos() / 1_000_000).try_into().unwrap_or(0)
}

pub fn format_time(ms: u64, format: TimestampFormat) -> String {
    let mut text = Vec::new();
    let _ = timestamp(ms).format(format, &mut text);
    String::from_utf8_lossy(&text).into_owned()
}

fn checked_tags(mut tags: Vec<(String, String)>, most: usize) -> Result<Vec<(String, String)>> {
    tags.sort();
    if tags.len() > most || tags.windows(2).any(|pair| pair[0].0 == pair[1].0) {
        return Err(fail!(InvalidTag, "at most {most} tags are allowed, each with a different key"));
    }
    if tags.iter().any(|(key, value)| !(1..=128).contains(&key.chars().count()) || value.chars().count() > 256) {
        return Err(fail!(InvalidTag, "the key of a tag has 1 to 128 characters, and its value at most 256"));
    }
    Ok(tags)
}

pub fn tags_from_xml(tags: &[Tag], most: usize) -> Result<Vec<(String, String)>> {
    let pair = |tag: &Tag| (tag.key.clone().unwrap_or_default(), tag.value.clone().unwrap_or_default());
    checked_tags(tags.iter().map(pair).collect(), most)
}

pub fn tags_to_xml(tags: Vec<(String, String)>) -> Vec<Tag> {
    tags.into_iter().map(|(key, value)| Tag { key: Some(key), value: Some(value) }).collect()
}

/// The tags in the header `x-amz-tagging`, or in the form field `tagging`.
pub fn requested_tags(headers: &HeaderMap, is_form: bool) -> Result<Vec<(String, String)>> {
    if let Some(text) = headers.get("tagging").filter(|_| is_form) {
        let tagging: Tagging = documents::parse(text.as_bytes()).map_err(|error| fail!(MalformedXML, "{error}"))?;
        return tags_from_xml(&tagging.tag_set, OBJECT_TAGS_MAX);
    }
    let text = header(headers, "x-amz-tagging").unwrap_or_default();
    checked_tags(form_urlencoded::parse(text.as_bytes()).into_owned().collect(), OBJECT_TAGS_MAX)
}

fn stored_headers(headers: &HeaderMap) -> Result<Vec<(String, Vec<u8>)>> {
    let mut stored = Vec::new();
    let is_stored = |name: &&str| STANDARD_HEADERS.contains(name) || name.starts_with(METADATA) || *name == REDIRECT;
    for name in headers.keys().map(|name| name.as_str()).filter(is_stored) {
        let mut value = crate::signatures::joined(headers, name);
        if name == "content-encoding" {
            let text = String::from_utf8_lossy(&value);
            let rest: Vec<&str> = text.split(',').filter(|it| it.trim() != "aws-chunked").collect();
            if rest.is_empty() {
                continue;
            }
            value = rest.join(",").trim().into();
        }
        stored.push((name.to_owned(), value));
    }
    if stored.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > HEADERS_SIZE_MAX {
        return Err(fail!(MetadataTooLarge, "the metadata is larger than {HEADERS_SIZE_MAX} bytes"));
    }
    if let Some(class) = header(headers, Attributes::STORAGE_CLASS).filter(|class| !["STANDARD", ""].contains(class)) {
        stored.push((Attributes::STORAGE_CLASS.to_owned(), class.into()));
    }
    Ok(stored)
}

pub fn require_object_lock(bucket: &Bucket) -> Result {
    let has_lock = documents::has::<ObjectLockConfiguration>(bucket);
    if has_lock { Ok(()) } else { Err(fail!(InvalidRequest, "the bucket has no object lock configuration")) }
}

pub fn is_compliance(mode: &str) -> Option<bool> {
    ["GOVERNANCE", "COMPLIANCE"].iter().position(|it| *it == mode).map(|at| at == 1)
}

pub fn mode_name(retention: Retention) -> &'static str {
    if retention.is_compliance { "COMPLIANCE" } else { "GOVERNANCE" }
}

pub fn is_on(status: &str) -> Option<bool> {
    ["OFF", "ON"].iter().position(|it| *it == status).map(|at| at == 1)
}

pub fn retention(is_compliance: bool, until: &Timestamp) -> Result<Retention> {
    let until_ms = millis(until);
    // The upper limit is the last year that a date can be written for.
    if until_ms <= clock::present_ms() || until_ms > 253_402_300_799_000 {
        return Err(fail!(InvalidArgument, "the retain-until date must be in the future"));
    }
    Ok(Retention { is_compliance, until_ms })
}

pub fn default_retention(bucket: &Bucket) -> Result<Option<Retention>> {
    let rule = documents::get::<ObjectLockConfiguration>(bucket)?.and_then(|it| it.rule?.default_retention);
    Ok(rule.map(|rule| {
        let days = rule.days.unwrap_or(0) as u64 + rule.years.unwrap_or(0) as u64 * 365;
        Retention {
            is_compliance: rule.mode.is_some_and(|it| it.as_str() == "COMPLIANCE"),
            until_ms: clock::creation_ms() + days * DAY_MS,
        }
    }))
}

pub async fn from_request(call: &Call, bucket: &Bucket, key: &str) -> Result<Attributes> {
    if call.header("x-amz-storage-class").is_some_and(|class| !["STANDARD", "REDUCED_REDUNDANCY", ""].contains(&class))
    {
        return Err(fail!(InvalidStorageClass, "the only storage class is STANDARD"));
    }
    if call.header(Stamp::SENDER_HEADER).is_some_and(|id| id.parse() == Ok(bucket.id)) {
        return Err(fail!(InvalidRequest, "a bucket cannot be its own replica; correct the URL of the endpoint"));
    }
    let may_lock = |action| {
        require_object_lock(bucket)?;
        call.require(bucket, action, Some(key), call.has(bucket, None))
    };
    let invalid = || fail!(InvalidArgument, "the object lock headers are invalid or incomplete");
    let retention = match (call.header("x-amz-object-lock-mode"), call.header("x-amz-object-lock-retain-until-date")) {
        (None, None) => default_retention(bucket)?,
        (mode, until) => {
            may_lock("PutObjectRetention")?;
            let until =
                until.and_then(|it| Timestamp::parse(TimestampFormat::DateTime, it).ok()).ok_or_else(invalid)?;
            Some(retention(mode.and_then(is_compliance).ok_or_else(invalid)?, &until)?)
        }
    };
    let legal_hold = call.header("x-amz-object-lock-legal-hold");
    let legal_hold =
        legal_hold.map(|it| may_lock("PutObjectLegalHold").and(is_on(it).ok_or_else(invalid))).transpose()?;
    if !call.tags.is_empty() {
        call.refuse_denied(bucket, "PutObjectTagging", key)?;
    }
    let (owner, grants) = acl::of_new_object(call, bucket, key).await?;
    Ok(Attributes {
        owner,
        grants,
        headers: stored_headers(&call.headers)?,
        tags: call.tags.clone(),
        retention,
        legal_hold,
    })
}
