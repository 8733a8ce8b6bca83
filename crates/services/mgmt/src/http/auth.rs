//! Authentication, and the rules of access that hold for all routes.

use super::cookie::SessionCookie;
use super::extract::require;
use super::problem::{ApiResult, Problem};
use super::proxy;
use super::rules::{Login, Rules};
use crate::Core;
use axum::http::{HeaderMap, Method};
use cairn_admin::access::{Caller, Role, Scope, sessions, tokens};
use cairn_macros::boxed;
use cairn_wire::mds::encryption::KEY_TAG;
use std::collections::BTreeSet;

/// Name of the session cookie.
pub const COOKIE: &str = "cairn_session";

/// The session cookies of this cluster.
pub(crate) fn cookies<'a>(core: &Core, headers: &'a HeaderMap) -> SessionCookie<'a> {
    SessionCookie::new(COOKIE, &core.cache.cluster_id().to_string(), headers)
}

/// Returns the caller, and the secret that the caller has presented.
#[boxed]
pub async fn authenticate(core: &Core, method: &Method, headers: &HeaderMap) -> ApiResult<(Caller, String)> {
    tokio::select! {
        caller = read_credential(core, method, headers) => caller,
        () = quorum_is_lost(core) => Err(Problem::unavailable("the metadata servers do not answer; see `cairn explain`")),
    }
}

/// Waits until a request has waited for a while, and the session of this instance is not being renewed either.
async fn quorum_is_lost(core: &Core) {
    const PATIENCE: std::time::Duration = std::time::Duration::from_secs(8);
    loop {
        tokio::time::sleep(PATIENCE).await;
        let ask = async |local: cairn_service::Local| Ok::<_, cairn_service::Error>(local.client.is_served());
        if !core.handle.run(ask).await.unwrap_or(false) {
            return;
        }
    }
}

/// Adds the keys and the templates of the caller's project, for a request that can name one. A stored token of release
/// 0.2.0 has no lists, and gets those that its volumes have.
pub(crate) async fn complete_scope(core: &Core, scope: Scope, method: &Method, rules: &Rules) -> ApiResult<Scope> {
    if method.is_safe() && !rules.reads_grants {
        return Ok(scope);
    }
    if let Some(name) = scope.project().map(str::to_owned) {
        let project = core.run(async move |local| cairn_admin::projects::get(&local, &name).await).await?;
        return Ok(scope.within(project.keys, project.templates));
    }
    if !scope.lacks_lists() {
        return Ok(scope);
    }
    core.cache.catch_up().await?;
    let mut ids = BTreeSet::new();
    let mut templates = BTreeSet::new();
    for volume in core.cache.volumes().iter().filter(|it| it.is_in(&scope)) {
        ids.extend(volume.tag(KEY_TAG).map(str::to_owned));
        templates.extend(volume.template().map(str::to_owned));
    }
    let keys = cairn_admin::keys::list(&core.store, |_| 0).await?;
    let keys = keys.into_iter().filter(|key| ids.contains(&key.id)).map(|key| key.name).collect();
    Ok(scope.with(Some(keys), Some(templates.into_iter().collect())))
}

async fn read_credential(core: &Core, method: &Method, headers: &HeaderMap) -> ApiResult<(Caller, String)> {
    if let Some(token) = proxy::bearer_token(headers) {
        let caller = tokens::authenticate(&core.store, token).await?;
        let caller =
            caller.ok_or_else(|| Problem::unauthenticated("the bearer token is unknown, expired or deleted"))?;
        return Ok((caller, token.to_owned()));
    }
    let values = cookies(core, headers).values();
    if values.is_empty() {
        return Err(Problem::unauthenticated("send `Authorization: Bearer TOKEN`, or log in at /api/v1/session"));
    }
    if !method.is_safe() {
        check_origin(headers)?;
    }
    for value in values {
        if let Some(caller) = sessions::authenticate(&core.store, value).await? {
            return Ok((caller, value.to_owned()));
        }
    }
    Err(Problem::unauthenticated("the session has ended; log in again"))
}

/// Refuses a request that a page of another origin made a browser send. `SameSite` alone would let other ports and
/// sibling domains through. Browsers send at least one of the two headers with every request that is not safe.
pub fn check_origin(headers: &HeaderMap) -> ApiResult<()> {
    let is_own = proxy::is_same_origin(headers);
    if is_own { Ok(()) } else { Err(Problem::forbidden("a page of another origin cannot use the session")) }
}

/// Applies the defaults: a viewer changes nothing, and a tag-limited token stays within the routes made for it.
pub(crate) fn authorize(caller: &Caller, method: &Method, rules: &Rules) -> ApiResult<()> {
    let is_open = rules.is_scoped || (rules.is_for_customers && caller.scope.project().is_some());
    if let Some(tag) = caller.scope.tag().filter(|_| !is_open) {
        return Err(Problem::forbidden(format!("this token is limited to the volumes with the tag {tag}")));
    }
    if method.is_safe() || matches!(rules.login, Login::Ends | Login::Changes) {
        return Ok(());
    }
    require(caller, Role::Operator)
}
