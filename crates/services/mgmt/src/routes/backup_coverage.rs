//! What the backups cover, and the backups of the configuration. No route returns the content of those.

use crate::prelude::*;
use cairn_backup::configuration::{self, ConfigurationBackup};
use cairn_backup::coverage::{self, Coverage};
use std::cmp::Reverse;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_backup_coverage = Nothing))
        .routes(routes!(list_configuration_backups = Nothing, create_configuration_backup = Nothing))
}

/// Lists the configuration and each volume, directory and bucket, with its newest snapshot, backup and recovery point.
///
/// It reads the targets. It names directories, so it needs the role operator.
#[utoipa::path(get, path = "/backup-coverage", tag = "backups", params(PageQuery),
    responses((status = 200, body = Page<Coverage>)))]
async fn list_backup_coverage(_: Operator, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Coverage>>> {
    let all = app.run(async |local| coverage::list(&local).await).await?;
    page.of(all, |item| format!("{} {}", item.kind.name(), item.name)).map(Json)
}

/// Lists the backups of the configuration on a target, also those of other clusters, newest first.
#[utoipa::path(get, path = "/backup-targets/{name}/configurations", tag = "backups",
    params(("name" = String, Path), PageQuery), responses((status = 200, body = Page<ConfigurationBackup>)))]
async fn list_configuration_backups(
    _: Viewer,
    app: App,
    Path(name): Path<String>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<ConfigurationBackup>>> {
    let all = app.run(async move |local| configuration::list(&local, &name).await).await?;
    page.of(all, |backup| Reverse((backup.created_ns, backup.id.clone()))).map(Json)
}

/// Backs up the configuration now, unless the target has it already, and returns the backup that holds it.
///
/// The key of the target must be loaded on the host of this instance.
#[utoipa::path(post, path = "/backup-targets/{name}/configurations", tag = "backups", params(("name" = String, Path)),
    responses((status = 200, body = ConfigurationBackup)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("create", "a backup of the configuration on target $1")))))]
async fn create_configuration_backup(
    _: Admin,
    app: App,
    Path(name): Path<String>,
) -> ApiResult<Json<ConfigurationBackup>> {
    app.run(async move |local| configuration::save(&local, &name).await).await.map(Json)
}
