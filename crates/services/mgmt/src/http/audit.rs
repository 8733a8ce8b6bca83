//! What the audit log says about requests: changes, refusals and failed logins.

use super::problem::{ApiResult, Partial, Reason};
use super::rules::{Rules, route_of};
use crate::Core;
use axum::extract::OriginalUri;
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri, header};
use axum::response::Response;
use cairn_admin::access::{Caller, users};
use cairn_admin::audit::subject::{self, NAME_FIELD};
use cairn_admin::audit::{Audit, AuditRequest, Outcome};
pub use cairn_admin::audit::{Intent, recover};
use cairn_macros::boxed;
use cairn_service::Batch;
use cairn_types::Instant;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

const TARGET_LENGTH_MAX: usize = 450;
/// The user of an event whose caller is not known. No user can have this name.
const UNKNOWN: &str = "(unknown)";
/// Denials of one source that are recorded at once, and the time after which one more is.
const DENIALS_BURST: u32 = 100;
const DENIAL_PERIOD: Duration = Duration::from_secs(60);
/// Sources that are counted apart. All others count as one.
const SOURCES_MAX: usize = 32;
/// How long a denial waits for its event.
const RECORD_TIME_MAX: Duration = Duration::from_secs(2);

static DENIALS: Mutex<Denials> = Mutex::new(Denials(BTreeMap::new()));

/// What a change has done beyond what its request shows, as an extension of its response. It continues the sentence
/// that describes the request, and names no secret and no key of an object.
#[derive(Clone)]
pub struct Note(pub String);

/// Keeps callers who may change nothing from pushing the changes out of the event log. For each source it has the time
/// at which its allowance is whole again, and the number of denials that were left out.
struct Denials(BTreeMap<String, (Instant, u64)>);

impl Denials {
    /// None if this denial is left out, or else the number of those that were since the last one.
    fn admit(&mut self, source: &str, now: Instant) -> Option<u64> {
        self.0.retain(|_, (refilled_at, _)| *refilled_at > now);
        let source = if self.0.len() < SOURCES_MAX || self.0.contains_key(source) { source } else { "" };
        let (refilled_at, left_out) = self.0.entry(source.to_owned()).or_insert((now, 0));
        if refilled_at.saturating_since(now) > (DENIALS_BURST - 1) * DENIAL_PERIOD {
            *left_out += 1;
            return None;
        }
        *refilled_at = *refilled_at + DENIAL_PERIOD;
        Some(std::mem::take(left_out))
    }
}

fn origin(parts: &Parts) -> String {
    let peer: Option<IpAddr> = parts.extensions.get::<super::server::Peer>().map(|peer| peer.0);
    peer.map(|peer| format!("from {peer}")).unwrap_or_default()
}

/// Who asks, and from where.
pub fn who(caller: &Caller, parts: &Parts) -> (String, String) {
    let token = caller.token.as_ref().filter(|_| caller.user.is_some());
    let origin = origin(parts) + &token.map(|name| format!(" with token {name}")).unwrap_or_default();
    (caller.name(), origin.trim_start().to_owned())
}

/// The request, without its secrets.
fn what(parts: &Parts, body: &[u8], names: Names) -> AuditRequest {
    let target = parts.uri.path_and_query().map_or("", |target| target.as_str());
    // A whole token may be pasted in place of its id.
    let target =
        target.split_once("/tokens/cairn_").map_or(target.to_owned(), |(at, _)| format!("{at}/tokens/(hidden)"));
    let target: String = target.chars().take(TARGET_LENGTH_MAX).collect();
    let body = redact(body, Rules::of(parts), names.other);
    AuditRequest::Http { method: parts.method.to_string(), target, body, volume: names.volume }
}

/// Who asks for what.
pub fn request(caller: &Caller, parts: &Parts, body: &[u8], names: Names) -> Audit {
    let (user, origin) = who(caller, parts);
    Audit::new(&user, &origin, what(parts, body, names))
}

/// A read that is recorded as changes are.
pub struct AuditedRead(Audit);

impl AuditedRead {
    pub fn new(caller: &Caller, parts: &Parts) -> Self {
        Self::at(caller, parts, original_uri(parts).clone())
    }

    /// For a request whose query must stay out of the event.
    pub fn without_query(caller: &Caller, parts: &Parts) -> Self {
        Self::at(caller, parts, original_uri(parts).path().parse::<Uri>().unwrap_or_default())
    }

    fn at(caller: &Caller, parts: &Parts, uri: Uri) -> Self {
        let mut whole = parts.clone();
        whole.uri = uri;
        Self(request(caller, &whole, &[], Names::default()))
    }

    /// Adds the event. The result of the read may reach the caller only after that.
    #[boxed]
    pub async fn record(&self, core: &Core, failure: Option<String>) -> ApiResult<()> {
        let outcome = failure.map_or(Outcome::Done, |why| Outcome::Refused(format!("was refused or failed: {why}")));
        tracing::info!("audit: {}", outcome.of(&self.0));
        core.store.commit(outcome.add_to(Batch::new(), &self.0)).await?;
        Ok(())
    }
}

/// The router removes the prefix before a handler runs, and other audit events have it.
fn original_uri(parts: &Parts) -> &Uri {
    parts.extensions.get::<OriginalUri>().map_or(&parts.uri, |uri| &uri.0)
}

/// The names of what a request addresses by an id. After a deletion nothing else tells what the id meant.
#[derive(Default)]
pub struct Names {
    volume: Option<String>,
    /// That of a token, or of the user of an access key.
    other: Option<String>,
}

impl Names {
    pub async fn of(core: &Core, parts: &Parts) -> Self {
        if parts.uri.query().is_some_and(|query| query.contains("cluster=")) {
            return Self::default();
        }
        let route = route_of(parts);
        if route.contains("{volume}") {
            return Self { volume: volume_name(core, parts).await, other: None };
        }
        let id = parts.uri.path().rsplit('/').next().unwrap_or_default();
        let key_user = cairn_objects::audit::key_user(&core.handle, &route, id).await;
        Self { volume: None, other: subject::name(&core.handle, &route, id).await.or(key_user) }
    }
}

async fn volume_name(core: &Core, parts: &Parts) -> Option<String> {
    let (collection, rest) = parts.uri.path().strip_prefix(crate::routes::BASE)?.strip_prefix('/')?.split_once('/')?;
    let id = cairn_types::VolumeId(rest.split('/').next()?.parse().ok()?);
    match collection {
        "volumes" => core.cache.volumes().get(id).map(|volume| volume.info.name.clone()),
        "trash" => cairn_admin::trash::former_name(&core.store, id).await.ok()?,
        _ => None,
    }
}

/// What to commit after a change. `revision` is that of [`Intent::begin`].
pub fn end(intent: &Intent, revision: u64, response: &Response) -> Batch {
    let status = response.status();
    let outcome = match status {
        _ if status.is_success() => {
            response.extensions().get::<Note>().map_or(Outcome::Done, |note| Outcome::Noted(note.0.clone()))
        }
        _ if status.is_server_error() || response.extensions().get::<Partial>().is_some() => {
            Outcome::Uncertain(format!("failed with status {} and may have taken effect", status.as_u16()))
        }
        StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS => Outcome::Denied(refusal(response)),
        _ => Outcome::Refused(refusal(response)),
    };
    tracing::info!("audit: {}", outcome.of(intent.request()));
    intent.end(revision, &outcome)
}

fn refusal(response: &Response) -> String {
    // The reason why a body is malformed may quote a secret in it.
    let reason = response.extensions().get::<Reason>().filter(|_| response.status() != StatusCode::BAD_REQUEST);
    let reason = reason.map(|Reason(text)| format!(": {text}")).unwrap_or_default();
    format!("was refused with status {}{reason}", response.status().as_u16())
}

/// A request that may be denied before it is known to be a change.
pub struct Attempt {
    /// The user and the origin, known once it is authenticated.
    pub caller: Option<(String, String)>,
    origin: String,
    request: AuditRequest,
    has_token: bool,
    /// For a login, the user that it names, or else nothing.
    login: Option<String>,
}

impl Attempt {
    pub fn new(parts: &Parts, body: &[u8], is_login: bool) -> Self {
        let user = || Some(serde_json::from_slice::<Value>(body).ok()?["user"].as_str()?.to_owned());
        let scheme = parts.headers.get(header::AUTHORIZATION).and_then(|value| value.as_bytes().get(..6));
        Self {
            caller: None,
            origin: origin(parts),
            request: if is_login { AuditRequest::Login } else { what(parts, body, Names::default()) },
            has_token: scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer")),
            login: is_login.then(|| user().unwrap_or_default()),
        }
    }

    /// How the response denies access, if it does. A request without credentials, or whose session has ended, has tried
    /// nothing.
    pub fn denial(&self, response: &Response) -> Option<String> {
        let is_denied = match response.status() {
            StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS => self.login.is_some() || self.has_token,
            status => status == StatusCode::FORBIDDEN,
        };
        is_denied.then(|| refusal(response))
    }

    /// Adds the event of a denial.
    #[boxed]
    pub async fn record(self, core: &Core, how: String) {
        let _ = tokio::time::timeout(RECORD_TIME_MAX, self.commit(core, how)).await;
    }

    async fn commit(self, core: &Core, mut how: String) {
        let (user, origin) = match (self.caller, &self.login) {
            (Some(who), _) => who,
            // People type their password into that field, so only the name of a user is recorded.
            (_, Some(user)) if users::exists(&core.store, user).await.unwrap_or(false) => (user.clone(), self.origin),
            _ => (UNKNOWN.to_owned(), self.origin),
        };
        let request = Audit::new(&user, &origin, self.request);
        tracing::warn!("audit: {request} {how}");
        let source = format!("{user} {origin} {}", self.login.is_some());
        let now = cairn_env_real::clock::monotonic();
        let admitted = DENIALS.lock().unwrap_or_else(PoisonError::into_inner).admit(&source, now);
        let Some(left_out) = admitted else { return };
        if left_out > 0 {
            how = format!("(after {left_out} denials that only the log of the instance has) {how}");
        }
        if let Err(error) = core.store.commit(Outcome::Denied(how).add_to(Batch::new(), &request)).await {
            tracing::warn!("could not record a denial: {error}");
        }
    }
}

fn redact(body: &[u8], rules: &Rules, subject_name: Option<String>) -> String {
    let parsed = serde_json::from_slice::<Map<String, Value>>(body).ok();
    let Some(mut fields) = parsed.or_else(|| subject_name.is_some().then(Map::new)) else { return String::new() };
    for (name, value) in &mut fields {
        if !rules.recorded.contains(name) {
            *value = "(hidden)".into();
        }
    }
    fields.extend(subject_name.map(|name| (NAME_FIELD.to_owned(), name.into())));
    Value::Object(fields).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_values_of_known_fields_are_recorded() {
        let body = br#"{"name":"ops","url":"https://hooks.example/T0/secret","chap":{"name":"x"},"password":"p"}"#;
        let rules = Rules::at(&axum::http::Method::POST, "/api/v1/channels");
        assert_eq!(
            redact(body, rules, None),
            r#"{"chap":"(hidden)","name":"ops","password":"(hidden)","url":"(hidden)"}"#
        );
        assert_eq!(redact(br#"["secret"]"#, rules, None), "");
        assert_eq!(redact(b"", rules, Some("ci".to_owned())), r#"{"(name)":"ci"}"#);
    }

    #[test]
    fn a_flood_of_denials_is_counted_and_does_not_hide_other_sources() {
        let mut denials = Denials(BTreeMap::new());
        assert_eq!((0..500).filter_map(|_| denials.admit("a", Instant(1))).count(), 100);
        assert_eq!(denials.admit("b", Instant(1)), Some(0));
        assert_eq!([0; 2].map(|_| denials.admit("a", Instant(1) + DENIAL_PERIOD)), [Some(400), None]);
        let many =
            (0..5000).filter_map(|source| denials.admit(&source.to_string(), Instant(1) + DENIAL_PERIOD)).count();
        assert!(many <= SOURCES_MAX + 100, "{many}");
    }
}
