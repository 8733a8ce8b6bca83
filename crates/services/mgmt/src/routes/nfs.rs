//! NFS exports.

use crate::prelude::*;
use cairn_nfs::config::{self, Export, NewExport};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_nfs_exports, add_nfs_export)).routes(routes!(remove_nfs_export))
}

/// Lists the NFS exports.
#[utoipa::path(get, path = "/nfs/exports", tag = "nfs", params(PageQuery),
    responses((status = 200, body = Page<Export>)))]
async fn list_nfs_exports(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Export>>> {
    page.of(config::list(&app.handle).await?, |it| it.path.clone()).map(Json)
}

/// Exports a directory through NFS, or replaces the settings of its export.
#[utoipa::path(post, path = "/nfs/exports", tag = "nfs", request_body = NewExport,
    responses((status = 201, body = Export)),
    extensions(("x-cairn" = json!(Rules::NONE.records("path read_only")))))]
async fn add_nfs_export(_: Operator, app: App, Json(new): Json<NewExport>) -> ApiResult<(StatusCode, Json<Export>)> {
    Ok((StatusCode::CREATED, Json(config::add(&app.handle, &new).await?)))
}

/// Removes an NFS export. Its files are kept, and its clients lose access at once.
#[utoipa::path(delete, path = "/nfs/exports/{id}", tag = "nfs", params(("id" = String, Path)),
    responses((status = 204)))]
async fn remove_nfs_export(_: Operator, app: App, Path(id): Path<String>) -> ApiResult<StatusCode> {
    config::remove(&app.handle, &id).await?;
    Ok(StatusCode::NO_CONTENT)
}
