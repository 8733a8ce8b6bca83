//! The permissions that a recovery of the metadata has stopped.

use crate::prelude::*;
use cairn_admin::recovered::{self, Selection, Stopped};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_stopped_permissions = Nothing))
        .routes(routes!(resume_stopped_permissions = Nothing))
        .routes(routes!(discard_stopped_permissions = Nothing))
}

/// Lists the users, tokens, keys and exports that a recovery of the metadata has stopped.
#[utoipa::path(get, path = "/stopped-permissions", tag = "users", params(PageQuery),
    responses((status = 200, body = Page<Stopped>)))]
async fn list_stopped_permissions(_: Admin, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Stopped>>> {
    page.of(recovered::stopped(&app.store).await?, |it| it.id.clone()).map(Json)
}

/// Puts stopped permissions in force again.
#[utoipa::path(post, path = "/stopped-permissions/resume", tag = "users", request_body = Selection,
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.records("ids all").deed("resume", "stopped permissions")))))]
async fn resume_stopped_permissions(_: Admin, app: App, Json(selection): Json<Selection>) -> ApiResult<StatusCode> {
    recovered::resume(&app.store, &selection).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Gives stopped permissions up.
#[utoipa::path(post, path = "/stopped-permissions/discard", tag = "users", request_body = Selection,
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.records("ids all").deed("discard", "stopped permissions")))))]
async fn discard_stopped_permissions(_: Admin, app: App, Json(selection): Json<Selection>) -> ApiResult<StatusCode> {
    recovered::discard(&app.store, &selection).await?;
    Ok(StatusCode::NO_CONTENT)
}
