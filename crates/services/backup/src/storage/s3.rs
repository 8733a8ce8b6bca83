//! Objects in a bucket of an S3 service. `rusty-s3` signs the requests, and `ureq` sends them.

use super::{Backend, Depth, REQUESTS_MAX, check_count};
use crate::targets::BackupTarget;
use crate::{Error, Result};
use cairn_admin::Error::Invalid;
use cairn_admin::outbound;
use md5::{Digest, Md5};
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use std::io::Read;
use std::time::Duration;
use ureq::http::{Response, StatusCode};

const REGION_DEFAULT: &str = "us-east-1";
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(900);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// With all requests in flight, this allows for a link of 0.5 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
const LISTING_SIZE_MAX: u64 = 8 << 20;
const ERROR_SIZE_MAX: u64 = 16 << 10;
const MESSAGE_CHARS_MAX: usize = 200;
/// Codes that come with a client error, and that pass.
const TRANSIENT: [&str; 6] =
    ["BadDigest", "IncompleteBody", "NoSuchBucket", "OperationAborted", "QuotaExceeded", "RequestTimeout"];

pub(super) struct S3 {
    agent: ureq::Agent,
    bucket: Bucket,
    credentials: Credentials,
    /// Empty, or it ends in a slash.
    prefix: String,
}

impl S3 {
    pub fn new(target: &BackupTarget, endpoint: &str, bucket: String, prefix: String) -> Result<Self> {
        let (Some(access), Some(secret)) = (&target.access_key, &target.secret_key) else {
            return Err(Invalid("a bucket needs an access key and a secret key".to_owned()).into());
        };
        let wrong = |why: String| Invalid(format!("the endpoint must be a URL such as https://s3.example.com: {why}"));
        let style = if target.virtual_host { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let region = target.region.clone().unwrap_or_else(|| REGION_DEFAULT.to_owned());
        let url = endpoint.parse().map_err(|error| wrong(format!("{error}")))?;
        let bucket = Bucket::new(url, style, bucket, region).map_err(|error| wrong(error.to_string()))?;
        let unusable = || Invalid("the CA certificate must be certificates in PEM, and no key".to_owned());
        let roots = target.ca_certificate.as_deref().map(|pem| outbound::certificates(pem).ok_or_else(unusable));
        let config = outbound::config(bucket.base_url().host_str().unwrap_or_default(), roots.transpose()?.as_deref())
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_recv_response(Some(RESPONSE_TIMEOUT))
            .timeout_global(Some(REQUEST_TIMEOUT))
            .max_idle_connections(REQUESTS_MAX)
            .max_idle_connections_per_host(REQUESTS_MAX);
        let agent = config.build().new_agent();
        Ok(Self { agent, bucket, credentials: Credentials::new(access.clone(), secret.clone()), prefix })
    }

    fn unreachable(&self, why: impl std::fmt::Display) -> Error {
        Error::Unreachable(format!("{} is unavailable: {why}", self.bucket.base_url()))
    }

    /// The body of a response, or none for a missing object. `action` is as in `write KEY`.
    fn body(
        &self,
        response: Result<Response<ureq::Body>, ureq::Error>,
        action: &str,
        size_max: u64,
    ) -> Result<Option<Vec<u8>>> {
        let (head, body) = match response {
            // Its text would hold the signature.
            Err(ureq::Error::BadUri(_)) => return Err(Error::refused("the endpoint is not a valid URL")),
            Err(error) if outbound::is_unknown_issuer(&error) => {
                return Err(self.unreachable(format!("{error}; give the certificate of its authority with --ca-file")));
            }
            response => response.map_err(|error| self.unreachable(error))?.into_parts(),
        };
        let (status, mut bytes) = (head.status, Vec::new());
        let mut reader = body.into_reader().take(if status.is_success() { size_max } else { ERROR_SIZE_MAX });
        reader.read_to_end(&mut bytes).map_err(|error| self.unreachable(error))?;
        if status.is_success() {
            return Ok(Some(bytes));
        }
        let text = String::from_utf8_lossy(&bytes);
        let (code, message) = (element(&text, "Code"), element(&text, "Message"));
        let why = if code.is_empty() { format!("HTTP status {status}") } else { format!("{code} ({message})") };
        // A 404 without this code may come from a proxy whose server is gone.
        if code == "NoSuchKey" {
            Ok(None)
        } else if status.is_server_error()
            || matches!(status, StatusCode::NOT_FOUND | StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
            || TRANSIENT.contains(&code.as_str())
        {
            Err(self.unreachable(why))
        } else {
            Err(Error::refused(format!("{} refused to {action}: {why}", self.bucket.base_url())))
        }
    }
}

/// The text of an element of an error document, made safe to show.
fn element(document: &str, name: &str) -> String {
    let rest = document.split_once(&format!("<{name}>")).map_or("", |(_, rest)| rest);
    rest.chars().take_while(|c| *c != '<').filter(|c| !c.is_control()).take(MESSAGE_CHARS_MAX).collect()
}

impl Backend for S3 {
    fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        let object = format!("{}{key}", self.prefix);
        // The signature does not cover the body, and buckets with object lock require this header.
        let digest = base64_simd::STANDARD.encode_to_string(Md5::digest(bytes));
        let mut action = self.bucket.put_object(Some(&self.credentials), &object);
        action.headers_mut().insert("content-md5", digest.clone());
        let request = self.agent.put(action.sign(SIGNATURE_LIFETIME).as_str()).header("content-md5", digest);
        let stored = self.body(request.send(bytes), &format!("write {key}"), ERROR_SIZE_MAX)?;
        stored.map(drop).ok_or_else(|| self.unreachable("it did not store an object"))
    }

    fn get(&self, key: &str, size_max: u64) -> Result<Option<Vec<u8>>> {
        let object = format!("{}{key}", self.prefix);
        let url = self.bucket.get_object(Some(&self.credentials), &object).sign(SIGNATURE_LIFETIME);
        self.body(self.agent.get(url.as_str()).call(), &format!("read {key}"), size_max)
    }

    fn delete(&self, key: &str) -> Result<()> {
        let object = format!("{}{key}", self.prefix);
        let url = self.bucket.delete_object(Some(&self.credentials), &object).sign(SIGNATURE_LIFETIME);
        self.body(self.agent.delete(url.as_str()).call(), &format!("delete {key}"), ERROR_SIZE_MAX).map(drop)
    }

    fn list(&self, prefix: &str, depth: Depth) -> Result<Vec<String>> {
        let (whole, mut names, mut token) = (format!("{}{prefix}", self.prefix), Vec::new(), None::<String>);
        loop {
            let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
            action.with_prefix(whole.clone());
            if depth == Depth::Children {
                action.with_delimiter("/");
            }
            if let Some(token) = token.clone() {
                action.with_continuation_token(token);
            }
            let response = self.agent.get(action.sign(SIGNATURE_LIFETIME).as_str()).call();
            let page = self.body(response, &format!("list {prefix}"), LISTING_SIZE_MAX)?.unwrap_or_default();
            let page = ListObjectsV2::parse_response(&String::from_utf8_lossy(&page))
                .map_err(|error| self.unreachable(format!("its listing cannot be read: {error}")))?;
            let directories = page.common_prefixes.into_iter().map(|it| it.prefix);
            for key in page.contents.into_iter().map(|it| it.key).chain(directories) {
                // To pass over a name could hide a manifest, and the objects of that backup would be deleted.
                let name = key.strip_prefix(&whole).ok_or_else(|| self.unreachable("it lists what was not asked"))?;
                names.extend((!name.is_empty()).then(|| name.to_owned()));
            }
            check_count(&names, prefix)?;
            match page.next_continuation_token.filter(|next| !next.is_empty()) {
                None => return Ok(names),
                next if next == token => return Err(self.unreachable("its listing does not advance")),
                next => token = next,
            }
        }
    }
}
