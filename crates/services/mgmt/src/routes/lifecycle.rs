//! Stops, starts and rolling upgrades. They end this process, so a helper on a host runs them.

use crate::prelude::*;
use axum::http::header::LOCATION;
use axum::response::{IntoResponse, Response};
use cairn_hosts::maintenance::{self, Operation, Order, Run};
use cairn_hosts::rolling::Restarts;

const POWER_SECONDS_DEFAULT: u64 = 300;
const UPGRADE_SECONDS_DEFAULT: u64 = 600;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(stop_cluster = Nothing))
        .routes(routes!(start_cluster = Nothing))
        .routes(routes!(begin_rolling_upgrade = Nothing))
        .routes(routes!(plan_rolling_upgrade = Nothing))
        .routes(routes!(get_maintenance = Nothing))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ClusterStop {
    /// The name of the cluster.
    confirm: String,
    /// The time limit of each step, at most a day. Default: 300.
    timeout_seconds: Option<u64>,
    /// Goes on to the next step when the time is over or a hook has failed.
    #[serde(default)]
    force: bool,
    /// Name, address or id of the host that runs the sequence. Default: one with an agent.
    host: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ClusterStart {
    /// The time limit of each step, at most a day. Default: 300.
    timeout_seconds: Option<u64>,
    /// Goes on to the next step when the time is over or a hook has failed.
    #[serde(default)]
    force: bool,
    /// Name, address or id of the host that runs the sequence. Default: one with an agent.
    host: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RollingUpgrade {
    /// The time limit of each restart, and of each wait for health, at most a day. Default: 600.
    timeout_seconds: Option<u64>,
    /// Name, address or id of the host that runs the sequence. With mirrors, it must reach the witness.
    host: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PlanQuery {
    /// Name, address or id of the host that makes the plan. Default: one with an agent.
    host: Option<String>,
}

/// What a rolling upgrade would restart.
#[derive(Serialize, ToSchema)]
struct RollingUpgradePlan {
    /// The hosts, in order.
    hosts: Vec<Restarts>,
}

/// The stops, starts and rolling upgrades that the API has asked for.
#[derive(Serialize, ToSchema)]
struct Maintenance {
    /// True from the first step of a stop until the last step of a start, whoever has asked for them.
    is_stopped: bool,
    /// The last run of each operation.
    runs: Vec<Run>,
}

async fn begin(app: &App, host: Option<String>, order: Order) -> ApiResult<Response> {
    let run = app.run(async move |local| maintenance::begin(&local, host.as_deref(), order).await).await?;
    Ok((StatusCode::ACCEPTED, [(LOCATION, format!("{}/maintenance", super::BASE))], Json(run)).into_response())
}

/// Stops the HA resources, the clients, this API and the servers. Only `cairn cluster start` on a host undoes that.
#[utoipa::path(post, path = "/cluster/stop", tag = "cluster", request_body = ClusterStop,
    responses((status = 202, body = Run)),
    extensions(("x-cairn" = json!(Rules::NONE.records("confirm force host timeout_seconds")
        .deed("request", "a stop of the cluster")))))]
async fn stop_cluster(_: Admin, app: App, Json(stop): Json<ClusterStop>) -> ApiResult<Response> {
    if stop.confirm != app.cache.stat().await?.name {
        return Err(Problem::invalid("this stops the whole cluster; give its name as `confirm`"));
    }
    let timeout_seconds = stop.timeout_seconds.unwrap_or(POWER_SECONDS_DEFAULT);
    begin(&app, stop.host, Order { operation: Operation::Stop, timeout_seconds, force: stop.force, dry_run: false })
        .await
}

/// Starts the clients and the HA resources of a stopped cluster whose API still runs, as after a stop that has failed.
#[utoipa::path(post, path = "/cluster/start", tag = "cluster", request_body = ClusterStart,
    responses((status = 202, body = Run)),
    extensions(("x-cairn" = json!(Rules::NONE.records("force host timeout_seconds")
        .deed("request", "a start of the cluster")))))]
async fn start_cluster(_: Admin, app: App, Json(start): Json<ClusterStart>) -> ApiResult<Response> {
    let timeout_seconds = start.timeout_seconds.unwrap_or(POWER_SECONDS_DEFAULT);
    let force = start.force;
    begin(&app, start.host, Order { operation: Operation::Start, timeout_seconds, force, dry_run: false }).await
}

/// Restarts the outdated units of one host after the other, this API among them. All hosts must have the new package.
#[utoipa::path(post, path = "/upgrade/rolling", tag = "cluster", request_body = RollingUpgrade,
    responses((status = 202, body = Run)),
    extensions(("x-cairn" = json!(Rules::NONE.records("host timeout_seconds").deed("request", "a rolling upgrade")))))]
async fn begin_rolling_upgrade(_: Admin, app: App, Json(upgrade): Json<RollingUpgrade>) -> ApiResult<Response> {
    let timeout_seconds = upgrade.timeout_seconds.unwrap_or(UPGRADE_SECONDS_DEFAULT);
    begin(&app, upgrade.host, Order { operation: Operation::Upgrade, timeout_seconds, force: false, dry_run: false })
        .await
}

/// Asks the hosts what a rolling upgrade would restart. It changes nothing, and is refused as the upgrade would be.
#[utoipa::path(get, path = "/upgrade/rolling-plan", tag = "cluster", params(PlanQuery),
    responses((status = 200, body = RollingUpgradePlan)))]
async fn plan_rolling_upgrade(
    _: Admin,
    app: App,
    Query(query): Query<PlanQuery>,
) -> ApiResult<Json<RollingUpgradePlan>> {
    let hosts = app.run(async move |local| maintenance::plan_upgrade(&local, query.host.as_deref()).await).await?;
    Ok(Json(RollingUpgradePlan { hosts }))
}

/// Shows the progress and the outcome of the last stop, start, rolling upgrade and change of address.
#[utoipa::path(get, path = "/maintenance", tag = "cluster", responses((status = 200, body = Maintenance)))]
async fn get_maintenance(_: Viewer, app: App) -> ApiResult<Json<Maintenance>> {
    let read = async |local: cairn_admin::Local| {
        let runs = maintenance::runs(&cairn_hosts::store(&local)).await?;
        Ok(Maintenance { is_stopped: cairn_hosts::shutdown::is_stopped(&local).await?, runs })
    };
    app.run(read).await.map(Json)
}
