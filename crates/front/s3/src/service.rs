//! What happens to each request before and after its operation: CORS, authentication, limits and metrics.

use crate::call::{Call, Peer, header};
use crate::error::{Failure, Result};
use crate::health::Health;
use crate::metering::{AccessLog, Accounts, Direction, Exchange, MeteredBody};
use crate::metrics::Requests;
use crate::request::body::Payload;
use crate::request::shares::Shares;
use crate::request::{document, form_policy, safeguards};
use crate::router::{Domains, Router};
use crate::signatures::Sender;
use crate::{cors, documents, history, ops, signatures, website};
use cairn_env_real::panics::isolate_future;
use cairn_listen::http::{CONNECTIONS_MAX, Client};
use cairn_objects::Objects;
use cairn_records::s3::CLUSTER_HEADER;
use cairn_types::ClusterId;
use hyper::body::Incoming;
use hyper::header::{self as names, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use s3s::Body;
use s3s::dto::CORSConfiguration;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The sum of the documents in memory.
const DOCUMENTS_SIZE_MAX: usize = 256 << 20;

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

fn is_form(request: &Parts) -> bool {
    let kind = header(&request.headers, "content-type").and_then(|kind| kind.split(';').next());
    request.method == Method::POST && kind.is_some_and(|kind| kind.trim().eq_ignore_ascii_case("multipart/form-data"))
}

pub struct Service {
    objects: Objects,
    router: Router,
    requests: Requests,
    pub accounts: Arc<Accounts>,
    pub access_log: Arc<AccessLog>,
    domains: Domains,
    /// The connections on which a body is being received.
    uploads: Shares,
    document_memory: Shares,
    health: Health,
    next_request: AtomicU64,
    /// The id of the cluster, by which a backup tells that this store is no place for it.
    cluster: HeaderValue,
}

impl Service {
    pub fn new(
        objects: Objects,
        cluster: ClusterId,
        domains: Vec<String>,
        requests: Requests,
        access_log: Arc<AccessLog>,
    ) -> Self {
        let domains = Domains(domains.iter().map(|domain| domain.to_ascii_lowercase()).collect());
        Self {
            objects,
            router: Router::new(domains.clone()),
            requests,
            accounts: Arc::default(),
            access_log,
            domains,
            uploads: Shares::new(CONNECTIONS_MAX),
            document_memory: Shares::new(DOCUMENTS_SIZE_MAX),
            health: Health::default(),
            cluster: HeaderValue::try_from(cluster.to_string()).expect("digits are a header value"),
            next_request: AtomicU64::new(u64::from_le_bytes(cairn_env_real::random_bytes())),
        }
    }

    pub async fn answer(&self, request: Request<Incoming>, client: Client) -> Response<MeteredBody> {
        let peer = Peer { ip: client.ip, is_secure: client.has_tls };
        let id = self.next_request.fetch_add(1, Ordering::Relaxed);
        let exchange = Exchange::new(id, request.method(), client.window);
        let response = self.respond(request, peer, &exchange).await;
        exchange.answer(response.status());
        response.map(|body| MeteredBody::new(body, exchange, Direction::Sent))
    }

    async fn respond(&self, request: Request<Incoming>, peer: Peer, exchange: &Arc<Exchange>) -> Response<Body> {
        let bucket_in_host = || header(request.headers(), "host").and_then(|host| self.domains.bucket_of(host));
        if Health::is_asked(&request) && bucket_in_host().is_none() {
            return self.health.answer(&self.objects).await;
        }
        let method = request.method().clone();
        let sent = content_length(request.headers());
        let mut timer = self.requests.begin(&method);
        let expects_continue = request.headers().contains_key(names::EXPECT);
        let has_body = !hyper::body::Body::is_end_stream(request.body());
        let mut extra = hyper::HeaderMap::new();
        let answered =
            isolate_future("an S3 request", pin!(self.try_answer(request, peer, exchange, &mut extra))).await;
        let answered =
            answered.unwrap_or_else(|| Err(fail!(InternalError, "the gateway failed; its log has the cause")));
        let mut response = answered.unwrap_or_else(Failure::into_response);
        // `s3s` answers HEAD with 200 even for a range.
        if response.status() == StatusCode::OK && response.headers().contains_key(names::CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        timer.bytes = match (response.status().as_u16(), method) {
            _ if exchange.is_throttled() => Some(0),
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
        let id = format!("{:016X}", exchange.id);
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
            // Amazon's CRT clients recognize an empty object by this element.
            let size = header(response.headers(), "content-range").and_then(|range| range.strip_prefix("bytes */"));
            let size = size.map(|size| format!("<ActualObjectSize>{size}</ActualObjectSize>")).unwrap_or_default();
            *response.body_mut() = format!("{start}{message}{size}<RequestId>{id}</RequestId></Error>").into();
        }
        history::interleave(&mut response);
        escape_control_characters(&mut response);
        extra.insert("x-amz-request-id", HeaderValue::try_from(id).expect("digits are a header value"));
        extra.insert(CLUSTER_HEADER, self.cluster.clone());
        response.headers_mut().extend(extra);
        response
    }

    async fn try_answer(
        &self,
        request: Request<Incoming>,
        peer: Peer,
        exchange: &Arc<Exchange>,
        extra: &mut hyper::HeaderMap,
    ) -> Result<Response<Body>> {
        let (request, body) = request.into_parts();
        let body = Body::http_body_unsync(MeteredBody::new(body.into(), Arc::clone(exchange), Direction::Received));
        // From here on the request sees every change of users and buckets that preceded it.
        let view = self.objects.catalog().recent().await?;
        let settings = view.settings().await?;
        let host = header(&request.headers, "host").unwrap_or_default();
        let site = self.domains.website_of(host, settings);
        let is_website = site.is_some();
        let in_host = site.or_else(|| self.domains.bucket_of(host));
        let path = percent_encoding::percent_decode_str(request.uri.path()).decode_utf8_lossy().into_owned();
        let path = path.get(1..).unwrap_or_default();
        let (bucket, key) = in_host.as_deref().map(|it| (it, path)).or(path.split_once('/')).unwrap_or((path, ""));
        if settings.access_log {
            exchange.log(self.access_log.begin(&request, peer, bucket, key));
        }
        if request.method == Method::OPTIONS || request.headers.contains_key(names::ORIGIN) {
            let rules = view.bucket(bucket).await?.map(|it| documents::get::<CORSConfiguration>(&it)).transpose()?;
            *extra = cors::headers(&rules.flatten().unwrap_or_default().cors_rules, &request.method, &request.headers)?;
            if request.method == Method::OPTIONS {
                return Ok(with_status(StatusCode::OK));
            }
        }
        if is_website {
            let visit = async {
                exchange.admit(&self.objects, &self.accounts, &Sender::default(), bucket).await?;
                website::answer(&self.objects, &request, peer, bucket, key, exchange).await
            };
            return Ok(Box::pin(visit).await.unwrap_or_else(|failure| website::error_page(&failure)));
        }
        if is_form(&request) && key.is_empty() {
            return Box::pin(self.answer_form(request, body, peer, bucket, exchange)).await;
        }
        let (sender, chain) = signatures::verify(&view, &request, in_host.as_deref()).await?;
        exchange.admit(&self.objects, &self.accounts, &sender, bucket).await?;
        safeguards::check_conditions(&request, !key.is_empty())?;
        safeguards::check_change(&request, !key.is_empty())?;
        let [mut upload, mut memory] = [&self.uploads, &self.document_memory].map(|it| it.open(sender.user.as_deref()));
        if !hyper::body::Body::is_end_stream(&body) {
            upload.grow(1)?;
        }
        let method = request.method.clone();
        let payload = Payload::new(body, &request.headers, chain)?;
        let (document, payload) = if document::is_expected(&request, !key.is_empty()) {
            (Box::pin(document::read(&request, payload, &mut memory)).await?, None)
        } else {
            (String::new(), Some(Box::new(payload)))
        };
        let call = Call::new(&self.objects, request, peer, sender, None)?;
        self.router.run(method, Call { payload, exchange: Some(Arc::clone(exchange)), ..call }, document).await
    }

    async fn answer_form(
        &self,
        request: Parts,
        body: Body,
        peer: Peer,
        bucket: &str,
        exchange: &Exchange,
    ) -> Result<Response<Body>> {
        let (fields, file) =
            Payload::of_form(body, header(&request.headers, "content-type").unwrap_or_default()).await?;
        exchange.log_form_key(header(&fields, "key").unwrap_or_default());
        let sender = signatures::verify_form(&self.objects.catalog().view(), &fields).await?;
        let sizes = form_policy::check(&fields, bucket)?;
        exchange.admit(&self.objects, &self.accounts, &sender, bucket).await?;
        let mut upload = self.uploads.open(sender.user.as_deref());
        upload.grow(1)?;
        let call = Call::new(&self.objects, request, peer, sender, Some(fields))?;
        ops::post_object(Call { payload: Some(Box::new(file)), ..call }, bucket, sizes).await
    }
}

fn content_length(headers: &hyper::HeaderMap) -> u64 {
    let length = header(headers, "x-amz-decoded-content-length").or(header(headers, "content-length"));
    length.and_then(|it| it.parse().ok()).unwrap_or(0)
}

pub fn with_status(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}
