//! The trash, and the task that expires it.

use super::volumes::{changed, shown};
use crate::http::checked::{Checked, Kind};
use crate::prelude::*;
use cairn_admin::trash::{self, TrashedVolume};
use cairn_admin::volumes::Volume;
use cairn_macros::boxed;

#[boxed]
pub async fn run(app: App) {
    tokio::select! {
        () = trash::run_expiry(app.handle.clone()) => {}
        () = app.stopping() => {}
    }
}

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_trash = Nothing))
        .routes(routes!(purge_volume = Named))
        .routes(routes!(restore_volume = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct TrashPath {
    /// Id or global id of a volume in the trash, or its former name if no other one there had that.
    volume: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct VolumeRestore {
    /// A name in place of the one that it had.
    name: Option<String>,
}

/// Lists the volumes in the trash, in the order of their deletion.
#[utoipa::path(get, path = "/trash", tag = "volumes", params(PageQuery),
    responses((status = 200, body = Page<TrashedVolume>)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn list_trash(
    Viewer(caller): Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<TrashedVolume>>> {
    let all = app.run(async move |local| trash::list(&local, &caller.scope).await).await?;
    let Page { items, next_cursor, total } = page.of(all, |it| (it.deleted_ns(), it.info.volume.0))?;
    let items = app.run(async move |local| trash::describe(&local, items).await).await?;
    Ok(Json(Page { items, next_cursor, total }))
}

/// Brings a volume back from the trash, with its snapshots, tags and settings.
#[utoipa::path(post, path = "/trash/{volume}/restore", tag = "volumes", params(TrashPath), request_body = VolumeRestore,
    responses((status = 200, body = Volume)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members().records("name")
        .deed("restore", "volume $1 from the trash")))))]
async fn restore_volume(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<TrashPath>,
    Json(VolumeRestore { name }): Json<VolumeRestore>,
) -> ApiResult<Json<Volume>> {
    name.iter().try_for_each(|name| caller.scope.check_name(name))?;
    let scope = caller.scope.clone();
    let restored = app.run(async move |local| {
        let entry = trash::find(&local, &scope, &path.volume).await?;
        trash::restore(&local, &entry, name, "a new `name`").await?;
        changed(&local, entry.info.volume).await
    });
    Ok(shown(&app, &caller.scope, restored.await?))
}

/// Deletes a volume of the trash and its snapshots for good.
#[utoipa::path(delete, path = "/trash/{volume}", tag = "volumes", params(TrashPath), responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members().deed("purge", "volume $1 from the trash")))))]
async fn purge_volume(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<TrashPath>,
    checked: Checked,
) -> ApiResult<StatusCode> {
    let volume = checked.id_or_name(Kind::TrashedVolume, path.volume);
    app.run(async move |local| {
        let entry = trash::find(&local, &caller.scope, &volume).await?;
        trash::purge(&local, &entry).await.map(|()| StatusCode::NO_CONTENT)
    })
    .await
}
