//! The default encryption, the object lock and the public access of a bucket.

use super::{BucketAccess, Result, Settings};
use crate::ops::{buckets, protection};
use crate::{attributes, controls, documents};
use cairn_objects::catalog::Bucket;
use cairn_objects::model::{Grant, Grantee, Permission};
use s3s::dto;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The actions with which someone reads objects or their keys.
const READS: [&str; 4] = ["GetObject", "GetObjectVersion", "ListBucket", "ListBucketVersions"];
/// Those with which someone changes or deletes objects, or can take the right to.
const WRITES: [&str; 7] = [
    "PutObject",
    "DeleteObject",
    "DeleteObjectVersion",
    "DeleteBucket",
    "PutBucketAcl",
    "PutBucketPolicy",
    "PutLifecycleConfiguration",
];

/// The server-side encryption of an object, or of the new objects of a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = S3Encryption)]
pub struct Encryption {
    /// `AES256` for the root key of the store, or `aws:kms` for a master key. An object may also have `customer`.
    #[schema(example = "AES256")]
    pub algorithm: String,
    /// The master key.
    pub key: Option<String>,
}

/// Who can end a retention early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = S3RetentionMode)]
pub enum RetentionMode {
    /// An S3 client with the right to bypass it.
    Governance,
    /// Nobody, short of deleting the bucket.
    Compliance,
}

/// The object lock of a bucket. Without both fields, new objects get no retention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = S3ObjectLock)]
pub struct ObjectLock {
    /// The mode of the retention of new objects.
    pub mode: Option<RetentionMode>,
    /// Its length in days.
    pub days: Option<i32>,
}

/// The public access block of a bucket.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3PublicAccessBlock)]
pub struct PublicAccessBlock {
    /// A new public access control list is refused.
    pub block_public_acls: bool,
    /// Public entries of access control lists allow nothing.
    pub ignore_public_acls: bool,
    /// A new public policy is refused.
    pub block_public_policy: bool,
    /// A public policy allows nothing.
    pub restrict_public_buckets: bool,
}

impl Encryption {
    pub(super) fn of(bucket: &Bucket) -> Result<Option<Self>> {
        let rules = documents::get::<dto::ServerSideEncryptionConfiguration>(bucket)?.unwrap_or_default().rules;
        let default = rules.into_iter().find_map(|rule| rule.apply_server_side_encryption_by_default);
        Ok(default.map(|it| Self { algorithm: it.sse_algorithm.as_str().to_owned(), key: it.kms_master_key_id }))
    }
}

impl RetentionMode {
    pub(super) fn new(is_compliance: bool) -> Self {
        if is_compliance { Self::Compliance } else { Self::Governance }
    }

    pub(super) fn to_s3(self) -> dto::ObjectLockRetentionMode {
        dto::ObjectLockRetentionMode::from_static(if self == Self::Compliance { "COMPLIANCE" } else { "GOVERNANCE" })
    }
}

impl ObjectLock {
    pub(super) fn of(bucket: &Bucket) -> Result<Option<Self>> {
        let Some(lock) = documents::get::<dto::ObjectLockConfiguration>(bucket)? else { return Ok(None) };
        let dto::DefaultRetention { days, mode, years } =
            lock.rule.and_then(|rule| rule.default_retention).unwrap_or_default();
        let mode = mode.and_then(|it| attributes::is_compliance(it.as_str())).map(RetentionMode::new);
        Ok(Some(Self { mode, days: days.or(years.map(|years| years.saturating_mul(365))) }))
    }
}

impl PublicAccessBlock {
    pub(super) fn of(bucket: &Bucket) -> Self {
        Self {
            block_public_acls: controls::blocks(bucket, |it| it.block_public_acls),
            ignore_public_acls: controls::blocks(bucket, |it| it.ignore_public_acls),
            block_public_policy: controls::blocks(bucket, |it| it.block_public_policy),
            restrict_public_buckets: controls::blocks(bucket, |it| it.restrict_public_buckets),
        }
    }
}

/// Whether a list that is in effect gives one of these permissions to requests without a signature.
pub(super) fn grants_to_anyone(bucket: &Bucket, grants: &[Grant], permissions: &[Permission]) -> bool {
    grants.iter().any(|grant| {
        let gives = grant.permission == Permission::FullControl || permissions.contains(&grant.permission);
        gives && grant.grantee == Grantee::Everyone && controls::is_in_effect(bucket, grant)
    })
}

/// Whether the policy or the list of a bucket lets anyone read, and write, at least a part of it.
pub(super) fn exposure(bucket: &Bucket) -> Result<(bool, bool)> {
    let policy = controls::policy_of(bucket)?.filter(|_| !controls::blocks(bucket, |it| it.restrict_public_buckets));
    let is_open = |actions: &[&str], permissions: &[Permission]| {
        policy.as_ref().is_some_and(|policy| actions.iter().any(|action| policy.opens(action)))
            || grants_to_anyone(bucket, &bucket.grants, permissions)
    };
    Ok((is_open(&READS, &[Permission::Read]), is_open(&WRITES, &[Permission::Write, Permission::WriteAcp])))
}

impl BucketAccess {
    /// Sets or removes the encryption of new objects.
    pub async fn set_encryption(&self, encryption: Option<Encryption>) -> Result<Settings> {
        let mut call = self.call().await?;
        let bucket = self.bucket.clone();
        if let Some(Encryption { algorithm, key }) = encryption {
            let default =
                dto::ServerSideEncryptionByDefault { kms_master_key_id: key, sse_algorithm: algorithm.into() };
            let rule = dto::ServerSideEncryptionRule {
                apply_server_side_encryption_by_default: Some(default),
                blocked_encryption_types: None,
                bucket_key_enabled: None,
            };
            let input = dto::PutBucketEncryptionInput {
                bucket,
                checksum_algorithm: None,
                content_md5: None,
                expected_bucket_owner: None,
                server_side_encryption_configuration: dto::ServerSideEncryptionConfiguration { rules: vec![rule] },
            };
            protection::put_bucket_encryption(&mut call, input).await?;
        } else {
            let input = dto::DeleteBucketEncryptionInput { bucket, expected_bucket_owner: None };
            protection::delete_bucket_encryption(&mut call, input).await?;
        }
        self.settings().await
    }

    /// Enables object lock, which cannot be undone, and sets the retention of new objects.
    pub async fn set_object_lock(&self, ObjectLock { mode, days }: ObjectLock) -> Result<Settings> {
        let retention = dto::DefaultRetention { days, mode: mode.map(RetentionMode::to_s3), years: None };
        let rule = dto::ObjectLockRule { default_retention: Some(retention) };
        let lock = dto::ObjectLockConfiguration {
            object_lock_enabled: Some(dto::ObjectLockEnabled::from_static("Enabled")),
            rule: (mode.is_some() || days.is_some()).then_some(rule),
        };
        let input = dto::PutObjectLockConfigurationInput {
            bucket: self.bucket.clone(),
            object_lock_configuration: Some(lock),
            ..Default::default()
        };
        buckets::put_object_lock_configuration(&mut self.call().await?, input).await?;
        self.settings().await
    }

    /// Switches all four settings of the public access block on or off.
    pub async fn block_public_access(&self, is_blocked: bool) -> Result<Settings> {
        let mut call = self.call().await?;
        let bucket = self.bucket.clone();
        if is_blocked {
            let input = dto::PutPublicAccessBlockInput {
                bucket,
                checksum_algorithm: None,
                content_md5: None,
                expected_bucket_owner: None,
                public_access_block_configuration: dto::PublicAccessBlockConfiguration {
                    block_public_acls: Some(true),
                    block_public_policy: Some(true),
                    ignore_public_acls: Some(true),
                    restrict_public_buckets: Some(true),
                },
            };
            protection::put_public_access_block(&mut call, input).await?;
        } else {
            let input = dto::DeletePublicAccessBlockInput { bucket, expected_bucket_owner: None };
            protection::delete_public_access_block(&mut call, input).await?;
        }
        self.settings().await
    }
}
