//! The exchanges with an OpenID Connect provider. Each call blocks.

use super::SsoReturn;
use super::claims::Claims;
use super::identity;
use super::token::{self, KeySet, Verifier};
use axum::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use axum::http::{Request, Response, StatusCode, request};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use cairn_admin::access::hex;
use cairn_admin::access::sso::{Provider, Sso};
use cairn_admin::{Error, Result, outbound};
use credentials::Credentials;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::io;
use std::time::Duration;
use url::{Url, form_urlencoded};

mod credentials;
#[cfg(test)]
mod tests;

const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
const RESPONSE_SIZE_MAX: u64 = 1 << 20;
const REASON_CHARS_MAX: usize = 300;
/// Asked for if the provider offers them.
const USUAL_SCOPES: [&str; 3] = ["profile", "email", "groups"];
const JSON: &str = "application/json";
/// The path of Entra ID's user info at Microsoft Graph, and that of the person's groups there.
const GRAPH_USER_INFO: &str = "/oidc/userinfo";
const GRAPH_GROUPS: &str = "/v1.0/me/getMemberObjects";

/// Sends a request and reads the whole response.
type Transport = Box<dyn Fn(Request<Vec<u8>>) -> io::Result<Response<Vec<u8>>>>;

/// A provider, with the endpoints and the keys that it has now.
pub struct Connection {
    transport: Transport,
    authorization_endpoint: Url,
    token_endpoint: Option<Url>,
    userinfo_endpoint: Option<Url>,
    has_basic_authentication: bool,
    /// The scopes to request, separated by spaces.
    scopes: String,
    groups_claim: String,
    name_claim: String,
    verifier: Verifier,
}

/// OpenID Connect Discovery, section 3. Here and below, a field that is not used is not read, so it fails no login.
#[derive(Deserialize)]
struct Metadata {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: Option<String>,
    userinfo_endpoint: Option<String>,
    jwks_uri: String,
    scopes_supported: Option<Vec<String>>,
    id_token_signing_alg_values_supported: Vec<Value>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

/// RFC 6749, section 5.1.
#[derive(Deserialize)]
struct Tokens {
    access_token: String,
    id_token: Option<String>,
}

/// The answer of Microsoft Graph.
#[derive(Deserialize)]
struct Memberships {
    value: Vec<String>,
}

/// RFC 6749, section 5.2.
#[derive(Deserialize)]
struct Refusal {
    error: String,
    error_description: Option<String>,
    error_uri: Option<String>,
}

/// Why an exchange failed. Parts of the text come from the provider.
#[derive(Debug, thiserror::Error)]
enum ExchangeError {
    #[error(transparent)]
    Request(#[from] io::Error),
    #[error("{0}")]
    Response(String),
}

impl Connection {
    pub fn discover(provider: &Provider) -> Result<Self> {
        let roots = provider.settings.ca_certificate.clone();
        Self::discover_through(Box::new(move |request| send(request, roots.as_deref())), provider)
    }

    fn discover_through(transport: Transport, provider: &Provider) -> Result<Self> {
        let issuer = &provider.settings.issuer;
        let malformed = |why| Error::Invalid(format!("the issuer must be a URL such as https://id.example.com: {why}"));
        Url::parse(issuer).map_err(malformed)?;
        let unusable = |why: String| Error::Refused(format!("the provider at {issuer} cannot be used: {why}"));
        let connection = Self::describe(transport, provider).map_err(|error| {
            let what = match error {
                ExchangeError::Request(_) => "no connection could be made; check its address, scheme and certificate",
                ExchangeError::Response(_) => {
                    "it does not describe itself as an OpenID Connect provider with this issuer"
                }
            };
            unusable(format!("{what} ({})", reason(&error)))
        })?;
        check_protected(&connection.authorization_endpoint).map_err(|it| unusable(reason(&it)))?;
        Ok(connection)
    }

    /// Reads the provider's metadata and keys.
    fn describe(transport: Transport, provider: &Provider) -> Result<Self, ExchangeError> {
        let Provider { settings, client_secret, .. } = provider;
        let issuer = &settings.issuer;
        let url = format!("{}/.well-known/openid-configuration", issuer.strip_suffix('/').unwrap_or(issuer));
        let metadata: Metadata = fetch(&transport, &endpoint(&url)?, &[JSON])?;
        if metadata.issuer != *issuer {
            return Err(ExchangeError::Response(format!("it calls itself `{}`", metadata.issuer)));
        }
        let keys: KeySet = fetch(&transport, &endpoint(&metadata.jwks_uri)?, &[JSON, "application/jwk-set+json"])?;

        let scopes = scopes(settings, metadata.scopes_supported.as_deref());
        let methods = metadata.token_endpoint_auth_methods_supported;
        let algorithms = metadata.id_token_signing_alg_values_supported.iter().filter_map(Value::as_str);
        Ok(Self {
            transport,
            authorization_endpoint: endpoint(&metadata.authorization_endpoint)?,
            token_endpoint: metadata.token_endpoint.as_deref().map(endpoint).transpose()?,
            userinfo_endpoint: metadata.userinfo_endpoint.as_deref().map(endpoint).transpose()?,
            has_basic_authentication: methods.is_none_or(|all| all.iter().any(|it| it == "client_secret_basic")),
            scopes,
            groups_claim: settings.groups_claim.clone(),
            name_claim: settings.name_claim.clone(),
            verifier: Verifier {
                issuer: metadata.issuer,
                client_id: settings.client_id.clone(),
                client_secret: client_secret.clone(),
                algorithms: algorithms.map(str::to_owned).collect(),
                keys,
            },
        })
    }

    pub fn authorization_url(&self, secret: &str, redirect_uri: &str) -> Result<String> {
        check_redirect(redirect_uri)?;
        let challenge = BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, derived("verifier", secret).as_bytes()));
        let mut url = self.authorization_endpoint.clone();
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", &self.verifier.client_id),
            ("state", &derived("state", secret)),
            ("code_challenge", &challenge),
            ("code_challenge_method", "S256"),
            ("redirect_uri", redirect_uri),
            ("scope", &self.scopes),
            ("nonce", &derived("nonce", secret)),
        ]);
        Ok(url.into())
    }

    /// Redeems a code for the claims of a verified ID token. The user info fills in missing groups or a name.
    pub fn claims(&self, returned: &SsoReturn) -> Result<Claims> {
        if returned.state != derived("state", &returned.secret) {
            return Err(Error::Forbidden("this login was not started in this browser tab; try again".to_owned()));
        }
        check_redirect(&returned.redirect_uri)?;
        let tokens = self.redeem(returned).map_err(|it| denied("the provider did not confirm the login", &it))?;
        let token = tokens.id_token.ok_or_else(|| Error::Forbidden("the provider sent no ID token".to_owned()))?;
        let nonce = derived("nonce", &returned.secret);
        let now = cairn_env_real::clock::wall();
        let signed = self.verifier.id_token(&token, &nonce, now);
        let signed = signed.map_err(|it| denied("the provider's ID token is not valid", &it))?;
        self.complete(identity::verified(signed), &tokens.access_token)
    }

    /// Adds what the claims of an ID token lack. Nothing in them is overridden.
    fn complete(&self, mut claims: Claims, access_token: &str) -> Result<Claims> {
        let Some(url) = &self.userinfo_endpoint else { return Ok(claims) };
        let has_groups = |claims: &Claims| identity::claim(claims, &self.groups_claim).is_some();
        if !has_groups(&claims)
            && identity::has_too_many_groups(&claims, &self.groups_claim)
            && url.path() == GRAPH_USER_INFO
        {
            let what = "the provider left the groups out because there are too many, and Microsoft Graph did not list \
                        them; add the scope User.Read";
            let groups = self.graph_groups(url, access_token).map_err(|it| denied(what, &it))?;
            claims.insert(self.groups_claim.clone(), groups.into());
        }
        if has_groups(&claims) && identity::text(&claims, &self.name_claim).is_some() {
            return Ok(claims);
        }
        let info = self.user_info(url, access_token, identity::text(&claims, "sub").unwrap_or_default());
        match info {
            Ok(info) => {
                let mut all = identity::verified(info);
                all.extend(claims);
                Ok(all)
            }
            // The role is known, and the address or the subject names the person.
            Err(error) if has_groups(&claims) => {
                tracing::warn!("the provider's user info was not read: {}", reason(&error));
                Ok(claims)
            }
            Err(error) => Err(denied("the provider did not name the groups", &error)),
        }
    }

    /// The ids of the person's groups in Entra ID. The access token goes to the host of the user info, for which it is
    /// meant, and never to an address that a claim names.
    fn graph_groups(&self, user_info: &Url, access_token: &str) -> Result<Vec<String>, ExchangeError> {
        let mut url = user_info.clone();
        url.set_path(GRAPH_GROUPS);
        let request = Request::builder().method("POST").header(CONTENT_TYPE, JSON);
        let request = request.header(AUTHORIZATION, format!("Bearer {access_token}"));
        let response = exchange(&self.transport, &url, request, br#"{"securityEnabledOnly":false}"#.to_vec())?;
        check_response(&url, &response, &[JSON])?;
        Ok(parse::<Memberships>(&url, &response)?.value)
    }

    /// RFC 6749, section 4.1.3, with the verifier of RFC 7636.
    fn redeem(&self, returned: &SsoReturn) -> Result<Tokens, ExchangeError> {
        let url = self.token_endpoint.as_ref();
        let url = url.ok_or_else(|| ExchangeError::Response("it has no token endpoint".to_owned()))?;
        let Verifier { client_id, client_secret, .. } = &self.verifier;
        let forms = Credentials::forms(client_id, client_secret.as_deref(), self.has_basic_authentication);
        let mut response = self.request_tokens(url, returned, &forms[0])?;
        // A provider authenticates the client before it uses up the code.
        for credentials in &forms[1..] {
            if !credentials::may_be_refused(&response) {
                break;
            }
            let next = self.request_tokens(url, returned, credentials)?;
            if !credentials::may_be_refused(&next) {
                response = next;
            }
        }
        if response.status() != StatusCode::OK
            && let Ok(Refusal { error, error_description, error_uri }) = serde_json::from_slice(response.body())
        {
            let description = error_description.map(|it| format!(": {it}")).unwrap_or_default();
            let link = error_uri.map(|it| format!(" (see {it})")).unwrap_or_default();
            return Err(ExchangeError::Response(format!("{error}{description}{link}")));
        }
        check_response(url, &response, &[JSON])?;
        parse(url, &response)
    }

    fn request_tokens(
        &self,
        url: &Url,
        returned: &SsoReturn,
        credentials: &Credentials<'_>,
    ) -> io::Result<Response<Vec<u8>>> {
        let mut request = Request::builder().method("POST").header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("grant_type", "authorization_code").append_pair("code", &returned.code);
        form.append_pair("code_verifier", &derived("verifier", &returned.secret));
        match credentials {
            Credentials::Header(value) => request = request.header(AUTHORIZATION, value),
            Credentials::Fields(fields) => _ = form.extend_pairs(fields),
        }
        let body = form.append_pair("redirect_uri", &returned.redirect_uri).finish();
        exchange(&self.transport, url, request, body.into_bytes())
    }

    /// OpenID Connect Core, section 5.3.
    fn user_info(&self, url: &Url, access_token: &str, subject: &str) -> Result<Claims, ExchangeError> {
        let request = Request::builder().header(AUTHORIZATION, format!("Bearer {access_token}"));
        let response = exchange(&self.transport, url, request, Vec::new())?;
        let claims = match check_response(url, &response, &[JSON, "application/jwt"])? {
            JSON => token::user_info(response.body(), subject),
            _ => self.verifier.signed_user_info(&String::from_utf8_lossy(response.body()), subject),
        };
        claims.map_err(|why| ExchangeError::Response(format!("the user info is not valid: {why}")))
    }
}

/// The scopes to ask for, separated by spaces. `offered` are those in the provider's metadata.
fn scopes(settings: &Sso, offered: Option<&[String]>) -> String {
    let is_offered = |name: &str| offered.map_or(name != "groups", |all| all.iter().any(|it| it == name));
    let mut scopes: Vec<&str> = settings.scopes.iter().flat_map(|it| it.split_whitespace()).collect();
    for name in USUAL_SCOPES {
        if !settings.exact_scopes && is_offered(name) {
            scopes.push(name);
        }
    }
    scopes.sort_unstable();
    scopes.dedup();
    scopes.retain(|it| *it != "openid");
    scopes.insert(0, "openid");
    scopes.join(" ")
}

/// `roots` are the certificates to trust, in PEM.
fn send(request: Request<Vec<u8>>, roots: Option<&str>) -> io::Result<Response<Vec<u8>>> {
    let roots = roots.and_then(outbound::certificates);
    let host = request.uri().host().unwrap_or_default();
    let agent = outbound::agent(host, roots.as_deref(), |config| config.timeout_global(Some(REQUEST_TIME_MAX)));
    let response = if request.body().is_empty() { agent.run(request.map(drop)) } else { agent.run(request) };
    let (parts, body) = response.map_err(io::Error::other)?.into_parts();
    let body = body.into_with_config().limit(RESPONSE_SIZE_MAX).read_to_vec().map_err(io::Error::other)?;
    Ok(Response::from_parts(parts, body))
}

/// Every request to the provider passes here.
fn exchange(transport: &Transport, url: &Url, head: request::Builder, body: Vec<u8>) -> io::Result<Response<Vec<u8>>> {
    check_protected(url)?;
    transport(head.uri(url.as_str()).header(ACCEPT, JSON).body(body).map_err(io::Error::other)?)
}

fn fetch<T: DeserializeOwned>(transport: &Transport, url: &Url, media_types: &[&str]) -> Result<T, ExchangeError> {
    let response = exchange(transport, url, Request::builder(), Vec::new())?;
    check_response(url, &response, media_types)?;
    parse(url, &response)
}

/// Requires success and one of the media `types`, which it returns. A response that names none has the first.
fn check_response<'a>(url: &Url, response: &Response<Vec<u8>>, types: &[&'a str]) -> Result<&'a str, ExchangeError> {
    if response.status() != StatusCode::OK {
        return Err(ExchangeError::Response(format!("HTTP status {} at {url}", response.status())));
    }
    let Some(header) = response.headers().get(CONTENT_TYPE) else { return Ok(types[0]) };
    let named = header.to_str().unwrap_or_default().split([';', ',', ' ']).next().unwrap_or_default();
    let known = types.iter().copied().find(|it| it.eq_ignore_ascii_case(named));
    known.ok_or_else(|| ExchangeError::Response(format!("content type `{named}` at {url}")))
}

fn parse<T: DeserializeOwned>(url: &Url, response: &Response<Vec<u8>>) -> Result<T, ExchangeError> {
    serde_json::from_slice(response.body()).map_err(|why| ExchangeError::Response(format!("{why} at {url}")))
}

fn endpoint(url: &str) -> Result<Url, ExchangeError> {
    Url::parse(url).map_err(|why| ExchangeError::Response(format!("`{url}` is not a URL: {why}")))
}

fn check_redirect(uri: &str) -> Result<()> {
    Url::parse(uri).map(drop).map_err(|why| Error::Invalid(format!("`redirect_uri` is not a URL: {why}")))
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

fn denied(what: &str, error: &(dyn std::error::Error + 'static)) -> Error {
    Error::Forbidden(format!("{what}: {}", reason(error)))
}

fn derived(purpose: &str, secret: &str) -> String {
    hex(digest(&SHA256, format!("{purpose} {secret}").as_bytes()).as_ref())
}
