//! The replication and the events of buckets. Only admins see them: an error can name an object.

use crate::prelude::*;
use cairn_objects::catalog::Catalog;
use cairn_objects::feeds::{EndpointChange, EndpointInfo, EndpointKind, FeedChange, FeedInfo};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_s3_endpoints = Nothing, create_s3_endpoint = Nothing))
        .routes(routes!(update_s3_endpoint = Nothing, delete_s3_endpoint = Nothing))
        .routes(routes!(list_s3_feeds = Nothing))
        .routes(routes!(set_s3_feed = Nothing, delete_s3_feed = Nothing))
}

fn catalog(app: &App) -> Catalog {
    Catalog::new(app.handle.clone())
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewS3Endpoint {
    /// ASCII letters, digits and `._-`.
    #[schema(example = "thumbnails")]
    name: String,
    kind: EndpointKind,
    settings: EndpointChange,
}

/// Lists the destinations of replication and the webhooks.
///
/// It needs the role admin.
#[utoipa::path(get, path = "/s3/endpoints", tag = "s3", params(PageQuery),
    responses((status = 200, body = Page<EndpointInfo>)))]
async fn list_s3_endpoints(_: Admin, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<EndpointInfo>>> {
    page.of(catalog(&app).list_endpoints().await?, |endpoint| endpoint.name.clone()).map(Json)
}

/// Names a bucket of another S3 service, or a webhook, and the users who may send to it.
#[utoipa::path(post, path = "/s3/endpoints", tag = "s3", request_body = NewS3Endpoint,
    responses((status = 201, body = EndpointInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.records("kind name")))))]
async fn create_s3_endpoint(
    _: Admin,
    app: App,
    Json(new): Json<NewS3Endpoint>,
) -> ApiResult<(StatusCode, Json<EndpointInfo>)> {
    let created = catalog(&app).save_endpoint(&new.name, Some(new.kind), &new.settings, cairn_feeds::check).await?;
    Ok((StatusCode::CREATED, Json(created)))
}

/// Changes the given settings of an endpoint.
#[utoipa::path(patch, path = "/s3/endpoints/{name}", tag = "s3", params(("name" = String, Path)),
    request_body = EndpointChange, responses((status = 200, body = EndpointInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.records("users")))))]
async fn update_s3_endpoint(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Json(change): Json<EndpointChange>,
) -> ApiResult<Json<EndpointInfo>> {
    Ok(Json(catalog(&app).save_endpoint(&name, None, &change, cairn_feeds::check).await?))
}

/// Forgets an endpoint that no bucket uses.
#[utoipa::path(delete, path = "/s3/endpoints/{name}", tag = "s3", params(("name" = String, Path)),
    responses((status = 204)))]
async fn delete_s3_endpoint(_: Admin, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    catalog(&app).delete_endpoint(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the replications and the webhooks of all buckets, with their lag and their errors.
///
/// It needs the role admin.
#[utoipa::path(get, path = "/s3/feeds", tag = "s3", params(PageQuery),
    responses((status = 200, body = Page<FeedInfo>)))]
async fn list_s3_feeds(_: Admin, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<FeedInfo>>> {
    page.of(catalog(&app).list_feeds().await?, |feed| format!("{} {}", feed.bucket, feed.endpoint)).map(Json)
}

/// Replicates a bucket with its existing objects, or sends its events. It replaces the rules for that endpoint.
#[utoipa::path(put, path = "/s3/buckets/{name}/feeds/{endpoint}", tag = "s3",
    params(("name" = String, Path), ("endpoint" = String, Path)), request_body = FeedChange, responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.records("deletes events")))))]
async fn set_s3_feed(
    _: Admin,
    app: App,
    Path((name, endpoint)): Path<(String, String)>,
    Json(change): Json<FeedChange>,
) -> ApiResult<StatusCode> {
    catalog(&app).set_feed(&name, &endpoint, Some(change)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Ends a feed. What was sent stays at the endpoint, and what waits is not sent.
#[utoipa::path(delete, path = "/s3/buckets/{name}/feeds/{endpoint}", tag = "s3",
    params(("name" = String, Path), ("endpoint" = String, Path)), responses((status = 204)))]
async fn delete_s3_feed(_: Admin, app: App, Path((name, endpoint)): Path<(String, String)>) -> ApiResult<StatusCode> {
    catalog(&app).set_feed(&name, &endpoint, None).await?;
    Ok(StatusCode::NO_CONTENT)
}
