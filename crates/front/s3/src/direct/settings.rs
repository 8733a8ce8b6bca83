//! The versioning, lifecycle rules and policy of a bucket. No gateway needs to run.

use super::protection::{self, Encryption, ObjectLock, PublicAccessBlock};
use super::{BucketAccess, Result, Rule, Website};
use crate::controls;
use crate::documents::{self, POLICY};
use crate::ops::buckets;
use cairn_objects::model::Versioning;
use cairn_service::consent::Consent;
use s3s::dto::*;
use serde::Serialize;
use utoipa::ToSchema;

/// What decides how long the objects of a bucket stay, and who reaches them.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3BucketSettings)]
pub struct Settings {
    /// Whether it keeps old versions.
    pub versioning: Versioning,
    /// Its lifecycle rules.
    pub lifecycle: Vec<Rule>,
    /// Its policy, as JSON text.
    pub policy: Option<String>,
    /// The policy allows something to everyone.
    pub policy_is_public: bool,
    /// Its website, if it is one.
    pub website: Option<Website>,
    /// The host names that lead to its website, also while it has none.
    #[schema(required = false)]
    pub website_hosts: Vec<String>,
    /// The encryption of new objects.
    pub encryption: Option<Encryption>,
    /// Its object lock, if it has one.
    pub object_lock: Option<ObjectLock>,
    /// What overrides a public policy or access control list.
    pub public_access_block: PublicAccessBlock,
    /// Its policy or its access control list lets anyone read or list objects without a key.
    pub anyone_can_read: bool,
    /// The same for writing or deleting objects.
    pub anyone_can_write: bool,
}

impl Settings {
    /// What anyone can do without a key, if anything.
    pub fn exposure(&self) -> Option<&'static str> {
        let is_open = self.policy_is_public && !self.public_access_block.restrict_public_buckets;
        match (self.anyone_can_read, self.anyone_can_write) {
            (true, true) => Some("anyone can read and write"),
            (true, false) => Some("anyone can read"),
            (false, true) => Some("anyone can write"),
            (false, false) => is_open.then_some("its policy allows something to everyone"),
        }
    }

    /// What a change from `before` means for public access. It continues the sentence of an audit event.
    pub fn exposure_note(&self, before: &Self) -> Option<String> {
        match (before.exposure(), self.exposure()) {
            (None, Some(now)) => Some(format!("made the bucket public: {now}")),
            (Some(old), Some(now)) if old != now => Some(format!("changed the public access to the bucket: {now}")),
            (Some(_), Some(now)) => Some(format!("left the bucket public: {now}")),
            (Some(_), None) => Some("made the bucket private".to_owned()),
            (None, None) => None,
        }
    }
}

impl BucketAccess {
    /// The present settings. No policy hides them, so that a wrong one can be seen.
    pub async fn settings(&self) -> Result<Settings> {
        let call = self.call().await?;
        let bucket = call.find_bucket(&self.bucket).await?;
        let rules = documents::get::<BucketLifecycleConfiguration>(&bucket)?.unwrap_or_default().rules;
        let (anyone_can_read, anyone_can_write) = protection::exposure(&bucket)?;
        Ok(Settings {
            versioning: bucket.versioning,
            lifecycle: rules.iter().map(Rule::from_s3).collect(),
            policy: bucket.documents.get(POLICY).cloned(),
            policy_is_public: controls::policy_of(&bucket)?.is_some_and(|policy| policy.is_public()),
            website: Website::of(&bucket)?,
            website_hosts: call.view.settings().await?.hosts_of(&bucket.name),
            encryption: Encryption::of(&bucket)?,
            object_lock: ObjectLock::of(&bucket)?,
            public_access_block: PublicAccessBlock::of(&bucket),
            anyone_can_read,
            anyone_can_write,
        })
    }

    /// Enables or suspends versioning.
    pub async fn set_versioning(&self, is_enabled: bool) -> Result<Settings> {
        let status = if is_enabled { BucketVersioningStatus::ENABLED } else { BucketVersioningStatus::SUSPENDED };
        let status = Some(BucketVersioningStatus::from_static(status));
        let input = PutBucketVersioningInput {
            bucket: self.bucket.clone(),
            checksum_algorithm: None,
            content_md5: None,
            expected_bucket_owner: None,
            mfa: None,
            versioning_configuration: VersioningConfiguration { mfa_delete: None, status },
        };
        buckets::put_bucket_versioning(&mut self.call().await?, input).await?;
        self.settings().await
    }

    /// Replaces all lifecycle rules.
    pub async fn set_lifecycle(&self, rules: &[Rule], consent: Consent) -> Result<Settings> {
        let mut call = self.call().await?;
        let bucket = self.bucket.clone();
        if rules.is_empty() {
            let input = DeleteBucketLifecycleInput { bucket, ..Default::default() };
            buckets::delete_bucket_lifecycle(&mut call, input).await?;
        } else {
            let rules = rules.iter().map(Rule::to_s3).collect::<Result<Vec<_>>>()?;
            if consent == Consent::Missing {
                let present = call.addressed_bucket(&bucket).await?;
                let due = crate::lifecycle::newly_due(&self.objects, &present, rules.clone()).await?;
                consent.check(format!("applying these rules to bucket {bucket}"), due)?;
            }
            let lifecycle_configuration = Some(BucketLifecycleConfiguration { rules });
            let input = PutBucketLifecycleConfigurationInput { bucket, lifecycle_configuration, ..Default::default() };
            buckets::put_bucket_lifecycle_configuration(&mut call, input).await?;
        }
        self.settings().await
    }

    /// Replaces or removes the policy.
    pub async fn set_policy(&self, policy: Option<String>) -> Result<Settings> {
        let mut call = self.call().await?;
        let bucket = self.bucket.clone();
        if let Some(policy) = policy {
            buckets::put_bucket_policy(&mut call, PutBucketPolicyInput { bucket, policy, ..Default::default() })
                .await?;
        } else {
            buckets::delete_bucket_policy(&mut call, DeleteBucketPolicyInput { bucket, ..Default::default() }).await?;
        }
        self.settings().await
    }
}
