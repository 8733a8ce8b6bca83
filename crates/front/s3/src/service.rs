//! What happens to each request before and after `s3s`: CORS, limits, and the checks that `s3s` leaves out.

use crate::call::{Peer, header, parameter, parameters};
use crate::digests::Digests;
use crate::error::{Failure, Result};
use crate::form::{FILE_SIZE_MAX, Form};
use crate::{cors, documents, ops};
use bytes::Bytes;
use cairn_objects::{Objects, now_ms};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::header::{self as names, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::dto::CORSConfiguration;
use s3s::host::{S3Host, VirtualHost};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, S3Result, StdError};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::Semaphore;

/// Enough for 10,000 parts with checksums, or 1,000 keys of the greatest length.
const XML_SIZE_MAX: usize = 4 << 20;
/// Forms are held in memory, so only this many are taken at a time.
const FORMS_MAX: usize = 4;
const FORM_FIELDS_SIZE_MAX: usize = 64 << 10;
/// For a whole form, so that slow ones do not keep the others out for long.
const FORM_DEADLINE: Duration = Duration::from_secs(300);
const BODY_IDLE_MAX: Duration = Duration::from_secs(60);
const CLOCK_SKEW_MAX: i64 = 15 * 60;
const IDLE_MESSAGE: &str = "the client sent no data for too long";
/// The subresources whose requests have a document as their body.
const DOCUMENTS: [&str; 10] =
    ["acl", "cors", "delete", "legal-hold", "lifecycle", "object-lock", "policy", "retention", "tagging", "versioning"];

/// A request body that fails when its client stalls.
struct Watched {
    body: Incoming,
    deadline: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl hyper::body::Body for Watched {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<std::result::Result<Frame<Bytes>, StdError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            self.deadline = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(BODY_IDLE_MAX)));
        deadline.as_mut().poll(cx).map(|()| Some(Err(IDLE_MESSAGE.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Why a body could not be read. `s3s` does not export the types of these errors, so their text decides.
pub fn body_failure(error: StdError) -> Failure {
    let text = format!("{error} {error:?}");
    if text.contains("Sha256Mismatch") {
        let message = "the body does not match x-amz-content-sha256";
        Failure::custom(StatusCode::BAD_REQUEST, "XAmzContentSHA256Mismatch", message)
    } else if text.contains("SignatureMismatch") {
        fail!(SignatureDoesNotMatch, "the signature of a chunk does not match")
    } else if text.contains(IDLE_MESSAGE) {
        fail!(RequestTimeout, "{IDLE_MESSAGE}")
    } else if text.contains("length limit") || text.contains("LimitExceeded") {
        fail!(MaxMessageLengthExceeded, "the body is too large")
    } else {
        fail!(IncompleteBody, "the body is malformed or does not have the announced length")
    }
}

#[derive(Clone)]
struct Domains(Vec<String>);

impl Domains {
    fn bucket_of(&self, host: &str) -> Option<String> {
        let host = host.rsplit_once(':').map_or(host, |(name, _)| name).to_ascii_lowercase();
        let buckets = self.0.iter().filter_map(|domain| host.strip_suffix(domain.as_str())?.strip_suffix('.'));
        buckets.min_by_key(|bucket| bucket.len()).filter(|_| !self.0.contains(&host)).map(str::to_owned)
    }
}

impl S3Host for Domains {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(self.bucket_of(host).into_iter().fold(VirtualHost::new(host), VirtualHost::with_bucket))
    }
}

struct Keys(Objects);

#[async_trait::async_trait]
impl S3Auth for Keys {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let user = self.0.catalog().view().user_of_key(access_key).await.map_err(|error| Failure::from(error).0)?;
        let key = user.iter().flat_map(|user| &user.keys).find(|key| key.access_key == access_key);
        let key = key.ok_or_else(|| fail!(InvalidAccessKeyId, "the access key does not exist").0)?;
        Ok(key.secret_key.clone().into())
    }
}

/// Lets anonymous requests through as well: each operation checks permissions itself.
struct CheckedLater;

#[async_trait::async_trait]
impl S3Access for CheckedLater {
    async fn check(&self, _: &mut S3AccessContext<'_>) -> S3Result<()> {
        Ok(())
    }
}

/// Signature V4 covers only the headers that it lists. Whoever holds a presigned URL must not be able to add one, such
/// as `x-amz-copy-source`.
fn check_signed_headers(request: &Request<Body>) -> Result {
    let authorization = header(request.headers(), "authorization").filter(|value| !value.starts_with("AWS "));
    let in_header = authorization.and_then(|value| value.split_once("SignedHeaders=")?.1.split([',', ' ']).next());
    let in_query = parameter(request.uri(), "X-Amz-SignedHeaders");
    for signed in in_header.into_iter().chain(in_query.as_deref()) {
        let names = request.headers().keys().map(|name| name.as_str());
        let mut required = names.filter(|name| name.starts_with("x-amz-") && *name != "x-amz-content-sha256");
        if let Some(name) = required.find(|name| !signed.split(';').any(|it| it == *name)) {
            return Err(fail!(AccessDenied, "the header {name} is not signed"));
        }
    }
    Ok(())
}

/// Without this check a request with Signature V2 could be replayed for ever.
fn check_date_of_v2(request: &Request<Body>) -> Result {
    let headers = request.headers();
    if !header(headers, "authorization").is_some_and(|value| value.starts_with("AWS ")) {
        return Ok(());
    }
    let date = header(headers, "x-amz-date").or_else(|| header(headers, "date")).map(|it| it.replace("UTC", "GMT"));
    let date =
        date.and_then(|it| time::OffsetDateTime::parse(&it, &time::format_description::well_known::Rfc2822).ok());
    let date = date.ok_or_else(|| fail!(AccessDenied, "a valid Date or x-amz-date header is required"))?;
    if (date.unix_timestamp() - (now_ms() / 1000).cast_signed()).abs() > CLOCK_SKEW_MAX {
        return Err(fail!(RequestTimeTooSkewed, "the time of the request is too far from the time of the server"));
    }
    Ok(())
}

/// Signature V2 covers neither the newer subresources nor, in `s3s`, a parameter that is given twice. Adding one must
/// not turn a signed request into another operation.
fn check_query_of_v2(request: &Request<Body>) -> Result {
    let mut names: Vec<String> = parameters(request.uri()).map(|(name, _)| name.into_owned()).collect();
    names.sort();
    let has = |wanted: &str| names.iter().any(|name| name == wanted);
    let in_header = header(request.headers(), "authorization").is_some_and(|value| value.starts_with("AWS "));
    let is_uncovered = has("retention") || has("legal-hold") || names.windows(2).any(|pair| pair[0] == pair[1]);
    if (in_header || has("Signature")) && is_uncovered {
        return Err(fail!(InvalidRequest, "this request needs Signature V4"));
    }
    Ok(())
}

/// `s3s` answers 400 to a form that breaks a condition of its policy, where Amazon answers 403.
fn check_form_response(response: Response<Body>) -> Result<Response<Body>> {
    let text = response.body().bytes().unwrap_or_default();
    if response.status() == StatusCode::BAD_REQUEST && String::from_utf8_lossy(&text).contains("Policy condition") {
        return Err(fail!(AccessDenied, "the form does not meet a condition of its policy"));
    }
    Ok(response)
}

fn is_form(request: &Request<Body>) -> bool {
    let kind = header(request.headers(), "content-type").unwrap_or_default();
    request.method() == Method::POST && kind.trim_start().to_ascii_lowercase().starts_with("multipart/form-data")
}

/// `s3s` does not verify the digests of documents.
async fn check_document(request: &mut Request<Body>) -> Result {
    let is_document = parameters(request.uri()).any(|(name, _)| DOCUMENTS.contains(&&*name));
    if is_document && [Method::PUT, Method::POST].contains(request.method()) && !is_chunked(request.headers()) {
        let mut digests = Digests::new(request.headers(), None)?;
        digests.update(&request.body_mut().store_all_limited(XML_SIZE_MAX).await.map_err(body_failure)?);
        digests.finish(None)?;
    }
    Ok(())
}

/// True when the body has the `aws-chunked` encoding.
pub fn is_chunked(headers: &hyper::HeaderMap) -> bool {
    header(headers, "x-amz-content-sha256").is_some_and(|value| value.starts_with("STREAMING-"))
}

pub struct Service {
    objects: Objects,
    s3: S3Service,
    domains: Domains,
    forms: Semaphore,
    next_request: AtomicU64,
}

impl Service {
    pub fn new(objects: Objects, domains: Vec<String>) -> Self {
        let domains = Domains(domains.iter().map(|domain| domain.to_ascii_lowercase()).collect());
        let mut config = S3Config::default();
        config.xml_max_body_size = XML_SIZE_MAX;
        config.post_object_max_file_size = FILE_SIZE_MAX as u64;
        config.form_max_fields_size = FORM_FIELDS_SIZE_MAX;
        let mut builder = S3ServiceBuilder::new(ops::Operations(objects.clone()));
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_host(domains.clone());
        builder.set_auth(Keys(objects.clone()));
        builder.set_access(CheckedLater);
        let next_request = AtomicU64::new(u64::from_le_bytes(cairn_env_real::random_bytes()));
        Self { objects, s3: builder.build(), domains, forms: Semaphore::new(FORMS_MAX), next_request }
    }

    pub async fn answer(&self, request: Request<Incoming>, peer: Peer) -> Response<Body> {
        let mut request = request.map(|body| Body::http_body(Watched { body, deadline: None }));
        request.extensions_mut().insert(peer);
        let mut extra = hyper::HeaderMap::new();
        let mut response = self.try_answer(request, &mut extra).await.unwrap_or_else(|Failure(error)| {
            error.to_http_response().unwrap_or_else(|_| with_status(StatusCode::INTERNAL_SERVER_ERROR))
        });
        // `s3s` answers HEAD with 200 even for a range.
        if response.status() == StatusCode::OK && response.headers().contains_key(names::CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        let id = format!("{:016X}", self.next_request.fetch_add(1, Ordering::Relaxed));
        extra.insert("x-amz-request-id", HeaderValue::try_from(id).expect("digits are a header value"));
        response.headers_mut().extend(extra);
        response
    }

    async fn try_answer(&self, mut request: Request<Body>, extra: &mut hyper::HeaderMap) -> Result<Response<Body>> {
        // From here on the request sees every change of users and buckets that preceded it.
        let view = self.objects.catalog().refresh().await?;
        let is_preflight = request.method() == Method::OPTIONS;
        if is_preflight || request.headers().contains_key(names::ORIGIN) {
            let in_host = header(request.headers(), "host").and_then(|host| self.domains.bucket_of(host));
            let name = in_host.unwrap_or_else(|| request.uri().path().split('/').nth(1).unwrap_or_default().to_owned());
            let bucket = view.bucket(&name).await?;
            let rules = bucket.map(|it| documents::get::<CORSConfiguration>(&it)).transpose()?.flatten();
            *extra = cors::headers(&rules.unwrap_or_default().cors_rules, request.method(), request.headers())?;
            if is_preflight {
                return Ok(with_status(StatusCode::OK));
            }
        }
        check_signed_headers(&request)?;
        check_date_of_v2(&request)?;
        check_query_of_v2(&request)?;
        let mut permit = None;
        if is_form(&request) {
            permit = Some(self.forms.acquire().await);
            let body = request.body_mut().store_all_limited(FILE_SIZE_MAX + FORM_FIELDS_SIZE_MAX);
            let body = tokio::time::timeout(FORM_DEADLINE, body).await.unwrap_or_else(|_| Err(IDLE_MESSAGE.into()));
            let form = Form::parse(request.headers(), &body.map_err(body_failure)?)?;
            request.extensions_mut().insert(form);
        } else {
            check_document(&mut request).await?;
        }
        let response = self.s3.call(request).await.map_err(|error| fail!(InternalError, "{error:?}"))?;
        if permit.is_some() { check_form_response(response) } else { Ok(response) }
    }
}

fn with_status(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_subdomain_names_a_bucket() {
        let domains = Domains(vec!["example.com".into(), "s3.example.com".into()]);
        assert_eq!(domains.bucket_of("A.b.S3.example.com:9000").as_deref(), Some("a.b"));
        for host in ["s3.example.com", "example.com:80", "localhost:9000", "otherexample.com"] {
            assert_eq!(domains.bucket_of(host), None, "{host}");
        }
    }
}
