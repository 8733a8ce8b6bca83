//! Chunk servers and their removal.

use crate::prelude::*;
use axum::http::header::LOCATION;
use axum::response::{IntoResponse, Response};
use cairn_admin::access::Role;
use cairn_admin::cluster::Server;
use cairn_admin::servers::{self, DrainJob, Removal, RemovalPlan};
use cairn_admin::{Error, Local};
use cairn_types::CsId;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_servers = Nothing))
        .routes(routes!(get_server = Nothing, drop_server = Named))
        .routes(routes!(plan_removal = Nothing))
        .routes(routes!(drain_server = Nothing, get_drain = Nothing, cancel_drain = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PlanQuery {
    /// Examines a forced drop instead of a drain.
    force: Option<bool>,
    /// With `force`: examines a drop that accepts the loss of data.
    lose_data: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DropQuery {
    /// Drops the server even if some chunks have no other intact, reachable replica. Their data is declared lost.
    lose_data: Option<bool>,
}

/// A server that is being drained.
#[derive(Serialize, ToSchema)]
struct DrainingServer {
    #[serde(flatten)]
    server: Server,
    job: DrainJob,
}

async fn examine(local: &Local, id: u32) -> cairn_admin::Result<Removal> {
    Removal::examine(&local.client, servers::find(&local.client, CsId(id)).await?.cs).await
}

async fn current(app: &App, id: u32) -> ApiResult<Json<Server>> {
    app.run(async move |local| Ok(Json(Server::from(&servers::find(&local.client, CsId(id)).await?)))).await
}

/// Lists the chunk servers.
#[utoipa::path(get, path = "/servers", tag = "servers", params(PageQuery), responses((status = 200, body = Page<Server>)))]
async fn list_servers(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Server>>> {
    let stat = app.cache.stat().await?;
    Ok(Json(page.of(stat.cs.iter().collect(), |cs| cs.cs.0)?.map(Server::from)))
}

/// Shows one chunk server.
#[utoipa::path(get, path = "/servers/{id}", tag = "servers", params(("id" = u32, Path)),
    responses((status = 200, body = Server)))]
async fn get_server(_: Viewer, app: App, Path(id): Path<u32>) -> ApiResult<Json<Server>> {
    let stat = app.cache.stat().await?;
    let found = stat.cs.iter().find(|cs| cs.cs.0 == id);
    found.map(|cs| Json(cs.into())).ok_or_else(|| Problem::not_found(format!("{} does not exist", CsId(id))))
}

/// Shows what a removal would move or lose, and whether it would be refused. It changes nothing.
#[utoipa::path(get, path = "/servers/{id}/removal", tag = "servers", params(("id" = u32, Path), PlanQuery),
    responses((status = 200, body = RemovalPlan)))]
async fn plan_removal(
    Viewer(caller): Viewer,
    app: App,
    Path(id): Path<u32>,
    Query(query): Query<PlanQuery>,
) -> ApiResult<Json<RemovalPlan>> {
    let mut removal = app.run(async move |local| examine(&local, id).await).await?;
    if caller.role < Role::Operator {
        for file in removal.lost.iter_mut().filter(|lost| lost.name.starts_with('/')) {
            file.name = format!("the file with inode {}", file.id);
        }
    }
    Ok(Json(removal.plan(query.force == Some(true), query.lose_data == Some(true))))
}

/// Starts to move the replicas of a server to others. Follow the job with GET on the same path.
#[utoipa::path(post, path = "/servers/{id}/drain", tag = "servers", params(("id" = u32, Path)),
    responses((status = 202, body = DrainingServer)))]
async fn drain_server(_: Admin, app: App, Path(id): Path<u32>) -> ApiResult<Response> {
    app.run(async move |local| servers::drain(&local.client, CsId(id)).await).await?;
    let Json(server) = current(&app, id).await.map_err(Problem::partial)?;
    let job = app.run(async move |local| servers::drain_job(&local.client, CsId(id)).await).await;
    let body = Json(DrainingServer { server, job: job.map_err(Problem::partial)? });
    Ok((StatusCode::ACCEPTED, [(LOCATION, format!("{}/servers/{id}/drain", super::BASE))], body).into_response())
}

/// Shows the progress of a drain, and what it waits for.
#[utoipa::path(get, path = "/servers/{id}/drain", tag = "servers", params(("id" = u32, Path)),
    responses((status = 200, body = DrainJob)))]
async fn get_drain(_: Viewer, app: App, Path(id): Path<u32>) -> ApiResult<Json<DrainJob>> {
    app.run(async move |local| servers::drain_job(&local.client, CsId(id)).await).await.map(Json)
}

/// Stops a drain. The server keeps its remaining replicas.
#[utoipa::path(delete, path = "/servers/{id}/drain", tag = "servers", params(("id" = u32, Path)),
    responses((status = 200, body = Server)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("cancel", "the drain of disk $1")))))]
async fn cancel_drain(_: Admin, app: App, Path(id): Path<u32>) -> ApiResult<Json<Server>> {
    app.run(async move |local| servers::cancel_drain(&local.client, CsId(id)).await).await?;
    current(&app, id).await
}

/// Drops a permanently lost server without draining it. A server that is reachable is refused.
#[utoipa::path(delete, path = "/servers/{id}", tag = "servers", params(("id" = u32, Path), DropQuery),
    responses((status = 200, body = RemovalPlan)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("remove", "disk $1 by force")))))]
async fn drop_server(
    _: Admin,
    app: App,
    Path(id): Path<u32>,
    Query(query): Query<DropQuery>,
) -> ApiResult<Json<RemovalPlan>> {
    let lose_data = query.lose_data == Some(true);
    app.run(async move |local| {
        let removal = examine(&local, id).await?;
        match removal.drop_server(&local.client, lose_data).await {
            Ok(()) => Ok(Json(removal.plan(true, lose_data))),
            Err(Error::Refused(why)) => {
                let lines: Vec<String> = removal.lost.iter().map(ToString::to_string).chain([why]).collect();
                Err(Error::Refused(lines.join("\n")))
            }
            Err(error) => Err(error),
        }
    })
    .await
}
