//! Replication and disaster recovery.

use super::peers::PeerNotes;
use crate::prelude::*;
use cairn_bridge::Site;
use cairn_bridge::replication::{
    self, Failback, Failover, GroupDetails, NewReplication, ProtectedGroup, RecoveryTest, Replication, ReplicationRule,
    ReplicationSubject, Switched, TestClone,
};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_replications = Nothing, create_replication = More, delete_replication = Nothing))
        .routes(routes!(list_replication_rules = Nothing))
        .routes(routes!(list_protected_groups = Nothing))
        .routes(routes!(get_protected_group = Nothing))
        .routes(routes!(sync_replication = Nothing))
        .routes(routes!(test_recovery = Nothing))
        .routes(routes!(fail_over = Named))
        .routes(routes!(fail_back = Named))
}

/// Lists the replications to and from this cluster.
#[utoipa::path(get, path = "/replications", tag = "replication", params(PageQuery),
    responses((status = 200, body = Page<Replication>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn list_replications(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Replication>>> {
    page.of(replication::list(&app.store).await?, |it| (it.volume.clone(), it.peer.clone(), it.volume_id)).map(Json)
}

/// Replicates a volume, or every volume with a tag, or changes the settings for it.
#[utoipa::path(post, path = "/replications", tag = "replication", request_body = NewReplication,
    responses((status = 201, body = Vec<Replication>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()
        .records("bandwidth_limit every_seconds keep tag to volume")))))]
async fn create_replication(
    _: Operator,
    app: App,
    Confirm(consent): Confirm,
    Json(new): Json<NewReplication>,
) -> ApiResult<(StatusCode, Json<Vec<Replication>>)> {
    let created = app.run(async move |local| replication::set(&Site::new(&local), new, consent).await).await?;
    Ok((StatusCode::CREATED, Json(created)))
}

/// Ends a replication. The replicas stay.
#[utoipa::path(delete, path = "/replications", tag = "replication", params(ReplicationSubject),
    responses((status = 200, body = PeerNotes)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn delete_replication(_: Operator, app: App, Query(it): Query<ReplicationSubject>) -> ApiResult<Json<PeerNotes>> {
    Ok(Json(PeerNotes { notes: app.run(async move |local| replication::delete(&Site::new(&local), it).await).await? }))
}

/// Lists the rules that replicate by tag.
#[utoipa::path(get, path = "/replications/rules", tag = "replication", params(PageQuery),
    responses((status = 200, body = Page<ReplicationRule>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn list_replication_rules(
    _: Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<ReplicationRule>>> {
    let all = app.run(async |local| replication::rules(&Site::new(&local)).await).await?;
    page.of(all, |it| (it.tag.clone(), it.peer.clone())).map(Json)
}

/// Lists the virtual machines and single volumes that are replicated or mirrored.
#[utoipa::path(get, path = "/replications/groups", tag = "replication", params(PageQuery),
    responses((status = 200, body = Page<ProtectedGroup>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn list_protected_groups(
    _: Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<ProtectedGroup>>> {
    let all = app.run(async |local| replication::groups(&Site::new(&local)).await).await?;
    page.of(all, |it| (it.name.clone(), it.id.clone())).map(Json)
}

/// Shows a group with its recovery points and its last test. Give its id, its name or one of its volumes.
#[utoipa::path(get, path = "/replications/groups/{group}", tag = "replication", params(("group" = String, Path)),
    responses((status = 200, body = GroupDetails)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn get_protected_group(_: Viewer, app: App, Path(group): Path<String>) -> ApiResult<Json<GroupDetails>> {
    app.run(async move |local| replication::group(&Site::new(&local), &group).await).await.map(Json)
}

/// Volumes to bring up to date.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ReplicationSync {
    /// The volumes. Each brings the other volumes of its virtual machine along.
    volumes: Vec<String>,
}

/// Takes a recovery point now, and answers when it has arrived.
#[utoipa::path(post, path = "/replications/sync", tag = "replication", request_body = ReplicationSync,
    responses((status = 200, body = Vec<Replication>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members().records("volumes")))))]
async fn sync_replication(_: Operator, app: App, Json(it): Json<ReplicationSync>) -> ApiResult<Json<Vec<Replication>>> {
    app.run(async move |local| replication::sync(&Site::new(&local), it.volumes).await).await.map(Json)
}

/// Clones a recovery point of replicas, without disturbing their replication.
#[utoipa::path(post, path = "/replications/test", tag = "replication", request_body = RecoveryTest,
    responses((status = 200, body = Vec<TestClone>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members().records("alone point volumes")))))]
async fn test_recovery(_: Operator, app: App, Json(it): Json<RecoveryTest>) -> ApiResult<Json<Vec<TestClone>>> {
    app.run(async move |local| replication::test(&Site::new(&local), it).await).await.map(Json)
}

/// Makes replicas writable. If only some groups fail, their volumes have an `error`.
#[utoipa::path(post, path = "/replications/failover", tag = "replication", request_body = Failover,
    responses((status = 200, body = Vec<Switched>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members().records("alone force point to volumes")))))]
async fn fail_over(_: Operator, app: App, Json(it): Json<Failover>) -> ApiResult<Json<Vec<Switched>>> {
    app.run(async move |local| replication::failover(&Site::new(&local), it).await).await.map(Json)
}

/// Returns volumes to the cluster that they came from. If only some groups fail, their volumes have an `error`.
#[utoipa::path(post, path = "/replications/failback", tag = "replication", request_body = Failback,
    responses((status = 200, body = Vec<Switched>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members().records("alone prepare volumes")))))]
async fn fail_back(_: Operator, app: App, Json(it): Json<Failback>) -> ApiResult<Json<Vec<Switched>>> {
    app.run(async move |local| replication::failback(&Site::new(&local), it).await).await.map(Json)
}
