//! The state of an instance, its start and its shutdown.

use crate::cache::{self, Cache};
use crate::http::problem::ApiResult;
use crate::http::server;
use crate::http::{audit, idempotency, streams::Streams, throttle::Throttle};
use crate::routes::{self, alerts, iscsi, metrics, nvme, s3_objects};
use cairn_client::ClientConfig;
use cairn_listen::Tls;
use cairn_listen::http::Server;
use cairn_service::{Backoff, Duty, Handle, Local, Store};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// How long requests and background tasks may take to finish at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);
const RECOVER_AUDIT_PERIOD: Duration = Duration::from_secs(10);
const SWEEP_PERIOD: Duration = Duration::from_secs(60);
const DELETE_EXPIRED_PERIOD: Duration = Duration::from_secs(600);

/// Why an instance did not start or has stopped.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The cluster refused or did not answer.
    #[error("{0}")]
    Cluster(#[from] cairn_admin::Error),
    /// The listening socket is unusable.
    #[error("use the listening socket")]
    Listen(#[from] std::io::Error),
}

/// What all routes share.
pub struct Core {
    /// The client of this instance.
    pub handle: Handle,
    /// The services' key-value table.
    pub store: Store,
    /// Volumes and the cluster's summary, kept current by the change feed.
    pub cache: Cache,
    /// The address that this instance listens on.
    pub addr: SocketAddr,
    /// True when it serves HTTPS.
    pub is_tls: bool,
    /// The proxies whose `X-Forwarded-For` is believed.
    pub(crate) trusted_proxies: Vec<IpAddr>,
    pub(crate) streams: Streams,
    pub(crate) logins: Throttle,
    stop: watch::Sender<bool>,
}

impl Core {
    /// Runs an operation on the client's thread.
    ///
    /// # Errors
    /// The error of the operation, as a problem.
    pub fn run<T, W>(&self, work: W) -> impl Future<Output = ApiResult<T>> + Send + use<T, W>
    where
        T: Send + 'static,
        W: AsyncFnOnce(Local) -> cairn_admin::Result<T> + Send + 'static,
    {
        let outcome = self.handle.run(work);
        async move { Ok(outcome.await?) }
    }

    /// Waits until the instance begins to shut down.
    pub async fn stopping(&self) {
        let _ = self.stop.subscribe().wait_for(|stop| *stop).await;
    }
}

/// [`Core`], and the state of each area of the API.
pub struct AppState {
    core: Core,
    /// Metrics and their history.
    pub metrics: metrics::State,
    pub alerts: alerts::State,
    pub iscsi: iscsi::State,
    pub nvme: nvme::State,
    pub(crate) s3: s3_objects::State,
    pub(crate) audit_index: Arc<cairn_admin::audit::index::Index>,
}

/// A running instance. Handlers take it as an extractor.
#[derive(Clone)]
pub struct App(Arc<AppState>);

impl App {
    pub(crate) fn new(
        handle: Handle,
        config: ClientConfig,
        cache: Cache,
        addr: SocketAddr,
        is_tls: bool,
        trusted_proxies: Vec<IpAddr>,
    ) -> Self {
        let core = Core {
            store: handle.store(),
            handle,
            cache,
            addr,
            is_tls,
            trusted_proxies,
            streams: Streams::default(),
            logins: Throttle::default(),
            stop: watch::Sender::new(false),
        };
        let metrics = metrics::State::new(&core);
        let alerts = alerts::State::new(&core);
        let iscsi = iscsi::State::new(&core);
        let nvme = nvme::State::new(&core);
        let s3 = s3_objects::State::new(config);
        Self(Arc::new(AppState { core, metrics, alerts, iscsi, nvme, s3, audit_index: Arc::default() }))
    }
}

impl std::ops::Deref for App {
    type Target = AppState;

    fn deref(&self) -> &AppState {
        &self.0
    }
}

impl std::ops::Deref for AppState {
    type Target = Core;

    fn deref(&self) -> &Core {
        &self.core
    }
}

/// Serves on `listener` until `stop` completes. The caller shuts the handle down afterwards. `config` is that of the
/// handle.
///
/// # Errors
/// When the cluster does not answer at the start, and when the session of this instance is revoked.
pub async fn serve(
    handle: Handle,
    config: ClientConfig,
    listener: TcpListener,
    tls: Option<Tls>,
    stop: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    serve_behind(Vec::new(), handle, config, listener, tls, stop).await
}

/// As [`serve`]. A request from one of `proxies` counts as coming from the client that its `X-Forwarded-For` names.
///
/// # Errors
/// As [`serve`].
pub async fn serve_behind(
    proxies: Vec<IpAddr>,
    handle: Handle,
    config: ClientConfig,
    listener: TcpListener,
    tls: Option<Tls>,
    stop: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let mut stop = std::pin::pin!(stop);
    let (cache, changes) = tokio::select! {
        loaded = Cache::load(&handle) => loaded?,
        () = &mut stop => return Ok(()),
    };
    let app = App::new(handle, config, cache, listener.local_addr()?, tls.is_some(), proxies);
    let mut tasks = JoinSet::new();
    let router = routes::router(&app);
    tasks.spawn(crate::tunnel::run(app.clone(), router.clone()));
    let served = app.clone();
    let stopping = Box::pin(async move { served.stopping().await });
    let proxies = app.trusted_proxies[..].into();
    tasks.spawn(server::serve(Server { listener, tls, other: None }, router, proxies, stopping));
    tasks.spawn(metrics::run(app.clone()));
    tasks.spawn(alerts::run(app.clone()));
    tasks.spawn(routes::policies::run(app.clone()));
    tasks.spawn(routes::events::run(app.clone()));
    tasks.spawn(routes::trash::run(app.clone()));
    tasks.spawn(routes::billing::run(app.clone()));
    tasks.spawn(routes::nfs::run(app.clone()));
    tasks.spawn(iscsi::run(app.clone()));
    tasks.spawn(nvme::run(app.clone()));
    let outcome = tokio::select! {
        error = cache::follow(&app, changes) => Err(error.into()),
        () = clean_up(&app) => Ok(()),
        never = cairn_service::duty::publish(app.store.clone(), "mgmt") => never,
        () = stop => Ok(()),
    };
    app.stop.send_replace(true);
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, async { while tasks.join_next().await.is_some() {} }).await;
    tasks.shutdown().await;
    outcome
}

/// Every instance does this; each step is a conditional transaction or an idempotent delete.
async fn clean_up(core: &Core) {
    let duty = |name, context, period| Duty::new(name, context, Backoff::fixed(period));
    let audit = duty("audit", "could not look for interrupted requests", RECOVER_AUDIT_PERIOD);
    let expiry = duty("expiry", "could not delete expired records", DELETE_EXPIRED_PERIOD);
    let images = duty("images", "could not remove what an interrupted import or export has left", SWEEP_PERIOD);
    let images = images.uninterruptible();
    let sweep = || core.handle.run(async |local: Local| cairn_admin::images::sweep(&local).await);
    let restores = duty("restores", "could not remove what an interrupted restore of files has left", SWEEP_PERIOD);
    let restores = restores.uninterruptible();
    let sweep_restores = || core.handle.run(async |local: Local| cairn_admin::directory_snapshots::sweep(&local).await);
    let grants = duty("invitations", "could not cancel the invitations of credentials that have ended", SWEEP_PERIOD);
    tokio::select! {
        never = grants.every(SWEEP_PERIOD, || cairn_admin::access::grants::cancel_ended(&core.store)) => never,
        never = audit.every(RECOVER_AUDIT_PERIOD, || audit::recover(&core.store)) => never,
        never = expiry.every(DELETE_EXPIRED_PERIOD, || delete_expired(&core.handle, &core.store)) => never,
        never = images.every(SWEEP_PERIOD, sweep) => never,
        never = restores.every(SWEEP_PERIOD, sweep_restores) => never,
    }
}

async fn delete_expired(handle: &Handle, store: &Store) -> cairn_admin::Result<()> {
    if !handle.clock().await?.allows_expiry("the deletion of old sessions") {
        return Ok(());
    }
    let sessions = cairn_admin::access::sessions::delete_expired(store).await;
    sessions.and(idempotency::delete_expired(store).await.map_err(Into::into))
}
