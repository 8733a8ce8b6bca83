//! The settings that protect a bucket: object ownership, the public access block and default encryption.

use super::buckets::{document, remove_document, update};
use crate::blocked_encryption::BlockedEncryption;
use crate::call::Call;
use crate::controls::{self, Ownership};
use crate::documents::{self, Document};
use crate::encryption;
use crate::error::{Failure, Result};
use cairn_objects::catalog::Bucket;
use hyper::StatusCode;
use s3s::dto::*;

pub async fn get_bucket_ownership_controls(
    call: &mut Call,
    input: GetBucketOwnershipControlsInput,
) -> Result<GetBucketOwnershipControlsOutput> {
    let found = document(call, &input.bucket, "GetBucketOwnershipControls").await?;
    let found = found.ok_or_else(|| not_set("OwnershipControlsNotFoundError"))?;
    Ok(GetBucketOwnershipControlsOutput { ownership_controls: Some(found) })
}

pub async fn put_bucket_ownership_controls(
    call: &mut Call,
    input: PutBucketOwnershipControlsInput,
) -> Result<PutBucketOwnershipControlsOutput> {
    let bucket = call.bucket(&input.bucket, "PutBucketOwnershipControls", None).await?;
    update(call, &bucket, |it| Ownership::set(it, &input.ownership_controls)).await.map(|()| Default::default())
}

pub async fn delete_bucket_ownership_controls(
    call: &mut Call,
    input: DeleteBucketOwnershipControlsInput,
) -> Result<DeleteBucketOwnershipControlsOutput> {
    remove_document(call, &input.bucket, "PutBucketOwnershipControls", OwnershipControls::NAME).await
}

pub async fn get_public_access_block(
    call: &mut Call,
    input: GetPublicAccessBlockInput,
) -> Result<GetPublicAccessBlockOutput> {
    let found = document(call, &input.bucket, "GetBucketPublicAccessBlock").await?;
    let found = found.ok_or_else(|| not_set("NoSuchPublicAccessBlockConfiguration"))?;
    Ok(GetPublicAccessBlockOutput { public_access_block_configuration: Some(found) })
}

pub async fn put_public_access_block(
    call: &mut Call,
    input: PutPublicAccessBlockInput,
) -> Result<PutPublicAccessBlockOutput> {
    let bucket = call.bucket(&input.bucket, "PutBucketPublicAccessBlock", None).await?;
    let block = input.public_access_block_configuration;
    update(call, &bucket, |it| documents::set(it, &block)).await.map(|()| Default::default())
}

pub async fn delete_public_access_block(
    call: &mut Call,
    input: DeletePublicAccessBlockInput,
) -> Result<DeletePublicAccessBlockOutput> {
    remove_document(call, &input.bucket, "PutBucketPublicAccessBlock", PublicAccessBlockConfiguration::NAME).await
}

pub async fn get_bucket_policy_status(
    call: &mut Call,
    input: GetBucketPolicyStatusInput,
) -> Result<GetBucketPolicyStatusOutput> {
    let bucket = call.bucket(&input.bucket, "GetBucketPolicyStatus", None).await?;
    let is_public = controls::policy_of(&bucket)?.is_some_and(|policy| policy.is_public())
        || bucket.grants.iter().any(|grant| controls::is_public(grant) && controls::is_in_effect(&bucket, grant));
    Ok(GetBucketPolicyStatusOutput { policy_status: Some(PolicyStatus { is_public: Some(is_public) }) })
}

pub async fn get_bucket_encryption(
    call: &mut Call,
    input: GetBucketEncryptionInput,
) -> Result<GetBucketEncryptionOutput> {
    let bucket = call.bucket(&input.bucket, "GetEncryptionConfiguration", None).await?;
    let found = documents::get(&bucket)?;
    let mut found = found.ok_or_else(|| not_set("ServerSideEncryptionConfigurationNotFoundError"))?;
    if let Some(blocked) = BlockedEncryption::of(&bucket) {
        blocked.add_to(&mut found);
    }
    Ok(GetBucketEncryptionOutput { server_side_encryption_configuration: Some(found) })
}

pub async fn put_bucket_encryption(
    call: &mut Call,
    input: PutBucketEncryptionInput,
) -> Result<PutBucketEncryptionOutput> {
    let bucket = call.bucket(&input.bucket, "PutEncryptionConfiguration", None).await?;
    let mut configuration = input.server_side_encryption_configuration;
    let blocked = BlockedEncryption::take(&mut configuration)?;
    let lacks_default =
        matches!(&configuration.rules[..], [rule] if rule.apply_server_side_encryption_by_default.is_none());
    // Amazon encrypts every object, so there such a rule means AES256.
    if blocked.is_some() && lacks_default {
        let sse_algorithm = ServerSideEncryption::from_static(ServerSideEncryption::AES256);
        let default = ServerSideEncryptionByDefault { sse_algorithm, kms_master_key_id: None };
        configuration.rules[0].apply_server_side_encryption_by_default = Some(default);
    }
    let source = encryption::default_source(call.objects.catalog(), &bucket, &configuration).await?;
    encryption::check_plan(call.objects.catalog(), &bucket, Some(&source)).await?;
    let change = |bucket: &mut Bucket| {
        if let Some(blocked) = blocked {
            blocked.set(bucket);
        }
        documents::set(bucket, &configuration)
    };
    update(call, &bucket, change).await.map(|()| Default::default())
}

pub async fn delete_bucket_encryption(
    call: &mut Call,
    input: DeleteBucketEncryptionInput,
) -> Result<DeleteBucketEncryptionOutput> {
    let bucket = call.bucket(&input.bucket, "PutEncryptionConfiguration", None).await?;
    encryption::check_plan(call.objects.catalog(), &bucket, None).await?;
    remove_document(call, &input.bucket, "PutEncryptionConfiguration", ServerSideEncryptionConfiguration::NAME).await
}

pub fn not_set(code: &'static str) -> Failure {
    Failure::custom(StatusCode::NOT_FOUND, code, "the bucket does not have this configuration")
}
