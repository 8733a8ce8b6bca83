//! The folders of a bucket, each with all that lies below it. The rules of `s3_objects` apply.

use super::images::attachment;
use super::s3_objects::{AdminBucket, ObjectBytes, admit};
use crate::http::audit::Note;
use crate::http::auth;
use crate::prelude::*;
use axum::Extension;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, header};
use axum::response::{IntoResponse, Response};
use cairn_admin::destruction::Consent;
use cairn_s3::direct::{DirectError, FolderSummary};
use futures::StreamExt;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(get_s3_folder = Nothing, delete_s3_folder = More))
        .routes(routes!(download_s3_folder = Nothing))
        .routes(routes!(undelete_s3_objects = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct FolderQuery {
    /// The folder, which ends with `/`.
    prefix: String,
    /// Counts all versions and delete markers.
    versions: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct FolderDeletionQuery {
    /// The folder, which ends with `/`.
    prefix: String,
    /// Deletes all versions and delete markers for good.
    versions: Option<bool>,
    /// From `GET` of the folder. It confirms the deletion. If the folder has changed since, the answer is 412.
    fingerprint: Option<String>,
    #[param(ignore)]
    confirm: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ArchiveQuery {
    /// The folder, which ends with `/`. Default: the whole bucket.
    prefix: Option<String>,
    /// Only checks that the download can start.
    dry_run: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct UndeletionQuery {
    /// The key of the object, or the folder with its `/`.
    key: String,
    /// Takes `key` as a folder.
    recursive: Option<bool>,
}

#[derive(Serialize, ToSchema)]
struct S3Undeletion {
    /// The number of objects that are back.
    objects: u64,
}

/// Brings back a deleted object, or all those below a folder, by removing their delete markers.
#[utoipa::path(post, path = "/s3/buckets/{name}/undelete", tag = "s3", params(("name" = String, Path), UndeletionQuery),
    responses((status = 200, body = S3Undeletion)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("restore", "deleted objects in S3 bucket $1")))))]
async fn undelete_s3_objects(
    bucket: AdminBucket,
    Query(UndeletionQuery { key, recursive }): Query<UndeletionQuery>,
) -> ApiResult<(Extension<Note>, Json<S3Undeletion>)> {
    let objects = bucket.access.undelete(key, recursive == Some(true)).await?;
    Ok((Extension(Note(format!("restored {objects} object(s)"))), Json(S3Undeletion { objects })))
}

/// Counts the objects below a folder, up to 100,000. It needs the role admin, and is audited.
#[utoipa::path(get, path = "/s3/buckets/{name}/folder", tag = "s3", params(("name" = String, Path), FolderQuery),
    responses((status = 200, body = FolderSummary)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("count", "the objects of a folder in S3 bucket $1")))))]
async fn get_s3_folder(
    bucket: AdminBucket,
    app: App,
    Query(FolderQuery { prefix, versions }): Query<FolderQuery>,
) -> ApiResult<Json<FolderSummary>> {
    let folder = bucket.access.folder(prefix, versions == Some(true)).await;
    Ok(Json(bucket.audited(&app, folder).await?.summary()))
}

/// Deletes the objects below a folder, and answers with their sums. A bucket that keeps versions gets delete markers.
#[utoipa::path(delete, path = "/s3/buckets/{name}/folder", tag = "s3",
    params(("name" = String, Path), FolderDeletionQuery), responses((status = 200, body = FolderSummary)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("delete", "a folder in S3 bucket $1")))))]
async fn delete_s3_folder(
    bucket: AdminBucket,
    Query(FolderDeletionQuery { prefix, versions, fingerprint, confirm }): Query<FolderDeletionQuery>,
) -> ApiResult<(Extension<Note>, Json<FolderSummary>)> {
    let folder = bucket.access.folder(prefix, versions == Some(true)).await?;
    let summary = folder.summary();
    if summary.objects == 0 {
        return Err(Problem::not_found("the folder has no objects, so nothing was deleted"));
    }
    let objects = format!("{} object(s) ({})", summary.objects, cairn_types::format_size(summary.bytes));
    Consent::given_if(fingerprint.is_some() || confirm == Some(true)).check("deleting the folder", [objects])?;
    if fingerprint.is_some_and(|seen| seen != summary.fingerprint) {
        return Err(Problem::changed("the folder has changed since it was counted, so nothing was deleted"));
    }
    let done = bucket.access.delete_folder(&folder).await?;
    if let Some((_, why)) = done.kept.first() {
        let counts = format!("{} of {} objects were deleted, and the others stay", done.deleted, summary.objects);
        let problem = Problem::refused(format!("{counts}: {why}"));
        return Err(if done.deleted > 0 { problem.partial() } else { problem });
    }
    Ok((Extension(Note(format!("deleted {} object(s)", done.deleted))), Json(summary)))
}

/// Downloads the objects below a folder as a tar archive. It needs the role admin, and is audited.
#[utoipa::path(get, path = "/s3/buckets/{name}/archive", tag = "s3", params(("name" = String, Path), ArchiveQuery),
    responses((status = 200, body = inline(ObjectBytes), content_type = "application/octet-stream"),
    (status = 204, description = "The dry run has found no obstacle")),
    extensions(("x-cairn" = json!(Rules::NONE.deed("download", "a folder from S3 bucket $1")))))]
async fn download_s3_folder(
    bucket: AdminBucket,
    app: App,
    parts: Parts,
    Path(name): Path<String>,
    Query(ArchiveQuery { prefix, dry_run }): Query<ArchiveQuery>,
) -> ApiResult<Response> {
    auth::check_origin(&parts.headers)?;
    let permit = admit(&parts)?;
    let folder = bucket.access.folder(prefix.unwrap_or_default(), false).await;
    let archive = folder.and_then(|folder| {
        if folder.entries.is_empty() {
            return Err(DirectError::NotFound("the folder has no objects".to_owned()));
        }
        Ok((attachment(&format!("{}.tar", folder.archive_name(&name))), bucket.access.archive(&folder)?))
    });
    if dry_run == Some(true) || parts.method == Method::HEAD {
        return archive.map(|_| StatusCode::NO_CONTENT.into_response()).map_err(Problem::from);
    }
    let (disposition, pieces) = bucket.audited(&app, archive).await?;
    let body = Body::from_stream(pieces.inspect(move |piece| {
        let _held = &permit;
        if let Err(error) = piece {
            tracing::warn!("the download of a folder of bucket {name} was cut short: {error}");
        }
    }));
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream")),
        (header::CONTENT_DISPOSITION, disposition),
        (header::HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no")),
    ];
    Ok((headers, body).into_response())
}
