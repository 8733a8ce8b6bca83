//! Routes for iSCSI targets, their LUNs and CHAP accounts. A target is addressed by its name or its IQN.

use crate::http::rules::Subject;
use crate::prelude::*;
use cairn_admin::access::Role;
use cairn_iscsi::config::{
    self, Account, AccountChange, AccountInfo, GatewayInfo, LunInfo, NewLun, NewTarget, TargetChange, TargetInfo,
};
use cairn_target::Instructions;

/// What these routes keep in memory.
pub struct State;

impl State {
    pub fn new(_: &Core) -> Self {
        Self
    }
}

pub async fn run(_: App) {}

/// The routes below `/api/v1`.
pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_iscsi_gateways = Nothing))
        .routes(routes!(delete_iscsi_gateway = Nothing))
        .routes(routes!(list_iscsi_targets = Nothing, create_iscsi_target = Nothing))
        .routes(routes!(get_iscsi_target = Nothing, update_iscsi_target = Nothing, delete_iscsi_target = Nothing))
        .routes(routes!(get_iscsi_initiator = Nothing))
        .routes(routes!(start_iscsi_target = Nothing))
        .routes(routes!(stop_iscsi_target = Nothing))
        .routes(routes!(list_iscsi_luns = Nothing, create_iscsi_lun = Nothing))
        .routes(routes!(grow_iscsi_lun = Nothing, delete_iscsi_lun = Nothing))
        .routes(routes!(list_iscsi_accounts = Nothing, create_iscsi_account = Nothing))
        .routes(routes!(update_iscsi_account = Nothing, delete_iscsi_account = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Force {
    /// Goes ahead although it is in use, and disconnects the initiators.
    #[serde(default)]
    force: bool,
}

/// The new size of a LUN.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct IscsiLunChange {
    /// In bytes, a multiple of 4096 and at least the present size.
    size: u64,
}

async fn show(app: &App, name: &str) -> ApiResult<Json<TargetInfo>> {
    Ok(Json(config::target(&app.handle, name, false).await?))
}

/// Lists the iSCSI targets.
#[utoipa::path(get, path = "/iscsi/targets", tag = "iscsi", params(PageQuery),
    responses((status = 200, body = Page<TargetInfo>)))]
async fn list_iscsi_targets(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<TargetInfo>>> {
    Ok(Json(page.of(config::targets(&app.handle).await?, |target| target.name.clone())?))
}

/// Creates an iSCSI target, which starts out stopped.
#[utoipa::path(post, path = "/iscsi/targets", tag = "iscsi", request_body = NewTarget,
    responses((status = 201, body = TargetInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.records("allow chap insecure_allow_any name no_chap portals users")))))]
async fn create_iscsi_target(
    _: Operator,
    app: App,
    Json(new): Json<NewTarget>,
) -> ApiResult<(StatusCode, Json<TargetInfo>)> {
    config::create_target(&app.handle, &new).await?;
    Ok((StatusCode::CREATED, show(&app, &new.name).await?))
}

/// Shows an iSCSI target, with the used space of its LUNs.
#[utoipa::path(get, path = "/iscsi/targets/{name}", tag = "iscsi", params(("name" = String, Path)),
    responses((status = 200, body = TargetInfo)))]
async fn get_iscsi_target(_: Viewer, app: App, Path(name): Path<String>) -> ApiResult<Json<TargetInfo>> {
    Ok(Json(config::target(&app.handle, &name, true).await?))
}

/// Shows the commands that log a Linux host in to an iSCSI target. An operator gets them with the generated secret.
#[utoipa::path(get, path = "/iscsi/targets/{name}/initiator", tag = "iscsi", params(("name" = String, Path)),
    responses((status = 200, body = Instructions)))]
async fn get_iscsi_initiator(
    Viewer(caller): Viewer,
    app: App,
    Path(name): Path<String>,
) -> ApiResult<Json<Instructions>> {
    Ok(Json(config::instructions(&app.handle, &name, caller.role >= Role::Operator).await?))
}

/// Changes who may use an iSCSI target. Sessions that are no longer admitted are closed.
#[utoipa::path(patch, path = "/iscsi/targets/{name}", tag = "iscsi", params(("name" = String, Path)),
    request_body = TargetChange, responses((status = 200, body = TargetInfo)),
    extensions(("x-cairn" = json!(Rules::NONE
        .records("add_allowed add_users insecure_allow_any no_allow_list no_chap portals remove_allowed")
        .records("chap remove_users")))))]
async fn update_iscsi_target(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Json(change): Json<TargetChange>,
) -> ApiResult<Json<TargetInfo>> {
    config::set_target(&app.handle, &name, &change).await?;
    show(&app, &name).await
}

/// Deletes a stopped iSCSI target. Its volumes are kept.
#[utoipa::path(delete, path = "/iscsi/targets/{name}", tag = "iscsi", params(("name" = String, Path), Force),
    responses((status = 204)))]
async fn delete_iscsi_target(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Query(query): Query<Force>,
) -> ApiResult<StatusCode> {
    config::delete_target(&app.handle, &name, query.force).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Makes the gateways offer an iSCSI target.
#[utoipa::path(post, path = "/iscsi/targets/{name}/start", tag = "iscsi", params(("name" = String, Path)),
    responses((status = 200, body = TargetInfo)))]
async fn start_iscsi_target(_: Operator, app: App, Path(name): Path<String>) -> ApiResult<Json<TargetInfo>> {
    config::start_target(&app.handle, &name).await?;
    show(&app, &name).await
}

/// Withdraws an iSCSI target. Refuses while initiators are connected.
#[utoipa::path(post, path = "/iscsi/targets/{name}/stop", tag = "iscsi", params(("name" = String, Path), Force),
    responses((status = 200, body = TargetInfo)))]
async fn stop_iscsi_target(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Query(query): Query<Force>,
) -> ApiResult<Json<TargetInfo>> {
    config::stop_target(&app.handle, &name, query.force).await?;
    show(&app, &name).await
}

/// Lists the LUNs of an iSCSI target.
#[utoipa::path(get, path = "/iscsi/targets/{name}/luns", tag = "iscsi", params(("name" = String, Path), PageQuery),
    responses((status = 200, body = Page<LunInfo>)))]
async fn list_iscsi_luns(
    _: Viewer,
    app: App,
    Path(name): Path<String>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<LunInfo>>> {
    Ok(Json(page.of(config::target(&app.handle, &name, false).await?.luns, |lun| format!("{:03}", lun.lun))?))
}

/// Adds an existing or a new volume to an iSCSI target.
#[utoipa::path(post, path = "/iscsi/targets/{name}/luns", tag = "iscsi", params(("name" = String, Path)),
    request_body = NewLun, responses((status = 201, body = LunInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.subject(Subject::Lun)
        .records("lun read_only sector_size size volume")))))]
async fn create_iscsi_lun(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Json(new): Json<NewLun>,
) -> ApiResult<(StatusCode, Json<LunInfo>)> {
    let lun = config::add_lun(&app.handle, &name, &new).await?;
    Ok((StatusCode::CREATED, Json(config::lun(&app.handle, &name, lun).await?)))
}

/// Grows the volume of a LUN, also while it is in use.
#[utoipa::path(patch, path = "/iscsi/targets/{name}/luns/{lun}", tag = "iscsi",
    params(("name" = String, Path), ("lun" = u8, Path)), request_body = IscsiLunChange,
    responses((status = 200, body = LunInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.records("size")))))]
async fn grow_iscsi_lun(
    _: Operator,
    app: App,
    Path((name, lun)): Path<(String, u8)>,
    Json(change): Json<IscsiLunChange>,
) -> ApiResult<Json<LunInfo>> {
    config::grow_lun(&app.handle, &name, lun, change.size).await?;
    Ok(Json(config::lun(&app.handle, &name, lun).await?))
}

/// Removes a LUN from its target, also while it is in use. Its volume is kept.
#[utoipa::path(delete, path = "/iscsi/targets/{name}/luns/{lun}", tag = "iscsi",
    params(("name" = String, Path), ("lun" = u8, Path)), responses((status = 204)))]
async fn delete_iscsi_lun(_: Operator, app: App, Path((name, lun)): Path<(String, u8)>) -> ApiResult<StatusCode> {
    config::delete_lun(&app.handle, &name, lun).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the CHAP accounts. Secrets are never returned.
#[utoipa::path(get, path = "/iscsi/accounts", tag = "iscsi", params(PageQuery),
    responses((status = 200, body = Page<AccountInfo>)))]
async fn list_iscsi_accounts(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<AccountInfo>>> {
    Ok(Json(page.of(config::accounts(&app.handle, None).await?, |account| account.user.clone())?))
}

/// Creates a CHAP account.
#[utoipa::path(post, path = "/iscsi/accounts", tag = "iscsi", request_body = Account,
    responses((status = 201, body = AccountInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.records("user")))))]
async fn create_iscsi_account(
    _: Operator,
    app: App,
    Json(account): Json<Account>,
) -> ApiResult<(StatusCode, Json<AccountInfo>)> {
    Ok((StatusCode::CREATED, Json(config::create_account(&app.handle, &account).await?)))
}

/// Changes the secrets of a CHAP account.
#[utoipa::path(patch, path = "/iscsi/accounts/{user}", tag = "iscsi", params(("user" = String, Path)),
    request_body = AccountChange, responses((status = 200, body = AccountInfo)))]
async fn update_iscsi_account(
    _: Operator,
    app: App,
    Path(user): Path<String>,
    Json(change): Json<AccountChange>,
) -> ApiResult<Json<AccountInfo>> {
    Ok(Json(config::set_account(&app.handle, &user, &change).await?))
}

/// Deletes a CHAP account. With `force` it is also removed from its targets, which still require CHAP.
#[utoipa::path(delete, path = "/iscsi/accounts/{user}", tag = "iscsi", params(("user" = String, Path), Force),
    responses((status = 204)))]
async fn delete_iscsi_account(
    _: Operator,
    app: App,
    Path(user): Path<String>,
    Query(query): Query<Force>,
) -> ApiResult<StatusCode> {
    config::delete_account(&app.handle, &user, query.force).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the iSCSI gateways.
#[utoipa::path(get, path = "/iscsi/gateways", tag = "iscsi", params(PageQuery),
    responses((status = 200, body = Page<GatewayInfo>)))]
async fn list_iscsi_gateways(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<GatewayInfo>>> {
    page.of(config::gateways(&app.handle).await?, |gateway| format!("{:03}", gateway.port)).map(Json)
}

/// Removes a stopped iSCSI gateway and its portals, until it starts again.
#[utoipa::path(delete, path = "/iscsi/gateways/{port}", tag = "iscsi", params(("port" = u16, Path)),
    responses((status = 204)))]
async fn delete_iscsi_gateway(_: Operator, app: App, Path(port): Path<u16>) -> ApiResult<StatusCode> {
    config::delete_gateway(&app.handle, port).await?;
    Ok(StatusCode::NO_CONTENT)
}
