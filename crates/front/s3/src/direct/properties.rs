//! The type, tags, encryption and retention of an object.

use super::objects::describe;
use super::protection::{self, Encryption, RetentionMode};
use super::{BucketAccess, DirectError, ListedObject, ObjectName, Result, RuleTag, check_key};
use crate::attributes::{tags_to_xml, timestamp};
use crate::ops::{self, properties};
use cairn_objects::Entry;
use cairn_objects::encryption::{Envelope, KeySource};
use cairn_objects::model::{Permission, Which};
use s3s::dto;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The last second of 31 December 9999, in Unix time.
const UNTIL_MAX: u64 = 253_402_300_799;

/// An object or a version, with its properties.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3ObjectDetails)]
pub struct ObjectDetails {
    /// What a listing has of it.
    #[serde(flatten)]
    pub object: ListedObject,
    /// The media type with which the gateways send it.
    pub content_type: Option<String>,
    /// Its tags, by key.
    pub tags: Vec<RuleTag>,
    /// Its server-side encryption.
    pub encryption: Option<Encryption>,
    /// Until when this version cannot be deleted.
    pub retention: Option<ObjectRetention>,
    /// This version cannot be deleted until the hold is lifted.
    pub legal_hold: bool,
    /// Its own access control list lets anyone read it.
    pub has_public_acl: bool,
}

/// The retention of a version.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = S3Retention)]
pub struct ObjectRetention {
    /// Who can end it early.
    pub mode: RetentionMode,
    /// Its end in Unix seconds.
    pub until: u64,
}

/// A change of an object. Give one of the three.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = S3ObjectChange)]
pub struct ObjectChange {
    /// Replaces all its tags.
    pub tags: Option<Vec<RuleTag>>,
    /// Sets or extends its retention. The bucket needs object lock.
    pub retention: Option<ObjectRetention>,
    /// Places or lifts a legal hold. The bucket needs object lock.
    pub legal_hold: Option<bool>,
}

fn encryption_of(envelope: Envelope) -> Encryption {
    let (algorithm, key) = match envelope.source {
        KeySource::Store => ("AES256", None),
        KeySource::Named(_, name) => ("aws:kms", Some(name)),
        KeySource::Customer => ("customer", None),
    };
    Encryption { algorithm: algorithm.to_owned(), key }
}

impl BucketAccess {
    /// Describes an object. That needs none of its encryption keys.
    pub async fn details(&self, ObjectName { key, version }: ObjectName) -> Result<ObjectDetails> {
        check_key(&key)?;
        let call = self.served_call().await?;
        let bucket = call.addressed_bucket(&self.bucket).await?;
        let which = ops::which(version.as_deref())?;
        call.refuse_denied(&bucket, "GetObjectAttributes", &key)?;
        let object = self.objects.get(&bucket, &key, which, false).await?.object;
        if object.is_delete_marker {
            return Err(DirectError::NotFound("the object has been deleted".to_owned()));
        }
        let is_latest = version.is_none()
            || self.objects.get(&bucket, &key, Which::Latest, false).await?.object.sequence == object.sequence;
        let attributes = object.attributes.clone();
        let has_version = version.is_some() || !object.is_null;
        let content_type = attributes.visible_headers().find(|(name, _)| name == "content-type");
        Ok(ObjectDetails {
            object: describe(Entry { key, object: Some(object), is_latest }, has_version),
            content_type: content_type.map(|(_, value)| String::from_utf8_lossy(value).into_owned()),
            tags: attributes.tags.iter().cloned().map(|(key, value)| RuleTag { key, value }).collect(),
            encryption: Envelope::of(&attributes)?.map(encryption_of),
            retention: attributes.retention.map(|it| ObjectRetention {
                mode: RetentionMode::new(it.is_compliance),
                until: it.until_ms.div_ceil(1000),
            }),
            legal_hold: attributes.legal_hold == Some(true),
            has_public_acl: protection::grants_to_anyone(&bucket, &attributes.grants, &[Permission::Read]),
        })
    }

    /// Changes the tags, the retention or the legal hold of an object.
    pub async fn change(&self, ObjectName { key, version }: ObjectName, change: ObjectChange) -> Result {
        check_key(&key)?;
        let mut call = self.served_call().await?;
        let bucket = self.bucket.clone();
        let version_id = version;
        match (change.tags, change.retention, change.legal_hold) {
            (Some(tags), None, None) => {
                let tag_set = tags_to_xml(tags.into_iter().map(|it| (it.key, it.value)).collect());
                let input = dto::PutObjectTaggingInput {
                    bucket,
                    checksum_algorithm: None,
                    content_md5: None,
                    expected_bucket_owner: None,
                    key,
                    request_payer: None,
                    tagging: dto::Tagging { tag_set },
                    version_id,
                };
                properties::put_object_tagging(&mut call, input).await?;
            }
            (None, Some(ObjectRetention { until, .. }), None) if until > UNTIL_MAX => {
                return Err(DirectError::Invalid("a retention ends before the year 10000, in seconds".to_owned()));
            }
            (None, Some(ObjectRetention { mode, until }), None) => {
                let mode = Some(mode.to_s3());
                let retain_until_date = Some(timestamp(until * 1000));
                let retention = Some(dto::ObjectLockRetention { mode, retain_until_date });
                let input = dto::PutObjectRetentionInput { bucket, key, version_id, retention, ..Default::default() };
                properties::put_object_retention(&mut call, input).await?;
            }
            (None, None, Some(is_held)) => {
                let status = Some(dto::ObjectLockLegalHoldStatus::from_static(if is_held { "ON" } else { "OFF" }));
                let legal_hold = Some(dto::ObjectLockLegalHold { status });
                let input = dto::PutObjectLegalHoldInput { bucket, key, version_id, legal_hold, ..Default::default() };
                properties::put_object_legal_hold(&mut call, input).await?;
            }
            _ => return Err(DirectError::Invalid("give either `tags`, `retention` or `legal_hold`".to_owned())),
        }
        Ok(())
    }
}
