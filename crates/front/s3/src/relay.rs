//! Requests with a stored header that `s3s` cannot parse: a file name that is not ASCII, or `Expires: 0`. It also
//! refuses the source of a copy if the name of its bucket has an underscore.
//!
//! `s3s` verifies the signature and then hands such a request to [`Relay`], which passes it through `s3s` again without
//! those headers and without the signature. The operation gets the sender and the original headers from [`Verified`].

use crate::attributes::STANDARD_HEADERS;
use crate::call::{header, parameters, set};
use hyper::header::AUTHORIZATION;
use hyper::http::Extensions;
use hyper::{HeaderMap, Method, Request, Uri};
use s3s::dto::{Timestamp, TimestampFormat};
use s3s::route::S3Route;
use s3s::service::S3Service;
use s3s::{Body, S3Request, S3Response, S3Result};

const COPY_SOURCE: &str = "x-amz-copy-source";

/// The request as it was when its signature, if it has one, was verified.
#[derive(Clone)]
pub struct Verified(pub S3Request<()>);

/// See the module. The service must not have a relay itself.
pub struct Relay(pub S3Service);

fn is_unparsable(name: &str, value: &[u8]) -> bool {
    let is_date = || Timestamp::parse(TimestampFormat::HttpDate, &String::from_utf8_lossy(value)).is_ok();
    STANDARD_HEADERS.contains(&name) && (!value.is_ascii() || (name == "expires" && !is_date()))
}

fn is_unparsable_override(name: &str, value: &str) -> bool {
    name.strip_prefix("response-").is_some_and(|name| is_unparsable(name, value.as_bytes()))
}

/// The bucket that a copy reads from, if `s3s` has been given another name for it.
pub fn renamed_source(headers: &HeaderMap) -> Option<String> {
    let source = percent_encoding::percent_decode_str(header(headers, COPY_SOURCE)?).decode_utf8().ok()?;
    let (bucket, _) = source.strip_prefix('/').unwrap_or(&source).split_once('/')?;
    bucket.contains('_').then(|| bucket.to_owned())
}

/// The target without the signature and the parameters that `s3s` would refuse.
fn plain_target(uri: &Uri) -> String {
    let is_kept = |pair: &&str| {
        form_urlencoded::parse(pair.as_bytes()).all(|(name, value)| {
            !["Signature", "X-Amz-Signature"].contains(&&*name) && !is_unparsable_override(&name, &value)
        })
    };
    let query: Vec<&str> = uri.query().unwrap_or_default().split('&').filter(is_kept).collect();
    format!("{}?{}", uri.path(), query.join("&"))
}

#[async_trait::async_trait]
impl S3Route for Relay {
    fn is_match(&self, method: &Method, uri: &Uri, headers: &HeaderMap, _: &mut Extensions) -> bool {
        // The signature of a form is valid only together with its policy, which `s3s` checks later.
        let kind = header(headers, "content-type").unwrap_or_default().to_ascii_lowercase();
        if method == Method::POST && kind.contains("form-data") {
            return false;
        }
        headers.iter().any(|(name, value)| is_unparsable(name.as_str(), value.as_bytes()))
            || parameters(uri).any(|(name, value)| is_unparsable_override(&name, &value))
            || renamed_source(headers).is_some()
    }

    /// Each operation checks permissions itself.
    async fn check_access(&self, _: &mut S3Request<Body>) -> S3Result<()> {
        Ok(())
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let mut plain = Request::new(Body::empty());
        let verified = request.map_input(|body| *plain.body_mut() = body);
        let target = plain_target(&verified.uri).parse();
        *plain.uri_mut() = target.map_err(|_| fail!(InvalidURI, "the query is malformed").0)?;
        plain.method_mut().clone_from(&verified.method);
        for (name, value) in &verified.headers {
            if name != AUTHORIZATION && !is_unparsable(name.as_str(), value.as_bytes()) {
                plain.headers_mut().append(name, value.clone());
            }
        }
        if let Some((bucket, source)) = renamed_source(&verified.headers).zip(header(&verified.headers, COPY_SOURCE)) {
            set(plain.headers_mut(), COPY_SOURCE, source.replacen(&bucket, &bucket.replace('_', "-"), 1));
        }
        plain.extensions_mut().insert(Verified(verified));
        let response = self.0.call(plain).await.map_err(|error| fail!(InternalError, "{error:?}").0)?;
        let (head, output) = response.into_parts();
        Ok(S3Response { output, status: Some(head.status), headers: head.headers, extensions: head.extensions })
    }
}
