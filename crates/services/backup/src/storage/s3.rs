//! Objects in a bucket of an S3 service. `rusty-s3` signs the requests, and `ureq` sends them.

use super::{Backend, BucketPage, Depth, Keeper, MARKER, REQUESTS_MAX, check_count};
use crate::targets::BackupTarget;
use crate::{Error, Result};
use cairn_admin::Error::Invalid;
use cairn_admin::outbound;
use cairn_feeds::answer::ErrorAnswer;
use cairn_records::s3::CLUSTER_HEADER;
use md5::{Digest, Md5};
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
const EXPIRED: [&str; 2] = ["ExpiredToken", "TokenRefreshRequired"];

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
        let host = bucket.base_url().host_str().unwrap_or_default();
        let proxy = crate::proxy::of(target)?;
        let agent = outbound::agent(host, roots.transpose()?.as_deref(), |config| {
            let config = if proxy.is_some() { config.proxy(proxy) } else { config };
            config
                .timeout_connect(Some(CONNECT_TIMEOUT))
                .timeout_recv_response(Some(RESPONSE_TIMEOUT))
                .timeout_global(Some(REQUEST_TIMEOUT))
                .max_idle_connections(REQUESTS_MAX)
                .max_idle_connections_per_host(REQUESTS_MAX)
        });
        let credentials = match &target.session_token {
            Some(token) => Credentials::new_with_token(access, secret, token),
            None => Credentials::new(access, secret),
        };
        Ok(Self { agent, bucket, credentials, prefix })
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
                return Err(self
                    .unreachable(format!("{error}; give its certificate, or that of its authority, with --ca-file")));
            }
            response => response.map_err(|error| self.unreachable(error))?.into_parts(),
        };
        let status = head.status;
        let mut bytes = Vec::new();
        let mut reader = body.into_reader().take(if status.is_success() { size_max } else { ERROR_SIZE_MAX });
        reader.read_to_end(&mut bytes).map_err(|error| self.unreachable(error))?;
        if !status.is_success() {
            return self.failure(status, &String::from_utf8_lossy(&bytes), action).map(|()| None);
        }
        // A portal or a proxy answers in the place of the service. That is no damaged object.
        let is_page = head.headers.get("content-type").is_some_and(|it| it.as_bytes().starts_with(b"text/html"));
        if is_page && bytes.trim_ascii_start().starts_with(b"<") && !action.starts_with("list") {
            return Err(self.unreachable("it answers with a web page"));
        }
        Ok(Some(bytes))
    }

    /// What an error document means. A missing object is no error.
    fn failure(&self, status: StatusCode, document: &str, action: &str) -> Result<()> {
        let ErrorAnswer { code, text: why, is_transient } = ErrorAnswer::parse(status, document);
        // A 404 without this code may come from a proxy whose server is gone.
        if code == "NoSuchKey" {
            Ok(())
        } else if EXPIRED.contains(&code.as_str()) {
            Err(self.unreachable(format!("{why}; give new credentials to `cairn backup target set`")))
        } else if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
            Err(self.unreachable("the proxy asks for a user and a password, or has refused them"))
        } else if is_transient {
            Err(self.unreachable(why))
        } else {
            Err(Error::refused(format!("{} refused to {action}: {why}", self.bucket.base_url())))
        }
    }
}

impl Backend for S3 {
    fn keeper(&self) -> Result<Option<Keeper>> {
        let object = format!("{}{MARKER}", self.prefix);
        let url = self.bucket.get_object(Some(&self.credentials), &object).sign(SIGNATURE_LIFETIME);
        let response = self.agent.get(url.as_str()).call();
        let header = response.as_ref().ok().and_then(|it| it.headers().get(CLUSTER_HEADER)?.to_str().ok());
        let keeper = header.map(|id| Keeper::Gateway(id.to_owned()));
        self.body(response, &format!("read {MARKER}"), ERROR_SIZE_MAX).map(|_| keeper)
    }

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
        let whole = format!("{}{prefix}", self.prefix);
        let mut names = Vec::new();
        let mut token = None::<String>;
        loop {
            let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
            // The names of a target need no encoding, and not every service has one.
            action.query_mut().remove("encoding-type");
            action.with_prefix(whole.clone());
            if depth != Depth::All {
                action.with_delimiter("/");
            }
            if let Some(token) = token.clone() {
                action.with_continuation_token(token);
            }
            let response = self.agent.get(action.sign(SIGNATURE_LIFETIME).as_str()).call();
            let page = self.body(response, &format!("list {prefix}"), LISTING_SIZE_MAX)?.unwrap_or_default();
            let page = BucketPage::parse(&String::from_utf8_lossy(&page))
                .map_err(|error| self.unreachable(format!("its listing cannot be read: {error}")))?;
            for key in page.names {
                // To pass over a name could hide a manifest, and the objects of that backup would be deleted.
                let name = key.strip_prefix(&whole).ok_or_else(|| self.unreachable("it lists what was not asked"))?;
                names.extend((!name.is_empty()).then(|| name.to_owned()));
            }
            check_count(&names, prefix)?;
            match page.token {
                None => return Ok(names),
                next if next == token => return Err(self.unreachable("its listing does not advance")),
                next => token = next,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_waits_for_a_full_bucket_and_for_new_credentials_but_not_after_a_refusal() {
        let key = || Some("k".to_owned());
        let target = BackupTarget { access_key: key(), secret_key: key(), ..BackupTarget::default() };
        let s3 = S3::new(&target, "http://127.0.0.1:1", "b".into(), String::new()).unwrap();
        for (status, code, message, waits) in [
            (400, "XMinioAdminBucketQuotaExceeded", "", true),
            (403, "QuotaExceeded", "", true),
            (403, "AccessDenied", "Cannot upload files, storage cap exceeded.", true),
            (400, "ExpiredToken", "", true),
            (403, "AccessDenied", "", false),
            (403, "InvalidAccessKeyId", "", false),
        ] {
            let document = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
            let error = s3.failure(StatusCode::from_u16(status).unwrap(), &document, "write x").unwrap_err();
            assert_eq!(matches!(error, Error::Unreachable(_)), waits, "{error}");
        }
    }
}
