//! The operations of S3. `s3s` answers `NotImplemented` for those that are not listed here.

pub mod buckets;
pub mod copy;
pub mod delete;
mod feeds;
mod listings;
pub mod multipart;
pub mod properties;
pub mod protection;
pub mod read;
pub mod source;
mod unset;
pub mod write;

pub use write::post_object;

use crate::call::{Call, set};
use crate::error::{Failure, Result};
use crate::router::Handover;
use crate::website::configuration as website;
use cairn_objects::model::{Object, Which};
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result};

/// The version or upload that an id names.
fn parse_id(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|id| format_id(*id) == text)
}

fn format_id(id: u64) -> String {
    format!("{id:016x}")
}

pub fn version_id(object: &Object) -> String {
    if object.is_null { "null".to_owned() } else { format_id(object.sequence) }
}

pub fn which(version_id: Option<&str>) -> Result<Which> {
    match version_id {
        None => Ok(Which::Latest),
        Some("null") => Ok(Which::Null),
        Some(id) => parse_id(id).map(Which::Id).ok_or_else(|| fail!(InvalidArgument, "the version id is invalid")),
    }
}

fn etag(value: &str) -> Option<ETag> {
    Some(ETag::Strong(value.to_owned()))
}

fn end<T>(mut call: Call, outcome: Result<T>) -> S3Result<S3Response<T>> {
    match outcome {
        Ok(output) => {
            let mut response = S3Response::with_headers(output, call.reply);
            response.extensions = call.reply_extensions;
            Ok(response)
        }
        Err(Failure(mut error)) => {
            set(&mut call.reply, "content-type", "application/xml");
            error.set_headers(call.reply);
            Err(error)
        }
    }
}

pub struct Operations;

macro_rules! operations {
    ($($module:ident::$name:ident($input:ty) -> $output:ty;)*) => {
        #[async_trait::async_trait]
        impl s3s::S3 for Operations {
            $(async fn $name(&self, request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                let mut call = Handover::take(&request.extensions);
                let outcome = $module::$name(&mut call, request.input).await;
                end(call, outcome)
            })*
        }
    };
}

operations! {
    buckets::list_buckets(ListBucketsInput) -> ListBucketsOutput;
    buckets::create_bucket(CreateBucketInput) -> CreateBucketOutput;
    buckets::head_bucket(HeadBucketInput) -> HeadBucketOutput;
    buckets::delete_bucket(DeleteBucketInput) -> DeleteBucketOutput;
    buckets::get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput;
    buckets::get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput;
    buckets::put_bucket_acl(PutBucketAclInput) -> PutBucketAclOutput;
    buckets::get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput;
    buckets::put_bucket_versioning(PutBucketVersioningInput) -> PutBucketVersioningOutput;
    buckets::get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput;
    buckets::put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput;
    buckets::delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput;
    buckets::get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput;
    buckets::put_bucket_cors(PutBucketCorsInput) -> PutBucketCorsOutput;
    buckets::delete_bucket_cors(DeleteBucketCorsInput) -> DeleteBucketCorsOutput;
    buckets::get_bucket_policy(GetBucketPolicyInput) -> GetBucketPolicyOutput;
    buckets::put_bucket_policy(PutBucketPolicyInput) -> PutBucketPolicyOutput;
    buckets::delete_bucket_policy(DeleteBucketPolicyInput) -> DeleteBucketPolicyOutput;
    buckets::get_bucket_lifecycle_configuration(GetBucketLifecycleConfigurationInput)
        -> GetBucketLifecycleConfigurationOutput;
    buckets::put_bucket_lifecycle_configuration(PutBucketLifecycleConfigurationInput)
        -> PutBucketLifecycleConfigurationOutput;
    buckets::delete_bucket_lifecycle(DeleteBucketLifecycleInput) -> DeleteBucketLifecycleOutput;
    buckets::get_object_lock_configuration(GetObjectLockConfigurationInput) -> GetObjectLockConfigurationOutput;
    buckets::put_object_lock_configuration(PutObjectLockConfigurationInput) -> PutObjectLockConfigurationOutput;
    website::get_bucket_website(GetBucketWebsiteInput) -> GetBucketWebsiteOutput;
    website::put_bucket_website(PutBucketWebsiteInput) -> PutBucketWebsiteOutput;
    website::delete_bucket_website(DeleteBucketWebsiteInput) -> DeleteBucketWebsiteOutput;
    protection::get_bucket_ownership_controls(GetBucketOwnershipControlsInput) -> GetBucketOwnershipControlsOutput;
    protection::put_bucket_ownership_controls(PutBucketOwnershipControlsInput) -> PutBucketOwnershipControlsOutput;
    protection::delete_bucket_ownership_controls(DeleteBucketOwnershipControlsInput)
        -> DeleteBucketOwnershipControlsOutput;
    protection::get_public_access_block(GetPublicAccessBlockInput) -> GetPublicAccessBlockOutput;
    protection::put_public_access_block(PutPublicAccessBlockInput) -> PutPublicAccessBlockOutput;
    protection::delete_public_access_block(DeletePublicAccessBlockInput) -> DeletePublicAccessBlockOutput;
    protection::get_bucket_policy_status(GetBucketPolicyStatusInput) -> GetBucketPolicyStatusOutput;
    protection::get_bucket_encryption(GetBucketEncryptionInput) -> GetBucketEncryptionOutput;
    protection::put_bucket_encryption(PutBucketEncryptionInput) -> PutBucketEncryptionOutput;
    protection::delete_bucket_encryption(DeleteBucketEncryptionInput) -> DeleteBucketEncryptionOutput;
    unset::get_bucket_accelerate_configuration(GetBucketAccelerateConfigurationInput)
        -> GetBucketAccelerateConfigurationOutput;
    unset::get_bucket_logging(GetBucketLoggingInput) -> GetBucketLoggingOutput;
    feeds::put_bucket_notification_configuration(PutBucketNotificationConfigurationInput)
        -> PutBucketNotificationConfigurationOutput;
    feeds::get_bucket_notification_configuration(GetBucketNotificationConfigurationInput)
        -> GetBucketNotificationConfigurationOutput;
    unset::get_bucket_request_payment(GetBucketRequestPaymentInput) -> GetBucketRequestPaymentOutput;
    feeds::put_bucket_replication(PutBucketReplicationInput) -> PutBucketReplicationOutput;
    feeds::get_bucket_replication(GetBucketReplicationInput) -> GetBucketReplicationOutput;
    feeds::delete_bucket_replication(DeleteBucketReplicationInput) -> DeleteBucketReplicationOutput;
    unset::get_bucket_analytics_configuration(GetBucketAnalyticsConfigurationInput)
        -> GetBucketAnalyticsConfigurationOutput;
    unset::list_bucket_analytics_configurations(ListBucketAnalyticsConfigurationsInput)
        -> ListBucketAnalyticsConfigurationsOutput;
    unset::get_bucket_intelligent_tiering_configuration(GetBucketIntelligentTieringConfigurationInput)
        -> GetBucketIntelligentTieringConfigurationOutput;
    unset::list_bucket_intelligent_tiering_configurations(ListBucketIntelligentTieringConfigurationsInput)
        -> ListBucketIntelligentTieringConfigurationsOutput;
    unset::get_bucket_inventory_configuration(GetBucketInventoryConfigurationInput)
        -> GetBucketInventoryConfigurationOutput;
    unset::list_bucket_inventory_configurations(ListBucketInventoryConfigurationsInput)
        -> ListBucketInventoryConfigurationsOutput;
    unset::get_bucket_metrics_configuration(GetBucketMetricsConfigurationInput) -> GetBucketMetricsConfigurationOutput;
    unset::list_bucket_metrics_configurations(ListBucketMetricsConfigurationsInput)
        -> ListBucketMetricsConfigurationsOutput;
    listings::list_objects(ListObjectsInput) -> ListObjectsOutput;
    listings::list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output;
    listings::list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput;
    listings::list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput;
    read::get_object(GetObjectInput) -> GetObjectOutput;
    read::head_object(HeadObjectInput) -> HeadObjectOutput;
    read::get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput;
    write::put_object(PutObjectInput) -> PutObjectOutput;
    copy::copy_object(CopyObjectInput) -> CopyObjectOutput;
    delete::delete_object(DeleteObjectInput) -> DeleteObjectOutput;
    delete::delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput;
    multipart::create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput;
    multipart::upload_part(UploadPartInput) -> UploadPartOutput;
    multipart::upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput;
    multipart::list_parts(ListPartsInput) -> ListPartsOutput;
    multipart::complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput;
    multipart::abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput;
    properties::get_object_acl(GetObjectAclInput) -> GetObjectAclOutput;
    properties::put_object_acl(PutObjectAclInput) -> PutObjectAclOutput;
    properties::get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput;
    properties::put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput;
    properties::delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput;
    properties::get_object_retention(GetObjectRetentionInput) -> GetObjectRetentionOutput;
    properties::put_object_retention(PutObjectRetentionInput) -> PutObjectRetentionOutput;
    properties::get_object_legal_hold(GetObjectLegalHoldInput) -> GetObjectLegalHoldOutput;
    properties::put_object_legal_hold(PutObjectLegalHoldInput) -> PutObjectLegalHoldOutput;
}
