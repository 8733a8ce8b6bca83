//! The website of a bucket.

use super::s3_objects::AdminBucket;
use crate::prelude::*;
use cairn_s3::direct::{Settings, Website};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(set_s3_website = Nothing, delete_s3_website = Nothing))
}

/// Replaces the website configuration of a bucket. A website shows only the objects that are public.
#[utoipa::path(put, path = "/s3/buckets/{name}/website", tag = "s3", params(("name" = String, Path)),
    request_body = Website, responses((status = 200, body = Settings)),
    extensions(("x-cairn" = json!(Rules::NONE.records("redirect_to")))))]
async fn set_s3_website(bucket: AdminBucket, Json(new): Json<Website>) -> ApiResult<Json<Settings>> {
    Ok(Json(bucket.access.set_website(Some(new)).await?))
}

/// Ends the website of a bucket. Its objects stay as public as they are.
#[utoipa::path(delete, path = "/s3/buckets/{name}/website", tag = "s3", params(("name" = String, Path)),
    responses((status = 204)))]
async fn delete_s3_website(bucket: AdminBucket) -> ApiResult<StatusCode> {
    bucket.access.set_website(None).await?;
    Ok(StatusCode::NO_CONTENT)
}
