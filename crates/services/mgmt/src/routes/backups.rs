//! Backups, their targets and their policies. A target makes the cluster send data elsewhere, and a deletion removes
//! the last line of defence, so both need an admin. The audit log, which every role reads, gets no key of an object.

use super::jobs::QueuedJobs;
use crate::prelude::*;
use cairn_backup::catalog::{self, Backup};
use cairn_backup::policies::{self, BackupPolicy, BackupPolicyInfo};
use cairn_backup::policy_losses;
use cairn_backup::probes::{self, TargetCheck};
use cairn_backup::protection;
use cairn_backup::requests::{self, Deletion, NewBackup, NewRestore, NewVerification, Restoring};
use cairn_backup::targets::{self, BackupTarget};
use std::cmp::Reverse;

type Accepted = ApiResult<(StatusCode, Json<QueuedJobs>)>;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_backup_targets = Nothing, add_backup_target = Nothing))
        .routes(routes!(replace_backup_target = Nothing, remove_backup_target = Nothing))
        .routes(routes!(list_backups = Nothing, create_backups = Nothing))
        .routes(routes!(get_backup = Nothing, delete_backup = Named))
        .routes(routes!(check_backup_target = Nothing))
        .routes(routes!(protect_backup = Nothing, unprotect_backup = Nothing))
        .routes(routes!(verify_backup = Nothing))
        .routes(routes!(verify_backups = Nothing))
        .routes(routes!(restore_backups = Named))
        .routes(routes!(list_backup_policies = Nothing, create_backup_policy = More))
        .routes(routes!(replace_backup_policy = More, delete_backup_policy = Nothing))
        .routes(routes!(run_backup_policy = Named))
}

/// Lists the backup targets.
#[utoipa::path(get, path = "/backup-targets", tag = "backups", params(PageQuery),
    responses((status = 200, body = Page<BackupTarget>)))]
async fn list_backup_targets(
    _: Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<BackupTarget>>> {
    page.of(targets::list(&app.store).await?, |it| it.name.clone()).map(Json)
}

/// Adds a bucket or a directory as a target. It must be reachable from this instance.
#[utoipa::path(post, path = "/backup-targets", tag = "backups", request_body = BackupTarget,
    responses((status = 201, body = BackupTarget)),
    extensions(("x-cairn" = json!(Rules::NONE.records("bandwidth_limit encryption_key name")))))]
async fn add_backup_target(
    _: Admin,
    app: App,
    Json(new): Json<BackupTarget>,
) -> ApiResult<(StatusCode, Json<BackupTarget>)> {
    Ok((StatusCode::CREATED, Json(app.run(async move |local| targets::add(&local, new).await).await?)))
}

/// Changes the named settings of a target.
#[utoipa::path(put, path = "/backup-targets/{name}", tag = "backups", params(("name" = String, Path)),
    request_body = BackupTarget, responses((status = 200, body = BackupTarget)),
    extensions(("x-cairn" = json!(Rules::NONE.records("bandwidth_limit encryption_key name")))))]
async fn replace_backup_target(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    change: Change<BackupTarget>,
) -> ApiResult<Json<BackupTarget>> {
    let new = change.over(&targets::get(&app.store, Some(&name)).await?)?;
    app.run(async move |local| targets::update(&local, &name, new).await).await.map(Json)
}

/// Forgets a target. Its backups stay on it.
#[utoipa::path(delete, path = "/backup-targets/{name}", tag = "backups", params(("name" = String, Path)),
    responses((status = 204)))]
async fn remove_backup_target(_: Admin, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    app.run(async move |local| targets::remove(&local, &name).await).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Has each running agent list a target, and write and delete an object there. It takes up to ten seconds.
#[utoipa::path(post, path = "/backup-targets/{name}/check", tag = "backups", params(("name" = String, Path)),
    responses((status = 200, body = TargetCheck)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("check", "backup target $1")))))]
async fn check_backup_target(_: Operator, app: App, Path(name): Path<String>) -> ApiResult<Json<TargetCheck>> {
    app.run(async move |local| probes::check(&local, &name).await).await.map(Json)
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct BackupQuery {
    /// Only the backups of the volume of this cluster that has, or had, this id.
    volume_id: Option<u64>,
}

/// Lists the backups on a target, also those of other clusters, newest first.
#[utoipa::path(get, path = "/backup-targets/{name}/backups", tag = "backups",
    params(("name" = String, Path), PageQuery, BackupQuery), responses((status = 200, body = Page<Backup>)))]
async fn list_backups(
    _: Viewer,
    app: App,
    Path(name): Path<String>,
    Query(page): Query<PageQuery>,
    Query(query): Query<BackupQuery>,
) -> ApiResult<Json<Page<Backup>>> {
    page.limit()?;
    let listing = app.run(async move |local| catalog::Listing::read(&local, &name, query.volume_id).await).await?;
    let Page { items, next_cursor, total } = page.of(listing.keys(), |key| Reverse(key.clone()))?;
    let items = app.run(async move |local| listing.describe(&local, &items).await).await?;
    Ok(Json(Page { items, next_cursor, total }))
}

/// Shows one backup.
#[utoipa::path(get, path = "/backup-targets/{name}/backups/{id}", tag = "backups",
    params(("name" = String, Path), ("id" = String, Path)), responses((status = 200, body = Backup)))]
async fn get_backup(_: Viewer, app: App, Path((name, id)): Path<(String, String)>) -> ApiResult<Json<Backup>> {
    let find = async move |local: cairn_admin::Local| -> cairn_admin::Result<Backup> {
        let listing = catalog::Listing::read(&local, &name, None).await?;
        let keys = Vec::from_iter(listing.keys().into_iter().filter(|key| key.1 == id));
        let found = listing.describe(&local, &keys).await?.pop();
        found.ok_or_else(|| cairn_admin::Error::NotFound(format!("target {name} has no backup {id}")))
    };
    app.run(find).await.map(Json)
}

/// Queues a backup of each volume, directory and bucket. That of the metadata, which has secrets, needs an admin.
#[utoipa::path(post, path = "/backup-targets/{name}/backups", tag = "backups", params(("name" = String, Path)),
    request_body = NewBackup, responses((status = 202, body = QueuedJobs)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("start", "a backup to target $1")
        .records("bandwidth_limit buckets directories encryption_key full metadata tags volumes")))))]
async fn create_backups(
    Operator(caller): Operator,
    app: App,
    Path(name): Path<String>,
    Json(new): Json<NewBackup>,
) -> Accepted {
    if new.metadata {
        crate::http::extract::require(&caller, cairn_admin::access::Role::Admin)?;
    }
    app.run(async move |local| requests::create(&local, &name, &new).await).await.map(QueuedJobs::of)
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DeleteQuery {
    /// Allows a backup that another cluster has made.
    foreign: Option<bool>,
}

/// Queues the deletion of a backup. No other backup depends on it.
#[utoipa::path(delete, path = "/backup-targets/{name}/backups/{id}", tag = "backups",
    params(("name" = String, Path), ("id" = String, Path), DeleteQuery), responses((status = 202, body = QueuedJobs)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("delete", "backup $2 on target $1")))))]
async fn delete_backup(
    _: Admin,
    app: App,
    Path((name, id)): Path<(String, String)>,
    Query(query): Query<DeleteQuery>,
) -> Accepted {
    let jobs = app.run(async move |local| {
        Deletion::plan(&local, &name, &[id], query.foreign == Some(true)).await?.submit(&local).await
    });
    jobs.await.map(QueuedJobs::of)
}

/// Queues a job that reads a backup back.
#[utoipa::path(post, path = "/backup-targets/{name}/backups/{id}/verify", tag = "backups",
    params(("name" = String, Path), ("id" = String, Path)), responses((status = 202, body = QueuedJobs)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("verify", "backup $2 on target $1")))))]
async fn verify_backup(_: Operator, app: App, Path((name, id)): Path<(String, String)>) -> Accepted {
    let new = NewVerification { backups: vec![id], ..NewVerification::default() };
    app.run(async move |local| requests::verify(&local, &name, &new).await).await.map(QueuedJobs::of)
}

/// Queues jobs that read several backups back, or the newest of every volume, directory and bucket.
#[utoipa::path(post, path = "/backup-targets/{name}/verify", tag = "backups", params(("name" = String, Path)),
    request_body = NewVerification, responses((status = 202, body = QueuedJobs)),
    extensions(("x-cairn" = json!(Rules::NONE.records("all backups bandwidth_limit")
        .deed("verify", "backups on target $1")))))]
async fn verify_backups(_: Operator, app: App, Path(name): Path<String>, Json(new): Json<NewVerification>) -> Accepted {
    app.run(async move |local| requests::verify(&local, &name, &new).await).await.map(QueuedJobs::of)
}

/// Protects a backup from its policy and from deletion.
#[utoipa::path(put, path = "/backup-targets/{name}/backups/{id}/protection", tag = "backups",
    params(("name" = String, Path), ("id" = String, Path)), responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("protect", "backup $2 on target $1")))))]
async fn protect_backup(_: Operator, app: App, Path((name, id)): Path<(String, String)>) -> ApiResult<StatusCode> {
    app.run(async move |local| protection::set(&local, &name, &id, true).await).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Ends the protection of a backup. Its policy may then delete it.
#[utoipa::path(delete, path = "/backup-targets/{name}/backups/{id}/protection", tag = "backups",
    params(("name" = String, Path), ("id" = String, Path)), responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("unprotect", "backup $2 on target $1")))))]
async fn unprotect_backup(_: Admin, app: App, Path((name, id)): Path<(String, String)>) -> ApiResult<StatusCode> {
    app.run(async move |local| protection::set(&local, &name, &id, false).await).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Queues jobs that restore volumes, directories and buckets, or single files and objects.
///
/// Nothing that exists is replaced, except with `overwrite`. A bucket needs the role admin, also as a part of `all`.
#[utoipa::path(post, path = "/backup-targets/{name}/restore", tag = "backups", params(("name" = String, Path)),
    request_body = NewRestore, responses((status = 202, body = Restoring)),
    extensions(("x-cairn" = json!(Rules::NONE
        .records("all bandwidth_limit before_ns cluster failure_domain name replicas salvage suffix tags tier")
        .records("backups into live overwrite owner path path_hex to version_id")
        .deed("restore", "backups from target $1")))))]
async fn restore_backups(
    Operator(caller): Operator,
    app: App,
    Path(name): Path<String>,
    Json(new): Json<NewRestore>,
) -> ApiResult<(StatusCode, Json<Restoring>)> {
    super::backup_contents::check_restore(&app, &caller, &name, &new).await?;
    Ok((StatusCode::ACCEPTED, Json(app.run(async move |local| requests::restore(&local, &name, &new).await).await?)))
}

/// Lists the backup policies.
#[utoipa::path(get, path = "/backup-policies", tag = "backups", params(PageQuery),
    responses((status = 200, body = Page<BackupPolicyInfo>)))]
async fn list_backup_policies(
    _: Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<BackupPolicyInfo>>> {
    page.of(policies::list(&app.store).await?, |it| it.policy.name.clone()).map(Json)
}

/// Creates a backup policy. Its first backups begin at once.
#[utoipa::path(post, path = "/backup-policies", tag = "backups", request_body = BackupPolicy,
    responses((status = 201, body = BackupPolicyInfo)),
    extensions(("x-cairn" = json!(Rules::NONE
        .records("all_buckets buckets directories")
        .records("all at every_seconds full_every keep name tags target templates time_zone verify_every_seconds")))))]
async fn create_backup_policy(
    _: Admin,
    app: App,
    Confirm(consent): Confirm,
    Json(new): Json<BackupPolicy>,
) -> ApiResult<(StatusCode, Json<BackupPolicyInfo>)> {
    let create = async move |local: cairn_admin::Local| {
        let impact = policy_losses::check_change(&local, None, &new, consent).await?;
        policies::create(&local, new).await.map(|info| BackupPolicyInfo { impact, ..info })
    };
    Ok((StatusCode::CREATED, Json(app.run(create).await?)))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DryRun {
    /// Changes nothing, and only counts the backups that the change would delete.
    dry_run: Option<bool>,
}

/// Changes the named settings of a backup policy. A shorter retention applies to a volume after its next backup.
#[utoipa::path(put, path = "/backup-policies/{name}", tag = "backups", params(("name" = String, Path), DryRun),
    request_body = BackupPolicy, responses((status = 200, body = BackupPolicyInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.dry_run("dry_run")
        .records("all_buckets buckets directories")
        .records("all at every_seconds full_every keep name tags target templates time_zone verify_every_seconds")))))]
async fn replace_backup_policy(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Query(query): Query<DryRun>,
    Confirm(consent): Confirm,
    change: Change<BackupPolicy>,
) -> ApiResult<Json<BackupPolicyInfo>> {
    let old = policies::get(&app.store, &name).await?;
    let new = change.over(&old.policy)?;
    let is_dry_run = query.dry_run == Some(true);
    let replace = async move |local: cairn_admin::Local| {
        if is_dry_run {
            return Ok(BackupPolicyInfo { impact: policies::impact(&local, &new, true).await?, ..old });
        }
        let impact = policy_losses::check_change(&local, Some(&old.policy), &new, consent).await?;
        let info = policies::update(&local, &name, new).await?;
        Ok::<_, cairn_admin::Error>(BackupPolicyInfo { impact, ..info })
    };
    app.run(replace).await.map(Json)
}

/// Deletes a backup policy. Its backups stay.
#[utoipa::path(delete, path = "/backup-policies/{name}", tag = "backups", params(("name" = String, Path)),
    responses((status = 204)))]
async fn delete_backup_policy(_: Admin, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    policies::delete(&app.store, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Queues the backups of a policy now. Its retention applies after each.
#[utoipa::path(post, path = "/backup-policies/{name}/run", tag = "backups", params(("name" = String, Path)),
    responses((status = 202, body = QueuedJobs)))]
async fn run_backup_policy(_: Admin, app: App, Path(name): Path<String>) -> Accepted {
    app.run(async move |local| policies::run(&local, &name).await).await.map(QueuedJobs::of)
}
