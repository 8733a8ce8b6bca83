//! The operations of S3. `s3s` answers `NotImplemented` for those that are not listed here.

mod buckets;
mod delete;
mod listings;
mod multipart;
mod properties;
mod read;
mod write;

use crate::call::{Call, set};
use crate::error::{Failure, Result};
use cairn_objects::Objects;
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

async fn begin<T>(objects: &Objects, request: S3Request<T>) -> S3Result<(Call, T)> {
    let mut input = None;
    let request = request.map_input(|it| input = Some(it));
    Ok((Call::new(objects, request).await.map_err(|Failure(error)| error)?, input.expect("it was just set")))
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

pub struct Operations(pub Objects);

macro_rules! operations {
    ($($module:ident::$name:ident($input:ty) -> $output:ty;)*) => {
        #[async_trait::async_trait]
        impl s3s::S3 for Operations {
            $(async fn $name(&self, request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                let (mut call, input) = begin(&self.0, request).await?;
                let outcome = $module::$name(&mut call, input).await;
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
    listings::list_objects(ListObjectsInput) -> ListObjectsOutput;
    listings::list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output;
    listings::list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput;
    listings::list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput;
    read::get_object(GetObjectInput) -> GetObjectOutput;
    read::head_object(HeadObjectInput) -> HeadObjectOutput;
    read::get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput;
    write::put_object(PutObjectInput) -> PutObjectOutput;
    write::copy_object(CopyObjectInput) -> CopyObjectOutput;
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
