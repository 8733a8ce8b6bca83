//! The middleware that every API request passes: authentication, limits, auditing and idempotency.

use super::idempotency::{Claim, Idempotency};
use super::members::FromMember;
use super::problem::{ApiResult, Problem};
use super::rules::{Login, Rules, route_of};
use super::upload::Upload;
use super::{audit, auth, known, streams};
use crate::App;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use cairn_admin::access::Caller;
use cairn_env_real::panics::isolate_future;
use cairn_service::Batch;
use futures::StreamExt;
use std::pin::pin;
use std::time::Duration;

/// Largest request body, in bytes.
const BODY_SIZE_MAX: usize = 64 << 10;
/// How long a client may take to send the body.
const BODY_TIME_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub async fn guard(app: App, request: Request, next: Next) -> ApiResult<Response> {
    let (mut parts, mut body) = request.into_parts();
    let rules = Rules::of(&parts);
    let upload = Upload::divert(&mut parts, &mut body);
    // Read before any refusal: closing a socket with unread data resets it, and the client may lose the response.
    let body = read(body).await?;
    // Serde would read a struct from an array too, and the audit event could not name its fields.
    if body.trim_ascii_start().starts_with(b"[") {
        return Err(Problem::invalid("a body is a JSON object"));
    }

    let mut attempt = Some(audit::Attempt::new(&parts, &body, rules.login == Login::Begins));
    let response = admit(app.clone(), rules, parts, body, next, &mut attempt).await.into_response();
    let denial = attempt.as_ref().and_then(|attempt| attempt.denial(&response));
    if let Some((attempt, how)) = attempt.zip(denial) {
        attempt.record(&app, how).await;
    }
    if let Some(upload) = upload {
        tokio::spawn(upload.linger());
    }
    Ok(response)
}

/// The middleware of the routes that anybody may read.
pub async fn guard_public(request: Request, next: Next) -> ApiResult<Response> {
    let (parts, body) = request.into_parts();
    Ok(handle(parts, read(body).await?, next).await)
}

/// Takes `attempt` away from a change, which has an audit event of its own.
async fn admit(
    app: App,
    rules: &Rules,
    mut parts: Parts,
    body: Bytes,
    next: Next,
    attempt: &mut Option<audit::Attempt>,
) -> ApiResult<Response> {
    let member =
        parts.extensions.get::<FromMember>().map(|it| it.caller(&parts.method, &route_of(&parts))).transpose()?;
    if rules.login == Login::Begins {
        auth::check_origin(&parts.headers)?;
    }
    if matches!(rules.login, Login::Begins | Login::NotNeeded) {
        return Ok(handle(parts, body, next).await);
    }
    // Subscribed first, so that no revocation falls between the check and the start of a stream.
    let revocations = app.streams.revocations();
    let (mut caller, secret) = match member {
        Some(caller) => (caller, String::new()),
        None => auth::authenticate(&app, &parts.method, &parts.headers).await?,
    };
    attempt.iter_mut().for_each(|it| it.caller = Some(audit::who(&caller, &parts)));
    auth::authorize(&caller, &parts.method, rules)?;
    caller.scope = auth::complete_scope(&app, caller.scope, &parts.method, rules).await?;
    parts.extensions.insert(caller.clone());
    if parts.method.is_safe() || rules.login == Login::Ends {
        return streams::supervise(&app, caller, revocations, handle(parts, body, next).await);
    }
    match parts.extensions.get::<Upload>() {
        Some(upload) => upload.limit(streams::end_of(app.clone(), caller.clone(), revocations)).await,
        None => drop(revocations),
    }
    if rules.is_dry_run(parts.uri.query().unwrap_or_default()) {
        return Ok(handle(parts, body, next).await);
    }
    *attempt = None;
    // In a task of its own, so that a client that disconnects cannot separate a change from its audit event.
    let task = tokio::spawn(change(app, caller, secret, parts, body, next));
    task.await.map_err(|_| Problem::internal("the request was aborted"))?
}

async fn change(
    app: App,
    caller: Caller,
    secret: String,
    parts: Parts,
    body: Bytes,
    next: Next,
) -> ApiResult<Response> {
    let idempotency = Idempotency::of(&secret, &parts, &body)?;
    let names = audit::Names::of(&app, &parts).await;
    let intent = audit::Intent::new(audit::request(&caller, &parts, &body, names));
    let mut batch = intent.begin();
    if let Some(idempotency) = &idempotency {
        match idempotency.claim(&app.store, batch).await? {
            Claim::New(claimed) => batch = claimed,
            Claim::Done(response, revision) => {
                app.cache.note_write(revision);
                return Ok(response);
            }
        }
    }
    let revision = match app.store.commit(batch).await {
        Ok(revision) => revision,
        Err(cairn_service::Error::Conflict { .. }) => return Err(Idempotency::in_progress()),
        Err(error) => {
            tokio::spawn(abandon(app, intent, idempotency));
            return Err(error.into());
        }
    };
    let mut response = handle(parts, body, next).await;
    let mut batch = audit::end(&intent, revision, &response);
    if let Some(idempotency) = &idempotency {
        (batch, response) = idempotency.store(batch, response).await;
    }
    // The change is made, so its response does not wait for metadata servers that have stopped answering.
    if !commit(&app, batch.clone()).await {
        tokio::spawn(commit_eventually(app, batch));
    }
    Ok(response)
}

/// Removes the records of a request that did not start, in case their commit took effect although it was not answered.
async fn abandon(app: App, intent: audit::Intent, idempotency: Option<Idempotency>) {
    loop {
        match intent.abandon(&app.store).await {
            Ok(Some(batch)) => {
                let batch = idempotency.iter().fold(batch, |batch, it| it.release(batch));
                return commit_eventually(app, batch).await;
            }
            Err(error) if error.is_unavailable() => tokio::time::sleep(RETRY_PAUSE).await,
            _ => return,
        }
    }
}

/// False when it is worth trying again.
async fn commit(app: &App, batch: Batch) -> bool {
    match app.store.commit(batch).await {
        Ok(revision) => app.cache.note_write(revision),
        Err(error) if error.is_unavailable() => return false,
        Err(error) => tracing::warn!("could not record the end of a request: {error}"),
    }
    true
}

pub(crate) async fn commit_eventually(app: App, batch: Batch) {
    while !commit(&app, batch.clone()).await {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn handle(parts: Parts, body: Bytes, next: Next) -> Response {
    if let Err(problem) = known::check(&parts, &body) {
        return problem.into_response();
    }
    let request = Request::from_parts(parts, body.into());
    let response = isolate_future("an API request", pin!(next.run(request))).await;
    response.unwrap_or_else(|| Problem::internal("the server failed; its log has the cause").into_response())
}

pub(super) async fn read(body: Body) -> ApiResult<Bytes> {
    let whole = async {
        let mut pieces = body.into_data_stream();
        let mut bytes = Vec::new();
        while let Some(piece) = pieces.next().await {
            let piece = piece.map_err(|error| Problem::invalid(format!("the body could not be read: {error}")))?;
            if bytes.len() + piece.len() > BODY_SIZE_MAX {
                let detail = format!("a body has at most {BODY_SIZE_MAX} bytes");
                return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", detail));
            }
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes.into())
    };
    let late = |_| {
        let detail = format!("the body did not arrive within {} s", BODY_TIME_MAX.as_secs());
        Problem::new(StatusCode::REQUEST_TIMEOUT, "timeout", detail)
    };
    tokio::time::timeout(BODY_TIME_MAX, whole).await.map_err(late)?
}
