//! The objects in buckets. Only admins reach them, and reads are audited as changes are.
//!
//! Keys travel in the query: a path would lose `..`, and the event log hides the query from other roles.

use super::images::attachment;
use crate::http::audit::AuditedRead;
use crate::http::page::cursor;
use crate::http::server::Peer;
use crate::http::upload::Upload;
use crate::http::{audit, auth, proxy};
use crate::prelude::*;
use axum::Extension;
use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, header};
use axum::response::{IntoResponse, Response};
use cairn_client::ClientConfig;
use cairn_objects::{Node, Objects};
use cairn_s3::direct::{
    BucketAccess, DirectError, Download, Link, ListQuery, ListedObject, NewLink, NewObject, ObjectChange,
    ObjectDetails, ObjectName, StoredObject,
};
use cairn_service::Local;
use futures::StreamExt;
use std::net::Ipv4Addr;
use tokio::sync::{OnceCell, Semaphore, SemaphorePermit};

/// Uploads and downloads at a time. Each holds about 6 MB.
const TRANSFERS_MAX: usize = 32;

static TRANSFERS: Semaphore = Semaphore::const_new(TRANSFERS_MAX);

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_s3_objects = Nothing))
        .routes(routes!(download_s3_object = Nothing, upload_s3_object = Named, delete_s3_object = Named))
        .routes(routes!(get_s3_object_details = Nothing, update_s3_object = Nothing))
        .routes(routes!(restore_s3_object = Nothing))
        .routes(routes!(share_s3_object = Nothing))
}

/// The store, which this instance joins as a guest at the first request.
pub struct State {
    config: ClientConfig,
    objects: OnceCell<Objects>,
}

impl State {
    pub fn new(config: ClientConfig) -> Self {
        Self { config, objects: OnceCell::new() }
    }

    /// The store, which this instance joins as a guest when it first needs it.
    pub(super) async fn objects(&self, app: &App) -> ApiResult<Objects> {
        let join = || {
            let config = self.config.clone();
            app.handle.run(async move |local: Local| Node::guest(&local, &config).await)
        };
        Ok(self.objects.get_or_try_init(join).await?.clone())
    }
}

/// The bucket in the path, for a caller with the role admin.
pub(super) struct AdminBucket {
    pub access: BucketAccess,
    read: AuditedRead,
}

impl FromRequestParts<App> for AdminBucket {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> ApiResult<Self> {
        let Admin(caller) = Admin::from_request_parts(parts, app).await?;
        let Path(name) = Path::<String>::from_request_parts(parts, app).await?;
        let objects = app.s3.objects(app).await?;
        let source = parts.extensions.get::<Peer>().map_or(Ipv4Addr::UNSPECIFIED.into(), |peer| peer.0);
        let access = BucketAccess::new(objects, name, source, proxy::is_https(&parts.headers, app.is_tls));
        Ok(Self { access, read: AuditedRead::new(&caller, parts) })
    }
}

impl AdminBucket {
    /// Records a read. Its result reaches the caller only after that.
    pub async fn audited<T>(&self, app: &App, result: Result<T, DirectError>) -> ApiResult<T> {
        let failure = result.as_ref().err().map(ToString::to_string);
        self.read.record(app, failure).await?;
        Ok(result?)
    }
}

impl From<DirectError> for Problem {
    fn from(error: DirectError) -> Self {
        match error {
            DirectError::Range => Self::new(StatusCode::RANGE_NOT_SATISFIABLE, "invalid", error.to_string()),
            DirectError::Unconfirmed(loss) => cairn_admin::Error::Unconfirmed(loss).into(),
            _ => Self::of(&error),
        }
    }
}

/// The content of an object.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "it only describes a body")]
pub(super) struct ObjectBytes(Vec<u8>);

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ListingQuery {
    /// Only keys that start with this. That of a folder ends with `/`.
    prefix: Option<String>,
    /// Lists all keys, and forms no folders.
    recursive: Option<bool>,
    /// Lists all versions and delete markers, the newest of each key first.
    versions: Option<bool>,
}

/// A misspelled `version` must not select the latest one.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ObjectQuery {
    /// The key of the object.
    key: String,
    /// The id of a version.
    version: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct VersionQuery {
    /// The key of the object.
    key: String,
    /// The id of a version.
    version: String,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct DeletionQuery {
    /// The key of the object.
    key: String,
    /// The id of a version.
    version: Option<String>,
    /// The object must have this ETag, or with `*` any. Otherwise the answer is 412, or 404 if there is no object.
    etag: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct DownloadQuery {
    /// The key of the object.
    key: String,
    /// The id of a version. Default: the latest.
    version: Option<String>,
    /// Only checks that the download can start.
    dry_run: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct UploadQuery {
    /// The key of the object.
    key: String,
    /// The media type with which the gateways send it.
    media_type: Option<String>,
    /// Whether it may replace an object. Default: only if versioning is enabled, so that the old one is kept.
    overwrite: Option<bool>,
    /// Stores nothing, and only checks that an object of this many bytes would be accepted.
    dry_run_size: Option<u64>,
}

/// Takes a place among the transfers. The link to a manager carries no large bodies, and drops the headers that keep a
/// browser from running a download.
pub(super) fn admit(parts: &Parts) -> ApiResult<SemaphorePermit<'static>> {
    if parts.extensions.get::<Peer>().is_none() {
        return Err(Problem::refused(
            "objects do not pass through a manager; use the cluster's own management service",
        ));
    }
    let full = |_| Problem::unavailable(format!("this instance transfers its maximum of {TRANSFERS_MAX} objects"));
    TRANSFERS.try_acquire().map_err(full)
}

/// Lists the objects and folders of a bucket by key. It needs the role admin, and is audited.
#[utoipa::path(get, path = "/s3/buckets/{name}/objects", tag = "s3",
    params(("name" = String, Path), PageQuery, ListingQuery), responses((status = 200, body = Page<ListedObject>)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("list", "the objects of S3 bucket $1")))))]
async fn list_s3_objects(
    bucket: AdminBucket,
    app: App,
    Query(page): Query<PageQuery>,
    Query(query): Query<ListingQuery>,
) -> ApiResult<Json<Page<ListedObject>>> {
    let query = ListQuery {
        prefix: query.prefix.unwrap_or_default(),
        is_recursive: query.recursive == Some(true),
        with_versions: query.versions == Some(true),
        after: page.after()?,
        limit: page.limit()?,
    };
    let (items, next) = bucket.audited(&app, bucket.access.list(query).await).await?;
    Ok(Json(Page { items, next_cursor: next.map(|position| cursor(&position)), total: None }))
}

/// Downloads an object, or the part that a `Range` header selects. It needs the role admin, and is audited.
#[utoipa::path(get, path = "/s3/buckets/{name}/object", tag = "s3", params(("name" = String, Path), DownloadQuery),
    responses((status = 200, body = inline(ObjectBytes), content_type = "application/octet-stream"),
    (status = 206, body = inline(ObjectBytes), content_type = "application/octet-stream"),
    (status = 204, description = "The dry run has found no obstacle")),
    extensions(("x-cairn" = json!(Rules::NONE.deed("download", "an object from S3 bucket $1")))))]
async fn download_s3_object(
    bucket: AdminBucket,
    app: App,
    parts: Parts,
    Query(DownloadQuery { key, version, dry_run }): Query<DownloadQuery>,
) -> ApiResult<Response> {
    auth::check_origin(&parts.headers)?;
    let disposition = attachment(key.rsplit('/').next().unwrap_or_default());
    let name = ObjectName { key, version };
    let permit = admit(&parts)?;
    if dry_run == Some(true) || parts.method == Method::HEAD {
        bucket.access.check_readable(name).await?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let download = bucket.access.download(name, &parts.headers).await;
    let Download { size, headers: stored, body } = bucket.audited(&app, download).await?;
    let body = Body::from_stream(body.inspect(move |_| {
        let _held = &permit;
    }));
    // Whoever wrote the object has chosen its type and its other headers, so the browser gets none of them.
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream")),
        (header::CONTENT_DISPOSITION, disposition),
        (header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox; default-src 'none'")),
        (header::CONTENT_LENGTH, size.into()),
        (header::HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no")),
    ];
    let status = if stored.contains_key(header::CONTENT_RANGE) { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let mut response = (status, headers, body).into_response();
    for name in [header::ACCEPT_RANGES, header::CONTENT_RANGE, header::ETAG, header::LAST_MODIFIED] {
        response.headers_mut().extend(stored.get(&name).map(|value| (name.clone(), value.clone())));
    }
    Ok(response)
}

/// Stores the body as an object of up to 5 TiB, or of up to 5 GiB without `Content-Length`. It needs the role admin.
#[utoipa::path(put, path = "/s3/buckets/{name}/object", tag = "s3", params(("name" = String, Path), UploadQuery),
    request_body(content = inline(ObjectBytes), content_type = "application/octet-stream"),
    responses((status = 201, body = StoredObject), (status = 204, description = "The dry run has found no obstacle")),
    extensions(("x-cairn" = json!(Rules::NONE.upload().dry_run("dry_run_size")
        .deed("upload", "an object to S3 bucket $1")))))]
async fn upload_s3_object(
    bucket: AdminBucket,
    parts: Parts,
    upload: Upload,
    Query(UploadQuery { key, media_type, overwrite, dry_run_size }): Query<UploadQuery>,
) -> ApiResult<Response> {
    let text = |name| parts.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let is_form = text(header::CONTENT_TYPE).to_ascii_lowercase().starts_with("multipart/form-data");
    if is_form || !matches!(text(header::CONTENT_ENCODING), "" | "identity") {
        let detail = "send the object itself as the body, without a form or a content encoding";
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_media_type", detail));
    }
    let size = dry_run_size.or(text(header::CONTENT_LENGTH).parse().ok());
    let _permit = admit(&parts)?;
    let new = NewObject { key, size, content_type: media_type, overwrite };
    let advise = |error: DirectError| match error {
        DirectError::Exists => Problem::exists(format!("{error}; replace it with overwrite=true")),
        other => other.into(),
    };
    if dry_run_size.is_some() {
        bucket.access.check_upload(&new).await.map_err(advise)?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let stored = bucket.access.upload(new, Box::pin(upload.into_reader())).await.map_err(advise)?;
    Ok((StatusCode::CREATED, Json(stored)).into_response())
}

/// Deletes an object, or one version for good. A bucket that keeps versions otherwise gets a delete marker.
///
/// The header `Cairn-Deleted` of the response is 1, or 0 if there was no such object.
#[utoipa::path(delete, path = "/s3/buckets/{name}/object", tag = "s3", params(("name" = String, Path), DeletionQuery),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("delete", "an object in S3 bucket $1")))))]
async fn delete_s3_object(
    bucket: AdminBucket,
    Query(DeletionQuery { key, version, etag }): Query<DeletionQuery>,
) -> ApiResult<Response> {
    let must_exist = etag.is_some();
    if bucket.access.delete(ObjectName { key, version }, etag).await? {
        return Ok((StatusCode::NO_CONTENT, [("cairn-deleted", "1")], ()).into_response());
    }
    if must_exist {
        return Err(Problem::not_found("there is no such object, so nothing was deleted"));
    }
    let note = Extension(audit::Note("matched nothing".to_owned()));
    Ok((StatusCode::NO_CONTENT, [("cairn-deleted", "0")], note, ()).into_response())
}

/// Shows the type, tags, encryption and retention of an object. It needs the role admin, and is audited.
#[utoipa::path(get, path = "/s3/buckets/{name}/object-details", tag = "s3",
    params(("name" = String, Path), ObjectQuery), responses((status = 200, body = ObjectDetails)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("read", "the details of an object in S3 bucket $1")))))]
async fn get_s3_object_details(
    bucket: AdminBucket,
    app: App,
    Query(ObjectQuery { key, version }): Query<ObjectQuery>,
) -> ApiResult<Json<ObjectDetails>> {
    let details = bucket.access.details(ObjectName { key, version }).await;
    bucket.audited(&app, details).await.map(Json)
}

/// Changes the tags, the retention or the legal hold of an object.
#[utoipa::path(patch, path = "/s3/buckets/{name}/object-details", tag = "s3",
    params(("name" = String, Path), ObjectQuery), request_body = ObjectChange, responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.records("legal_hold retention")
        .deed("change", "an object in S3 bucket $1")))))]
async fn update_s3_object(
    bucket: AdminBucket,
    Query(ObjectQuery { key, version }): Query<ObjectQuery>,
    Json(change): Json<ObjectChange>,
) -> ApiResult<StatusCode> {
    bucket.access.change(ObjectName { key, version }, change).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Makes a copy of an old version, of up to 5 GiB, the latest. All versions stay. It needs the role admin.
#[utoipa::path(post, path = "/s3/buckets/{name}/object-restores", tag = "s3",
    params(("name" = String, Path), VersionQuery), responses((status = 200, body = StoredObject)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("restore", "a version of an object in S3 bucket $1")))))]
async fn restore_s3_object(
    bucket: AdminBucket,
    Query(VersionQuery { key, version }): Query<VersionQuery>,
) -> ApiResult<Json<StoredObject>> {
    Ok(Json(bucket.access.restore(key, version).await?))
}

/// Makes a presigned URL of a gateway, with which anyone can download an object until it expires.
#[utoipa::path(post, path = "/s3/buckets/{name}/links", tag = "s3", params(("name" = String, Path), ObjectQuery),
    request_body = NewLink, responses((status = 201, body = Link)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("share", "an object of S3 bucket $1")
        .records("expires_in_seconds")))))]
async fn share_s3_object(
    bucket: AdminBucket,
    Query(ObjectQuery { key, version }): Query<ObjectQuery>,
    Json(new): Json<NewLink>,
) -> ApiResult<(StatusCode, Json<Link>)> {
    Ok((StatusCode::CREATED, Json(bucket.access.share(ObjectName { key, version }, new).await?)))
}
