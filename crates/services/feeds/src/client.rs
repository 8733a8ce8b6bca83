//! The connections to one endpoint. Requests block, so they run on a pool of threads.

use crate::Failure;
use bytes::Bytes;
use cairn_admin::outbound;
use cairn_objects::feeds::{Endpoint, EndpointKind};
use cairn_wire::mds::MdsError;
use futures::executor::BlockingStream;
use futures::stream::BoxStream;
use std::io::Read;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;
use ureq::SendBody;
use ureq::http::{HeaderValue, Response, request};
use url::Url;

/// Keys that one gateway sends to an endpoint at a time. Each holds up to five pieces of its body.
const KEYS_MAX: usize = 16;
/// Batches for an endpoint that one gateway has in memory.
const BATCHES_MAX: usize = 16;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes per second below which a transfer is given up.
const RATE_MIN: u64 = 64 << 10;
/// A larger body waits for `100 Continue`. A refusal in the middle of it would look like a broken link.
const UNANNOUNCED_MAX: u64 = 64 << 10;
/// Enough for a page of a listing.
const ANSWER_SIZE_MAX: u64 = 4 << 20;
const SETTINGS_SIZE_MAX: usize = 32 << 10;

pub(crate) type Stream = BoxStream<'static, Result<Bytes, cairn_objects::Error>>;

pub(crate) enum Body {
    None,
    Text(String),
    /// With its size.
    Object(Stream, u64),
}

pub(crate) struct Client {
    pub endpoint: Arc<Endpoint>,
    pub url: Url,
    pub keys: Semaphore,
    pub batches: Semaphore,
    agent: ureq::Agent,
}

/// Refuses an endpoint with which no request could be made.
///
/// # Errors
/// [`MdsError::Invalid`], with the reason.
pub fn check(endpoint: &Endpoint) -> Result<(), MdsError> {
    let client = Client::new(Arc::new(endpoint.clone()))?;
    let Endpoint { url, region, access_key, secret, ca_certificate, virtual_host, .. } = endpoint;
    let words = || [region, access_key, secret].into_iter().flatten();
    let fault = match endpoint.kind {
        _ if words().chain(ca_certificate).chain([url]).map(String::len).sum::<usize>() > SETTINGS_SIZE_MAX => {
            "the settings of an endpoint have at most 32 KiB"
        }
        _ if words().any(|word| !word.is_ascii() || HeaderValue::from_str(word).is_err()) => {
            "a region, a key and a token are printable ASCII"
        }
        EndpointKind::Bucket if access_key.is_none() || secret.is_none() => {
            "a bucket needs an access key and a secret key"
        }
        EndpointKind::Bucket => return crate::destination::locate(&client).map(drop),
        EndpointKind::Webhook if access_key.is_some() || region.is_some() || *virtual_host => {
            "a webhook has no access key, region or virtual host"
        }
        EndpointKind::Webhook => return Ok(()),
    };
    Err(MdsError::Invalid(fault.to_owned()))
}

impl Client {
    pub fn new(endpoint: Arc<Endpoint>) -> Result<Self, MdsError> {
        let invalid = |text: &str| MdsError::Invalid(text.to_owned());
        let is_plain = |url: &Url| {
            ["http", "https"].contains(&url.scheme()) && url.username().is_empty() && url.password().is_none()
        };
        let url = Url::parse(&endpoint.url).ok().filter(is_plain);
        let url = url.ok_or_else(|| invalid("the URL starts with https:// or http://, and has no user or password"))?;
        let unusable = || invalid("the CA certificate must be certificates in PEM, and no key");
        let roots = endpoint.ca_certificate.as_deref().map(|pem| outbound::certificates(pem).ok_or_else(unusable));
        let agent = outbound::agent(url.host_str().unwrap_or_default(), roots.transpose()?.as_deref(), |config| {
            let config = config.timeout_connect(Some(CONNECT_TIMEOUT));
            config.max_idle_connections(KEYS_MAX).max_idle_connections_per_host(KEYS_MAX)
        });
        Ok(Self { endpoint, url, keys: Semaphore::new(KEYS_MAX), batches: Semaphore::new(BATCHES_MAX), agent })
    }

    /// Makes a request. A transfer ends early if the future is dropped.
    pub async fn send(&self, request: request::Builder, body: Body) -> Result<Response<String>, Failure> {
        let agent = self.agent.clone();
        let caller = Arc::new(());
        let weak = Arc::downgrade(&caller);
        blocking::unblock(move || exchange(&agent, request, body, weak)).await
    }
}

fn exchange(
    agent: &ureq::Agent,
    mut request: request::Builder,
    body: Body,
    caller: Weak<()>,
) -> Result<Response<String>, Failure> {
    let size = if let Body::Object(_, size) = body { size } else { 0 };
    let failure = Arc::new(OnceLock::new());
    let content = match body {
        Body::None => SendBody::none(),
        Body::Text(text) => {
            request = request.header("content-length", text.len());
            SendBody::from_owned_reader(std::io::Cursor::new(text))
        }
        Body::Object(stream, _) => {
            request = request.header("content-length", size);
            let pieces = futures::executor::block_on_stream(stream);
            SendBody::from_owned_reader(Source { pieces, rest: Bytes::new(), failure: Arc::clone(&failure), caller })
        }
    };
    if size > UNANNOUNCED_MAX {
        request = request.header("expect", "100-continue");
    }
    let request = request.body(content).map_err(|error| Failure::Refused(format!("it makes no request: {error}")))?;
    let limit = REQUEST_TIMEOUT + Duration::from_secs(size / RATE_MIN);
    let outcome = agent.run(agent.configure_request(request).timeout_global(Some(limit)).build());
    if let Some(error) = failure.get() {
        return Err(error.clone().into());
    }
    let (head, content) = outcome.map_err(unanswered)?.into_parts();
    let mut bytes = Vec::new();
    content.into_reader().take(ANSWER_SIZE_MAX).read_to_end(&mut bytes).map_err(|error| unanswered(error.into()))?;
    Ok(Response::from_parts(head, String::from_utf8_lossy(&bytes).into_owned()))
}

fn unanswered(error: ureq::Error) -> Failure {
    match error {
        // Its text would hold the signature.
        ureq::Error::BadUri(_) => Failure::Outage("the URL is not valid".to_owned()),
        error if outbound::is_unknown_issuer(&error) => {
            Failure::Outage(format!("{error}; give its certificate, or that of its authority, with --ca-file"))
        }
        error => Failure::Unanswered(format!("the endpoint does not answer: {error}")),
    }
}

/// The body of an object, for a thread that may block.
struct Source {
    pieces: BlockingStream<Stream>,
    rest: Bytes,
    failure: Arc<OnceLock<cairn_objects::Error>>,
    caller: Weak<()>,
}

impl Read for Source {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        if self.caller.strong_count() == 0 {
            return Err(std::io::Error::other("the transfer was cancelled"));
        }
        while self.rest.is_empty() {
            match self.pieces.next() {
                None => return Ok(0),
                Some(Ok(piece)) => self.rest = piece,
                Some(Err(error)) => return Err(std::io::Error::other(self.failure.get_or_init(|| error).clone())),
            }
        }
        let count = buffer.len().min(self.rest.len());
        buffer[..count].copy_from_slice(&self.rest.split_to(count));
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_that_no_request_could_use_is_refused() {
        use EndpointKind::{Bucket, Webhook};
        for (kind, url, secret, is_valid) in [
            (Bucket, "https://s3.example.com/copy", "s", true),
            (Bucket, "https://s3.example.com/copy/", "s", true),
            (Bucket, "https://s3.example.com", "s", false),
            (Bucket, "https://s3.example.com/copy/prefix", "s", false),
            (Bucket, "https://s3.example.com/copy?acl", "s", false),
            (Bucket, "s3://copy", "s", false),
            (Webhook, "https://hooks.example.com/a?b=c", "t", true),
            (Webhook, "https://me:password@hooks.example.com", "t", false),
            (Webhook, "https://hooks.example.com", "two\nlines", false),
        ] {
            let endpoint = Endpoint {
                name: "e".into(),
                kind,
                url: url.into(),
                users: Vec::new(),
                region: None,
                access_key: (kind == Bucket).then(|| "a".into()),
                secret: Some(secret.into()),
                ca_certificate: None,
                virtual_host: false,
            };
            assert_eq!(check(&endpoint).is_ok(), is_valid, "{url}");
        }
    }
}
