//! The versioning, lifecycle rules and policy of a bucket. No gateway needs to run.

use super::{BucketAccess, Result, Rule};
use crate::controls;
use crate::documents::{self, POLICY};
use crate::ops::buckets;
use cairn_objects::model::Versioning;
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
}

impl BucketAccess {
    /// The present settings. No policy hides them, so that a wrong one can be seen.
    pub async fn settings(&self) -> Result<Settings> {
        let bucket = self.call().await?.find_bucket(&self.bucket).await?;
        let rules = documents::get::<BucketLifecycleConfiguration>(&bucket)?.unwrap_or_default().rules;
        Ok(Settings {
            versioning: bucket.versioning,
            lifecycle: rules.iter().map(Rule::from_s3).collect(),
            policy: bucket.documents.get(POLICY).cloned(),
            policy_is_public: controls::policy_of(&bucket)?.is_some_and(|policy| policy.is_public()),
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
    pub async fn set_lifecycle(&self, rules: &[Rule]) -> Result<Settings> {
        let (mut call, bucket) = (self.call().await?, self.bucket.clone());
        if rules.is_empty() {
            let input = DeleteBucketLifecycleInput { bucket, ..Default::default() };
            buckets::delete_bucket_lifecycle(&mut call, input).await?;
        } else {
            let rules = rules.iter().map(Rule::to_s3).collect::<Result<_>>()?;
            let lifecycle_configuration = Some(BucketLifecycleConfiguration { rules });
            let input = PutBucketLifecycleConfigurationInput { bucket, lifecycle_configuration, ..Default::default() };
            buckets::put_bucket_lifecycle_configuration(&mut call, input).await?;
        }
        self.settings().await
    }

    /// Replaces or removes the policy.
    pub async fn set_policy(&self, policy: Option<String>) -> Result<Settings> {
        let (mut call, bucket) = (self.call().await?, self.bucket.clone());
        if let Some(policy) = policy {
            buckets::put_bucket_policy(&mut call, PutBucketPolicyInput { bucket, policy, ..Default::default() })
                .await?;
        } else {
            buckets::delete_bucket_policy(&mut call, DeleteBucketPolicyInput { bucket, ..Default::default() }).await?;
        }
        self.settings().await
    }
}
