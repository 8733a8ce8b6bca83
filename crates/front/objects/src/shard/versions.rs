//! The transactions on objects and uploads. Each runs on the thread of the index, as a whole or not at all.

use super::blobs::{self, INLINE_MAX, Place, StoredPiece};
use super::log::{self, ChangeKind};
use crate::clock::{creation_ms, lock_ms};
use crate::index::Index;
use crate::keys::{self, UPLOADS, VERSIONS};
use crate::model::{Attributes, Condition, Object, Part, Usage, Versioning, Which};
use crate::protocol::{Blob, KeyRequest, Reply, Target, verified_tags};
use crate::shard_map::Share;
use crate::{Error, Version};
use std::collections::BTreeMap;

/// Entries that one transaction removes from a deleted bucket.
const PURGED_MAX: usize = 256;

/// A number that this shard has never used. It follows the clock, so that ids differ between shards too.
pub fn next_sequence(index: &mut Index) -> Result<u64, Error> {
    let next = (index.get::<u64>(keys::SEQUENCE)?.unwrap_or(0) + 1).max(cairn_env_real::clock::wall_ns());
    index.put(keys::SEQUENCE.to_vec(), &next);
    Ok(next)
}

pub fn find(index: &Index, bucket: u64, key: &str, which: Which) -> Result<Option<Object>, Error> {
    if let Which::Id(sequence) = which {
        return Ok(index.get::<Object>(&keys::entry(VERSIONS, bucket, key, sequence))?.filter(|it| !it.is_null));
    }
    let name = keys::name(VERSIONS, bucket, key);
    if !index.may_have(&name) {
        return Ok(None);
    }
    for entry in index.scan::<Object>(&name, &name)? {
        let (_, object) = entry?;
        if which == Which::Latest || object.is_null {
            return Ok(Some(object));
        }
    }
    Ok(None)
}

pub(super) fn parts_of(index: &Index, body: u128) -> Result<Vec<Part>, Error> {
    Ok(index.first(&keys::parts(body), usize::MAX)?.into_iter().map(|(_, part)| part).collect())
}

pub(super) fn account(index: &mut Index, bucket: u64, objects: i64, bytes: i64) -> Result<(), Error> {
    let key = keys::numbered(keys::USAGE, bucket);
    let old: Usage = index.get(&key)?.unwrap_or_default();
    let objects = old.objects.saturating_add_signed(objects);
    index.put(key, &Usage { objects, bytes: old.bytes.saturating_add_signed(bytes) });
    Ok(())
}

fn remove_part(index: &mut Index, bucket: u64, body: u128, part: &Part) -> Result<(), Error> {
    index.delete(keys::part(body, part.number));
    blobs::release(index, Blob { body, nonce: part.nonce });
    account(index, bucket, 0, -part.size.cast_signed())
}

fn remove_parts(index: &mut Index, bucket: u64, body: u128) -> Result<(), Error> {
    parts_of(index, body)?.iter().try_for_each(|part| remove_part(index, bucket, body, part))
}

pub(super) fn is_inline(object: &Object) -> bool {
    object.parts == 0 && object.size <= INLINE_MAX as u64
}

fn remove_version(index: &mut Index, bucket: u64, key: &str, object: &Object) -> Result<(), Error> {
    index.delete(keys::entry(VERSIONS, bucket, key, object.sequence));
    if object.is_delete_marker {
        return Ok(());
    }
    index.removals.note(bucket);
    if object.parts > 0 {
        remove_parts(index, bucket, object.body)?;
        return account(index, bucket, -1, 0);
    }
    let blob = Blob { body: object.body, nonce: 0 };
    // A reader gets an inline body together with the entry, so nobody can still need it.
    if is_inline(object) {
        index.delete(keys::piece(blob, 0))
    } else {
        blobs::release(index, blob)
    }
    account(index, bucket, -1, -object.size.cast_signed())
}

fn check_open(index: &Index, at: &Target) -> Result<(), Error> {
    match index.get::<u64>(&keys::closed(at.bucket))? {
        Some(closed) if at.epoch <= closed => Err(Error::BucketClosed),
        _ => Ok(()),
    }
}

fn check(condition: &Condition, current: Option<&Object>) -> Result<(), Error> {
    if condition.unchanged.is_some_and(|wanted| current.map(|it| (it.sequence, it.revision)) != Some(wanted)) {
        return Err(Error::PreconditionFailed);
    }
    let Some(object) = current.filter(|it| !it.is_delete_marker) else {
        return if condition.if_match.is_some() { Err(Error::NoSuchKey) } else { Ok(()) };
    };
    check_version(condition, object)
}

fn check_version(condition: &Condition, object: &Object) -> Result<(), Error> {
    let matches = |etag: &String| etag == "*" || *etag == object.etag;
    let holds = condition.if_match.as_ref().is_none_or(matches)
        && !condition.if_none_match.as_ref().is_some_and(matches)
        && condition.size.is_none_or(|size| size == object.size)
        && condition.modified_seconds.is_none_or(|seconds| seconds == object.modified_ms / 1000);
    if holds { Ok(()) } else { Err(Error::PreconditionFailed) }
}

/// Makes `object` the latest version. The caller accounts for its size.
fn add_version(index: &mut Index, at: &Target, mut object: Object, condition: &Condition) -> Result<Reply, Error> {
    check_open(index, at)?;
    if *condition != Condition::default() {
        check(condition, find(index, at.bucket, &at.key, Which::Latest)?.as_ref())?;
    }
    object.is_null = at.versioning != Versioning::Enabled;
    if object.is_null
        && let Some(old) = find(index, at.bucket, &at.key, Which::Null)?
    {
        if old.is_locked(lock_ms(), false) {
            return Err(Error::Locked);
        }
        remove_version(index, at.bucket, &at.key, &old)?;
    }
    if object.sequence == 0 {
        object.sequence = next_sequence(index)?;
    } else if find(index, at.bucket, &at.key, Which::Latest)?.is_some_and(|it| it.sequence >= object.sequence) {
        // With its reserved number it would not be the latest version.
        return Err(Error::Conflict);
    }
    object.modified_ms = creation_ms();
    index.put(keys::entry(VERSIONS, at.bucket, &at.key, object.sequence), &object);
    Ok(described(object))
}

/// See [`KeyRequest::Renew`].
fn renew(index: &mut Index, at: &Target, attributes: Attributes, condition: &Condition) -> Result<Reply, Error> {
    let latest = find(index, at.bucket, &at.key, Which::Latest)?;
    check(condition, latest.as_ref())?;
    let old = latest.filter(|it| it.is_null && !it.is_delete_marker).ok_or(Error::Conflict)?;
    if old.is_locked(lock_ms(), false) {
        return Err(Error::Locked);
    }
    index.delete(keys::entry(VERSIONS, at.bucket, &at.key, old.sequence));
    add_version(index, at, Object { sequence: 0, revision: 0, attributes, ..old }, &Condition::default())
}

/// See [`KeyRequest::Import`]. Versions may arrive in any order.
fn import(index: &mut Index, at: &Target, version: Version, condition: &Condition) -> Result<Reply, Error> {
    if !version.is_sound() {
        return Err(Error::InvalidPart);
    }
    if !version.object.is_delete_marker {
        version.blobs().into_iter().try_for_each(|(blob, size)| blobs::claim(index, blob, size))?;
        account(index, at.bucket, 1, version.object.size.cast_signed())?;
    }
    let Version { object, parts } = version;
    parts.iter().for_each(|part| index.put(keys::part(object.body, part.number), part));
    if object.sequence == 0 {
        return add_version(index, at, object, condition);
    }
    check_open(index, at)?;
    let position = keys::entry(VERSIONS, at.bucket, &at.key, object.sequence);
    if index.get::<Object>(&position)?.is_some() {
        return Err(Error::Conflict);
    }
    if object.is_null
        && let Some(old) = find(index, at.bucket, &at.key, Which::Null)?
    {
        if old.sequence > object.sequence || old.is_locked(lock_ms(), false) {
            return Err(Error::Conflict);
        }
        remove_version(index, at.bucket, &at.key, &old)?;
    }
    // Later writes must be newer, also if the clock of the other cluster was ahead.
    if index.get::<u64>(keys::SEQUENCE)? < Some(object.sequence) {
        index.put(keys::SEQUENCE.to_vec(), &object.sequence);
    }
    index.put(position, &object);
    Ok(described(object))
}

fn described(object: Object) -> Reply {
    Reply::Object(Box::new(object), Vec::new(), None)
}

fn get(index: &Index, at: &Target, which: Which, with_body: bool) -> Result<Reply, Error> {
    let missing = if which == Which::Latest { Error::NoSuchKey } else { Error::NoSuchVersion };
    let object = find(index, at.bucket, &at.key, which)?.ok_or(missing)?;
    let parts = if with_body && object.parts > 0 { parts_of(index, object.body)? } else { Vec::new() };
    let mut inline = None;
    if with_body && object.size > 0 && is_inline(&object) {
        let damaged = || Error::Damaged("a body in the index is missing or has a wrong checksum".into());
        let piece = index.get(&keys::piece(Blob { body: object.body, nonce: 0 }, 0))?;
        let Some(StoredPiece { place: Place::Inline(bytes), sums }) = piece else { return Err(damaged()) };
        let tag = verified_tags(&sums, &bytes).ok_or_else(damaged)?;
        inline = Some(if tag.is_empty() { bytes } else { [&bytes[..], &tag].concat().into() });
    }
    Ok(Reply::Object(Box::new(object), parts, inline))
}

fn upload_of(index: &Index, at: &Target, upload: u64) -> Result<(Vec<u8>, Object), Error> {
    let key = keys::entry(UPLOADS, at.bucket, &at.key, upload);
    let object = index.get(&key)?.ok_or(Error::NoSuchUpload)?;
    Ok((key, object))
}

/// Keeps the listed parts of an upload, removes the others, and returns the size of those kept.
fn select_parts(index: &mut Index, bucket: u64, body: u128, listed: Vec<(u32, u64)>) -> Result<u64, Error> {
    let mut wanted = BTreeMap::from_iter(listed);
    let mut size = 0;
    for part in parts_of(index, body)? {
        match wanted.remove(&part.number) {
            Some(nonce) if nonce == part.nonce => size += part.size,
            Some(_) => return Err(Error::InvalidPart),
            None => remove_part(index, bucket, body, &part)?,
        }
    }
    if wanted.is_empty() { Ok(size) } else { Err(Error::InvalidPart) }
}

pub fn apply(index: &mut Index, at: &Target, request: KeyRequest) -> Result<Reply, Error> {
    if !request.leaves_key() {
        index.watch.note(at.bucket, &at.key);
    }
    let is_import = matches!(request, KeyRequest::Import { .. });
    let kind = match request {
        KeyRequest::Put { .. } => Some(ChangeKind::Put),
        KeyRequest::PutAs { kind, .. } => Some(kind),
        KeyRequest::Renew { .. } => Some(ChangeKind::Copied),
        KeyRequest::Complete { .. } => Some(ChangeKind::Completed),
        KeyRequest::Delete { .. } if at.versioning == Versioning::Off => Some(ChangeKind::Deleted),
        KeyRequest::Delete { which: Which::Latest, .. } => Some(ChangeKind::Marker),
        KeyRequest::Delete { .. } => Some(ChangeKind::VersionDeleted),
        _ => None,
    };
    let reply = carry_out(index, at, request)?;
    match (&reply, kind) {
        (Reply::Object(object, ..), Some(kind)) => log::append(index, at.bucket, &at.key, kind, object)?,
        (Reply::Object(object, ..), None) if is_import => log::append_imported(index, at.bucket, &at.key, object)?,
        _ => {}
    }
    Ok(reply)
}

fn carry_out(index: &mut Index, at: &Target, request: KeyRequest) -> Result<Reply, Error> {
    match request {
        KeyRequest::Compare => log::compare_later(index, at.bucket, &at.key).map(|()| Reply::Done),
        KeyRequest::ReplicationState { endpoints, modified_ms } => {
            log::state(index, at.bucket, &at.key, &endpoints, modified_ms).map(Reply::ReplicationState)
        }
        KeyRequest::Get { which, with_body } => get(index, at, which, with_body),
        KeyRequest::Put { object, condition } | KeyRequest::PutAs { object, condition, .. } => {
            blobs::claim(index, Blob { body: object.body, nonce: 0 }, object.size)?;
            account(index, at.bucket, 1, object.size.cast_signed())?;
            add_version(index, at, *object, &condition)
        }
        KeyRequest::Delete { which, caller, condition, bypass_governance } => {
            let adds_marker = which == Which::Latest && at.versioning != Versioning::Off;
            // The caller may not know yet that versioning was enabled; it must not remove a numbered version then.
            let which = if which == Which::Latest && !adds_marker { Which::Null } else { which };
            let found = find(index, at.bucket, &at.key, which)?;
            check(&Condition { unchanged: condition.unchanged, ..Condition::default() }, found.as_ref())?;
            match &found {
                Some(latest) if adds_marker && latest.is_delete_marker && condition.if_match.is_some() => {
                    return Err(Error::PreconditionFailed);
                }
                // A marker is compared as any version: it has no ETag and no size.
                Some(version) => check_version(&condition, version)?,
                None if condition != Condition::default() => return Ok(Reply::Done),
                None => {}
            }
            if condition.is_noncurrent && find(index, at.bucket, &at.key, Which::Latest)? == found {
                return Err(Error::PreconditionFailed);
            }
            if adds_marker {
                let attributes = Attributes { owner: caller, ..Attributes::default() };
                let marker = Object { is_delete_marker: true, attributes, ..Object::default() };
                return add_version(index, at, marker, &Condition::default());
            }
            let Some(object) = found else { return Ok(Reply::Done) };
            if object.is_locked(lock_ms(), bypass_governance) {
                return Err(Error::Locked);
            }
            remove_version(index, at.bucket, &at.key, &object)?;
            Ok(described(object))
        }
        KeyRequest::Update { sequence, revision, attributes } => {
            let key = keys::entry(VERSIONS, at.bucket, &at.key, sequence);
            let old = index.get::<Object>(&key)?.filter(|it| it.revision == revision).ok_or(Error::Conflict)?;
            if attributes.tags != old.attributes.tags {
                let kind = if attributes.tags.is_empty() { ChangeKind::Untagged } else { ChangeKind::Tagged };
                log::append(index, at.bucket, &at.key, kind, &old)?;
            }
            index.put(key, &Object { revision: revision.wrapping_add(1), attributes: *attributes, ..old });
            Ok(Reply::Done)
        }
        KeyRequest::CreateUpload { mut object } => {
            check_open(index, at)?;
            object.sequence = next_sequence(index)?;
            object.modified_ms = creation_ms();
            index.put(keys::entry(UPLOADS, at.bucket, &at.key, object.sequence), &object);
            Ok(described(*object))
        }
        KeyRequest::GetUpload { upload, with_parts } => {
            let (_, object) = upload_of(index, at, upload)?;
            let parts = if with_parts { parts_of(index, object.body)? } else { Vec::new() };
            Ok(Reply::Object(Box::new(object), parts, None))
        }
        KeyRequest::PutPart { upload, part } => {
            let body = upload_of(index, at, upload)?.1.body;
            if let Some(old) = index.get::<Part>(&keys::part(body, part.number))? {
                remove_part(index, at.bucket, body, &old)?;
            }
            blobs::claim(index, Blob { body, nonce: part.nonce }, part.size)?;
            account(index, at.bucket, 0, part.size.cast_signed())?;
            index.put(keys::part(body, part.number), &Part { modified_ms: creation_ms(), ..part });
            Ok(Reply::Done)
        }
        KeyRequest::Complete { upload, parts, etag, checksum, default_retention, condition } => {
            let (key, mut object) = upload_of(index, at, upload)?;
            object.attributes.retention = object.attributes.retention.or(default_retention);
            let count = parts.len() as u32;
            let size = select_parts(index, at.bucket, object.body, parts)?;
            index.delete(key);
            account(index, at.bucket, 1, 0)?;
            add_version(
                index,
                at,
                Object { sequence: 0, size, etag, checksum, parts: count, upload, ..object },
                &condition,
            )
        }
        KeyRequest::Reserve { condition } => {
            check(&condition, find(index, at.bucket, &at.key, Which::Latest)?.as_ref())?;
            Ok(described(Object { sequence: next_sequence(index)?, ..Object::default() }))
        }
        KeyRequest::Import { object, parts, condition } => {
            import(index, at, Version { object: *object, parts }, &condition)
        }
        KeyRequest::Renew { attributes, condition } => renew(index, at, *attributes, &condition),
        KeyRequest::Abort { upload } => {
            let (key, object) = upload_of(index, at, upload)?;
            index.delete(key);
            remove_parts(index, at.bucket, object.body).map(|()| Reply::Done)
        }
    }
}

pub fn close(index: &mut Index, bucket: u64, epoch: u64) -> Result<(), Error> {
    let share = index.get::<Share>(keys::SHARE)?;
    let prefix = keys::numbered(VERSIONS, bucket);
    for entry in index.scan::<()>(&prefix, &prefix)? {
        let key = keys::key_of(&entry?.0)?;
        if share.is_none_or(|share| share.has(bucket, &key)) {
            return Err(Error::BucketNotEmpty);
        }
    }
    let closed = index.get::<u64>(&keys::closed(bucket))?.unwrap_or(0);
    index.put(keys::closed(bucket), &closed.max(epoch));
    Ok(())
}

/// Closes a deleted bucket for good and removes some of its content. Returns true when nothing is left.
pub fn purge(index: &mut Index, bucket: u64) -> Result<bool, Error> {
    index.put(keys::closed(bucket), &u64::MAX);
    let versions = index.first::<Object>(&keys::numbered(VERSIONS, bucket), PURGED_MAX)?;
    let uploads = index.first::<Object>(&keys::numbered(UPLOADS, bucket), PURGED_MAX)?;
    if versions.is_empty() && uploads.is_empty() {
        index.delete(keys::numbered(keys::USAGE, bucket));
        return Ok(true);
    }
    for (key, _) in versions.iter().chain(&uploads) {
        index.watch.note(bucket, &keys::key_of(key)?);
    }
    for (key, object) in versions {
        remove_version(index, bucket, &keys::key_of(&key)?, &object)?;
    }
    for (key, upload) in uploads {
        index.delete(key);
        remove_parts(index, bucket, upload.body)?;
    }
    Ok(false)
}
