//! The settings of a bucket. Only admins see them: a policy can hold a secret.

use super::s3_objects::AdminBucket;
use crate::http::audit::Note;
use crate::prelude::*;
use axum::Extension;
use cairn_s3::direct::{Encryption, ObjectLock, Rule, Settings};

/// What a change means for public access, for its audit event. The event hides the policy itself.
type Exposure = Option<Extension<Note>>;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(get_s3_bucket_settings = Nothing))
        .routes(routes!(set_s3_versioning = Nothing))
        .routes(routes!(set_s3_lifecycle = More))
        .routes(routes!(set_s3_policy = Nothing, delete_s3_policy = Nothing))
        .routes(routes!(set_s3_encryption = Nothing, delete_s3_encryption = Nothing))
        .routes(routes!(set_s3_object_lock = Nothing))
        .routes(routes!(set_s3_public_access = Nothing))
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

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct S3PublicAccessUpdate {
    /// Switches all four settings of the public access block on or off.
    blocked: bool,
}

fn exposure(before: &Settings, after: &Settings) -> Exposure {
    after.exposure_note(before).map(|note| Extension(Note(note)))
}

/// Shows the versioning, lifecycle rules, policy, website, encryption, object lock and public access of a bucket.
///
/// It needs the role admin.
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
async fn set_s3_lifecycle(
    bucket: AdminBucket,
    Confirm(consent): Confirm,
    Json(new): Json<S3LifecycleUpdate>,
) -> ApiResult<Json<Settings>> {
    Ok(Json(bucket.access.set_lifecycle(&new.rules, consent).await?))
}

/// Replaces the policy of a bucket.
#[utoipa::path(put, path = "/s3/buckets/{name}/policy", tag = "s3", params(("name" = String, Path)),
    request_body = S3PolicyUpdate, responses((status = 200, body = Settings)))]
async fn set_s3_policy(bucket: AdminBucket, Json(new): Json<S3PolicyUpdate>) -> ApiResult<(Exposure, Json<Settings>)> {
    let before = bucket.access.settings().await?;
    let after = bucket.access.set_policy(Some(new.policy)).await?;
    Ok((exposure(&before, &after), Json(after)))
}

/// Removes the policy of a bucket.
#[utoipa::path(delete, path = "/s3/buckets/{name}/policy", tag = "s3", params(("name" = String, Path)),
    responses((status = 204)))]
async fn delete_s3_policy(bucket: AdminBucket) -> ApiResult<(StatusCode, Exposure, ())> {
    let before = bucket.access.settings().await?;
    let after = bucket.access.set_policy(None).await?;
    Ok((StatusCode::NO_CONTENT, exposure(&before, &after), ()))
}

/// Sets the encryption of the new objects of a bucket.
#[utoipa::path(put, path = "/s3/buckets/{name}/encryption", tag = "s3", params(("name" = String, Path)),
    request_body = Encryption, responses((status = 200, body = Settings)),
    extensions(("x-cairn" = json!(Rules::NONE.records("algorithm key")))))]
async fn set_s3_encryption(bucket: AdminBucket, Json(new): Json<Encryption>) -> ApiResult<Json<Settings>> {
    Ok(Json(bucket.access.set_encryption(Some(new)).await?))
}

/// Has a bucket encrypt new objects only if their writer asks for it.
#[utoipa::path(delete, path = "/s3/buckets/{name}/encryption", tag = "s3", params(("name" = String, Path)),
    responses((status = 204)))]
async fn delete_s3_encryption(bucket: AdminBucket) -> ApiResult<StatusCode> {
    bucket.access.set_encryption(None).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Enables object lock for good, and sets the retention of new objects. The bucket must keep versions.
#[utoipa::path(put, path = "/s3/buckets/{name}/object-lock", tag = "s3", params(("name" = String, Path)),
    request_body = ObjectLock, responses((status = 200, body = Settings)),
    extensions(("x-cairn" = json!(Rules::NONE.records("days mode")))))]
async fn set_s3_object_lock(bucket: AdminBucket, Json(new): Json<ObjectLock>) -> ApiResult<Json<Settings>> {
    Ok(Json(bucket.access.set_object_lock(new).await?))
}

/// Blocks all public access to a bucket, or leaves it to its policy and its access control lists.
#[utoipa::path(put, path = "/s3/buckets/{name}/public-access", tag = "s3", params(("name" = String, Path)),
    request_body = S3PublicAccessUpdate, responses((status = 200, body = Settings)),
    extensions(("x-cairn" = json!(Rules::NONE.records("blocked")))))]
async fn set_s3_public_access(
    bucket: AdminBucket,
    Json(new): Json<S3PublicAccessUpdate>,
) -> ApiResult<(Exposure, Json<Settings>)> {
    let before = bucket.access.settings().await?;
    let after = bucket.access.block_public_access(new.blocked).await?;
    Ok((exposure(&before, &after), Json(after)))
}
