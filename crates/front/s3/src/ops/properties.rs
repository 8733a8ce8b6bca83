//! The properties of a version that can change: its ACL, tags, retention and legal hold.

use super::delete::bypasses_governance;
use super::read::shown_version;
use crate::attributes::{self, OBJECT_TAGS_MAX, require_object_lock, timestamp};
use crate::call::Call;
use crate::error::{Failure, Result};
use crate::permissions::Access;
use crate::{acl, controls};
use cairn_objects::catalog::Bucket;
use cairn_objects::model::{Attributes, Object, Permission};
use cairn_objects::{Error, clock};
use s3s::dto::*;
use std::sync::Arc;

/// How often a change starts over because the version was changed at the same time.
const ATTEMPTS_MAX: usize = 16;
const GET_ACL: Access = Access::new("GetObjectAcl", "GetObjectVersionAcl", Some(Permission::ReadAcp));
const PUT_ACL: Access = Access::new("PutObjectAcl", "PutObjectVersionAcl", Some(Permission::WriteAcp));
const GET_TAGS: Access = Access::new("GetObjectTagging", "GetObjectVersionTagging", None);
const PUT_TAGS: Access = Access::new("PutObjectTagging", "PutObjectVersionTagging", None);
const DELETE_TAGS: Access = Access::new("DeleteObjectTagging", "DeleteObjectVersionTagging", None);
const GET_RETENTION: Access = Access::new("GetObjectRetention", "GetObjectRetention", None);
const PUT_RETENTION: Access = Access::new("PutObjectRetention", "PutObjectRetention", None);
const GET_HOLD: Access = Access::new("GetObjectLegalHold", "GetObjectLegalHold", None);
const PUT_HOLD: Access = Access::new("PutObjectLegalHold", "PutObjectLegalHold", None);

/// A bucket, a key and a version id.
#[derive(Clone, Copy)]
struct Name<'a> {
    bucket: &'a str,
    key: &'a str,
    version: &'a Option<String>,
}

async fn read(
    call: &mut Call,
    Name { bucket, key, version }: Name<'_>,
    access: Access,
) -> Result<(Arc<Bucket>, Object)> {
    let bucket = call.addressed_bucket(bucket).await?;
    let object = call.object(&bucket, key, version.as_deref(), access).await?.object;
    shown_version(&bucket, &object).into_iter().for_each(|id| call.set("x-amz-version-id", id));
    Ok((bucket, object))
}

/// Applies `change` to the very version whose permissions were checked.
async fn update<T: Default>(
    call: &mut Call,
    name: Name<'_>,
    access: Access,
    change: impl Fn(&Call, &Bucket, &mut Attributes) -> Result,
) -> Result<T> {
    for _ in 0..ATTEMPTS_MAX {
        let (bucket, object) = read(call, name, access).await?;
        let mut attributes = object.attributes.clone();
        change(call, &bucket, &mut attributes)?;
        match call.objects.update(&bucket, name.key, &object, attributes).await {
            Err(Error::Conflict) => {}
            outcome => return Ok(outcome.map(|()| T::default())?),
        }
    }
    Err(Error::Conflict.into())
}

pub async fn get_object_acl(call: &mut Call, input: GetObjectAclInput) -> Result<GetObjectAclOutput> {
    let (bucket, object) =
        read(call, Name { bucket: &input.bucket, key: &input.key, version: &input.version_id }, GET_ACL).await?;
    let grants = Some(acl::to_xml(call, &bucket, &object.attributes.grants).await?);
    let owner = Some(acl::owner(call, &bucket, &object.attributes.owner).await?);
    Ok(GetObjectAclOutput { grants, owner, ..Default::default() })
}

pub async fn put_object_acl(call: &mut Call, input: PutObjectAclInput) -> Result<PutObjectAclOutput> {
    let name = Name { bucket: &input.bucket, key: &input.key, version: &input.version_id };
    let (bucket, object) = match read(call, name, PUT_ACL).await {
        Err(failure) if failure.is_denied() && call.limits.is_some() => return confirm_acl(call, name, &input).await,
        found => found?,
    };
    let owner = object.attributes.owner.clone();
    let grants = acl::from_request(call, &bucket, &owner, input.access_control_policy.as_ref()).await?;
    controls::check_new_grants(&bucket, &grants)?;
    if call.is(&bucket, &owner) {
        let action = PUT_ACL.actions[usize::from(input.version_id.is_some())];
        call.require_for_grants(&bucket, action, &input.key, Some(&object), &grants)?;
    }
    let change = |_: &Call, _: &Bucket, attributes: &mut Attributes| {
        attributes.grants.clone_from(&grants);
        if attributes.owner == owner { Ok(()) } else { Err(Error::Conflict.into()) }
    };
    update(call, name, PUT_ACL, change).await
}

/// A limited key that may write an object may also send the list that it has already. s3cmd does so after each copy.
async fn confirm_acl(call: &mut Call, name: Name<'_>, input: &PutObjectAclInput) -> Result<PutObjectAclOutput> {
    let bucket = call.writable(name.bucket, name.key, "PutObject").await?;
    call.refuse_denied(&bucket, PUT_ACL.actions[usize::from(name.version.is_some())], name.key)?;
    let (_, Object { attributes, .. }) = read(call, name, GET_ACL).await?;
    let sent = acl::from_request(call, &bucket, &attributes.owner, input.access_control_policy.as_ref()).await?;
    let present = attributes.grants;
    if sent.iter().all(|grant| present.contains(grant)) && present.iter().all(|grant| sent.contains(grant)) {
        Ok(PutObjectAclOutput::default())
    } else {
        Err(Failure::denied())
    }
}

pub async fn get_object_tagging(call: &mut Call, input: GetObjectTaggingInput) -> Result<GetObjectTaggingOutput> {
    let (_, object) =
        read(call, Name { bucket: &input.bucket, key: &input.key, version: &input.version_id }, GET_TAGS).await?;
    Ok(GetObjectTaggingOutput { tag_set: attributes::tags_to_xml(object.attributes.tags), version_id: None })
}

fn set_tags(call: &Call, _: &Bucket, attributes: &mut Attributes) -> Result {
    attributes.tags.clone_from(&call.tags);
    Ok(())
}

pub async fn put_object_tagging(call: &mut Call, input: PutObjectTaggingInput) -> Result<PutObjectTaggingOutput> {
    call.tags = attributes::tags_from_xml(&input.tagging.tag_set, OBJECT_TAGS_MAX)?;
    update(call, Name { bucket: &input.bucket, key: &input.key, version: &input.version_id }, PUT_TAGS, set_tags).await
}

pub async fn delete_object_tagging(
    call: &mut Call,
    input: DeleteObjectTaggingInput,
) -> Result<DeleteObjectTaggingOutput> {
    call.tags.clear();
    update(call, Name { bucket: &input.bucket, key: &input.key, version: &input.version_id }, DELETE_TAGS, set_tags)
        .await
}

pub async fn get_object_retention(call: &mut Call, input: GetObjectRetentionInput) -> Result<GetObjectRetentionOutput> {
    let (bucket, object) =
        read(call, Name { bucket: &input.bucket, key: &input.key, version: &input.version_id }, GET_RETENTION).await?;
    require_object_lock(&bucket)?;
    let stored =
        object.attributes.retention.ok_or_else(|| fail!(NoSuchObjectLockConfiguration, "it has no retention"))?;
    let mode = Some(ObjectLockRetentionMode::from_static(attributes::mode_name(stored)));
    let retention = ObjectLockRetention { mode, retain_until_date: Some(timestamp(stored.until_ms)) };
    Ok(GetObjectRetentionOutput { retention: Some(retention) })
}

pub async fn put_object_retention(call: &mut Call, input: PutObjectRetentionInput) -> Result<PutObjectRetentionOutput> {
    let change = |call: &Call, bucket: &Bucket, attributes: &mut Attributes| {
        require_object_lock(bucket)?;
        let malformed = || fail!(MalformedXML, "a retention has a date, and the mode GOVERNANCE or COMPLIANCE");
        let new = match input.retention.as_ref().ok_or_else(malformed)? {
            ObjectLockRetention { mode: None, retain_until_date: None } => None,
            ObjectLockRetention { mode: Some(mode), retain_until_date: Some(until) } => {
                Some(attributes::retention(attributes::is_compliance(mode.as_str()).ok_or_else(malformed)?, until)?)
            }
            _ => return Err(malformed()),
        };
        if let Some(old) = attributes.retention.filter(|old| old.until_ms > clock::lock_ms()) {
            let only_extends =
                new.is_some_and(|new| new.is_compliance == old.is_compliance && new.until_ms >= old.until_ms);
            if !only_extends && (old.is_compliance || !bypasses_governance(call, bucket, &input.key)) {
                return Err(Error::Locked.into());
            }
        }
        attributes.retention = new;
        Ok(())
    };
    update(call, Name { bucket: &input.bucket, key: &input.key, version: &input.version_id }, PUT_RETENTION, change)
        .await
}

pub async fn get_object_legal_hold(
    call: &mut Call,
    input: GetObjectLegalHoldInput,
) -> Result<GetObjectLegalHoldOutput> {
    let (bucket, object) =
        read(call, Name { bucket: &input.bucket, key: &input.key, version: &input.version_id }, GET_HOLD).await?;
    require_object_lock(&bucket)?;
    let is_on =
        object.attributes.legal_hold.ok_or_else(|| fail!(NoSuchObjectLockConfiguration, "it has no legal hold"))?;
    let status = Some(ObjectLockLegalHoldStatus::from_static(if is_on { "ON" } else { "OFF" }));
    Ok(GetObjectLegalHoldOutput { legal_hold: Some(ObjectLockLegalHold { status }) })
}

pub async fn put_object_legal_hold(
    call: &mut Call,
    input: PutObjectLegalHoldInput,
) -> Result<PutObjectLegalHoldOutput> {
    let change = |_: &Call, bucket: &Bucket, attributes: &mut Attributes| {
        require_object_lock(bucket)?;
        let is_on = input.legal_hold.as_ref().and_then(|it| attributes::is_on(it.status.as_ref()?.as_str()));
        attributes.legal_hold = Some(is_on.ok_or_else(|| fail!(MalformedXML, "the status is ON or OFF"))?);
        Ok(())
    };
    update(call, Name { bucket: &input.bucket, key: &input.key, version: &input.version_id }, PUT_HOLD, change).await
}
