//! HTTPS: the manager's own API, the API of each cluster below `/clusters/NAME`, and the console.

use crate::Manager;
use crate::manager::Caller;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use cairn_bridge::manager::{Call, ManagerToken, PIECE_SIZE_MAX};
use cairn_env::Buf;
use cairn_env_real::clock;
use cairn_mgmt::http::auth::check_origin;
use cairn_mgmt::http::cookie::SessionCookie;
use cairn_mgmt::http::known::check_is_bare;
use cairn_mgmt::http::problem::{ApiResult, Problem};
use cairn_mgmt::http::proxy;
use cairn_mgmt::http::server::Peer;
use cairn_types::Timestamp;
use futures::StreamExt;
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const BASE: &str = "/api/v1";
/// It differs from the cookie of a cluster's console, which may be on the same host.
const COOKIE: &str = "cairn_msm_session";
const SESSION_SECONDS: u64 = 12 * 3600;
/// A further login ends the oldest session.
const SESSIONS_MAX: usize = 4096;
const BODY_TIME_MAX: Duration = Duration::from_secs(30);

struct Session {
    /// Of the cookie, and of the token that has logged in.
    digest: String,
    token_digest: String,
    expires_at: Timestamp,
}

struct Web {
    manager: Arc<Manager>,
    sessions: Mutex<VecDeque<Session>>,
}

pub(crate) fn router(manager: Arc<Manager>) -> Router {
    // A manager depends on nothing else, so it is healthy whenever it answers.
    let routes = Router::new().route("/healthz", axum::routing::get(|| std::future::ready("ok\n"))).fallback(handle);
    routes
        .layer(axum::middleware::from_fn(proxy::adapt))
        .with_state(Arc::new(Web { manager, sessions: Mutex::default() }))
}

async fn handle(State(web): State<Arc<Web>>, request: Request) -> Response {
    let whole = request.uri().path().to_owned();
    let below = whole.strip_prefix("/clusters/").and_then(|rest| rest.find('/').map(|at| rest.split_at(at)));
    let (cluster, path) = below.map_or((None, whole.as_str()), |(cluster, path)| (Some(cluster), path));
    let Some(route) = path.strip_prefix(BASE).filter(|route| route.starts_with('/')) else {
        return cairn_mgmt::console::serve(request).await;
    };
    let mut response = web.api(cluster, route, request).await.into_response();
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // The console's login page must know that there are no passwords here.
    response.headers_mut().insert("cairn-manager", HeaderValue::from_static("true"));
    response
}

fn text<'a>(parts: &'a Parts, name: &str) -> Option<&'a str> {
    parts.headers.get(name)?.to_str().ok()
}

/// A manager belongs to no cluster, so its own log is its audit log.
fn log_denial(parts: &Parts, what: &str) {
    let origin = parts.extensions.get::<Peer>().map(|peer| format!(" from {}", peer.0)).unwrap_or_default();
    tracing::warn!("audit: (unknown){origin}: {what} was refused");
}

/// As a cluster describes a session. `manager` tells the console where it is.
fn describe(Caller { name, role }: &Caller) -> Json<Value> {
    Json(json!({"user": name, "role": role, "token": name, "tag": null, "expires_ns": null, "manager": true}))
}

impl Web {
    fn sessions(&self) -> MutexGuard<'_, VecDeque<Session>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn cookies<'a>(&self, parts: &'a Parts) -> SessionCookie<'a> {
        SessionCookie::new(COOKIE, &self.manager.key.fingerprint(), &parts.headers)
    }

    fn cookie_digests(&self, parts: &Parts) -> Vec<String> {
        self.cookies(parts).values().into_iter().map(ManagerToken::digest).collect()
    }

    /// The caller, and the digest of the token behind the request.
    fn authenticate(&self, parts: &Parts) -> ApiResult<(Caller, String)> {
        let digest = match proxy::bearer_token(&parts.headers) {
            Some(token) => ManagerToken::parse(token).ok().map(|token| ManagerToken::digest(&token.secret)),
            None => self.cookie_digests(parts).into_iter().find_map(|digest| {
                let is_meant = |it: &&Session| it.digest == digest && it.expires_at > clock::wall();
                self.sessions().iter().find(is_meant).map(|it| it.token_digest.clone())
            }),
        };
        let caller = digest.and_then(|digest| Some((self.manager.caller(&digest)?, digest)));
        caller
            .ok_or_else(|| Problem::unauthenticated("log in, or send a user's token as `Authorization: Bearer TOKEN`"))
    }

    fn log_in(&self, parts: &Parts, body: &[u8]) -> ApiResult<Response> {
        let login: Value = serde_json::from_slice(body).unwrap_or_default();
        let mut names = login.as_object().into_iter().flat_map(|fields| fields.keys());
        if let Some(name) = names.find(|name| *name != "token").filter(|_| login["token"].is_string()) {
            return Err(Problem::invalid(format!("unknown field `{name}`; this request takes `token`")));
        }
        let no_token = || Problem::unauthenticated("a manager has no passwords; log in with a token");
        let token = ManagerToken::parse(login["token"].as_str().ok_or_else(no_token)?).ok();
        let token_digest = token.map(|token| ManagerToken::digest(&token.secret)).unwrap_or_default();
        let wrong = || Problem::unauthenticated("the token is wrong, or its user was deleted");
        let caller = self.manager.caller(&token_digest).ok_or_else(wrong)?;
        let secret = ManagerToken::generate("").secret;
        let mut sessions = self.sessions();
        let expires_at = clock::wall() + Duration::from_secs(SESSION_SECONDS);
        sessions.push_front(Session { digest: ManagerToken::digest(&secret), token_digest, expires_at });
        sessions.truncate(SESSIONS_MAX);
        Ok((self.cookies(parts).set(&secret, SESSION_SECONDS, true), describe(&caller)).into_response())
    }

    async fn api(&self, cluster: Option<&str>, route: &str, request: Request) -> ApiResult<Response> {
        let (parts, body) = request.into_parts();
        let body = tokio::time::timeout(BODY_TIME_MAX, axum::body::to_bytes(body, PIECE_SIZE_MAX)).await;
        let too_large = || Problem::invalid(format!("a body has at most {PIECE_SIZE_MAX} bytes, and arrives in time"));
        let body: Bytes = body.ok().and_then(Result::ok).ok_or_else(too_large)?;
        if !parts.method.is_safe() {
            check_origin(&parts.headers)?;
        }
        if route == "/session" && parts.method == Method::POST {
            check_is_bare(&parts, &[])?;
            return self.log_in(&parts, &body).inspect_err(|_| log_denial(&parts, "the login"));
        }
        let (caller, token_digest) = self.authenticate(&parts).inspect_err(|_| {
            if proxy::bearer_token(&parts.headers).is_some() {
                log_denial(&parts, "a token");
            }
        })?;
        // A cluster checks what is passed on to it.
        if route == "/session" || (cluster.is_none() && matches!(route, "/overview" | "/witness/log")) {
            check_is_bare(&parts, &body)?;
        }
        match (cluster, parts.method.as_str(), route) {
            (_, "GET", "/session") => Ok(describe(&caller).into_response()),
            (_, "DELETE", "/session") => {
                let digests = self.cookie_digests(&parts);
                self.sessions().retain(|it| !digests.contains(&it.digest));
                Ok((StatusCode::NO_CONTENT, self.cookies(&parts).set("", 0, true), ()).into_response())
            }
            (None, "GET", "/overview") => Ok(Json(self.manager.overview()).into_response()),
            (None, "GET", "/witness/log") => Ok(Json(self.manager.witness_log()).into_response()),
            (Some(cluster), method, _) if !route.starts_with("/session") => {
                let path = format!("{BASE}{route}{}", parts.uri.query().map(|it| format!("?{it}")).unwrap_or_default());
                let header = |name: &str| Some((name.to_owned(), text(&parts, name)?.to_owned()));
                let passed = ["cairn-precondition", "content-type", "idempotency-key", "last-event-id"];
                let headers = passed.into_iter().filter_map(header).collect();
                let call = Call::Http { method: method.to_owned(), path, headers };
                let response = crate::tunnel::call(&self.manager, cluster, &caller, call, Buf::copy_from(&body)).await;
                // A stream ends with its user.
                let manager = Arc::clone(&self.manager);
                let is_allowed =
                    move |_: &Result<Bytes, axum::Error>| std::future::ready(manager.caller(&token_digest).is_some());
                Ok(response.map(|body| Body::from_stream(body.into_data_stream().take_while(is_allowed))))
            }
            _ => Err(Problem::not_found(
                "a manager has /overview, /witness/log, and /clusters/NAME/api/v1 for each cluster",
            )),
        }
    }
}
