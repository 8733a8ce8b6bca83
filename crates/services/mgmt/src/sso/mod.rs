//! Single sign-on by OpenID Connect: the authorization code flow with PKCE. Design: `docs/design/management.md`.
//!
//! An instance keeps nothing between the two halves of a login. The browser holds one secret, from which the state, the
//! nonce and the PKCE verifier follow, so a code is of no use in another browser.

mod claims;
mod identity;
mod keys;
mod provider;
#[doc(hidden)] // Public for its fuzz target.
pub mod token;

use cairn_admin::access::sso::{self, Provider, Sso, SsoChange};
use cairn_admin::access::{Caller, hex};
use cairn_admin::{Local, Result};
use cairn_macros::boxed;
use cairn_service::{Batch, Store};
use identity::Identity;
use provider::Connection;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use utoipa::ToSchema;

/// Anybody can start a login, and each exchange with the provider takes a thread.
static EXCHANGES: Semaphore = Semaphore::const_new(16);

/// A login that has begun.
#[derive(Serialize, ToSchema)]
pub(crate) struct SsoStart {
    /// Where to send the browser.
    url: String,
    /// To keep until the browser returns.
    secret: String,
}

/// What a browser has when it returns from the provider.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SsoReturn {
    /// From the query of the redirect.
    code: String,
    /// From the query of the redirect.
    state: String,
    /// From the start of the login.
    secret: String,
    /// As at the start of the login.
    redirect_uri: String,
}

async fn with_provider<T: Send + 'static>(
    provider: &Provider,
    work: impl FnOnce(Connection) -> Result<T> + Send + 'static,
) -> Result<T> {
    let provider = provider.clone();
    let permit = EXCHANGES.acquire().await;
    let exchange = blocking::unblock(move || {
        let _permit = permit;
        work(Connection::discover(&provider)?)
    });
    exchange.await
}

/// Changes the settings. A new provider must answer; roles can be changed while it is down.
///
/// # Errors
/// When the settings are malformed, or the provider does not describe itself.
#[boxed]
pub async fn set(local: &Local, change: SsoChange) -> Result<Sso> {
    let store = cairn_service::Handle::attach(&local.client, &local.cluster).store();
    let (old, revision) = sso::read(&store).await?.map_or((None, 0), |it| (Some(it.value), it.revision));
    let new = change.apply(old.as_ref())?;
    let Sso { issuer, ca_certificate, .. } = &new.settings;
    if old.is_none_or(|old| old.settings.issuer != *issuer || old.settings.ca_certificate != *ca_certificate) {
        with_provider(&new, |_| Ok(())).await?;
    }
    store.commit(Batch::new().expect(sso::KEY, revision).put(sso::KEY, &new)).await?;
    let ended = cairn_admin::access::grants::cancel_ended(&store).await;
    ended.map_err(|error| cairn_admin::Error::Partial(error.into()))?;
    Ok(new.settings)
}

pub(crate) async fn start(store: &Store, redirect_uri: String) -> Result<SsoStart> {
    let secret = hex(&cairn_env_real::random_bytes::<32>());
    let start = move |it: Connection| Ok(SsoStart { url: it.authorization_url(&secret, &redirect_uri)?, secret });
    with_provider(&sso::require(store).await?.value, start).await
}

pub(crate) async fn finish(store: &Store, returned: SsoReturn) -> Result<Caller> {
    let provider = sso::require(store).await?;
    let claims = with_provider(&provider.value, move |it| it.claims(&returned)).await?;
    let Identity { subject, name, groups } = Identity::read(&claims, &provider.value.settings)?;
    sso::admit(&provider, &subject, &name, &groups)
}
