//! The versioning, lifecycle rules and policy of a bucket. Only admins see them: a policy can hold a secret.

use super::s3_objects::AdminBucket;
use crate::prelude::*;
use cairn_s3::direct::{Rule, Settings};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(get_s3_bucket_settings))
        .routes(routes!(set_s3_versioning))
        .routes(routes!(set_s3_lifecycle))
        .routes(routes!(set_s3_policy, delete_s3_policy))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct S3VersioningUpdate {
    /// False suspends versioning. The existing versions stay.
    enabled: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct S3LifecycleUpdate {
    /// All rules of the bucket.
    rules: Vec<Rule>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct S3PolicyUpdate {
    /// The policy, as JSON text.
    policy: String,
}

/// Shows the versioning, lifecycle rules and policy of a bucket. It needs the role admin.
#[utoipa::path(get, path = "/s3/buckets/{name}/settings", tag = "s3", params(("name" = String, Path)),
    responses((status = 200, body = Settings)))]
async fn get_s3_bucket_settings(bucket: AdminBucket) -> ApiResult<Json<Settings>> {
    Ok(Json(bucket.access.settings().await?))
}

/// Enables or suspends the versioning of a bucket.
#[utoipa::path(put, path = "/s3/buckets/{name}/versioning", tag = "s3", params(("name" = String, Path)),
    request_body = S3VersioningUpdate, responses((status = 200, body = Settings)),
    extensions(("x-cairn" = json!(Rules::NONE.records("enabled")))))]
async fn set_s3_versioning(bucket: AdminBucket, Json(new): Json<S3VersioningUpdate>) -> ApiResult<Json<Settings>> {
    Ok(Json(bucket.access.set_versioning(new.enabled).await?))
}

/// Replaces the lifecycle rules of a bucket.
#[utoipa::path(put, path = "/s3/buckets/{name}/lifecycle", tag = "s3", params(("name" = String, Path)),
    request_body = S3LifecycleUpdate, responses((status = 200, body = Settings)))]
async fn set_s3_lifecycle(bucket: AdminBucket, Json(new): Json<S3LifecycleUpdate>) -> ApiResult<Json<Settings>> {
    Ok(Json(bucket.access.set_lifecycle(&new.rules).await?))
}

/// Replaces the policy of a bucket.
#[utoipa::path(put, path = "/s3/buckets/{name}/policy", tag = "s3", params(("name" = String, Path)),
    request_body = S3PolicyUpdate, responses((status = 200, body = Settings)))]
async fn set_s3_policy(bucket: AdminBucket, Json(new): Json<S3PolicyUpdate>) -> ApiResult<Json<Settings>> {
    Ok(Json(bucket.access.set_policy(Some(new.policy)).await?))
}

/// Removes the policy of a bucket.
#[utoipa::path(delete, path = "/s3/buckets/{name}/policy", tag = "s3", params(("name" = String, Path)),
    responses((status = 204)))]
async fn delete_s3_policy(bucket: AdminBucket) -> ApiResult<StatusCode> {
    bucket.access.set_policy(None).await?;
    Ok(StatusCode::NO_CONTENT)
}
