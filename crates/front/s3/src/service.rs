//! What happens to each request before and after `s3s`: CORS, limits, and the checks that `s3s` leaves out.

use crate::body::{Buffers, Watched, is_chunked};
use crate::call::{Peer, header, parameter, parameters, set};
use crate::digests::{Digests, hex};
use crate::error::{Failure, Result};
use crate::form::{FIELDS_SIZE_MAX, FILE_SIZE_MAX, Form};
use crate::health::Health;
use crate::metrics::Requests;
use crate::relay::Relay;
use crate::signatures::{self, CLOCK_SKEW_MAX};
use crate::{REGION, cors, documents, history, ops};
use cairn_objects::Objects;
use hyper::body::Incoming;
use hyper::header::{self as names, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::dto::{CORSConfiguration, StreamingBlob};
use s3s::host::{S3Host, VirtualHost};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::validation::NameValidation;
use s3s::{Body, S3Result};
use sha2::{Digest, Sha256};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Enough for 10,000 parts with checksums, or 1,000 keys of the greatest length.
const XML_SIZE_MAX: usize = 4 << 20;
/// A signed form is valid until its policy expires, but `s3s` also refuses it once it is older than this.
const FORM_AGE_MAX: u32 = u32::MAX;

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

/// Amazon's rules for bucket names, and underscores, which older stores allow.
struct BucketNames;

impl NameValidation for BucketNames {
    fn validate_bucket_name(&self, name: &str) -> bool {
        s3s::path::check_bucket_name(&name.replace('_', "-"))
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

async fn call(s3: &S3Service, request: Request<Body>) -> Result<Response<Body>> {
    s3.call(request).await.map_err(|error| fail!(InternalError, "{error:?}"))
}

/// The document in a response; empty for object data.
pub fn text_of(response: &Response<Body>) -> String {
    String::from_utf8_lossy(&response.body().bytes().unwrap_or_default()).into_owned()
}

/// `s3s` writes them as they are, and an XML parser would turn a carriage return in a key into a line feed.
fn escape_control_characters(response: &mut Response<Body>) {
    let is_escaped = |byte: &u8| *byte < b' ' && !b"\t\n".contains(byte);
    let Some(xml) = response.body().bytes().filter(|it| it.starts_with(b"<?xml") && it.iter().any(is_escaped)) else {
        return;
    };
    let escape = |byte: &u8| if is_escaped(byte) { format!("&#{byte};").into_bytes() } else { vec![*byte] };
    *response.body_mut() = Body::from(xml.iter().flat_map(escape).collect::<Vec<u8>>());
}

/// The same request for `/BUCKET/`, if it has Signature V2 and is for `/BUCKET`. botocore signs the one and sends the
/// other.
fn with_slash(request: &Request<Body>, names_object: bool) -> Option<Request<Body>> {
    let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
    if names_object || path.ends_with('/') || !signatures::is_v2(request.uri(), request.headers()) {
        return None;
    }
    let mut other = Request::new(Body::from(request.body().bytes().unwrap_or_default()));
    *other.uri_mut() = format!("{path}/?{query}").parse().ok()?;
    other.method_mut().clone_from(request.method());
    other.headers_mut().clone_from(request.headers());
    other.extensions_mut().clone_from(request.extensions());
    Some(other)
}

/// `s3s` answers 400 to a form that breaks a condition of its policy, where Amazon answers 403.
fn check_form_response(response: Response<Body>) -> Result<Response<Body>> {
    if response.status() == StatusCode::BAD_REQUEST && text_of(&response).contains("Policy condition") {
        return Err(fail!(AccessDenied, "the form does not meet a condition of its policy"));
    }
    Ok(response)
}

fn is_form(request: &Request<Body>) -> bool {
    let kind = header(request.headers(), "content-type").and_then(|kind| kind.split([';', '+']).next());
    request.method() == Method::POST && kind.is_some_and(|kind| kind.trim().eq_ignore_ascii_case("multipart/form-data"))
}

/// Whether the body may be an XML or JSON document, which `s3s` holds in memory. All others are object data.
fn is_document(request: &Request<Body>, names_object: bool) -> bool {
    let is_property = |name: &str| ["acl", "legal-hold", "retention", "tagging"].contains(&name);
    match *request.method() {
        Method::PUT => !names_object || parameters(request.uri()).any(|(name, _)| is_property(&name)),
        ref method => method == Method::POST,
    }
}

/// `s3s` does not verify the digests of documents, and reads a CDATA section as empty text.
fn check_document(request: &Request<Body>, body: &[u8]) -> Result {
    let hash = header(request.headers(), "x-amz-content-sha256").filter(|hash| hash.len() == 64);
    if hash.is_some_and(|hash| hash != hex(&Sha256::digest(body))) {
        return Err(Failure::wrong_sha256());
    }
    // The checksum headers of CompleteMultipartUpload are about the object.
    if parameter(request.uri(), "uploadId").is_none() && !body.is_empty() {
        let mut digests = Digests::new(request.headers(), None)?;
        digests.update(body);
        digests.finish(None)?;
    }
    if memchr::memmem::find(body, b"<![CDATA[").is_some() {
        return Err(fail!(MalformedXML, "CDATA sections are not supported"));
    }
    Ok(())
}

/// Tells a client to sign again for another region. s3cmd starts with `US`, which `s3s` refuses.
fn wrong_region() -> Response<Body> {
    let mut response = with_status(StatusCode::BAD_REQUEST);
    set(response.headers_mut(), "content-type", "application/xml");
    *response.body_mut() = Body::from(format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?><Error><Code>AuthorizationHeaderMalformed</Code>\
         <Message>the region is not valid; use {REGION}</Message><Region>{REGION}</Region></Error>"
    ));
    response
}

pub struct Service {
    objects: Objects,
    s3: S3Service,
    s3_for_forms: S3Service,
    requests: Requests,
    domains: Domains,
    buffers: Buffers,
    health: Health,
    next_request: AtomicU64,
}

impl Service {
    pub fn new(objects: Objects, domains: Vec<String>, requests: Requests) -> Self {
        let domains = Domains(domains.iter().map(|domain| domain.to_ascii_lowercase()).collect());
        let builder = |skew_max: u32| {
            let mut config = S3Config::default();
            config.presigned_url_max_skew_time_secs = skew_max;
            config.xml_max_body_size = XML_SIZE_MAX;
            config.post_object_max_file_size = FILE_SIZE_MAX as u64;
            config.form_max_fields_size = 4 * FIELDS_SIZE_MAX;
            let mut builder = S3ServiceBuilder::new(ops::Operations(objects.clone()));
            builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
            builder.set_host(domains.clone());
            builder.set_auth(Keys(objects.clone()));
            builder.set_access(CheckedLater);
            builder.set_validation(BucketNames);
            builder
        };
        let mut s3 = builder(CLOCK_SKEW_MAX as u32);
        s3.set_route(Relay(builder(CLOCK_SKEW_MAX as u32).build()));
        let (s3, s3_for_forms) = (s3.build(), builder(FORM_AGE_MAX).build());
        let next_request = AtomicU64::new(u64::from_le_bytes(cairn_env_real::random_bytes()));
        Self {
            objects,
            s3,
            s3_for_forms,
            requests,
            domains,
            buffers: Buffers::default(),
            health: Health::default(),
            next_request,
        }
    }

    pub async fn answer(&self, request: Request<Incoming>, peer: Peer) -> Response<Body> {
        let bucket_in_host = || header(request.headers(), "host").and_then(|host| self.domains.bucket_of(host));
        if Health::is_asked(&request) && bucket_in_host().is_none() {
            return self.health.answer(&self.objects).await;
        }
        let (method, sent) = (request.method().clone(), content_length(request.headers()));
        let mut timer = self.requests.begin(&method);
        let expects_continue = request.headers().contains_key(names::EXPECT);
        let has_body = !hyper::body::Body::is_end_stream(request.body());
        let mut request = Watched::wrap(request);
        request.extensions_mut().insert(peer);
        let mut extra = hyper::HeaderMap::new();
        let mut response = self.try_answer(request, &mut extra).await.unwrap_or_else(|Failure(error)| {
            error.to_http_response().unwrap_or_else(|_| with_status(StatusCode::INTERNAL_SERVER_ERROR))
        });
        // `s3s` answers HEAD with 200 even for a range.
        if response.status() == StatusCode::OK && response.headers().contains_key(names::CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        timer.bytes = match (response.status().as_u16(), method) {
            (500 | 503 | 507, _) => None,
            (200..300, Method::GET) => {
                Some(hyper::body::Body::size_hint(response.body()).lower().max(content_length(response.headers())))
            }
            (200..400, _) => Some(sent),
            _ => Some(0),
        };
        // Without a body no `100 Continue` is sent, and botocore then misreads the next response on the connection.
        // After an error the body may be unread, which also ends the connection.
        let closes = if has_body { response.status().as_u16() >= 400 } else { expects_continue };
        if closes {
            extra.insert(names::CONNECTION, HeaderValue::from_static("close"));
        }
        let id = format!("{:016X}", self.next_request.fetch_add(1, Ordering::Relaxed));
        if response.status().as_u16() >= 400
            && let Some(start) = text_of(&response).strip_suffix("</Error>")
        {
            let message = match start.rsplit_once("<Code>").unwrap_or_default().1 {
                "InvalidBucketName</Code>" => {
                    "<Message>a bucket name has 3 to 63 lowercase letters, digits and `.-_`</Message>"
                }
                "KeyTooLongError</Code>" => "<Message>a key has at most 1024 bytes</Message>",
                _ => "",
            };
            *response.body_mut() = format!("{start}{message}<RequestId>{id}</RequestId></Error>").into();
        }
        history::interleave(&mut response);
        escape_control_characters(&mut response);
        extra.insert("x-amz-request-id", HeaderValue::try_from(id).expect("digits are a header value"));
        response.headers_mut().extend(extra);
        response
    }

    async fn try_answer(&self, mut request: Request<Body>, extra: &mut hyper::HeaderMap) -> Result<Response<Body>> {
        // From here on the request sees every change of users and buckets that preceded it.
        let view = self.objects.catalog().refresh().await?;
        let is_preflight = request.method() == Method::OPTIONS;
        let in_host = header(request.headers(), "host").and_then(|host| self.domains.bucket_of(host));
        let path = percent_encoding::percent_decode_str(request.uri().path()).decode_utf8_lossy();
        let path = path.get(1..).unwrap_or_default();
        let key = if in_host.is_some() { path } else { path.split_once('/').unwrap_or_default().1 };
        let names_object = !key.is_empty();
        if is_preflight || request.headers().contains_key(names::ORIGIN) {
            let name = in_host.unwrap_or_else(|| request.uri().path().split('/').nth(1).unwrap_or_default().to_owned());
            let bucket = view.bucket(&name).await?;
            let rules = bucket.map(|it| documents::get::<CORSConfiguration>(&it)).transpose()?.flatten();
            *extra = cors::headers(&rules.unwrap_or_default().cors_rules, request.method(), request.headers())?;
            if is_preflight {
                return Ok(with_status(StatusCode::OK));
            }
        }
        signatures::check(&request)?;
        if signatures::has_invalid_region(&request) {
            return Ok(wrong_region());
        }
        if is_form(&request) {
            return self.answer_form(request).await;
        }
        let mut _permit = None;
        if is_document(&request, names_object) {
            if is_chunked(request.headers()) {
                return Err(fail!(NotImplemented, "only object data can have the encoding aws-chunked"));
            }
            let body;
            (body, _permit) = self.buffers.read(&mut request, XML_SIZE_MAX).await?;
            check_document(&request, &body)?;
        }
        let (has_attributes, other) =
            (parameter(request.uri(), "attributes").is_some(), with_slash(&request, names_object));
        let mut response = call(&self.s3, request).await?;
        if let Some(other) = other.filter(|_| text_of(&response).contains("<Code>SignatureDoesNotMatch<")) {
            response = call(&self.s3, other).await?;
        }
        if has_attributes && text_of(&response).contains("<GetObjectAttributes") {
            // Only this response has an ETag without quotes.
            let text =
                text_of(&response).replace("&quot;", "").replace("<ETag>\"", "<ETag>").replace("\"</ETag>", "</ETag>");
            *response.body_mut() = text.into();
        }
        Ok(response)
    }

    async fn answer_form(&self, mut request: Request<Body>) -> Result<Response<Body>> {
        let (body, _permit) = self.buffers.read(&mut request, FILE_SIZE_MAX + FIELDS_SIZE_MAX).await?;
        let form = Form::parse(header(request.headers(), "content-type").unwrap_or_default(), &body)?;
        // With this content type `s3s` looks for a signature only among the fields.
        let (content_type, pieces) = form.rewritten();
        set(request.headers_mut(), "content-type", content_type);
        *request.body_mut() = StreamingBlob::wrap(futures::stream::iter(pieces.map(Ok::<_, Infallible>))).into();
        request.extensions_mut().insert(form);
        check_form_response(call(&self.s3_for_forms, request).await?)
    }
}

fn content_length(headers: &hyper::HeaderMap) -> u64 {
    let length = header(headers, "x-amz-decoded-content-length").or(header(headers, "content-length"));
    length.and_then(|it| it.parse().ok()).unwrap_or(0)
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
