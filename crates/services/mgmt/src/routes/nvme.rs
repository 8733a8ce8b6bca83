//! NVMe/TCP subsystems, with their namespaces and allowed hosts.

use crate::http::rules::Subject;
use crate::prelude::*;
use cairn_admin::access::Role;
use cairn_nvme::config::{self, Gateway, Namespace, NewNamespace, NewSecret, NewSubsystem, Subsystem, SubsystemChange};
use cairn_target::Instructions;

/// These routes keep nothing in memory.
pub struct State;

impl State {
    pub fn new(_: &Core) -> Self {
        Self
    }
}

/// They have no background task.
pub async fn run(_: App) {}

/// The routes below `/api/v1`.
pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_nvme_gateways = Nothing))
        .routes(routes!(delete_nvme_gateway = Nothing))
        .routes(routes!(list_nvme_subsystems = Nothing, create_nvme_subsystem = Nothing))
        .routes(routes!(get_nvme_subsystem = Nothing, update_nvme_subsystem = Nothing, delete_nvme_subsystem = Nothing))
        .routes(routes!(set_nvme_secret = Nothing))
        .routes(routes!(get_nvme_initiator = Nothing))
        .routes(routes!(list_nvme_namespaces = Nothing, add_nvme_namespace = Nothing))
        .routes(routes!(remove_nvme_namespace = Nothing))
        .routes(routes!(list_nvme_hosts = Nothing, add_nvme_host = Nothing))
        .routes(routes!(remove_nvme_host = Nothing))
}

/// A host that may connect to a subsystem.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NvmeHost {
    /// Its NQN.
    nqn: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DeleteQuery {
    /// Deletes the subsystem even if it is running.
    force: Option<bool>,
}

/// Lists the NVMe/TCP gateways.
#[utoipa::path(get, path = "/nvme/gateways", tag = "nvme", params(PageQuery),
    responses((status = 200, body = Page<Gateway>)))]
async fn list_nvme_gateways(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Gateway>>> {
    page.of(config::gateways(&app.handle).await?, |it| format!("{:03}", it.port)).map(Json)
}

/// Lists the NVMe subsystems.
#[utoipa::path(get, path = "/nvme/subsystems", tag = "nvme", params(PageQuery),
    responses((status = 200, body = Page<Subsystem>)))]
async fn list_nvme_subsystems(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Subsystem>>> {
    page.of(config::list(&app.handle).await?, |it| it.name.clone()).map(Json)
}

/// Creates an NVMe subsystem.
#[utoipa::path(post, path = "/nvme/subsystems", tag = "nvme", request_body = NewSubsystem,
    responses((status = 201, body = Subsystem)),
    extensions(("x-cairn" = json!(Rules::NONE.records("allow_any_host hosts name no_secret running")))))]
async fn create_nvme_subsystem(
    _: Operator,
    app: App,
    Json(new): Json<NewSubsystem>,
) -> ApiResult<(StatusCode, Json<Subsystem>)> {
    Ok((StatusCode::CREATED, Json(config::create(&app.handle, &new).await?)))
}

/// Shows one NVMe subsystem, by its name or its NQN.
#[utoipa::path(get, path = "/nvme/subsystems/{name}", tag = "nvme", params(("name" = String, Path)),
    responses((status = 200, body = Subsystem)))]
async fn get_nvme_subsystem(_: Viewer, app: App, Path(name): Path<String>) -> ApiResult<Json<Subsystem>> {
    Ok(Json(config::get(&app.handle, &name).await?))
}

/// Starts or stops an NVMe subsystem, or changes who may use it.
#[utoipa::path(patch, path = "/nvme/subsystems/{name}", tag = "nvme", params(("name" = String, Path)),
    request_body = SubsystemChange, responses((status = 200, body = Subsystem)),
    extensions(("x-cairn" = json!(Rules::NONE.records("allow_any_host hosts no_secret running")))))]
async fn update_nvme_subsystem(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Json(change): Json<SubsystemChange>,
) -> ApiResult<Json<Subsystem>> {
    Ok(Json(config::update(&app.handle, &name, &change).await?))
}

/// Deletes a stopped NVMe subsystem. Its volumes are kept.
#[utoipa::path(delete, path = "/nvme/subsystems/{name}", tag = "nvme", params(("name" = String, Path), DeleteQuery),
    responses((status = 204)))]
async fn delete_nvme_subsystem(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Query(query): Query<DeleteQuery>,
) -> ApiResult<StatusCode> {
    config::delete(&app.handle, &name, query.force.unwrap_or(false)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Sets the secrets of an NVMe subsystem. They apply to new connections; its first ones disconnect its hosts.
#[utoipa::path(put, path = "/nvme/subsystems/{name}/secret", tag = "nvme", params(("name" = String, Path)),
    request_body = NewSecret, responses((status = 200, body = Subsystem)),
    extensions(("x-cairn" = json!(Rules::NONE.records("host")))))]
async fn set_nvme_secret(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Json(new): Json<NewSecret>,
) -> ApiResult<Json<Subsystem>> {
    Ok(Json(config::set_secret(&app.handle, &name, &new).await?))
}

/// Shows the commands that connect a Linux host to an NVMe subsystem. An operator gets them with the secrets.
#[utoipa::path(get, path = "/nvme/subsystems/{name}/initiator", tag = "nvme", params(("name" = String, Path)),
    responses((status = 200, body = Instructions)))]
async fn get_nvme_initiator(
    Viewer(caller): Viewer,
    app: App,
    Path(name): Path<String>,
) -> ApiResult<Json<Instructions>> {
    Ok(Json(config::instructions(&app.handle, &name, caller.role >= Role::Operator).await?))
}

/// Lists the namespaces of an NVMe subsystem.
#[utoipa::path(get, path = "/nvme/subsystems/{name}/namespaces", tag = "nvme",
    params(("name" = String, Path), PageQuery), responses((status = 200, body = Page<Namespace>)))]
async fn list_nvme_namespaces(
    _: Viewer,
    app: App,
    Path(name): Path<String>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<Namespace>>> {
    page.of(config::get(&app.handle, &name).await?.namespaces, |it| format!("{:03}", it.id)).map(Json)
}

/// Adds a volume to an NVMe subsystem. To grow the namespace later, resize the volume.
#[utoipa::path(post, path = "/nvme/subsystems/{name}/namespaces", tag = "nvme", params(("name" = String, Path)),
    request_body = NewNamespace, responses((status = 201, body = Namespace)),
    extensions(("x-cairn" = json!(Rules::NONE.subject(Subject::Namespace).records("block_size id read_only volume")))))]
async fn add_nvme_namespace(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Json(new): Json<NewNamespace>,
) -> ApiResult<(StatusCode, Json<Namespace>)> {
    Ok((StatusCode::CREATED, Json(config::add_namespace(&app.handle, &name, &new).await?)))
}

/// Removes a namespace from an NVMe subsystem. Its volume is kept.
#[utoipa::path(delete, path = "/nvme/subsystems/{name}/namespaces/{id}", tag = "nvme",
    params(("name" = String, Path), ("id" = u32, Path)), responses((status = 204)))]
async fn remove_nvme_namespace(_: Operator, app: App, Path((name, id)): Path<(String, u32)>) -> ApiResult<StatusCode> {
    config::remove_namespace(&app.handle, &name, id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the allowed hosts of an NVMe subsystem.
#[utoipa::path(get, path = "/nvme/subsystems/{name}/hosts", tag = "nvme", params(("name" = String, Path), PageQuery),
    responses((status = 200, body = Page<NvmeHost>)))]
async fn list_nvme_hosts(
    _: Viewer,
    app: App,
    Path(name): Path<String>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<NvmeHost>>> {
    let hosts = config::get(&app.handle, &name).await?.hosts;
    page.of(hosts.into_iter().map(|nqn| NvmeHost { nqn }).collect(), |it| it.nqn.clone()).map(Json)
}

/// Allows a host to connect to an NVMe subsystem.
#[utoipa::path(post, path = "/nvme/subsystems/{name}/hosts", tag = "nvme", params(("name" = String, Path)),
    request_body = NvmeHost, responses((status = 201, body = NvmeHost)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("add", "a host to NVMe subsystem $1").records("nqn")))))]
async fn add_nvme_host(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Json(host): Json<NvmeHost>,
) -> ApiResult<(StatusCode, Json<NvmeHost>)> {
    config::add_hosts(&app.handle, &name, std::slice::from_ref(&host.nqn)).await?;
    Ok((StatusCode::CREATED, Json(host)))
}

/// Removes an allowed host from an NVMe subsystem, and disconnects it.
#[utoipa::path(delete, path = "/nvme/subsystems/{name}/hosts/{nqn}", tag = "nvme",
    params(("name" = String, Path), ("nqn" = String, Path)), responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("remove", "host $2 from NVMe subsystem $1")))))]
async fn remove_nvme_host(_: Operator, app: App, Path((name, nqn)): Path<(String, String)>) -> ApiResult<StatusCode> {
    config::remove_hosts(&app.handle, &name, &[nqn]).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes a stopped NVMe/TCP gateway and its portals, until it starts again.
#[utoipa::path(delete, path = "/nvme/gateways/{port}", tag = "nvme", params(("port" = u16, Path)),
    responses((status = 204)))]
async fn delete_nvme_gateway(_: Operator, app: App, Path(port): Path<u16>) -> ApiResult<StatusCode> {
    config::delete_gateway(&app.handle, port).await?;
    Ok(StatusCode::NO_CONTENT)
}
