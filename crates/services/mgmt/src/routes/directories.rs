//! Directories of the shared file system, and their quotas.

use crate::prelude::*;
use cairn_admin::directories::{self, Directory, NewDirectory, RemovedTree};
use cairn_admin::quotas::{self, Quota, QuotaChange};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_quotas = Nothing)).routes(routes!(
        get_directory = Nothing,
        create_directory = Nothing,
        update_directory = Nothing,
        delete_directory = Named
    ))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PathQuery {
    /// The path of the directory from the root of the cluster.
    #[param(example = "/projects/alpha")]
    path: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DeleteQuery {
    /// The path of the directory from the root of the cluster.
    #[param(example = "/projects/alpha")]
    path: String,
    /// Deletes everything below it too.
    recursive: Option<bool>,
}

/// Lists the directories that have a quota, with their usage.
#[utoipa::path(get, path = "/quotas", tag = "directories", params(PageQuery),
    responses((status = 200, body = Page<Quota>)))]
async fn list_quotas(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Quota>>> {
    page.of(app.run(async |local| quotas::list(&local).await).await?, |it| it.path.clone()).map(Json)
}

/// Shows a directory with its quota and usage.
#[utoipa::path(get, path = "/directories", tag = "directories", params(PathQuery),
    responses((status = 200, body = Directory)))]
async fn get_directory(_: Viewer, app: App, Query(query): Query<PathQuery>) -> ApiResult<Json<Directory>> {
    Ok(Json(app.run(async move |local| directories::get(&local, &query.path).await).await?))
}

/// Creates a directory, optionally with a quota.
#[utoipa::path(post, path = "/directories", tag = "directories", request_body = NewDirectory,
    responses((status = 201, body = Directory)),
    extensions(("x-cairn" = json!(Rules::NONE.records("gid mode parents path quota_bytes quota_files uid")))))]
async fn create_directory(
    _: Operator,
    app: App,
    Json(new): Json<NewDirectory>,
) -> ApiResult<(StatusCode, Json<Directory>)> {
    Ok((StatusCode::CREATED, Json(app.run(async move |local| directories::create(&local, &new).await).await?)))
}

/// Sets, changes or removes the quota of a directory. A limit may be lower than the usage.
#[utoipa::path(patch, path = "/directories", tag = "directories", params(PathQuery), request_body = QuotaChange,
    responses((status = 200, body = Directory)),
    extensions(("x-cairn" = json!(Rules::NONE.records("quota_bytes quota_files")))))]
async fn update_directory(
    _: Operator,
    app: App,
    Query(query): Query<PathQuery>,
    Json(change): Json<QuotaChange>,
) -> ApiResult<Json<Directory>> {
    Ok(Json(app.run(async move |local| directories::set_quota(&local, &query.path, change).await).await?))
}

/// Deletes a directory. The response comes when everything is deleted; an interrupted request can be repeated.
///
/// It is refused if the directory, or one below it, has snapshots.
#[utoipa::path(delete, path = "/directories", tag = "directories", params(DeleteQuery),
    responses((status = 200, body = RemovedTree)))]
async fn delete_directory(_: Operator, app: App, Query(query): Query<DeleteQuery>) -> ApiResult<Json<RemovedTree>> {
    let delete = async move |local: cairn_admin::Local| match query.recursive {
        Some(true) => directories::remove_tree(&local, &query.path).await,
        _ => directories::remove(&local, &query.path).await,
    };
    Ok(Json(app.run(delete).await?))
}
