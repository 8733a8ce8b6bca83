//! Logging in and out.

use crate::http::auth::cookies;
use crate::http::cookie::SetCookie;
use crate::http::rules;
use crate::http::server::Peer;
use crate::prelude::*;
use crate::sso::{self, SsoReturn, SsoStart};
use axum::Extension;
use axum::http::HeaderMap;
use cairn_admin::access::{Caller, Role, sessions, tokens, users};
use cairn_service::Batch;
use cairn_types::Timestamp;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(log_in = Nothing, get_session = Nothing, log_out = Nothing))
        .routes(routes!(change_password = Nothing))
        .routes(routes!(get_sso_offer = Nothing, start_sso_login = Nothing))
}

/// Either `user` and `password`, or `token`, or `sso`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Login {
    user: Option<String>,
    password: Option<String>,
    token: Option<String>,
    sso: Option<SsoReturn>,
}

/// Whether the login page offers single sign-on.
#[derive(Serialize, ToSchema)]
struct SsoOffer {
    /// What to call the provider; null if there is none.
    label: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewSsoLogin {
    /// Where the provider sends the browser back to. The provider must know this address.
    redirect_uri: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct PasswordChange {
    old_password: String,
    /// 8 to 256 characters.
    new_password: String,
}

/// Who is logged in.
#[derive(Serialize, ToSchema)]
struct Session {
    /// The user, `sso:NAME` after single sign-on, or `token:NAME` for a token that belongs to no user.
    user: String,
    role: Role,
    /// Name of the token, if one was used.
    token: Option<String>,
    /// `KEY=VALUE` if the token is limited to the volumes with that tag.
    tag: Option<String>,
    /// When the session or token expires, in nanoseconds since 1970.
    expires_ns: Option<u64>,
}

impl From<Caller> for Session {
    fn from(caller: Caller) -> Self {
        let user = caller.name();
        let tag = caller.scope.tag();
        Self {
            user,
            role: caller.role,
            token: caller.token,
            tag,
            expires_ns: caller.expires_ns.map(Timestamp::as_nanos),
        }
    }
}

/// Checks a password, or without a user a token, within the rate limit.
async fn verify(core: &Core, Peer(address): Peer, user: Option<&str>, secret: &str) -> ApiResult<Option<Caller>> {
    let attempt = core.logins.begin(cairn_env_real::clock::monotonic(), address, user)?;
    let outcome = match user {
        Some(user) => users::authenticate(&core.store, user, secret).await,
        None => tokens::authenticate(&core.store, secret).await,
    };
    match outcome {
        // The name is left out: people type their password into that field.
        Ok(None) => tracing::warn!("a login from {address} failed"),
        _ => core.logins.forgive(attempt),
    }
    Ok(outcome?)
}

/// Runs a step of single sign-on within the rate limit. Only denials count: a provider that is down locks nobody out.
async fn throttled<T>(core: &Core, peer: Peer, step: impl Future<Output = cairn_admin::Result<T>>) -> ApiResult<T> {
    let attempt = core.logins.begin(cairn_env_real::clock::monotonic(), peer.0, None)?;
    let outcome = step.await;
    if !matches!(outcome, Err(cairn_admin::Error::Forbidden(_))) {
        core.logins.forgive(attempt);
    }
    Ok(outcome?)
}

/// Shows whether single sign-on is set up. It needs no login.
#[utoipa::path(get, path = "/session/sso", tag = "session", responses((status = 200, body = SsoOffer)),
    extensions(("x-cairn" = json!(Rules::NONE.login(rules::Login::NotNeeded)))))]
async fn get_sso_offer(app: App) -> ApiResult<Json<SsoOffer>> {
    let provider = cairn_admin::access::sso::read(&app.store).await?;
    Ok(Json(SsoOffer { label: provider.map(|it| it.value.settings.label) }))
}

/// Starts a login through the provider. `POST /session` ends it.
#[utoipa::path(post, path = "/session/sso", tag = "session", request_body = NewSsoLogin,
    responses((status = 200, body = SsoStart)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("start", "a single sign-on").login(rules::Login::NotNeeded)))))]
async fn start_sso_login(
    app: App,
    Extension(peer): Extension<Peer>,
    Json(new): Json<NewSsoLogin>,
) -> ApiResult<Json<SsoStart>> {
    throttled(&app, peer, sso::start(&app.store, new.redirect_uri)).await.map(Json)
}

/// Logs in. The session is a cookie that every instance accepts for 12 hours.
#[utoipa::path(post, path = "/session", tag = "session", request_body = Login,
    responses((status = 200, body = Session)),
    extensions(("x-cairn" = json!(Rules::NONE.login(rules::Login::Begins).deed("log in", "")))))]
async fn log_in(
    app: App,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
    Json(login): Json<Login>,
) -> ApiResult<(SetCookie, Json<Session>)> {
    let (caller, wrong) = match (login.user, login.password, login.token, login.sso) {
        (Some(user), Some(password), None, None) => {
            (verify(&app, peer, Some(&user), &password).await?, "wrong user or password")
        }
        (None, None, Some(token), None) => {
            (verify(&app, peer, None, &token).await?, "the token is unknown, expired or deleted")
        }
        (None, None, None, Some(returned)) => {
            (Some(throttled(&app, peer, sso::finish(&app.store, returned)).await?), "")
        }
        _ => return Err(Problem::invalid("give either `user` and `password`, or `token`, or `sso`")),
    };
    let mut caller = caller.ok_or_else(|| Problem::unauthenticated(wrong))?;
    let value = sessions::open(&app.store, &mut caller).await?;
    tracing::info!("{} logged in from {}", caller.name(), peer.0);
    Ok((cookies(&app, &headers).set(&value, sessions::LIFETIME_SECONDS, app.is_tls), Json(caller.into())))
}

/// Shows who is logged in, or whose token this is.
#[utoipa::path(get, path = "/session", tag = "session", responses((status = 200, body = Session)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped()))))]
async fn get_session(Viewer(caller): Viewer) -> Json<Session> {
    Json(caller.into())
}

/// Logs out.
#[utoipa::path(delete, path = "/session", tag = "session", responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.login(rules::Login::Ends).scoped().deed("log out", "")))))]
async fn log_out(_: Viewer, app: App, headers: HeaderMap) -> ApiResult<(StatusCode, SetCookie, ())> {
    let cookies = cookies(&app, &headers);
    for value in cookies.values() {
        sessions::close(&app.store, value).await?;
    }
    Ok((StatusCode::NO_CONTENT, cookies.set("", 0, app.is_tls), ()))
}

/// Changes the caller's own password. All sessions that were opened with the old one end.
#[utoipa::path(put, path = "/session/password", tag = "session", request_body = PasswordChange,
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.for_customers().login(rules::Login::Changes)
        .deed("change", "their own password")))))]
async fn change_password(
    Viewer(caller): Viewer,
    app: App,
    Extension(peer): Extension<Peer>,
    Json(change): Json<PasswordChange>,
) -> ApiResult<StatusCode> {
    if caller.is_from_provider() {
        return Err(Problem::refused("you came through single sign-on; change your password at the provider"));
    }
    let user = caller.user.ok_or_else(|| Problem::refused("this token belongs to no user"))?;
    if verify(&app, peer, Some(&user), &change.old_password).await?.is_none() {
        return Err(Problem::forbidden("the old password is wrong"));
    }
    users::update(&app.store, Batch::new(), &user, None, Some(&change.new_password)).await?;
    Ok(StatusCode::NO_CONTENT)
}
