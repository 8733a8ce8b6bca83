//! The exchanges with an OpenID Connect provider. `openidconnect` builds and verifies them; each call blocks.

use super::SsoReturn;
use cairn_admin::access::hex;
use cairn_admin::access::sso::Provider;
use cairn_admin::{Error, Result, outbound};
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreGenderClaim, CoreJweContentEncryptionAlgorithm,
    CoreJwsSigningAlgorithm, CoreProviderMetadata,
};
use openidconnect::url::Url;
use openidconnect::{
    AdditionalClaims, AuthType, AuthorizationCode, ClientId, ClientSecret, CsrfToken, DiscoveryError, EndpointMaybeSet,
    EndpointNotSet, EndpointSet, HttpRequest, HttpResponse, IdToken, IssuerUrl, Nonce, OAuth2TokenResponse,
    PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RequestTokenError, Scope, SyncHttpClient, TokenResponse,
    UserInfoClaims,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::io;
use std::time::Duration;

const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
const RESPONSE_SIZE_MAX: u64 = 1 << 20;
const REASON_CHARS_MAX: usize = 300;
/// Asked for if the provider offers them.
const USUAL_SCOPES: [&str; 3] = ["profile", "email", "groups"];

type Client =
    CoreClient<EndpointSet, EndpointNotSet, EndpointNotSet, EndpointNotSet, EndpointMaybeSet, EndpointMaybeSet>;
type Token = IdToken<Others, CoreGenderClaim, CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm>;

/// The claims that the standard does not define, such as the groups.
#[derive(Debug, Serialize, Deserialize)]
struct Others {
    #[serde(flatten)]
    claims: Map<String, Value>,
}

impl AdditionalClaims for Others {}

/// Sends the requests. It has the certificates to trust, in PEM.
struct Transport(Option<String>);

impl SyncHttpClient for Transport {
    type Error = io::Error;

    fn call(&self, request: HttpRequest) -> io::Result<HttpResponse> {
        let url = Url::parse(&request.uri().to_string()).map_err(io::Error::other)?;
        check_protected(&url)?;
        let roots = self.0.as_deref().and_then(outbound::certificates);
        let config = outbound::config(url.host_str().unwrap_or_default(), roots.as_deref());
        let agent = config.timeout_global(Some(REQUEST_TIME_MAX)).build().new_agent();
        let response = if request.body().is_empty() { agent.run(request.map(drop)) } else { agent.run(request) };
        let (parts, body) = response.map_err(io::Error::other)?.into_parts();
        let body = body.into_with_config().limit(RESPONSE_SIZE_MAX).read_to_vec().map_err(io::Error::other)?;
        Ok(HttpResponse::from_parts(parts, body))
    }
}

/// Whoever can change the provider's answers can log in as anybody.
fn check_protected(url: &Url) -> io::Result<()> {
    match url.scheme() {
        "https" => Ok(()),
        "http" if url.host_str().is_some_and(outbound::is_loopback) => Ok(()),
        _ => Err(io::Error::other("its URLs must start with https://, unless it runs on this host")),
    }
}

/// An error with its causes. Parts of it come from the provider.
fn reason(error: &(dyn std::error::Error + 'static)) -> String {
    let causes: Vec<String> = std::iter::successors(Some(error), |it| it.source()).map(ToString::to_string).collect();
    cairn_types::text::escape(&causes.join(": ")).chars().take(REASON_CHARS_MAX).collect()
}

fn denied(what: &str, error: impl std::error::Error + 'static) -> Error {
    Error::Forbidden(format!("{what}: {}", reason(&error)))
}

fn derived(purpose: &str, secret: &str) -> String {
    hex(ring::digest::digest(&ring::digest::SHA256, format!("{purpose} {secret}").as_bytes()).as_ref())
}

fn verifier(secret: &str) -> PkceCodeVerifier {
    PkceCodeVerifier::new(derived("verifier", secret))
}

/// A provider, with the endpoints and the keys that it has now.
pub struct Connection {
    client: Client,
    transport: Transport,
    scopes: Vec<Scope>,
}

impl Connection {
    pub fn discover(Provider { settings, client_secret, .. }: &Provider) -> Result<Self> {
        let malformed = |why| Error::Invalid(format!("the issuer must be a URL such as https://id.example.com: {why}"));
        let issuer = IssuerUrl::new(settings.issuer.clone()).map_err(malformed)?;
        let unusable = |why: String| Error::Refused(format!("the provider at {} cannot be used: {why}", *issuer));
        let transport = Transport(settings.ca_certificate.clone());
        let metadata = CoreProviderMetadata::discover(&issuer, &transport).map_err(|error| {
            let what = match error {
                DiscoveryError::Request(_) => "no connection could be made; check its address, scheme and certificate",
                _ => "it does not describe itself as an OpenID Connect provider with this issuer",
            };
            unusable(format!("{what} ({})", reason(&error)))
        })?;
        check_protected(metadata.authorization_endpoint().url()).map_err(|it| unusable(reason(&it)))?;

        let offered = metadata.scopes_supported();
        let usual = USUAL_SCOPES.into_iter().filter(|name| match offered {
            Some(offered) => offered.iter().any(|it| it.as_str() == *name),
            None => *name != "groups",
        });
        let mut scopes: Vec<&str> = usual.chain(settings.scopes.iter().flat_map(|it| it.split_whitespace())).collect();
        scopes.sort_unstable();
        scopes.dedup();
        let scopes = scopes.into_iter().filter(|it| *it != "openid").map(|it| Scope::new(it.to_owned())).collect();

        let methods = metadata.token_endpoint_auth_methods_supported();
        let has_basic = methods.is_none_or(|it| it.contains(&CoreClientAuthMethod::ClientSecretBasic));
        let (id, secret) = (ClientId::new(settings.client_id.clone()), client_secret.clone().map(ClientSecret::new));
        let method = if has_basic { AuthType::BasicAuth } else { AuthType::RequestBody };
        let client = CoreClient::from_provider_metadata(metadata, id, secret).set_auth_type(method);
        Ok(Self { client, transport, scopes })
    }

    fn returning_to(&self, redirect_uri: String) -> Result<Client> {
        let malformed = |why| Error::Invalid(format!("`redirect_uri` is not a URL: {why}"));
        Ok(self.client.clone().set_redirect_uri(RedirectUrl::new(redirect_uri).map_err(malformed)?))
    }

    pub fn authorization_url(&self, secret: &str, redirect_uri: String) -> Result<String> {
        let (state, nonce) = (CsrfToken::new(derived("state", secret)), Nonce::new(derived("nonce", secret)));
        let client = self.returning_to(redirect_uri)?;
        let request = client
            .authorize_url(CoreAuthenticationFlow::AuthorizationCode, || state, || nonce)
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&verifier(secret)));
        Ok(request.add_scopes(self.scopes.clone()).url().0.into())
    }

    /// Redeems a code for the claims of a verified ID token. Unless those suffice, the user info is added.
    pub fn claims(&self, returned: SsoReturn, suffice: impl Fn(&Value) -> bool) -> Result<Value> {
        let SsoReturn { code, state, secret, redirect_uri } = returned;
        if state != derived("state", &secret) {
            return Err(Error::Forbidden("this login was not started in this browser tab; try again".to_owned()));
        }
        let (client, refused) = (self.returning_to(redirect_uri)?, "the provider did not confirm the login");
        let request = client.exchange_code(AuthorizationCode::new(code)).map_err(|it| denied(refused, it))?;
        let response = request.set_pkce_verifier(verifier(&secret)).request(&self.transport);
        let response = response.map_err(|error| match error {
            RequestTokenError::ServerResponse(answer) => denied(refused, io::Error::other(answer.to_string())),
            error => denied(refused, error),
        })?;

        let invalid = "the provider's ID token is not valid";
        let token = response.id_token().ok_or_else(|| Error::Forbidden("the provider sent no ID token".to_owned()))?;
        let token: Token = token.to_string().parse().map_err(|it| denied(invalid, it))?;
        // Some providers name further audiences. The token is still ours if no other party asked for it.
        let rules = client.id_token_verifier().set_other_audience_verifier_fn(|_| true);
        let claims = token.claims(&rules, &Nonce::new(derived("nonce", &secret))).map_err(|it| denied(invalid, it))?;
        if claims.authorized_party().is_some_and(|party| party != client.client_id()) {
            return Err(Error::Forbidden(format!("{invalid}: it was issued to another client")));
        }

        let signed = json!(claims);
        let request = client.user_info(response.access_token().clone(), Some(claims.subject().clone()));
        let Some(request) = request.ok().filter(|_| !suffice(&signed)) else { return Ok(signed) };
        let info: UserInfoClaims<Others, CoreGenderClaim> =
            request.request(&self.transport).map_err(|it| denied("the provider did not name the groups", it))?;
        let all = [json!(info), signed];
        Ok(all.iter().filter_map(Value::as_object).flatten().map(|(key, value)| (key.clone(), value.clone())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_provider_on_this_host_may_do_without_tls() {
        let passes = |url: &str| check_protected(&url.parse().unwrap()).is_ok();
        assert!(["https://id.example", "http://localhost:81", "http://[::1]/a"].into_iter().all(passes));
        assert!(!["http://id.example", "http://localhost@id.example", "javascript:a()"].into_iter().any(passes));
    }
}
