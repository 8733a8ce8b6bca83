//! Lost data.

use crate::prelude::*;
use cairn_admin::access::Role;
use cairn_admin::damage::{self, Damaged, DamagedKind, Remedy};
use cairn_admin::{Error, Local};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_damage = Nothing))
        .routes(routes!(accept_older = Named))
        .routes(routes!(reset_header = Named))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct DamagePath {
    /// The id or name of an entry of the list. A volume stands for its snapshots too.
    id: String,
}

/// Lists the volumes, snapshots, files and objects that have lost data, with the ranges.
///
/// Only admins see the keys of objects.
#[utoipa::path(get, path = "/damage", tag = "volumes", params(PageQuery),
    responses((status = 200, body = Page<Damaged>)))]
async fn list_damage(
    Viewer(caller): Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<Damaged>>> {
    let list = async |it: Local| Ok::<_, Error>(damage::describe(&it.client, &damage::losses(&it.client).await?).await);
    let mut all = app.run(list).await?;
    if caller.role == Role::Admin && all.iter().any(|it| it.kind == DamagedKind::Objects) {
        app.s3.objects(&app).await?.name_damaged(&mut all).await;
    }
    if caller.role < Role::Operator {
        all.iter_mut().for_each(hide_file_names);
    }
    Ok(Json(page.of(all, |it| (it.id, it.name.clone()))?))
}

fn hide_file_names(damaged: &mut Damaged) {
    if damaged.kind == DamagedKind::File {
        damaged.name = format!("inode {}", damaged.id);
    }
    for path in damaged.dependents.iter_mut().filter(|name| name.starts_with('/')) {
        "(hidden)".clone_into(path);
    }
}

/// Takes lost blocks from an older replica. They may have been written since, and then read as their old content.
#[utoipa::path(post, path = "/damage/{id}/accept-older", tag = "volumes", params(DamagePath),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("accept", "older data for $1")))))]
async fn accept_older(_: Admin, app: App, Path(path): Path<DamagePath>) -> ApiResult<StatusCode> {
    apply(&app, Remedy::AcceptOlder, path.id).await
}

/// Makes a volume or file readable whose header is lost. What was discarded there may show its older data again.
#[utoipa::path(post, path = "/damage/{id}/reset-header", tag = "volumes", params(DamagePath),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("reset", "the lost header of $1")))))]
async fn reset_header(_: Admin, app: App, Path(path): Path<DamagePath>) -> ApiResult<StatusCode> {
    apply(&app, Remedy::ResetHeader, path.id).await
}

async fn apply(app: &App, remedy: Remedy, name: String) -> ApiResult<StatusCode> {
    app.run(async move |local| remedy.apply(&local, &remedy.plan(&local.client, &name).await?).await).await?;
    Ok(StatusCode::NO_CONTENT)
}
