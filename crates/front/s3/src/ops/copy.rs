//! CopyObject, and the source of UploadPartCopy. While a body is copied, `keepalive` holds the connection open.

use super::etag;
use super::read::{is_wanted, shown_version};
use super::source::{Source, admit};
use super::write::{announce, commit, conclude, condition};
use crate::attributes::{self, REDIRECT, modified};
use crate::call::Call;
use crate::digests::{self, checksum_field};
use crate::encryption;
use crate::error::{Failure, Result};
use crate::keepalive::SILENCE_MAX;
use crate::permissions::Access;
use cairn_objects::catalog::Bucket;
use cairn_objects::encryption::{Cipher, Envelope, KeySource};
use cairn_objects::feeds::ChangeKind;
use cairn_objects::model::{Attributes, Condition, Object, Usage, Versioning};
use cairn_objects::{Error, Found, now_ms};
use s3s::dto::*;
use std::pin::pin;

/// The bucket, key and version id in `x-amz-copy-source`.
fn source_name(call: &Call) -> Result<(String, String, Option<String>)> {
    let invalid = || fail!(InvalidArgument, "x-amz-copy-source has the form BUCKET/KEY, percent-encoded");
    let text = call.header("x-amz-copy-source").ok_or_else(invalid)?;
    let (path, version) =
        text.rsplit_once("?versionId=").map_or((text, None), |(path, id)| (path, Some(id.to_owned())));
    let path = percent_encoding::percent_decode_str(path).decode_utf8().map_err(|_| invalid())?;
    let name = path.strip_prefix('/').unwrap_or(&path).split_once('/');
    let (bucket, key) = name.filter(|(_, key)| !key.is_empty() && s3s::path::check_key(key)).ok_or_else(invalid)?;
    Ok((bucket.to_owned(), key.to_owned(), version))
}

/// The source of a copy, if the caller may read it and the request's conditions hold.
pub async fn open_source(call: &mut Call) -> Result<(Found, Option<Cipher>)> {
    let (name, key, version) = source_name(call)?;
    let bucket = call.find_bucket(&name).await?;
    if call.header("x-amz-source-expected-bucket-owner").is_some_and(|owner| owner != bucket.owner) {
        return Err(Failure::denied());
    }
    let mut found = call.object(&bucket, &key, version.as_deref(), Access::READ).await?;
    if !is_wanted(call, "x-amz-copy-source-", &found.object)? {
        return Err(Error::PreconditionFailed.into());
    }
    shown_version(&bucket, &found.object).into_iter().for_each(|id| call.set("x-amz-copy-source-version-id", id));
    if call.require_on(&bucket, &key, &found.object, "GetObjectTagging", None).is_err() {
        found.object.attributes.tags.clear();
    }
    encryption::open_source(call, &found.object).await.map(|cipher| (found, cipher))
}

/// Lets the response start before the copy ends. That is the last chance to send a version id, or the status of a
/// failed condition, so the shard is asked for both.
async fn answer_early(call: &Call, bucket: &Bucket, key: &str, object: &mut Object, asks_shard: bool) -> Result {
    if asks_shard {
        let reserved = call.objects.reserve(bucket, key, condition(call)).await?;
        object.sequence = if object.is_null { 0 } else { reserved };
    }
    let mut headers = call.reply.clone();
    announce(&mut headers, bucket, key, object);
    let _ = call.early_headers.set(headers);
    Ok(())
}

pub async fn copy_object(call: &mut Call, input: CopyObjectInput) -> Result<CopyObjectOutput> {
    call.refuse_subresources()?;
    let replaces = |name| match call.header(name) {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(_) => Err(fail!(InvalidArgument, "{name} is COPY or REPLACE")),
    };
    let replaces_headers = replaces("x-amz-metadata-directive")?;
    let replaces_tags = replaces("x-amz-tagging-directive")?;
    let bucket = call.writable(&input.bucket, &input.key, "PutObject").await?;
    let key = &input.key;
    let (found, old_cipher) = open_source(call).await?;
    let old = &found.object;
    let mut attributes = attributes::from_request(call, &bucket, key).await?;
    if !replaces_headers {
        // These two are never copied, and are set whatever the directive says.
        let is_from_request = |name: &str| name == REDIRECT || name == Attributes::STORAGE_CLASS;
        attributes.headers.retain(|(name, _)| is_from_request(name));
        attributes.headers.extend(old.attributes.visible_headers().filter(|(name, _)| !is_from_request(name)).cloned());
    }
    if !replaces_tags {
        attributes.tags.clone_from(&old.attributes.tags);
    }
    let cipher = encryption::create(call, &bucket, &mut attributes).await?;
    let algorithm = input.checksum_algorithm.map(|it| digests::parse_algorithm(it.as_str())).transpose()?;
    let is_onto_itself = source_name(call)? == (input.bucket, key.clone(), None);
    let changes_body = cipher.is_some() || old_cipher.is_some() || algorithm.is_some() || input.storage_class.is_some();
    if is_onto_itself && !replaces_headers && !changes_body && call.header(REDIRECT).is_none() {
        return Err(fail!(InvalidRequest, "a copy of an object onto itself must change its metadata or encryption"));
    }
    let old_algorithm = old.checksum.as_ref().map(|it| it.algorithm);
    // Naming the algorithm asks for a checksum of the whole body.
    let recomputes = algorithm.is_some() && old.checksum.as_ref().is_some_and(|it| it.is_composite);
    let algorithm = algorithm.or(old_algorithm);
    let is_null = bucket.versioning != Versioning::Enabled;
    // A change of the metadata must not bring the old body back over a write that came in between.
    let unchanged = is_onto_itself.then_some((old.sequence, old.revision));
    let replaces_source = is_onto_itself && is_null && old.is_null;
    if replaces_source && algorithm == old_algorithm && !recomputes && has_same_key(&old.attributes, &attributes)? {
        if let Some(envelope) = Envelope::of(&old.attributes)? {
            envelope.replace(&mut attributes);
        }
        let outcome = call.objects.renew(&bucket, key, attributes, Condition { unchanged, ..condition(call) }).await;
        return conclude(call, &bucket, key, outcome).map(output);
    }
    let source = Source::of_object(call, &found, old_cipher, 0..old.size, algorithm)?;
    let _admission = admit(call, &bucket, "", Usage { objects: 1, bytes: old.size }).await?;
    let mut object = Object { attributes, is_null, size: old.size, modified_ms: now_ms(), ..Object::default() };
    let stored = {
        let writer = call.objects.write(&bucket, key, cipher).await?;
        let mut work = pin!(source.store(call, &bucket, writer));
        let asks_shard = !is_null || condition(call) != Condition::default();
        let quick = if asks_shard { tokio::time::timeout(SILENCE_MAX, &mut work).await.ok() } else { None };
        match quick {
            Some(stored) => stored?,
            None => {
                answer_early(call, &bucket, key, &mut object, asks_shard).await?;
                work.await?
            }
        }
    };
    commit(call, &bucket, key, stored, object, unchanged, ChangeKind::Copied).await.map(output)
}

/// True if a body that was stored for one set of attributes also serves the other.
fn has_same_key(old: &Attributes, new: &Attributes) -> Result<bool> {
    let source = |attributes| Envelope::of(attributes).map(|it| it.map(|envelope| envelope.source));
    let old = source(old)?;
    Ok(old != Some(KeySource::Customer) && old == source(new)?)
}

fn output(object: Object) -> CopyObjectOutput {
    let mut result = CopyObjectResult {
        e_tag: etag(&object.etag),
        checksum_type: digests::type_of(&object),
        last_modified: modified(object.modified_ms),
        ..Default::default()
    };
    if let Some(checksum) = &object.checksum {
        *checksum_field!(result, checksum.algorithm) = Some(digests::text(checksum, object.parts));
    }
    CopyObjectOutput { copy_object_result: Some(result), ..Default::default() }
}
