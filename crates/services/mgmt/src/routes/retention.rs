//! How much history of the metrics is kept.

use crate::prelude::*;
use cairn_telemetry::history::Settings;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(get_metrics_retention = Nothing, set_metrics_retention = More))
}

/// The limits of the history that are in force.
#[derive(Serialize, ToSchema)]
struct MetricsRetention {
    /// Bytes that it may take, before replication. With 0 nothing is recorded.
    space_bytes: u64,
    /// How long samples of a second are kept.
    per_second_seconds: u64,
    /// How long samples of a minute are kept.
    per_minute_seconds: u64,
}

/// A change of those limits. Those that are absent stay as they are.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct MetricsRetentionUpdate {
    space_bytes: Option<u64>,
    per_second_seconds: Option<u64>,
    per_minute_seconds: Option<u64>,
    /// Returns to the defaults for whatever is absent.
    #[serde(default)]
    reset: bool,
}

async fn in_force(app: &App, settings: Settings) -> ApiResult<Json<MetricsRetention>> {
    let pool = app.run(async |local| Ok(cairn_telemetry::allocatable(&local.cluster).await?)).await?;
    let (per_second_seconds, per_minute_seconds) = settings.retention();
    Ok(Json(MetricsRetention { space_bytes: settings.space(pool.capacity), per_second_seconds, per_minute_seconds }))
}

/// Shows how much history is kept.
#[utoipa::path(get, path = "/metrics/retention", tag = "metrics", responses((status = 200, body = MetricsRetention)))]
async fn get_metrics_retention(_: Viewer, app: App) -> ApiResult<Json<MetricsRetention>> {
    in_force(&app, Settings::load(&app.store).await?).await
}

/// Changes how much history is kept. A shorter time or less space deletes samples.
#[utoipa::path(patch, path = "/metrics/retention", tag = "metrics", request_body = MetricsRetentionUpdate,
    responses((status = 200, body = MetricsRetention)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("change", "the retention of the metrics history")
        .records("per_minute_seconds per_second_seconds reset space_bytes")))))]
async fn set_metrics_retention(
    _: Admin,
    app: App,
    Confirm(consent): Confirm,
    Json(update): Json<MetricsRetentionUpdate>,
) -> ApiResult<Json<MetricsRetention>> {
    let MetricsRetentionUpdate { space_bytes, per_second_seconds, per_minute_seconds, reset } = update;
    let given = Settings { space_bytes, per_second_seconds, per_minute_seconds };
    let settings = Settings::change(&app.store, &given, reset, consent).await?;
    in_force(&app, settings).await.map_err(Problem::partial)
}
