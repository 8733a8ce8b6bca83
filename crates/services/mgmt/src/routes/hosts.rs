//! What the agents do for their hosts: new disks, a new address, and the removal of a host.

use crate::prelude::*;
use cairn_hosts::disk_tasks::{self, DiskPlan, HaNodeOptions, HostSteps, NewDisk};
use cairn_hosts::drives::UnusedDrive;
use cairn_hosts::inventory::Inventory;
use cairn_hosts::removal;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_agents = Nothing))
        .routes(routes!(remove_host = Named))
        .routes(routes!(list_unused_drives = Nothing))
        .routes(routes!(plan_disk = Nothing))
        .routes(routes!(add_disk = Named))
        .routes(routes!(plan_host_address = Nothing))
        .routes(routes!(set_host_address = Nothing))
        .routes(routes!(set_ha_node = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct HostPath {
    /// Name, address or id of the host.
    host: String,
}

/// A host on which an agent runs.
#[derive(Serialize, ToSchema)]
struct HostAgent {
    /// Name of the host.
    host: String,
    /// Its id.
    host_id: String,
    /// The agent runs under systemd, and so can start servers and services.
    has_units: bool,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PlanQuery {
    /// The absolute path of a block device or of a mount point.
    #[param(example = "/dev/sdc")]
    path: String,
    /// Id of the chunk server whose disk it replaces.
    replaces: Option<u32>,
    /// Plans to erase a disk that holds a file system, a partition table or another store.
    force: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RemoveQuery {
    /// Goes on even if a disk that is down has the only replica of some data, which is then declared lost.
    lose_data: Option<bool>,
    /// Leaves the host its key, and so full access to the cluster. Otherwise it is expelled.
    keep_key: Option<bool>,
}

/// The new address of a host.
#[derive(Deserialize, ToSchema, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct HostAddress {
    /// An IP address that the host has already.
    #[schema(example = "10.0.0.23")]
    #[param(example = "10.0.0.23")]
    address: String,
}

/// A removal that has not ended.
#[derive(Serialize, ToSchema)]
struct HostRemoval {
    /// What it waits for.
    waits_for: Vec<String>,
}

/// Lists the hosts on which an agent runs, also those without a disk.
#[utoipa::path(get, path = "/agents", tag = "cluster", params(PageQuery), responses((status = 200, body = Page<HostAgent>)))]
async fn list_agents(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<HostAgent>>> {
    let inventory = app.run(async |local| Inventory::read(&local).await).await?;
    let agents = inventory.members().filter(|host| !host.agents.is_empty()).map(|host| HostAgent {
        host: host.name.clone(),
        host_id: host.id.clone(),
        has_units: host.agents.iter().any(|agent| agent.has_units),
    });
    page.of(agents.collect(), |it| (it.host.clone(), it.host_id.clone())).map(Json)
}

/// Asks a host for its drives that nothing uses.
#[utoipa::path(get, path = "/hosts/{host}/unused-drives", tag = "servers", params(HostPath, PageQuery),
    responses((status = 200, body = Page<UnusedDrive>)))]
async fn list_unused_drives(
    _: Admin,
    app: App,
    Path(HostPath { host }): Path<HostPath>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<UnusedDrive>>> {
    let drives = app.run(async move |local| disk_tasks::unused_drives(&local, &host).await).await?;
    page.of(drives, |it| (it.path.len(), it.path.clone())).map(Json)
}

/// Asks a host what adding or replacing a disk would do and erase. It changes nothing.
#[utoipa::path(get, path = "/hosts/{host}/disk-plan", tag = "servers", params(HostPath, PlanQuery),
    responses((status = 200, body = DiskPlan)))]
async fn plan_disk(
    _: Admin,
    app: App,
    Path(HostPath { host }): Path<HostPath>,
    Query(PlanQuery { path, replaces, force }): Query<PlanQuery>,
) -> ApiResult<Json<DiskPlan>> {
    let new = NewDisk { path, replaces, force: force == Some(true), ..NewDisk::default() };
    app.run(async move |local| disk_tasks::add(&local, &host, new, true).await).await.map(Json)
}

/// Has a host add or replace a disk as planned. It answers when the server is in service; a drain goes on after that.
#[utoipa::path(post, path = "/hosts/{host}/disks", tag = "servers", params(HostPath), request_body = NewDisk,
    responses((status = 200, body = DiskPlan)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("add", "a disk to host $1")
        .records("confirm fingerprint force path replaces size tier")))))]
async fn add_disk(
    _: Admin,
    app: App,
    Path(HostPath { host }): Path<HostPath>,
    Json(new): Json<NewDisk>,
) -> ApiResult<Json<DiskPlan>> {
    app.run(async move |local| disk_tasks::add(&local, &host, new, false).await).await.map(Json)
}

/// Asks a host what moving its servers and services to a new address would do. It changes nothing.
#[utoipa::path(get, path = "/hosts/{host}/address-plan", tag = "cluster", params(HostPath, HostAddress),
    responses((status = 200, body = HostSteps)))]
async fn plan_host_address(
    _: Admin,
    app: App,
    Path(HostPath { host }): Path<HostPath>,
    Query(HostAddress { address }): Query<HostAddress>,
) -> ApiResult<Json<HostSteps>> {
    app.run(async move |local| disk_tasks::set_address(&local, &host, &address, true).await).await.map(Json)
}

/// Has a host move its servers and services to a new address. It answers 202 with the plan before anything restarts,
/// and `GET /maintenance` has the outcome. It answers 200 if nothing is left to do.
#[utoipa::path(put, path = "/hosts/{host}/address", tag = "cluster", params(HostPath), request_body = HostAddress,
    responses((status = 200, body = HostSteps), (status = 202, body = HostSteps)),
    extensions(("x-cairn" = json!(Rules::NONE.records("address").deed("request", "a new address for host $1")))))]
async fn set_host_address(
    _: Admin,
    app: App,
    Path(HostPath { host }): Path<HostPath>,
    Json(HostAddress { address }): Json<HostAddress>,
) -> ApiResult<(StatusCode, Json<HostSteps>)> {
    let plan = app.run(async move |local| disk_tasks::set_address(&local, &host, &address, false).await).await?;
    Ok((if plan.steps.is_empty() { StatusCode::OK } else { StatusCode::ACCEPTED }, Json(plan)))
}

/// Makes a host an HA node, or replaces its options. The node offers what `cairn ha join` has allowed on that host.
#[utoipa::path(put, path = "/hosts/{host}/ha-node", tag = "ha", params(HostPath), request_body = HaNodeOptions,
    responses((status = 200, body = HostSteps)),
    extensions(("x-cairn" = json!(Rules::NONE.records("spare").deed("add", "host $1 to high availability")))))]
async fn set_ha_node(
    _: Admin,
    app: App,
    Path(HostPath { host }): Path<HostPath>,
    Json(options): Json<HaNodeOptions>,
) -> ApiResult<Json<HostSteps>> {
    app.run(async move |local| disk_tasks::join_ha(&local, &host, options).await).await.map(Json)
}

/// Removes a host with its servers and services, and expels it. While it answers 202, repeat it.
#[utoipa::path(delete, path = "/hosts/{host}", tag = "cluster", params(HostPath, RemoveQuery),
    responses((status = 202, body = HostRemoval), (status = 204, description = "The host is removed")))]
async fn remove_host(
    _: Admin,
    app: App,
    Path(HostPath { host }): Path<HostPath>,
    Query(query): Query<RemoveQuery>,
) -> ApiResult<axum::response::Response> {
    use axum::response::IntoResponse;
    let advance = async move |local: cairn_admin::Local| {
        let inventory = removal::settled_inventory(&local, &host).await?;
        let host = inventory.find(&host)?;
        let key = if query.keep_key == Some(true) { removal::KeyFate::Keep } else { removal::KeyFate::Expel };
        let waits_for = removal::advance(&local, &inventory, host, query.lose_data == Some(true), key).await?;
        // A reinstalled host may have the name of a removed one.
        let owns_name = !host.is_removed || inventory.members().all(|member| member.name != host.name);
        Ok((waits_for, owns_name.then(|| host.name.clone())))
    };
    let (waits_for, name) = app.run(advance).await?;
    if !waits_for.is_empty() {
        return Ok((StatusCode::ACCEPTED, Json(HostRemoval { waits_for })).into_response());
    }
    if let Some(name) = name {
        app.alerts.operations.forget_stopped(&name, None).await.map_err(|error| Problem::from(error).partial())?;
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}
