//! Snapshots of directories: their list, the names in them, and restoring files.

use crate::http::checked::Checked;
use crate::http::page::cursor;
use crate::prelude::*;
use cairn_admin::Local;
use cairn_admin::access::unhex;
use cairn_admin::directory_snapshots::{
    self as snapshots, DirectorySnapshot, FilePage, Restoration, RestoreRequest, SnapshotFile,
};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_directory_snapshots = Nothing, create_directory_snapshot = Nothing))
        .routes(routes!(get_directory_snapshot = Nothing, delete_directory_snapshot = Named))
        .routes(routes!(list_directory_snapshot_files = Nothing))
        .routes(routes!(restore_from_directory_snapshot = Named))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ListQuery {
    /// The path of a directory from the root of the cluster. By default the snapshots of all are listed.
    #[param(example = "/projects/alpha")]
    path: Option<String>,
    /// Counts what each snapshot keeps. That takes long if many files have changed.
    kept: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct SnapshotPath {
    /// Name of the snapshot.
    name: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DirectoryQuery {
    /// The path of the directory that has the snapshot, from the root of the cluster.
    #[param(example = "/projects/alpha")]
    path: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct FileQuery {
    /// A directory within the snapshot, relative to `path`. By default the top is listed.
    file: Option<String>,
    /// The same in hexadecimal, as the entries of this list give it.
    file_hex: Option<String>,
    /// Only the names that contain this text, in any case.
    search: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DryRunQuery {
    /// Only checks both paths.
    dry_run: Option<bool>,
}

/// A snapshot to take.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewDirectorySnapshot {
    /// The path of the directory from the root of the cluster.
    #[schema(example = "/projects/alpha")]
    path: String,
    /// The name of the snapshot.
    #[schema(example = "monday")]
    name: String,
}

/// What to restore from a snapshot of a directory, and where to.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewRestoration {
    /// A file or directory, relative to the directory of the snapshot. By default the whole snapshot.
    #[schema(example = "reports/june.txt")]
    file: Option<String>,
    /// The same in hexadecimal, for a path that is not UTF-8.
    file_hex: Option<String>,
    /// The path that it gets, from the root of the cluster. By default the one that it had.
    to: Option<String>,
    /// Replaces a file that has this path, atomically. A directory is never replaced.
    #[serde(default)]
    overwrite: bool,
}

/// A path that a request gives as text in the field `name`, or in hexadecimal in `name_hex`.
pub(super) fn bytes_of(name: &str, text: Option<String>, hex: Option<String>) -> ApiResult<Vec<u8>> {
    match (text, hex) {
        (Some(_), Some(_)) => Err(Problem::invalid(format!("give {name} or {name}_hex, not both"))),
        (None, Some(hex)) => {
            unhex(&hex).ok_or_else(|| Problem::invalid(format!("{name}_hex has two hexadecimal digits a byte")))
        }
        (text, None) => Ok(text.unwrap_or_default().into_bytes()),
    }
}

/// Lists the snapshots of one directory or of all, by path and then the oldest first.
#[utoipa::path(get, path = "/directory-snapshots", tag = "directories", params(ListQuery, PageQuery),
    responses((status = 200, body = Page<DirectorySnapshot>)))]
async fn list_directory_snapshots(
    _: Viewer,
    app: App,
    Query(ListQuery { path, kept }): Query<ListQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<DirectorySnapshot>>> {
    let all = app.run(async move |local| snapshots::list(&local, path.as_deref()).await).await?;
    let Page { items, next_cursor, total } = page.of(all, |it| (it.path.clone(), it.id))?;
    let items = match kept {
        Some(true) => app.run(async move |local| snapshots::with_kept(&local, items).await).await?,
        _ => items,
    };
    Ok(Json(Page { items, next_cursor, total }))
}

/// Takes a snapshot of a directory and everything below it, at one instant. The first waits for a count of its files.
#[utoipa::path(post, path = "/directory-snapshots", tag = "directories", request_body = NewDirectorySnapshot,
    responses((status = 201, body = DirectorySnapshot)),
    extensions(("x-cairn" = json!(Rules::NONE.records("name path")))))]
async fn create_directory_snapshot(
    _: Operator,
    app: App,
    Json(new): Json<NewDirectorySnapshot>,
) -> ApiResult<(StatusCode, Json<DirectorySnapshot>)> {
    let created = app.run(async move |local| snapshots::create(&local, &new.path, &new.name).await).await?;
    Ok((StatusCode::CREATED, Json(created)))
}

/// Shows one snapshot of a directory, with what it keeps.
#[utoipa::path(get, path = "/directory-snapshots/{name}", tag = "directories", params(SnapshotPath, DirectoryQuery),
    responses((status = 200, body = DirectorySnapshot)))]
async fn get_directory_snapshot(
    _: Viewer,
    app: App,
    Path(SnapshotPath { name }): Path<SnapshotPath>,
    Query(DirectoryQuery { path }): Query<DirectoryQuery>,
) -> ApiResult<Json<DirectorySnapshot>> {
    Ok(Json(app.run(async move |local| snapshots::show(&local, &path, &name).await).await?))
}

/// Deletes a snapshot of a directory. Its space returns in the background.
#[utoipa::path(delete, path = "/directory-snapshots/{name}", tag = "directories", params(SnapshotPath, DirectoryQuery),
    responses((status = 204)))]
async fn delete_directory_snapshot(
    _: Operator,
    app: App,
    Path(SnapshotPath { name }): Path<SnapshotPath>,
    Query(DirectoryQuery { path }): Query<DirectoryQuery>,
    checked: Checked,
) -> ApiResult<StatusCode> {
    let delete = async move |local: Local| -> cairn_admin::Result<()> {
        let snapshot = snapshots::find(&local, &path, &name).await?;
        checked.confirm_directory_snapshot(&snapshot)?;
        snapshots::delete(&local, snapshot.id).await
    };
    app.run(delete).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists a directory within a snapshot, by name. It needs the role operator, since file permissions do not apply.
#[utoipa::path(get, path = "/directory-snapshots/{name}/files", tag = "directories",
    params(SnapshotPath, DirectoryQuery, FileQuery, PageQuery),
    responses((status = 200, body = Page<SnapshotFile>)))]
async fn list_directory_snapshot_files(
    _: Operator,
    app: App,
    Path(SnapshotPath { name }): Path<SnapshotPath>,
    Query(DirectoryQuery { path }): Query<DirectoryQuery>,
    Query(within): Query<FileQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<SnapshotFile>>> {
    let file = bytes_of("file", within.file, within.file_hex)?;
    let wanted = FilePage::new(within.search.as_deref().unwrap_or_default(), page.after()?, page.limit()?);
    let browse = async move |local: Local| -> cairn_admin::Result<(Vec<SnapshotFile>, Option<String>)> {
        let snapshot = snapshots::find(&local, &path, &name).await?;
        snapshots::browse(&local, &snapshot, &file, wanted).await
    };
    let (items, next) = app.run(browse).await?;
    Ok(Json(Page { items, next_cursor: next.map(|next| cursor(&next)), total: None }))
}

/// Brings back a file or a directory of a snapshot, without copying its data.
///
/// The response comes when that is done. After 2 s it is also a job, which goes on if the client disconnects.
#[utoipa::path(post, path = "/directory-snapshots/{name}/restore", tag = "directories",
    params(SnapshotPath, DirectoryQuery, DryRunQuery), request_body = NewRestoration,
    responses((status = 200, body = Restoration)),
    extensions(("x-cairn" = json!(Rules::NONE.records("file file_hex overwrite to").dry_run("dry_run")
        .deed("restore", "files from the directory snapshot $1")))))]
async fn restore_from_directory_snapshot(
    _: Operator,
    app: App,
    Path(SnapshotPath { name }): Path<SnapshotPath>,
    Query(DirectoryQuery { path }): Query<DirectoryQuery>,
    Query(DryRunQuery { dry_run }): Query<DryRunQuery>,
    checked: Checked,
    Json(new): Json<NewRestoration>,
) -> ApiResult<Json<Restoration>> {
    let NewRestoration { file, file_hex, to, overwrite } = new;
    let file = bytes_of("file", file, file_hex)?;
    let instance = app.clone();
    let restore = async move |local: Local| -> cairn_admin::Result<Restoration> {
        let snapshot = snapshots::find(&local, &path, &name).await?;
        checked.confirm_directory_snapshot(&snapshot)?;
        let request = RestoreRequest { snapshot: &snapshot, file: &file, to: to.as_deref(), overwrite };
        match dry_run {
            Some(true) => snapshots::plan_restore(&local, request).await,
            _ => snapshots::restore(&local, request, instance.stopping()).await,
        }
    };
    Ok(Json(app.run(restore).await?))
}
