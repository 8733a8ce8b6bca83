//! NFS exports and clients, and the task that releases the locks of stopped servers.

use crate::prelude::*;
use cairn_admin::access::{Caller, Role};
use cairn_macros::boxed;
use cairn_nfs::clients::{self, Client};
use cairn_nfs::config::{self, Export, ExportChange, NewExport};

#[boxed]
pub async fn run(app: App) {
    tokio::select! {
        never = cairn_nfs::run_reaper(app.handle.clone()) => never,
        () = app.stopping() => {}
    }
}

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_nfs_exports = Nothing, add_nfs_export = Nothing))
        .routes(routes!(update_nfs_export = Nothing, remove_nfs_export = Nothing))
        .routes(routes!(list_nfs_clients = Nothing))
        .routes(routes!(get_nfs_client = Nothing, evict_nfs_client = Nothing))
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

/// Changes the named settings of an NFS export. Its clients stay mounted.
#[utoipa::path(patch, path = "/nfs/exports/{id}", tag = "nfs", params(("id" = String, Path)),
    request_body = ExportChange, responses((status = 200, body = Export)),
    extensions(("x-cairn" = json!(Rules::NONE.records("read_only")))))]
async fn update_nfs_export(
    _: Operator,
    app: App,
    Path(id): Path<String>,
    Json(change): Json<ExportChange>,
) -> ApiResult<Json<Export>> {
    Ok(Json(config::set(&app.handle, &id, change).await?))
}

/// Removes an NFS export. Its files are kept, and its clients lose access at once.
#[utoipa::path(delete, path = "/nfs/exports/{id}", tag = "nfs", params(("id" = String, Path)),
    responses((status = 204)))]
async fn remove_nfs_export(_: Operator, app: App, Path(id): Path<String>) -> ApiResult<StatusCode> {
    config::remove(&app.handle, &id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the NFSv4 clients of all servers, with their locks. Viewers do not get the paths of files.
#[utoipa::path(get, path = "/nfs/clients", tag = "nfs", params(PageQuery),
    responses((status = 200, body = Page<Client>)))]
async fn list_nfs_clients(
    Viewer(caller): Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<Client>>> {
    page.of(visible_clients(&app, &caller).await?, |it| it.id.clone()).map(Json)
}

/// Shows an NFSv4 client with its locks. Viewers do not get the paths of files.
#[utoipa::path(get, path = "/nfs/clients/{id}", tag = "nfs", params(("id" = String, Path)),
    responses((status = 200, body = Client)))]
async fn get_nfs_client(Viewer(caller): Viewer, app: App, Path(id): Path<String>) -> ApiResult<Json<Client>> {
    let found = visible_clients(&app, &caller).await?.into_iter().find(|it| it.id == id);
    found
        .map(Json)
        .ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, "not_found", format!("no NFS client has the id `{id}`")))
}

/// Evicts an NFSv4 client. It loses its locks and open files, and may connect again.
#[utoipa::path(delete, path = "/nfs/clients/{id}", tag = "nfs", params(("id" = String, Path)),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("evict", "NFS client $1")))))]
async fn evict_nfs_client(_: Operator, app: App, Path(id): Path<String>) -> ApiResult<StatusCode> {
    clients::evict(&app.handle, &id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Only those who may list directories see the names of files.
async fn visible_clients(app: &App, caller: &Caller) -> ApiResult<Vec<Client>> {
    let mut all = clients::list(&app.handle).await?;
    if caller.role < Role::Operator {
        all.iter_mut().flat_map(|it| &mut it.locks).for_each(|lock| lock.path = None);
    }
    Ok(all)
}
