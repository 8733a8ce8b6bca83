//! The settings of single sign-on.

use crate::prelude::*;
use cairn_admin::access::sso::{self, Sso, SsoChange};
use cairn_service::Batch;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(get_sso = Nothing, update_sso = Nothing, delete_sso = Nothing))
}

/// Shows the settings of single sign-on, without the client's secret.
#[utoipa::path(get, path = "/sso", tag = "users", responses((status = 200, body = Sso)))]
async fn get_sso(_: Admin, app: App) -> ApiResult<Json<Sso>> {
    Ok(Json(sso::require(&app.store).await?.value.settings))
}

/// Sets up single sign-on, or changes its settings.
#[utoipa::path(patch, path = "/sso", tag = "users", request_body = SsoChange, responses((status = 200, body = Sso)),
    extensions(("x-cairn" = json!(Rules::NONE
        .records("admin_groups client_id end_sessions groups_claim issuer name_claim operator_groups viewer_groups")
        .records("exact_scopes scopes")
        .deed("change", "single sign-on")))))]
async fn update_sso(_: Admin, app: App, Json(change): Json<SsoChange>) -> ApiResult<Json<Sso>> {
    app.run(async move |local| crate::sso::set(&local, change).await).await.map(Json)
}

/// Switches single sign-on off, and ends the sessions of all who came from the provider.
#[utoipa::path(delete, path = "/sso", tag = "users", responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("switch off", "single sign-on")))))]
async fn delete_sso(_: Admin, app: App) -> ApiResult<StatusCode> {
    sso::delete(&app.store, Batch::new()).await?;
    Ok(StatusCode::NO_CONTENT)
}
