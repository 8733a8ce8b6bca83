//! What the tokens and users of a project do for themselves: rotate S3 keys, and list and restore backups.

use super::jobs::QueuedJobs;
use super::projects::check_scope;
use crate::http::extract::require;
use crate::prelude::*;
use cairn_admin::access::{Caller, Role};
use cairn_admin::jobs::Job;
use cairn_backup::owned::{OwnedBackup, Owner};
use cairn_customers::holdings;
use cairn_customers::restores::{self, ProjectRestore};
use cairn_objects::NewKey;
use cairn_objects::admin::{Credentials, UserInfo};
use cairn_objects::catalog::Catalog;
use std::cmp::Reverse;
use tokio::sync::Semaphore;

/// Each search lists the backup targets.
pub(super) static SEARCHES: Semaphore = Semaphore::const_new(4);

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_project_s3_users = Nothing))
        .routes(routes!(create_project_s3_key = Nothing))
        .routes(routes!(revoke_project_s3_key = Nothing))
        .routes(routes!(list_project_backups = Nothing))
        .routes(routes!(list_project_restores = Nothing, restore_project_backup = Nothing))
}

/// Keys and restores reach data, so the provider's operators get neither.
fn check_owner(caller: &Caller, project: &str) -> ApiResult<()> {
    check_scope(&caller.scope, project)?;
    if caller.scope.is_limited() { Ok(()) } else { require(caller, Role::Admin) }
}

async fn s3_users(app: &App, project: String) -> ApiResult<Vec<UserInfo>> {
    app.run(async move |local| {
        cairn_admin::projects::find(&local.cluster, &project).await?;
        holdings::s3_users(&local, &project).await
    })
    .await
}

/// Lists the S3 users of a project, with their keys, buckets and usage.
#[utoipa::path(get, path = "/projects/{name}/s3-users", tag = "security", params(("name" = String, Path), PageQuery),
    responses((status = 200, body = Page<UserInfo>)), extensions(("x-cairn" = json!(Rules::NONE.for_customers()))))]
async fn list_project_s3_users(
    Viewer(caller): Viewer,
    app: App,
    Path(name): Path<String>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<UserInfo>>> {
    check_scope(&caller.scope, &name)?;
    page.of(s3_users(&app, name).await?, |user| user.name.clone()).map(Json)
}

/// Gives an S3 user of a project a second key pair. The secret key is not shown again.
#[utoipa::path(post, path = "/projects/{name}/s3-users/{user}/keys", tag = "security",
    params(("name" = String, Path), ("user" = String, Path)), responses((status = 201, body = Credentials)),
    extensions(("x-cairn" = json!(Rules::NONE.for_customers().deed("create", "a key of S3 user $2")))))]
async fn create_project_s3_key(
    Operator(caller): Operator,
    app: App,
    Path((name, user)): Path<(String, String)>,
) -> ApiResult<(StatusCode, Json<Credentials>)> {
    check_owner(&caller, &name)?;
    if s3_users(&app, name).await?.iter().all(|own| own.name != user) {
        return Err(Problem::not_found(format!("the project has no S3 user `{user}`")));
    }
    Ok((StatusCode::CREATED, Json(Catalog::new(app.handle.clone()).create_key(&user, &NewKey::default()).await?)))
}

/// Revokes a key pair of an S3 user of a project.
#[utoipa::path(delete, path = "/projects/{name}/s3-keys/{access_key}", tag = "security",
    params(("name" = String, Path), ("access_key" = String, Path)), responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.for_customers().deed("revoke", "S3 key $2")))))]
async fn revoke_project_s3_key(
    Operator(caller): Operator,
    app: App,
    Path((name, access_key)): Path<(String, String)>,
) -> ApiResult<StatusCode> {
    check_owner(&caller, &name)?;
    if s3_users(&app, name).await?.iter().flat_map(|user| &user.keys).all(|key| key.access_key != access_key) {
        return Err(Problem::not_found(format!("the project has no access key `{access_key}`")));
    }
    Catalog::new(app.handle.clone()).revoke_key(&access_key).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the backups of a project on all targets, newest first.
#[utoipa::path(get, path = "/projects/{name}/backups", tag = "security", params(("name" = String, Path), PageQuery),
    responses((status = 200, body = Page<OwnedBackup>)), extensions(("x-cairn" = json!(Rules::NONE.for_customers()))))]
async fn list_project_backups(
    Viewer(caller): Viewer,
    app: App,
    Path(name): Path<String>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<OwnedBackup>>> {
    check_scope(&caller.scope, &name)?;
    let _permit = SEARCHES.acquire().await;
    let found = app.run(async move |local| Owner::read(&local, &name).await?.backups(&local, false).await).await?;
    if let Some(why) = found.unreachable.first() {
        return Err(Problem::unavailable(if caller.scope.is_limited() {
            "a backup target cannot be read"
        } else {
            why
        }));
    }
    page.of(found.backups, |it| Reverse((it.backup.created_ns, it.backup.id.clone(), it.target.clone()))).map(Json)
}

/// Lists the latest restores that a project has asked for, newest first.
#[utoipa::path(get, path = "/projects/{name}/restores", tag = "security", params(("name" = String, Path), PageQuery),
    responses((status = 200, body = Page<Job>)), extensions(("x-cairn" = json!(Rules::NONE.for_customers()))))]
async fn list_project_restores(
    Viewer(caller): Viewer,
    app: App,
    Path(name): Path<String>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<Job>>> {
    check_owner(&caller, &name)?;
    page.of(app.run(async move |local| restores::list(&local, &name).await).await?, |job| Reverse(job.id)).map(Json)
}

/// Restores a backup of a project into that project.
#[utoipa::path(post, path = "/projects/{name}/restores", tag = "security", params(("name" = String, Path)),
    request_body = ProjectRestore, responses((status = 202, body = QueuedJobs)),
    extensions(("x-cairn" = json!(Rules::NONE.for_customers().records("backup name").deed("restore", "a backup of project $1")))))]
async fn restore_project_backup(
    Operator(caller): Operator,
    app: App,
    Path(name): Path<String>,
    Json(wanted): Json<ProjectRestore>,
) -> ApiResult<(StatusCode, Json<QueuedJobs>)> {
    check_owner(&caller, &name)?;
    let _permit = SEARCHES.acquire().await;
    app.run(async move |local| restores::begin(&local, &name, wanted).await).await.map(QueuedJobs::of)
}
