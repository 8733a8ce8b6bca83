//! High availability. Only admins define resources, because agents run them with their own privileges.

use crate::prelude::*;
use cairn_bridge::{Site, machines};
use cairn_ha::maintenance::{self, DrainPlan};
use cairn_ha::operations::{self, Move, NewResource};
use cairn_ha::status::{GROUP_STATES, GroupStatus, NODE_STATES, STRAY_STATES, Status};
use std::collections::BTreeMap;

const DRAIN_SECONDS_DEFAULT: u64 = 1800;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(get_ha = Nothing))
        .routes(routes!(set_ha_config = Nothing))
        .routes(routes!(add_ha_resource = Nothing))
        .routes(routes!(remove_ha_resource = Nothing))
        .routes(routes!(start_ha_resource = Nothing))
        .routes(routes!(stop_ha_resource = Nothing))
        .routes(routes!(move_ha_resource = Nothing))
        .routes(routes!(remove_ha_node = Nothing))
        .routes(routes!(plan_drain = Nothing, drain_node = Nothing))
        .routes(routes!(resume_node = Nothing))
        .routes(routes!(get_ha_peers = Nothing))
        .routes(routes!(accept_ha_peer = Nothing, revoke_ha_peer = Nothing))
}

/// The numbers of nodes, groups, strays and links in each state, for Prometheus.
pub(super) async fn counts(app: &App) -> Option<[Vec<(&'static str, usize)>; 4]> {
    let Status { nodes, groups, .. } = Status::read_if_used(&app.store).await.ok()?;
    let all = || groups.iter().flat_map(|group| &group.strays);
    let strays = STRAY_STATES.map(|state| (state, all().filter(|it| it.state == state).count()));
    let running = || nodes.iter().filter(|it| matches!(it.state, "up" | "draining" | "drained"));
    let dead: usize = running().map(|it| it.dead_links.len()).sum();
    let up = running().flat_map(|node| node.interfaces.iter().filter(move |it| !node.dead_links.contains(it))).count();
    let nodes = NODE_STATES.map(|state| (state, nodes.iter().filter(|it| it.state == state).count()));
    let groups = GROUP_STATES.map(|state| (state, groups.iter().filter(|it| it.state == state).count()));
    Some([nodes.to_vec(), groups.to_vec(), strays.to_vec(), vec![("up", up), ("dead", dead)]])
}

async fn group(app: &App, name: &str) -> ApiResult<Json<GroupStatus>> {
    let group = Status::read(&app.store).await?.group(name).cloned();
    group.map(Json).ok_or_else(|| Problem::not_found(format!("{name} was removed meanwhile")))
}

/// Shows the nodes, resources and settings of high availability.
#[utoipa::path(get, path = "/ha", tag = "ha", responses((status = 200, body = Status)))]
async fn get_ha(_: Viewer, app: App) -> ApiResult<Json<Status>> {
    Ok(Json(Status::read(&app.store).await?))
}

/// Changes settings, such as `LOCK_TIMEOUT`. All values are strings.
#[utoipa::path(patch, path = "/ha/config", tag = "ha", request_body = BTreeMap<String, String>,
    responses((status = 200, body = Status)))]
async fn set_ha_config(_: Admin, app: App, Json(pairs): Json<BTreeMap<String, String>>) -> ApiResult<Json<Status>> {
    operations::set_config(&app.store, &pairs).await?;
    Ok(Json(Status::read(&app.store).await?))
}

/// Adds a resource, and returns its group. The agents start it afterwards.
#[utoipa::path(post, path = "/ha/resources", tag = "ha", request_body = NewResource,
    responses((status = 201, body = GroupStatus)),
    extensions(("x-cairn" = json!(Rules::NONE.records("kind memory_bytes name timeout_seconds")))))]
async fn add_ha_resource(
    _: Admin,
    app: App,
    Json(new): Json<NewResource>,
) -> ApiResult<(StatusCode, Json<GroupStatus>)> {
    Ok((StatusCode::CREATED, group(&app, &operations::create(&app.store, new).await?).await?))
}

/// Removes a resource or a whole group. It disappears once it has stopped.
#[utoipa::path(delete, path = "/ha/resources/{name}", tag = "ha", params(("name" = String, Path)),
    responses((status = 204)))]
async fn remove_ha_resource(_: Admin, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    operations::remove(&app.store, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Has the group of a resource started, and forgets its failures.
#[utoipa::path(post, path = "/ha/resources/{name}/start", tag = "ha", params(("name" = String, Path)),
    responses((status = 200, body = GroupStatus)))]
async fn start_ha_resource(_: Operator, app: App, Path(name): Path<String>) -> ApiResult<Json<GroupStatus>> {
    group(&app, &operations::set_enabled(&app.store, &name, true).await?).await
}

/// Has the group of a resource stopped.
#[utoipa::path(post, path = "/ha/resources/{name}/stop", tag = "ha", params(("name" = String, Path)),
    responses((status = 200, body = GroupStatus)))]
async fn stop_ha_resource(_: Operator, app: App, Path(name): Path<String>) -> ApiResult<Json<GroupStatus>> {
    group(&app, &operations::set_enabled(&app.store, &name, false).await?).await
}

/// Has the group of a resource moved to another node.
#[utoipa::path(post, path = "/ha/resources/{name}/move", tag = "ha", params(("name" = String, Path)),
    request_body = Move, responses((status = 200, body = GroupStatus)))]
async fn move_ha_resource(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Json(to): Json<Move>,
) -> ApiResult<Json<GroupStatus>> {
    group(&app, &operations::move_group(&app.store, &name, &to).await?.0).await
}

/// Removes a node that runs nothing.
#[utoipa::path(delete, path = "/ha/nodes/{name}", tag = "ha", params(("name" = String, Path)),
    responses((status = 204)))]
async fn remove_ha_node(_: Admin, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    operations::leave(&app.store, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Says whether a host can be stopped safely.
#[utoipa::path(get, path = "/ha/nodes/{name}/drain", tag = "ha", params(("name" = String, Path)),
    responses((status = 200, body = DrainPlan)))]
async fn plan_drain(_: Viewer, app: App, Path(name): Path<String>) -> ApiResult<Json<DrainPlan>> {
    Ok(Json(app.run(async move |local| maintenance::plan_drain(&local, &name).await).await?))
}

/// How to drain a host.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct HaDrain {
    /// For how long rebuilds are held back. The default is 1,800.
    seconds: Option<u64>,
    /// Drains it even if it cannot be stopped safely.
    #[serde(default)]
    force: bool,
}

/// Begins to evacuate a host, and holds rebuilds back. Its state is `drained` when it is empty.
#[utoipa::path(post, path = "/ha/nodes/{name}/drain", tag = "ha", params(("name" = String, Path)),
    request_body = HaDrain, responses((status = 200, body = DrainPlan)),
    extensions(("x-cairn" = json!(Rules::NONE.records("force")))))]
async fn drain_node(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Json(HaDrain { seconds, force }): Json<HaDrain>,
) -> ApiResult<Json<DrainPlan>> {
    let seconds = seconds.unwrap_or(DRAIN_SECONDS_DEFAULT);
    Ok(Json(app.run(async move |local| maintenance::drain(&local, &name, seconds, force).await).await?))
}

/// Ends the maintenance of a host.
#[utoipa::path(post, path = "/ha/nodes/{name}/resume", tag = "ha", params(("name" = String, Path)),
    responses((status = 204)))]
async fn resume_node(_: Admin, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    app.run(async move |local| maintenance::resume(&local, &name).await).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The peers whose resources this cluster runs after a failover.
#[derive(serde::Serialize, ToSchema)]
struct HaPeers {
    /// Their names.
    accepted: Vec<String>,
}

/// Shows the peers that may copy their resources here.
#[utoipa::path(get, path = "/ha/peers", tag = "ha", responses((status = 200, body = HaPeers)))]
async fn get_ha_peers(_: Viewer, app: App) -> ApiResult<Json<HaPeers>> {
    let accepted = app.run(async move |local| machines::accepted(&Site::new(&local)).await).await?;
    Ok(Json(HaPeers { accepted }))
}

/// Lets a peer copy its resources here, to run on the hosts of this cluster after a failover.
#[utoipa::path(put, path = "/ha/peers/{name}", tag = "ha", params(("name" = String, Path)),
    responses((status = 204)))]
async fn accept_ha_peer(_: Admin, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    app.run(async move |local| machines::accept(&Site::new(&local), &name).await).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Takes that consent back, and removes the copies that stand by.
#[utoipa::path(delete, path = "/ha/peers/{name}", tag = "ha", params(("name" = String, Path)),
    responses((status = 204)))]
async fn revoke_ha_peer(_: Admin, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    app.run(async move |local| machines::revoke(&Site::new(&local), &name).await).await?;
    Ok(StatusCode::NO_CONTENT)
}
