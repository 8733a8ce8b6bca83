//! Routes for alerts, silences, channels and explanations, and the task that evaluates and delivers alerts.

use crate::prelude::*;
use cairn_alerts::{
    ActiveAlert, Alerts, ChannelChange, ChannelInfo, ChannelKind, Engine, Explanation, Figures, Latency, NewSilence,
    RuleInfo, Silence, TestOutcome,
};
use cairn_macros::boxed;
use cairn_service::duty::Outage;
use cairn_service::{Backoff, Duty};
use cairn_telemetry::Rates;
use std::cmp::Reverse;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
const FORECAST_PERIOD: Duration = Duration::from_secs(600);
const FORECAST_TIMEOUT: Duration = Duration::from_secs(30);
/// The time over which latencies are averaged.
const WINDOW_US: f64 = 20e6;

/// What these routes keep in memory.
pub struct State {
    pub(crate) operations: Alerts,
}

impl State {
    pub fn new(core: &Core) -> Self {
        Self { operations: Alerts::new(&core.handle) }
    }
}

#[boxed]
pub async fn run(app: App) {
    let stat = loop {
        match app.cache.stat().await {
            Ok(stat) => break stat,
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
    };
    let address = stat.mds.first().and_then(|mds| reachable_address(app.addr, mds.addr).ok()).unwrap_or(app.addr);
    let (forecast, full_at) = watch::channel(None);
    let source = app.clone();
    let engine =
        Engine::new(app.handle.clone(), &stat.name, address, Arc::new(move || figures(&source, (*full_at.borrow())?)));
    tokio::select! {
        () = engine.clone().run() => {}
        () = follow_forecast(&app, forecast) => {}
        () = cairn_alerts::announce(app.store.clone(), "mgmt", app.addr) => {}
        () = app.stopping() => {}
    }
    engine.finish().await;
}

/// Replaces a wildcard by the address from which this host reaches a metadata server. No packet is sent.
fn reachable_address(listening: SocketAddr, mds: SocketAddr) -> std::io::Result<SocketAddr> {
    if !listening.ip().is_unspecified() {
        return Ok(listening);
    }
    let socket = UdpSocket::bind((listening.ip(), 0))?;
    socket.connect(mds)?;
    Ok(SocketAddr::new(socket.local_addr()?.ip().to_canonical(), listening.port()))
}

/// Publishes when the cluster will be full. The outer `None` lasts until the first attempt has ended.
async fn follow_forecast(app: &App, full_at: watch::Sender<Option<Option<u64>>>) {
    let duty = Duty::new("forecast", "could not forecast the use of space", Backoff::fixed(FORECAST_PERIOD));
    loop {
        let forecast = match tokio::time::timeout(FORECAST_TIMEOUT, app.metrics.forecast(app)).await {
            Ok(forecast) => forecast.map_err(|problem| problem.detail),
            Err(_) => Err("the history did not answer in time".to_owned()),
        };
        // It fails when the history or the metadata cannot be read, and those outages have their own alerts.
        let forecast = forecast.map_err(Outage);
        duty.note("", &forecast);
        let previous = full_at.borrow().flatten();
        full_at.send_replace(Some(forecast.map_or(previous, |forecast| forecast.full_at)));
        tokio::time::sleep(FORECAST_PERIOD).await;
    }
}

fn figures(app: &App, full_at: Option<u64>) -> Option<Figures> {
    let snapshot = app.metrics.snapshot()?;
    let latency = |rates: &Rates| {
        // Requests that never end have no latency to average.
        let is_stalled = rates.busy > 0.99 && rates.iops() + rates.flush_iops + rates.errors_per_s == 0.0;
        Latency {
            read_us: rates.read_latency_us().unwrap_or(0.0),
            write_us: rates.write_latency_us().unwrap_or(if is_stalled { WINDOW_US } else { 0.0 }),
        }
    };
    let reporting = snapshot.disks.iter().filter(|disk| disk.age_ms.is_some());
    let disks = reporting.filter_map(|disk| Some((cairn_types::CsId(disk.id.parse().ok()?), latency(&disk.window))));
    let rebuild_seconds = snapshot.disks.iter().filter_map(|disk| {
        let seconds = disk.process.as_ref()?.layout?.rebuild_seconds?;
        Some((cairn_types::CsId(disk.id.parse().ok()?), seconds))
    });
    Some(Figures {
        cluster: latency(&snapshot.cluster.window),
        disks: disks.collect(),
        rebuild_seconds: rebuild_seconds.collect(),
        full_at,
    })
}

/// The routes below `/api/v1`.
pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_alerts = Nothing))
        .routes(routes!(forget_alert = Nothing))
        .routes(routes!(list_alert_rules = Nothing))
        .routes(routes!(update_alert_rule = Nothing))
        .routes(routes!(list_silences = Nothing, create_silence = Nothing))
        .routes(routes!(delete_silence = Nothing))
        .routes(routes!(list_channels = Nothing, create_channel = Nothing))
        .routes(routes!(update_channel = Nothing, delete_channel = Nothing))
        .routes(routes!(test_channel = Nothing))
        .routes(routes!(explain = Nothing))
}

/// Lists the active alerts, the most severe first.
#[utoipa::path(get, path = "/alerts", tag = "alerts", params(PageQuery),
    responses((status = 200, body = Page<ActiveAlert>)))]
async fn list_alerts(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<ActiveAlert>>> {
    let list = app.alerts.operations.list().await?;
    page.of(list.alerts, |it| (Reverse(it.alert.severity), it.alert.id.clone())).map(Json)
}

/// Forgets the drive or the stopped service that an alert is about, because it is gone for good. The alert then ends.
#[utoipa::path(post, path = "/alerts/{id}/forget", tag = "alerts", params(("id" = String, Path)),
    responses((status = 204)))]
async fn forget_alert(_: Operator, app: App, Path(id): Path<String>) -> ApiResult<StatusCode> {
    app.alerts.operations.forget(&id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the alert rules.
#[utoipa::path(get, path = "/alerts/catalogue", tag = "alerts", params(PageQuery),
    responses((status = 200, body = Page<RuleInfo>)))]
async fn list_alert_rules(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<RuleInfo>>> {
    page.of(app.alerts.operations.catalogue().await?, |it| it.name.clone()).map(Json)
}

/// A change of an alert rule.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RuleUpdate {
    /// How long a condition must last before it becomes an alert; null restores the default.
    #[schema(required, maximum = 2592000)]
    #[serde(deserialize_with = "Option::deserialize")]
    hold_seconds: Option<u64>,
}

/// Sets the hold time of an alert rule.
#[utoipa::path(patch, path = "/alerts/catalogue/{rule}", tag = "alerts", params(("rule" = String, Path)),
    request_body = RuleUpdate, responses((status = 200, body = RuleInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("change", "alert rule $1")))))]
async fn update_alert_rule(
    _: Admin,
    app: App,
    Path(rule): Path<String>,
    Json(update): Json<RuleUpdate>,
) -> ApiResult<Json<RuleInfo>> {
    Ok(Json(app.alerts.operations.set_hold(&rule, update.hold_seconds).await?))
}

/// Lists the silences that have not ended.
#[utoipa::path(get, path = "/silences", tag = "alerts", params(PageQuery),
    responses((status = 200, body = Page<Silence>)))]
async fn list_silences(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Silence>>> {
    page.of(app.alerts.operations.silences().await?, |it| (it.created, it.id.clone())).map(Json)
}

/// Holds back the messages of matching alerts for a time.
#[utoipa::path(post, path = "/silences", tag = "alerts", request_body = NewSilence,
    responses((status = 201, body = Silence)),
    extensions(("x-cairn" = json!(Rules::NONE.records("all duration_seconds host rule subject")))))]
async fn create_silence(
    Operator(caller): Operator,
    app: App,
    Json(new): Json<NewSilence>,
) -> ApiResult<(StatusCode, Json<Silence>)> {
    Ok((StatusCode::CREATED, Json(app.alerts.operations.silence(new, &caller.name()).await?)))
}

/// Ends a silence.
#[utoipa::path(delete, path = "/silences/{id}", tag = "alerts", params(("id" = String, Path)),
    responses((status = 204)))]
async fn delete_silence(_: Operator, app: App, Path(id): Path<String>) -> ApiResult<StatusCode> {
    app.alerts.operations.unsilence(&id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the delivery channels, without their secrets.
#[utoipa::path(get, path = "/channels", tag = "alerts", params(PageQuery),
    responses((status = 200, body = Page<ChannelInfo>)))]
async fn list_channels(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<ChannelInfo>>> {
    page.of(app.alerts.operations.channels().await?, |it| it.name.clone()).map(Json)
}

/// A body that has only the fields of `A` and `B`. With the attribute on those, their schemas could not be combined.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Strict<A, B> {
    #[serde(flatten)]
    first: A,
    #[serde(flatten)]
    second: B,
}

#[derive(Deserialize)]
struct Nothing {}

/// What cannot be changed about a channel.
#[derive(Deserialize, ToSchema)]
struct ChannelIdentity {
    /// 1 to 63 of a-z A-Z 0-9 - _ and the dot.
    name: String,
    /// How it delivers.
    kind: ChannelKind,
}

/// A new delivery channel.
#[derive(Deserialize, ToSchema)]
#[expect(dead_code, reason = "the schema of a `Strict` body")]
struct NewChannel {
    #[serde(flatten)]
    identity: ChannelIdentity,
    #[serde(flatten)]
    settings: ChannelChange,
}

/// Creates a delivery channel. It is told of the alerts that are active.
#[utoipa::path(post, path = "/channels", tag = "alerts", request_body = NewChannel,
    responses((status = 201, body = ChannelInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.records("kind name enabled min_severity port to")))))]
async fn create_channel(
    _: Admin,
    app: App,
    Json(body): Json<Strict<ChannelIdentity, ChannelChange>>,
) -> ApiResult<(StatusCode, Json<ChannelInfo>)> {
    Ok((
        StatusCode::CREATED,
        Json(app.alerts.operations.add_channel(&body.first.name, body.first.kind, body.second).await?),
    ))
}

/// Changes a delivery channel. A new destination needs the password or the token again.
#[utoipa::path(patch, path = "/channels/{name}", tag = "alerts", params(("name" = String, Path)),
    request_body = ChannelChange, responses((status = 200, body = ChannelInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.records("enabled min_severity port to")))))]
async fn update_channel(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Json(body): Json<Strict<ChannelChange, Nothing>>,
) -> ApiResult<Json<ChannelInfo>> {
    Ok(Json(app.alerts.operations.change_channel(&name, body.first).await?))
}

/// Deletes a delivery channel.
#[utoipa::path(delete, path = "/channels/{name}", tag = "alerts", params(("name" = String, Path)),
    responses((status = 204)))]
async fn delete_channel(_: Admin, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    app.alerts.operations.remove_channel(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Sends a test message from this instance. A failed delivery is reported in the body.
#[utoipa::path(post, path = "/channels/{name}/test", tag = "alerts", params(("name" = String, Path)),
    responses((status = 200, body = TestOutcome)))]
async fn test_channel(_: Admin, app: App, Path(name): Path<String>) -> ApiResult<Json<TestOutcome>> {
    let stat = app.cache.stat().await?;
    Ok(Json(app.alerts.operations.test_channel(&stat.name, &name).await?))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ExplainQuery {
    /// A server (`CS#1025`, `MDS#2`), host, volume (`volume:NAME`), job (`job:7`), alert, rule or event code. Default:
    /// the cluster.
    thing: Option<String>,
}

/// Explains what is wrong with something, what follows from it, and which commands help.
#[utoipa::path(get, path = "/explain", tag = "alerts", params(ExplainQuery),
    responses((status = 200, body = Explanation)))]
async fn explain(_: Viewer, app: App, Query(query): Query<ExplainQuery>) -> ApiResult<Json<Explanation>> {
    Ok(Json(app.alerts.operations.explain(query.thing.as_deref()).await?))
}
