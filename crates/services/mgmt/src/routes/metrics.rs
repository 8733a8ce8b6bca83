//! Present figures, their history and the forecast, and the page for Prometheus.

use crate::cache::CachedVolume;
use crate::prelude::*;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use cairn_macros::boxed;
use cairn_service::{Backoff, Duty};
use cairn_telemetry::history::{self, Graph, History, POINTS_MAX};
use cairn_telemetry::{Allocatable, Collector, DiskLayout, Forecast, Io, Item, Scope, Snapshot, prometheus};
use cairn_types::VolumeId;
use cairn_wire::mds::ClusterStat;
use futures::Stream;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::timeout;

/// Reports are sent at whole seconds; they are collected this much later.
const COLLECT_OFFSET: Duration = Duration::from_millis(500);
/// The metadata servers count as unreachable when they take longer to answer.
const ANSWER_DEADLINE: Duration = Duration::from_secs(4);
/// Pages for Prometheus that are built at a time.
const SCRAPES_MAX: usize = 1;
/// Seconds for which a forecast is reused.
const FORECAST_SECONDS: u64 = 60;
/// The range and the points of a history when the request names none.
const RANGE_DEFAULT: u64 = 3600;
const POINTS_DEFAULT: u64 = 300;

#[derive(Clone)]
struct Known {
    stat: Arc<ClusterStat>,
    space: Allocatable,
    snapshot: Arc<Snapshot>,
}

enum Live {
    Starting,
    Unreachable,
    Known(Known),
}

/// The figures of this instance.
pub struct State {
    live: watch::Sender<Live>,
    history: History,
    /// With the time at which it was made.
    forecast: Mutex<Option<(u64, Forecast)>>,
    scrapes: Arc<Semaphore>,
}

fn now() -> u64 {
    cairn_env_real::clock::wall().as_secs()
}

fn unreachable() -> Problem {
    Problem::unavailable("the metadata servers do not answer")
}

impl State {
    /// A state without figures.
    pub fn new(core: &Core) -> Self {
        Self {
            live: watch::Sender::new(Live::Starting),
            history: History::new(core.handle.clone()),
            forecast: Mutex::default(),
            scrapes: Arc::new(Semaphore::new(SCRAPES_MAX)),
        }
    }

    /// The figures of the last second; none at first, and while the metadata servers do not answer.
    pub fn snapshot(&self) -> Option<Arc<Snapshot>> {
        if let Live::Known(known) = &*self.live.borrow() { Some(Arc::clone(&known.snapshot)) } else { None }
    }

    /// As [`State::snapshot`], but it waits for the first collection.
    async fn live(&self) -> Option<Known> {
        match &*self.live.subscribe().wait_for(|live| !matches!(live, Live::Starting)).await.ok()? {
            Live::Known(known) => Some(known.clone()),
            _ => None,
        }
    }

    /// When the cluster will be full; at most a minute old.
    ///
    /// # Errors
    /// When the metadata servers do not answer or the history cannot be read.
    pub async fn forecast(&self, app: &App) -> ApiResult<Forecast> {
        let mut cached = self.forecast.lock().await;
        if let Some((_, forecast)) = cached.filter(|(made, _)| made.abs_diff(now()) < FORECAST_SECONDS) {
            return Ok(forecast);
        }
        let now = now();
        let space = app.cache.stat_and_space().await?.1;
        let graph = self.history.query(&Forecast::query(now)).await.map_err(|e| Problem::unavailable(e.to_string()))?;
        Ok(cached.insert((now, Forecast::new(now, &graph, &space))).1)
    }
}

/// Collects the figures each second and keeps their history.
#[boxed]
pub async fn run(app: App) {
    tokio::select! {
        () = app.metrics.history.run(app.stopping()) => {}
        never = collect(&app) => never,
    }
}

async fn collect(app: &App) -> ! {
    let mut collector = Collector::default();
    // The reports set the pace, also after a failure.
    let duty = Duty::new("metrics", "could not collect the metrics", Backoff::fixed(Duration::ZERO));
    let duty = duty.with_step_limit(ANSWER_DEADLINE);
    loop {
        let fetch = async {
            let (stat, polled) = tokio::join!(app.cache.stat_and_space(), collector.poll(&app.handle));
            polled.map_err(Problem::from).and(stat)
        };
        let live = match duty.step(fetch).await {
            Ok((stat, space)) => {
                let mut snapshot = collector.snapshot(&stat);
                let volumes = app.cache.volumes();
                let known = |item: &Item| volumes.get(VolumeId(item.id.parse().ok()?));
                snapshot.volumes.retain_mut(|item| known(item).map(|volume| describe(item, volume)).is_some());
                drop(volumes);
                app.metrics.history.record(&snapshot);
                Live::Known(Known { stat, space, snapshot: Arc::new(snapshot) })
            }
            Err(problem) => {
                duty.note_failure("", &problem);
                Live::Unreachable
            }
        };
        app.metrics.live.send_replace(live);
        cairn_env_real::metrics::next_second(COLLECT_OFFSET).await;
    }
}

fn describe(item: &mut Item, volume: &CachedVolume) {
    item.name.clone_from(&volume.info.name);
    item.used_bytes = Some(volume.used);
    item.capacity_bytes = Some(volume.info.size);
}

/// The routes below /api/v1.
pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(get_current_metrics = Nothing))
        .routes(routes!(stream_metrics = Nothing))
        .routes(routes!(get_metric_history = Nothing))
        .routes(routes!(get_forecast = Nothing))
}

/// The route for Prometheus.
pub fn root_routes() -> axum::Router<App> {
    axum::Router::new().route("/metrics", axum::routing::get(scrape))
}

/// Its rules. The OpenAPI document does not have it.
pub fn root_rules() -> (String, Rules) {
    ("GET /metrics".to_owned(), Rules::NONE.scoped())
}

async fn scrape(Viewer(caller): Viewer, app: App) -> ApiResult<impl IntoResponse> {
    let live = app.metrics.live().await;
    let only_volumes = caller.scope.is_limited();
    let jobs = if live.is_some() && !only_volumes {
        let jobs = app.run(async move |local| Ok(local.cluster.jobs(false).await?));
        timeout(ANSWER_DEADLINE, jobs).await.ok().and_then(Result::ok)
    } else {
        None
    };
    let ha = if jobs.is_some() { timeout(ANSWER_DEADLINE, super::ha::counts(&app)).await.ok().flatten() } else { None };
    let placed = if jobs.is_some() {
        timeout(ANSWER_DEADLINE, super::services::counts(&app)).await.ok().flatten()
    } else {
        None
    };
    let services = if live.is_some() && !only_volumes {
        crate::service_metrics::render(&app, ANSWER_DEADLINE).await
    } else {
        String::new()
    };
    let permit = Arc::clone(&app.metrics.scrapes).acquire_owned().await;
    let render = move || {
        let _permit = permit;
        let volumes: Vec<_> =
            app.cache.volumes().iter().filter(|volume| volume.is_in(&caller.scope)).cloned().collect();
        let page = prometheus::Page {
            live: live.as_ref().map(|known| (&*known.stat, &*known.snapshot)),
            allocatable: live.as_ref().map(|known| known.space),
            jobs: jobs.as_deref(),
            ha: ha.unwrap_or_default(),
            services: placed.unwrap_or_default(),
            volumes: Vec::from_iter(volumes.iter().map(|volume| prometheus::Volume {
                info: &volume.info,
                used: volume.used,
                project: volume.tag(cairn_wire::mds::projects::PROJECT_TAG),
                template: volume.template(),
            })),
            only_volumes,
        };
        page.render() + &services
    };
    let text = tokio::task::spawn_blocking(render).await.map_err(|error| Problem::internal(error.to_string()))?;
    Ok(([(CONTENT_TYPE, prometheus::CONTENT_TYPE)], text))
}

/// Names a thing, or all things of a scope.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Subject {
    /// The default is `cluster`.
    #[param(inline)]
    scope: Option<Scope>,
    /// The name of a host, the name or id of a volume, or the id of a chunk server, client or metadata server.
    id: Option<String>,
}

impl Subject {
    /// The id as items have it.
    fn id(&self, app: &App) -> ApiResult<String> {
        let id = match (self.scope.unwrap_or_default(), self.id.as_deref()) {
            (Scope::Cluster, _) => return Ok(String::new()),
            (_, None) => return Err(Problem::invalid("this scope needs an `id`")),
            (Scope::Host, Some(name)) => return Ok(name.to_owned()),
            (Scope::Volume, Some(name)) => {
                let volumes = app.cache.volumes();
                let volume = volumes.by_name(name).or_else(|| volumes.get(VolumeId(name.parse().ok()?)));
                volume.ok_or_else(|| Problem::not_found(format!("there is no volume `{name}`")))?.info.volume.0
            }
            (_, Some(id)) => id.parse().map_err(|_| Problem::invalid("the `id` of a server or client is a number"))?,
        };
        Ok(id.to_string())
    }
}

/// The figures of one thing during the last second.
#[derive(Serialize, ToSchema)]
struct CurrentMetrics {
    scope: Scope,
    /// The name of a host, the id of anything else, and empty for the cluster.
    id: String,
    /// The name of the cluster or a volume, the host of a disk, the purpose of a client, or an address.
    name: String,
    /// Unix time in seconds.
    time: u64,
    /// Age of the newest report behind the figures. Null when there is no recent one; then the rates are zero.
    age_ms: Option<u32>,
    #[serde(flatten)]
    io: Io,
    /// Raw space in use; of a volume, the size of its allocated chunks. Null for clients and metadata servers.
    used_bytes: Option<u64>,
    /// Raw capacity; of a volume, its size.
    capacity_bytes: Option<u64>,
    /// Sessions of dead or silent holders that a metadata server has ended early since it started. Otherwise null.
    take_overs: Option<u64>,
    /// Compaction and discards of a chunk server. Otherwise null.
    layout: Option<DiskLayout>,
}

impl CurrentMetrics {
    fn new(time: u64, item: &Item) -> Self {
        let Item { scope, age_ms, used_bytes, capacity_bytes, .. } = *item;
        let id = item.id.clone();
        let name = item.name.clone();
        let io = Io::from(&item.second);
        let take_overs = item.process.as_ref().filter(|_| scope == Scope::Mds).map(|process| process.take_overs);
        let layout = item.process.as_ref().and_then(|process| process.layout);
        Self { scope, id, name, time, age_ms, io, used_bytes, capacity_bytes, take_overs, layout }
    }

    fn find(app: &App, snapshot: &Snapshot, scope: Scope, id: &str) -> Option<Self> {
        if let Some(item) = snapshot.find(scope, id) {
            return Some(Self::new(snapshot.time, item));
        }
        // Idle volumes are not reported.
        let mut idle = Item { age_ms: snapshot.cluster.age_ms, ..Item::new(scope, id, "") };
        let id = id.parse().ok().filter(|_| scope == Scope::Volume)?;
        describe(&mut idle, app.cache.volumes().get(VolumeId(id))?);
        Some(Self::new(snapshot.time, &idle))
    }
}

/// The figures of a scope.
#[derive(Serialize, ToSchema)]
struct CurrentMetricsList {
    items: Vec<CurrentMetrics>,
}

fn no_such(id: &str) -> Problem {
    Problem::not_found(format!("there is no `{id}` in this scope"))
}

/// Returns the figures of the last second.
///
/// Without an `id` it returns all things of the scope; of volumes, those that were used in the last two minutes, the
/// busiest first and at most 10,000.
#[utoipa::path(get, path = "/metrics/current", tag = "metrics", params(Subject), responses((status = 200, body = CurrentMetricsList)))]
async fn get_current_metrics(
    _: Viewer,
    app: App,
    Query(subject): Query<Subject>,
) -> ApiResult<Json<CurrentMetricsList>> {
    let scope = subject.scope.unwrap_or_default();
    let snapshot = app.metrics.live().await.ok_or_else(unreachable)?.snapshot;
    let items = if subject.id.is_some() {
        let id = subject.id(&app)?;
        vec![CurrentMetrics::find(&app, &snapshot, scope, &id).ok_or_else(|| no_such(&id))?]
    } else {
        snapshot.items(scope).iter().map(|item| CurrentMetrics::new(snapshot.time, item)).collect()
    };
    Ok(Json(CurrentMetricsList { items }))
}

/// Sends the figures of one thing each second.
///
/// A slow reader misses seconds. Nothing is sent while the metadata servers do not answer, and the stream ends when
/// the thing is gone.
#[utoipa::path(get, path = "/metrics/stream", tag = "metrics", params(Subject),
    responses((status = 200, body = CurrentMetrics, content_type = "text/event-stream")))]
async fn stream_metrics(
    _: Viewer,
    app: App,
    Query(subject): Query<Subject>,
) -> ApiResult<Sse<impl Stream<Item = Result<Event, axum::Error>>>> {
    let scope = subject.scope.unwrap_or_default();
    let id = subject.id(&app)?;
    if app.metrics.live().await.is_some_and(|known| CurrentMetrics::find(&app, &known.snapshot, scope, &id).is_none()) {
        return Err(no_such(&id));
    }
    let mut updates = app.metrics.live.subscribe();
    updates.mark_changed();
    let events = futures::stream::unfold((updates, app, id), move |(mut updates, app, id)| async move {
        loop {
            updates.changed().await.ok()?;
            if let Some(snapshot) = app.metrics.snapshot() {
                let event = Event::default().json_data(CurrentMetrics::find(&app, &snapshot, scope, &id)?);
                return Some((event, (updates, app, id)));
            }
        }
    });
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}

/// The times of a history.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Period {
    /// Unix time of the first second. The default is an hour before `to`; more than ten years before it are not read.
    from: Option<u64>,
    /// Unix time of the last second. The default is now.
    to: Option<u64>,
    /// The approximate number of steps. The default is 300.
    #[param(minimum = 1, maximum = 2000)]
    points: Option<u64>,
}

/// Returns the history of one thing.
///
/// Steps of a minute or an hour and more are whole minutes or hours. They are wider than requested where the finer
/// samples have expired.
#[utoipa::path(get, path = "/metrics/history", tag = "metrics", params(Subject, Period), responses((status = 200, body = Graph)))]
async fn get_metric_history(
    _: Viewer,
    app: App,
    Query(subject): Query<Subject>,
    Query(period): Query<Period>,
) -> ApiResult<Json<Graph>> {
    let to = period.to.unwrap_or_else(now);
    let points = period.points.unwrap_or(POINTS_DEFAULT);
    let from = period.from.unwrap_or(to.saturating_sub(RANGE_DEFAULT));
    if from > to {
        return Err(Problem::invalid("`from` is later than `to`"));
    }
    if !(1..=POINTS_MAX).contains(&points) {
        return Err(Problem::invalid(format!("`points` is 1 to {POINTS_MAX}")));
    }
    let query = history::Query { scope: subject.scope.unwrap_or_default(), id: subject.id(&app)?, from, to, points };
    let history = &app.metrics.history;
    Ok(Json(history.query(&query).await.unwrap_or_else(|error| {
        tracing::debug!("could not read the history of the metrics: {error}");
        history.query_recent(&query)
    })))
}

/// Returns the growth of used space, and when the cluster will be full.
#[utoipa::path(get, path = "/metrics/forecast", tag = "metrics", responses((status = 200, body = Forecast)))]
async fn get_forecast(_: Viewer, app: App) -> ApiResult<Json<Forecast>> {
    Ok(Json(app.metrics.forecast(&app).await?))
}
