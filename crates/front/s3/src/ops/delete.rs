//! DeleteObject and DeleteObjects.

use super::{version_id, which};
use crate::attributes::millis;
use crate::call::Call;
use crate::error::{Failure, Result};
use cairn_objects::catalog::Bucket;
use cairn_objects::model::{Condition, Object, Permission};
use futures::StreamExt;
use s3s::dto::*;

const KEYS_MAX: usize = 1000;
/// Deletions of one request that are in progress at a time, so that they share commits.
const CONCURRENCY: usize = 64;

/// Whether the request may shorten or ignore retention in governance mode.
pub fn bypasses_governance(call: &Call, bucket: &Bucket, key: &str) -> bool {
    call.header("x-amz-bypass-governance-retention").is_some_and(|it| it.eq_ignore_ascii_case("true"))
        && call.require(bucket, "BypassGovernanceRetention", Some(key), call.has(bucket, None)).is_ok()
}

/// Returns the version that was removed or the marker that was added.
pub async fn delete(call: &Call, bucket: &Bucket, target: &ObjectIdentifier) -> Result<Option<Object>> {
    let key = &target.key;
    let version = which(target.version_id.as_deref())?;
    // An access control list lets others add delete markers, but only the owner destroys versions.
    match target.version_id {
        Some(_) => call.require(bucket, "DeleteObjectVersion", Some(key), call.has(bucket, None))?,
        None => call.require(bucket, "DeleteObject", Some(key), call.has(bucket, Some(Permission::Write)))?,
    }
    if key.is_empty() || !s3s::path::check_key(key) {
        return Err(fail!(KeyTooLongError, "a key has 1 to 1024 bytes"));
    }
    let condition = Condition {
        if_match: target.e_tag.as_ref().map(|it| it.value().to_owned()),
        size: target.size.map(i64::cast_unsigned),
        modified_seconds: target.last_modified_time.as_ref().map(|time| millis(time) / 1000),
        ..Condition::default()
    };
    let bypass = bypasses_governance(call, bucket, key);
    Ok(call.objects.delete(bucket, key, version, call.creator(bucket), condition, bypass).await?)
}

/// As at Amazon, an ETag is not met by a missing object. So of two clients that delete one, only one succeeds.
async fn delete_requested(call: &Call, bucket: &Bucket, target: &ObjectIdentifier) -> Result<Option<Object>> {
    match delete(call, bucket, target).await? {
        None if target.e_tag.is_some() && target.version_id.is_none() => Err(cairn_objects::Error::NoSuchKey.into()),
        removed => Ok(removed),
    }
}

pub async fn delete_object(call: &mut Call, input: DeleteObjectInput) -> Result<DeleteObjectOutput> {
    call.refuse_subresources()?;
    let bucket = call.addressed_bucket(&input.bucket).await?;
    let target = ObjectIdentifier {
        key: input.key,
        version_id: input.version_id,
        e_tag: super::write::condition(call).if_match.map(ETag::Strong),
        size: input.if_match_size,
        last_modified_time: input.if_match_last_modified_time,
    };
    let marker = delete_requested(call, &bucket, &target).await?.filter(|it| it.is_delete_marker);
    let version_id = marker.as_ref().map(version_id).or(target.version_id);
    Ok(DeleteObjectOutput { delete_marker: marker.map(|_| true), version_id, ..Default::default() })
}

pub async fn delete_objects(call: &mut Call, input: DeleteObjectsInput) -> Result<DeleteObjectsOutput> {
    let bucket = call.addressed_bucket(&input.bucket).await?;
    let Delete { objects, quiet } = input.delete;
    if objects.is_empty() || objects.len() > KEYS_MAX {
        return Err(fail!(MalformedXML, "a request deletes 1 to {KEYS_MAX} keys"));
    }
    let call = &*call;
    let bucket = &*bucket;
    let names = objects.iter().map(|target| (target.key.as_str(), target.version_id.as_deref()));
    let log = call.exchange.as_ref().and_then(|exchange| exchange.log_deletions(names));
    let mut deletions = Vec::new();
    for (position, target) in objects.iter().enumerate() {
        deletions.push(async move {
            let outcome = delete_requested(call, bucket, target).await;
            if let Some(log) = log {
                log.note(position, outcome.as_ref().err().map_or("Deleted", |failure| failure.0.code().as_str()));
            }
            outcome
        });
    }
    let outcomes: Vec<_> = futures::stream::iter(deletions).buffered(CONCURRENCY).collect().await;
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    for (target, outcome) in objects.into_iter().zip(outcomes) {
        let key = Some(target.key);
        let requested = target.version_id;
        match outcome.map(|object| object.filter(|it| it.is_delete_marker)) {
            Ok(_) if quiet == Some(true) => {}
            Ok(marker) => deleted.push(DeletedObject {
                key,
                version_id: requested,
                delete_marker: marker.as_ref().map(|_| true),
                delete_marker_version_id: marker.as_ref().map(version_id),
            }),
            Err(Failure(error)) => errors.push(Error {
                key,
                version_id: requested,
                code: Some(error.code().as_str().to_owned()),
                message: error.message().map(str::to_owned),
            }),
        }
    }
    Ok(DeleteObjectsOutput { deleted: Some(deleted), errors: Some(errors), ..Default::default() })
}
