//! The network between the hosts, and their clocks.

use crate::prelude::*;
use cairn_admin::Local;
use cairn_admin::clocks::{self, ClockReport};
use cairn_admin::network::paths::{self, SecondNetwork};
use cairn_admin::network::second::{self, SecondNetworkSetting};
use cairn_admin::network::{self, NetworkReport};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(get_network = Nothing))
        .routes(routes!(get_second_network = Nothing, set_second_network = Nothing, unset_second_network = Nothing))
        .routes(routes!(get_clock = Nothing))
        .routes(routes!(confirm_clock = Named))
}

/// Shows which hosts reach which, the faults of the network, and the clients that wait.
#[utoipa::path(get, path = "/network", tag = "cluster", responses((status = 200, body = NetworkReport)))]
async fn get_network(_: Viewer, app: App) -> ApiResult<Json<NetworkReport>> {
    Ok(Json(app.run(async |local: Local| network::report(&local.client).await).await?))
}

/// Shows the second network, and how the hosts use both. A cluster with one network has no pairs.
#[utoipa::path(get, path = "/network/second", tag = "cluster", responses((status = 200, body = SecondNetwork)))]
async fn get_second_network(_: Viewer, app: App) -> ApiResult<Json<SecondNetwork>> {
    Ok(Json(app.run(async |local: Local| paths::report(&local.client).await).await?.unwrap_or_default()))
}

/// Gives the hosts a second network, while the cluster serves.
#[utoipa::path(put, path = "/network/second", tag = "cluster", request_body = SecondNetworkSetting,
    responses((status = 200, body = SecondNetwork)),
    extensions(("x-cairn" = json!(Rules::NONE.records("pairs repair add").deed("set", "the second network")))))]
async fn set_second_network(
    _: Admin,
    app: App,
    Json(setting): Json<SecondNetworkSetting>,
) -> ApiResult<Json<SecondNetwork>> {
    Ok(Json(app.run(async move |local: Local| second::set(&local.client, &setting).await).await?))
}

/// Stops using the second network. It is refused while a host has lost the first one.
#[utoipa::path(delete, path = "/network/second", tag = "cluster", responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("remove", "the second network")))))]
async fn unset_second_network(_: Admin, app: App) -> ApiResult<StatusCode> {
    app.run(async |local: Local| second::unset(&local.client).await).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Shows the time on which the metadata servers agree, and the hosts whose clocks are wrong.
#[utoipa::path(get, path = "/clock", tag = "cluster", responses((status = 200, body = ClockReport)))]
async fn get_clock(_: Viewer, app: App) -> ApiResult<Json<ClockReport>> {
    Ok(Json(app.run(async |local: Local| clocks::report(&local).await).await?))
}

/// Confirms the agreed time after a step of all clocks. Whatever is overdue by it is then deleted.
#[utoipa::path(post, path = "/clock/confirm", tag = "cluster", responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("confirm", "the time")))))]
async fn confirm_clock(_: Admin, app: App) -> ApiResult<StatusCode> {
    app.run(async |local: Local| clocks::confirm(&local).await).await?;
    Ok(StatusCode::NO_CONTENT)
}
