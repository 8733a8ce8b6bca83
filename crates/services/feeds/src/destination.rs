//! The calls to a bucket of another S3 service. They are those that every service has.

use crate::Failure;
use crate::answer::{ErrorAnswer, element};
use crate::client::{Body, Client, Stream};
use cairn_objects::feeds::{BATCH_MAX, Stamp, Swept};
use cairn_wire::mds::MdsError;
use jiff::fmt::rfc2822::DateTimeParser;
use md5::{Digest, Md5};
use quick_xml::escape::{escape, unescape};
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Method, UrlStyle};
use std::collections::BTreeMap;
use ureq::http::{Request, Response, StatusCode};

const SIGNATURE_SECONDS: u64 = 900;
/// Refusals that concern the endpoint, whatever the object is.
const MISCONFIGURED: [&str; 4] =
    ["AuthorizationQueryParametersError", "ExpiredToken", "InvalidAccessKeyId", "SignatureDoesNotMatch"];

/// By their names in lower case.
pub(crate) type Headers = BTreeMap<String, String>;

/// What the destination has under a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remote {
    Missing,
    /// It does not say. Amazon answers so for a missing key if the bucket may not be listed.
    Hidden,
    /// An object that did not come from this bucket.
    Foreign,
    /// The replica of the version with this sequence number.
    Replica(u64),
}

/// The answer to a HEAD request.
#[derive(Clone, Debug)]
pub(crate) struct Seen {
    pub remote: Remote,
    /// Without its quotes.
    pub etag: Option<String>,
    /// In seconds, by the clock of the destination.
    pub modified: Option<u64>,
}

impl Seen {
    /// The header with which a change fails if somebody has written the key since.
    pub fn condition(&self) -> Headers {
        match (self.remote, &self.etag) {
            (Remote::Missing | Remote::Hidden, _) => [("if-none-match".to_owned(), "*".to_owned())].into(),
            (_, Some(etag)) => [("if-match".to_owned(), format!("\"{etag}\""))].into(),
            (_, None) => Headers::new(),
        }
    }
}

pub(crate) struct Destination<'a> {
    client: &'a Client,
    bucket: Bucket,
}

pub(crate) fn locate(client: &Client) -> Result<Destination<'_>, MdsError> {
    let invalid = || MdsError::Invalid("the URL of a bucket has the form https://HOST/BUCKET".to_owned());
    let name = client.url.path().trim_matches('/');
    if name.is_empty() || name.contains(['/', '%']) || client.url.query().or(client.url.fragment()).is_some() {
        return Err(invalid());
    }
    let mut service = client.url.clone();
    service.set_path("/");
    let style = if client.endpoint.virtual_host { UrlStyle::VirtualHost } else { UrlStyle::Path };
    let region = client.endpoint.region.clone().unwrap_or_else(|| "us-east-1".to_owned());
    Ok(Destination { client, bucket: Bucket::new(service, style, name.to_owned(), region).map_err(|_| invalid())? })
}

/// A URL would resolve them, and name another object or another bucket.
fn has_dot_segment(key: &str) -> bool {
    key.split('/').any(|segment| segment == "." || segment == "..")
}

fn with_digest(mut headers: Headers, md5: Option<[u8; 16]>) -> Headers {
    headers.extend(md5.map(|md5| ("content-md5".to_owned(), base64_simd::STANDARD.encode_to_string(md5))));
    headers
}

fn failure(status: StatusCode, document: &str) -> Failure {
    let answer = ErrorAnswer::parse(status, document);
    let text = format!("the destination answers {}", answer.text);
    match () {
        () if status == StatusCode::NOT_IMPLEMENTED || answer.code == "NotImplemented" => Failure::Unsupported(text),
        // The next attempt looks at the key again.
        () if status == StatusCode::PRECONDITION_FAILED || answer.code == "ConditionalRequestConflict" => {
            Failure::Outage(text)
        }
        // A proxy may have given up on a request that goes on.
        () if status.is_server_error() => Failure::Unanswered(text),
        () if answer.is_transient || status.is_redirection() || MISCONFIGURED.contains(&&*answer.code) => {
            Failure::Outage(text)
        }
        () => Failure::Refused(text),
    }
}

/// A refusal passes, because a key may be limited to a part of the bucket.
fn check_bucket_status(status: StatusCode) -> Result<(), Failure> {
    let answer = ErrorAnswer::parse(status, "");
    if answer.is_transient {
        return Err(Failure::Outage(format!("the destination bucket answers {}", answer.text)));
    }
    Ok(())
}

impl Destination<'_> {
    /// `query` is sorted by name.
    async fn exchange(
        &self,
        method: Method,
        key: &str,
        query: &[(&str, &str)],
        headers: &Headers,
        body: Body,
    ) -> Result<Response<String>, Failure> {
        if has_dot_segment(key) {
            return Err(Failure::Refused("a key with `.` or `..` between slashes cannot be sent".to_owned()));
        }
        let endpoint = &self.client.endpoint;
        let signed: Vec<(&str, &str)> = headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let url = rusty_s3::signing::sign(
            &jiff::Timestamp::now(),
            method,
            self.bucket.object_url(key),
            endpoint.access_key.as_deref().unwrap_or_default(),
            endpoint.secret.as_deref().unwrap_or_default(),
            None,
            self.bucket.region(),
            SIGNATURE_SECONDS,
            query.iter().copied(),
            signed.iter().copied(),
        );
        let mut request = Request::builder().method(method.to_str()).uri(url.as_str());
        for (name, value) in signed {
            request = request.header(name, value.as_bytes());
        }
        self.client.send(request, body).await
    }

    async fn call(
        &self,
        method: Method,
        key: &str,
        query: &[(&str, &str)],
        headers: &Headers,
        body: Body,
    ) -> Result<Response<String>, Failure> {
        let response = self.exchange(method, key, query, headers, body).await?;
        if response.status().is_success() { Ok(response) } else { Err(failure(response.status(), response.body())) }
    }

    /// True if the bucket answers.
    pub async fn is_up(&self) -> bool {
        self.call(Method::Head, "", &[], &Headers::new(), Body::None).await.is_ok()
    }

    /// Tells a missing key from a proxy whose server is gone, which answers HEAD with the same 404.
    pub async fn check_bucket(&self) -> Result<(), Failure> {
        check_bucket_status(self.exchange(Method::Head, "", &[], &Headers::new(), Body::None).await?.status())
    }

    /// `source` is the id of the bucket that is replicated.
    pub async fn look(&self, key: &str, source: u64) -> Result<Seen, Failure> {
        // It was never sent, so its deletion must end the refusal.
        if has_dot_segment(key) {
            return Ok(Seen { remote: Remote::Missing, etag: None, modified: None });
        }
        let response = self.read(Method::Head, key, &[]).await?;
        let header = |name: &str| response.headers().get(name)?.to_str().ok();
        let stamp = header(Stamp::HEADER).and_then(|value| Stamp::parse(key, value.as_bytes()));
        let remote = match response.status() {
            StatusCode::OK => {
                stamp.filter(|it| it.bucket == source).map_or(Remote::Foreign, |it| Remote::Replica(it.sequence))
            }
            StatusCode::NOT_FOUND => Remote::Missing,
            // The service allows no such key, or the object has a customer key. Neither is a replica.
            StatusCode::BAD_REQUEST if self.is_up().await => Remote::Foreign,
            // The answer has no document. That of the next request says what is wrong.
            StatusCode::FORBIDDEN | StatusCode::BAD_REQUEST => Remote::Hidden,
            status => return Err(failure(status, "")),
        };
        let etag = header("etag").map(|etag| etag.trim_matches('"').to_owned());
        let modified = header("last-modified").and_then(|date| DateTimeParser::new().parse_timestamp(date).ok());
        Ok(Seen { remote, etag, modified: modified.and_then(|time| time.as_second().try_into().ok()) })
    }

    async fn read(&self, method: Method, key: &str, query: &[(&str, &str)]) -> Result<Response<String>, Failure> {
        match self.exchange(method, key, query, &Headers::new(), Body::None).await {
            // It changes nothing, however late it arrives.
            Err(Failure::Unanswered(why)) => Err(Failure::Outage(why)),
            outcome => outcome,
        }
    }

    /// False also if the service does not tell.
    pub async fn keeps_versions(&self) -> Result<bool, Failure> {
        let response = self.read(Method::Get, "", &[("versioning", "")]).await?;
        if response.status() != StatusCode::NOT_IMPLEMENTED {
            check_bucket_status(response.status())?;
        }
        Ok(element(response.body(), "Status") == "Enabled")
    }

    /// MinIO would store `/a` as `a`, over the replica of another object. It is known by its refusal of the key `/`.
    pub async fn check_leading_slash(&self) -> Result<(), Failure> {
        match self.exchange(Method::Head, "/", &[], &Headers::new(), Body::None).await?.status() {
            StatusCode::OK | StatusCode::NOT_FOUND | StatusCode::FORBIDDEN => Ok(()),
            StatusCode::BAD_REQUEST => Err(Failure::Refused("the destination drops a leading slash".to_owned())),
            status => Err(failure(status, "")),
        }
    }

    /// Stores an object or a part, and returns its ETag.
    pub async fn put(
        &self,
        key: &str,
        query: &[(&str, &str)],
        headers: Headers,
        md5: Option<[u8; 16]>,
        stream: Stream,
        size: u64,
    ) -> Result<String, Failure> {
        let response =
            self.call(Method::Put, key, query, &with_digest(headers, md5), Body::Object(stream, size)).await?;
        let etag = response.headers().get("etag").and_then(|value| value.to_str().ok());
        // A portal or a web server may answer in the place of the service.
        Ok(etag.ok_or_else(|| Failure::Outage("the destination answers without an ETag".to_owned()))?.to_owned())
    }

    pub async fn create_upload(&self, key: &str, headers: &Headers) -> Result<String, Failure> {
        let response = self.call(Method::Post, key, &[("uploads", "")], headers, Body::Text(String::new())).await?;
        let id = unescape(element(response.body(), "UploadId")).ok().filter(|id| !id.is_empty());
        Ok(id.ok_or_else(|| Failure::Outage("the destination answers without an upload id".to_owned()))?.into_owned())
    }

    pub async fn complete(&self, key: &str, upload: &str, etags: &[String], condition: Headers) -> Result<(), Failure> {
        let mut document = "<CompleteMultipartUpload>".to_owned();
        for (etag, number) in etags.iter().zip(1..) {
            document += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>", escape(etag));
        }
        document += "</CompleteMultipartUpload>";
        let response = self.call(Method::Post, key, &[("uploadId", upload)], &condition, Body::Text(document)).await?;
        // The status is sent before the outcome is known.
        if response.body().contains("<CompleteMultipartUploadResult") {
            Ok(())
        } else {
            Err(failure(StatusCode::INTERNAL_SERVER_ERROR, response.body()))
        }
    }

    /// Deletes an object, or what `query` names of it.
    pub async fn delete(&self, key: &str, query: &[(&str, &str)], condition: Headers) -> Result<(), Failure> {
        let response = self.exchange(Method::Delete, key, query, &condition, Body::None).await?;
        let is_done = response.status().is_success() || element(response.body(), "Code") == "NoSuchKey";
        if is_done { Ok(()) } else { Err(failure(response.status(), response.body())) }
    }

    pub async fn set_tags(&self, key: &str, tags: &[(String, String)]) -> Result<(), Failure> {
        if tags.is_empty() {
            return self.delete(key, &[("tagging", "")], Headers::new()).await;
        }
        let mut document = "<Tagging><TagSet>".to_owned();
        for (name, value) in tags {
            document += &format!("<Tag><Key>{}</Key><Value>{}</Value></Tag>", escape(name), escape(value));
        }
        document += "</TagSet></Tagging>";
        let headers = with_digest(Headers::new(), Some(Md5::digest(&document).into()));
        self.call(Method::Put, key, &[("tagging", "")], &headers, Body::Text(document)).await.map(drop)
    }

    pub async fn list(&self, after: &str) -> Result<Swept, Failure> {
        let limit = BATCH_MAX.to_string();
        let mut query = vec![("encoding-type", "url"), ("list-type", "2"), ("max-keys", limit.as_str())];
        query.extend((!after.is_empty()).then_some(("start-after", after)));
        let response = self.call(Method::Get, "", &query, &Headers::new(), Body::None).await?;
        let page = ListObjectsV2::parse_response(response.body())
            .map_err(|error| Failure::Refused(format!("the listing of the destination cannot be read: {error}")))?;
        let keys: Vec<String> = page.contents.into_iter().map(|entry| entry.key).collect();
        if keys.last().is_some_and(|last| last.as_str() <= after) {
            return Err(Failure::Refused("the listing of the destination does not advance".to_owned()));
        }
        Ok(Swept { keys, is_truncated: page.next_continuation_token.is_some() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_counts_as_missing_only_if_its_bucket_is_not() {
        for (status, is_missing) in [(200, true), (403, true), (404, false), (503, false)] {
            assert_eq!(check_bucket_status(StatusCode::from_u16(status).unwrap()).is_ok(), is_missing, "{status}");
        }
    }

    #[test]
    fn a_feed_waits_for_its_endpoint_but_not_for_one_object() {
        for (status, code, waits) in [
            (503, "SlowDown", true),
            (404, "NoSuchBucket", true),
            (403, "SignatureDoesNotMatch", true),
            (403, "QuotaExceeded", true),
            (403, "AccessDenied", false),
            (400, "MetadataTooLarge", false),
            (501, "NotImplemented", false),
            (412, "PreconditionFailed", true),
        ] {
            let failure = failure(StatusCode::from_u16(status).unwrap(), &format!("<Code>{code}</Code>"));
            assert_eq!(!matches!(failure, Failure::Refused(_) | Failure::Unsupported(_)), waits, "{failure}");
        }
    }
}
