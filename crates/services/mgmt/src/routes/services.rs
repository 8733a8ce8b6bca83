//! Which services run on which hosts.

use crate::prelude::*;
use cairn_admin::Local;
use cairn_alerts::CaFile;
use cairn_hosts::inventory::Inventory;
use cairn_hosts::services::{self, Kind, Options, Placed, State};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_placed_services = Nothing))
        .routes(routes!(get_service_certificates = Nothing))
        .routes(routes!(place_service = Nothing, remove_service = Nothing))
}

async fn read(local: &Local) -> cairn_admin::Result<Vec<Placed>> {
    services::list(local, &Inventory::read(local).await?).await
}

/// The number of placed services in each state, for Prometheus.
pub(super) async fn counts(app: &App) -> Option<Vec<(&'static str, usize)>> {
    let all = app.run(async |local| read(&local).await).await.ok()?;
    Some(State::ALL.map(|state| (state.word(), all.iter().filter(|it| it.state == state).count())).to_vec())
}

/// Lists the services that are placed on hosts, with their states.
#[utoipa::path(get, path = "/services", tag = "servers", params(PageQuery), responses((status = 200, body = Page<Placed>)))]
async fn list_placed_services(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Placed>>> {
    page.of(app.run(async |local| read(&local).await).await?, |it| format!("{}/{}", it.service, it.host_id)).map(Json)
}

/// Shows the certificates of all consoles and gateways as one CA file.
#[utoipa::path(get, path = "/services/certificates", tag = "servers", responses((status = 200, body = CaFile)))]
async fn get_service_certificates(_: Viewer, app: App) -> ApiResult<Json<CaFile>> {
    Ok(Json(CaFile::read(&app.store).await?))
}

/// Places a service on a host, or changes the named options there. The host's agent starts it afterwards.
#[utoipa::path(put, path = "/services/{service}/hosts/{host}", tag = "servers", request_body = Options,
    params(("service" = Kind, Path), ("host" = String, Path, description = "Name, address or id of the host, or `all`")),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("place", "service $1 on host $2")
        .records("port")))))]
async fn place_service(
    _: Admin,
    app: App,
    Path((service, host)): Path<(Kind, String)>,
    change: Change<Options>,
) -> ApiResult<StatusCode> {
    app.run(async move |local| services::add(&local, service, &[host], &|old| change.over(&old)).await).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Takes a service off a host. The host's agent stops it afterwards.
#[utoipa::path(delete, path = "/services/{service}/hosts/{host}", tag = "servers",
    params(("service" = Kind, Path), ("host" = String, Path, description = "Name, address or id of the host, or `all`")),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("remove", "service $1 from host $2")))))]
async fn remove_service(_: Admin, app: App, Path((service, host)): Path<(Kind, String)>) -> ApiResult<StatusCode> {
    if app.run(async move |local| services::remove(&local, service, &[host]).await).await?.is_empty() {
        Err(Problem::not_found(format!("{service} is not placed there")))
    } else {
        Ok(StatusCode::NO_CONTENT)
    }
}
