//! Where the audit log is sent.

use crate::prelude::*;
use cairn_admin::syslog::{self, AuditSyslog};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(get_syslog = Nothing, set_syslog = Nothing))
}

/// A new destination for the audit log.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct AuditSyslogUpdate {
    /// `tcp://HOST:PORT`, `udp://HOST:PORT`, `local` for the host of the agent that sends, or `off`.
    destination: String,
}

/// Shows where the audit log is sent.
#[utoipa::path(get, path = "/syslog", tag = "events", responses((status = 200, body = AuditSyslog)))]
async fn get_syslog(_: Viewer, app: App) -> ApiResult<Json<AuditSyslog>> {
    Ok(Json(app.run(async |local| syslog::status(&local).await).await?))
}

/// Sends the audit log to a syslog server, or stops that.
#[utoipa::path(patch, path = "/syslog", tag = "events", request_body = AuditSyslogUpdate, responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.records("destination").deed("change", "the destination of the audit log")))))]
async fn set_syslog(_: Admin, app: App, Json(update): Json<AuditSyslogUpdate>) -> ApiResult<StatusCode> {
    app.run(async move |local| syslog::set(&local, &update.destination).await).await?;
    Ok(StatusCode::NO_CONTENT)
}
