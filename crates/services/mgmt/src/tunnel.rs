//! The tunnel to this cluster's multi-system manager: it reports the cluster's state, and answers the manager's users.
//!
//! Each user gets a short-lived token of this cluster, so a request passes the same checks and audit as any other.

use crate::prelude::*;
use axum::Router;
use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use cairn_admin::access::Role;
use cairn_admin::access::tokens::{self, CreatedToken, NewToken};
use cairn_admin::{Error, Result};
use cairn_bridge::manager::{
    self, Call, ClusterSummary, Connection, Down, ManagerRequest, PIECE_SIZE_MAX, PairSide, Receiver, Registration, Up,
};
use cairn_bridge::{Site, mirror, replication};
use cairn_env::Buf;
use cairn_env_real::clock;
use cairn_service::{Backoff, Batch, Duty, Local};
use cairn_types::Timestamp;
use futures::StreamExt;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio::task::{AbortHandle, JoinSet};

const RETRY_PAUSE: Duration = Duration::from_secs(2);
const REPORT_EVERY: Duration = Duration::from_secs(3);
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);
const TOKEN_PREFIX: &str = cairn_admin::access::tokens::MANAGER_PREFIX;
const TOKEN_SECONDS: u64 = 3600;
/// What a summary holds at most, so that it fits a frame.
const ALERTS_MAX: usize = 10;
const SIDES_MAX: usize = 300;

#[derive(Clone)]
struct Tunnel {
    app: App,
    router: Router,
    outbox: mpsc::Sender<(Up, Buf)>,
    tokens: Arc<Mutex<BTreeMap<(String, Role), CreatedToken>>>,
}

/// Keeps a tunnel open while the cluster is registered.
pub(crate) async fn run(app: App, router: Router) {
    let duty = Duty::new("tunnel", "the tunnel to the manager", Backoff::fixed(RETRY_PAUSE));
    tokio::select! {
        never = duty.run(|| follow_registration(&app, &router, &duty)) => never,
        () = app.stopping() => {}
    }
}

/// Returns when the registration has changed.
async fn follow_registration(app: &App, router: &Router, duty: &Duty) -> Result<()> {
    let mut changes = app.handle.subscribe().await?;
    let Some(registration) = Registration::read(&app.store).await? else {
        duty.note_success("");
        return Ok(changes.key_changed(manager::REGISTRATION).await?);
    };
    let known = registration.clone();
    let connect = async move |local: Local| {
        let mut connection = registration.connect(&Site::new(&local)).await?;
        connection.call(&ManagerRequest::Tunnel, ANSWER_TIME_MAX).await?;
        Ok::<_, Error>(connection)
    };
    let Connection { receiver, mut sender } = duty.step(app.handle.run(connect)).await?;
    let (outbox, mut queued) = mpsc::channel(16);
    let tunnel = Tunnel { app: app.clone(), router: router.clone(), outbox, tokens: Arc::default() };
    let write = async {
        while let Some((frame, payload)) = queued.recv().await {
            sender.send(&frame, &[payload]).await?;
        }
        Ok::<_, Error>(())
    };
    let left = async {
        loop {
            changes.key_changed(manager::REGISTRATION).await?;
            let now = Registration::read(&app.store).await?;
            if now.is_none_or(|it| it.fingerprint != known.fingerprint || it.address != known.address) {
                return Ok::<_, Error>(());
            }
        }
    };
    let ended = tokio::select! {
        ended = write => ended,
        ended = left => ended,
        ended = tunnel.read(receiver) => ended,
        () = tunnel.report() => Ok(()),
    };
    let issued = std::mem::take(&mut *tunnel.tokens.lock().await);
    for token in issued.into_values() {
        let _ = tokens::delete(&app.store, Batch::new(), &token.properties.id).await;
    }
    ended
}

impl Tunnel {
    async fn send(&self, frame: Up, payload: &[u8]) {
        let _ = self.outbox.send((frame, Buf::copy_from(payload))).await;
    }

    async fn report(&self) {
        loop {
            let summary =
                tokio::time::timeout(ANSWER_TIME_MAX, summarize(&self.app)).await.ok().and_then(ApiResult::ok);
            let unknown = || ClusterSummary { health: "unknown".to_owned(), ..ClusterSummary::default() };
            self.send(Up::Summary(summary.unwrap_or_else(unknown)), &[]).await;
            tokio::time::sleep(REPORT_EVERY).await;
        }
    }

    async fn read(&self, mut receiver: Receiver) -> Result<()> {
        let mut tasks = JoinSet::new();
        let mut running = BTreeMap::<u64, AbortHandle>::new();
        loop {
            match receiver.receive::<Down>().await? {
                (Down::Call { id, user, role, call }, body) => {
                    running.insert(id, tasks.spawn(self.clone().answer(id, (user, role), call, body)));
                }
                (Down::Cancel { id }, _) => running.remove(&id).iter().for_each(AbortHandle::abort),
            }
            while tasks.try_join_next().is_some() {}
        }
    }

    async fn answer(self, id: u64, user: (String, Role), call: Call, body: Buf) {
        let response = self.respond(user, call, body).await.into_response();
        let content_type =
            response.headers().get(header::CONTENT_TYPE).and_then(|it| it.to_str().ok()).map(str::to_owned);
        self.send(Up::Head { id, status: response.status().as_u16(), content_type }, &[]).await;
        let mut body = response.into_body().into_data_stream();
        while let Some(Ok(bytes)) = body.next().await {
            for piece in bytes.chunks(PIECE_SIZE_MAX) {
                self.send(Up::Data { id }, piece).await;
            }
        }
        self.send(Up::End { id }, &[]).await;
    }

    async fn respond(&self, user: (String, Role), call: Call, body: Buf) -> ApiResult<Response> {
        let (method, path, headers) = match call {
            Call::Http { method, path, headers } => (method, path, headers),
            Call::Command { words } => {
                let (name, role) = user;
                let run = async move |local: Local| manager::command(&Site::new(&local), &name, role, words).await;
                return Ok(Json(self.app.run(run).await?).into_response());
            }
        };
        let token = self.token(&user).await?;
        let mut request = axum::http::Request::builder().method(method.as_str()).uri(path);
        for (name, value) in headers.into_iter().chain([("authorization".to_owned(), format!("Bearer {token}"))]) {
            request = request.header(name, value);
        }
        let request = request.body(Body::from(body.to_vec())).map_err(|error| Problem::invalid(error.to_string()))?;
        let response = TowerToHyperService::new(self.router.clone()).call(request);
        let Ok(response) = response.await;
        if response.status() == StatusCode::UNAUTHORIZED {
            self.tokens.lock().await.remove(&user);
            return Err(Problem::unavailable("the cluster has deleted the token of this user; try again"));
        }
        Ok(response)
    }

    async fn token(&self, user: &(String, Role)) -> Result<String> {
        let mut issued = self.tokens.lock().await;
        let store = &self.app.store;
        let now = clock::wall();
        let is_fresh = |it: &&CreatedToken| {
            it.properties.expires_ns.map(Timestamp::from_nanos) > Some(now + Duration::from_secs(60))
        };
        if let Some(known) = issued.get(user).filter(is_fresh) {
            return Ok(known.token.clone());
        }
        for old in tokens::list(store).await? {
            if old.name.starts_with(TOKEN_PREFIX)
                && old.expires_ns.map(Timestamp::from_nanos).is_some_and(|end| end < now)
            {
                let _ = tokens::delete(store, Batch::new(), &old.id).await;
            }
        }
        let name = format!("{TOKEN_PREFIX}{}", user.0);
        let role = user.1;
        let new = NewToken {
            name,
            role,
            user: None,
            tag: None,
            keys: Vec::new(),
            templates: Vec::new(),
            expires_in_seconds: Some(TOKEN_SECONDS),
        };
        let created = tokens::create(store, Batch::new(), new).await?;
        issued.insert(user.clone(), created.clone());
        Ok(created.token)
    }
}

async fn summarize(app: &App) -> ApiResult<ClusterSummary> {
    let stat = app.cache.stat().await?;
    let mut alerts = app.alerts.operations.list().await?.alerts;
    alerts.sort_by_key(|it| std::cmp::Reverse(it.alert.severity));
    let mut sides = Vec::new();
    let mut add = |volume, global_id, peer, [mode, role, state]: [&str; 3], automatic_failover| {
        let cluster = String::new();
        let mode = mode.to_owned();
        let role = role.to_owned();
        let state = state.to_owned();
        sides.push(PairSide { cluster, volume, global_id, mode, role, peer, state, automatic_failover });
    };
    for it in mirror::list(&app.store).await? {
        add(it.volume, it.global_id, it.peer, [it.mode, it.role, it.state], it.automatic_failover);
    }
    for it in replication::list(&app.store).await? {
        add(it.volume, it.global_id, it.peer, ["async", it.role, it.state], false);
    }
    sides.truncate(SIDES_MAX);
    let io = app.metrics.snapshot().map(|snapshot| cairn_telemetry::Io::from(&snapshot.cluster.second));
    let volumes = app.cache.volumes().listed_count() as u64;
    Ok(ClusterSummary {
        health: cairn_admin::cluster::health_word(&stat).to_owned(),
        capacity: stat.capacity,
        used: stat.used,
        volumes,
        read_latency_us: io.as_ref().and_then(|io| io.read_latency_us),
        write_latency_us: io.as_ref().and_then(|io| io.write_latency_us),
        alert_count: alerts.len() as u64,
        alerts: alerts.into_iter().take(ALERTS_MAX).map(|it| it.alert.summary).collect(),
        sides,
    })
}
