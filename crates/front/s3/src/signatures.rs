//! The checks of signed requests that `s3s` leaves out. It verifies the signatures themselves.

use crate::call::{header, parameter, parameters};
use crate::error::Result;
use cairn_objects::now_ms;
use hyper::{HeaderMap, Request, Uri};
use s3s::Body;

/// In seconds.
pub const CLOCK_SKEW_MAX: i64 = 15 * 60;
/// The longest life of a presigned URL, in seconds.
const EXPIRES_MAX: u64 = 7 * 86_400;
const V4: &str = "AWS4-HMAC-SHA256 ";

pub fn check(request: &Request<Body>) -> Result {
    check_unambiguous(request)?;
    check_signed_headers(request)?;
    check_date_of_v2(request)?;
    check_query_of_v2(request)?;
    let expires = parameter(request.uri(), "X-Amz-Expires");
    if expires.is_some_and(|it| !it.parse().is_ok_and(|seconds: u64| (1..=EXPIRES_MAX).contains(&seconds))) {
        return Err(fail!(AccessDenied, "X-Amz-Expires must be between 1 second and 7 days"));
    }
    Ok(())
}

pub fn is_v2(uri: &Uri, headers: &HeaderMap) -> bool {
    header(headers, "authorization").is_some_and(|value| value.starts_with("AWS "))
        || parameter(uri, "Signature").is_some()
}

pub fn has_invalid_region(request: &Request<Body>) -> bool {
    let scope = header(request.headers(), "authorization").and_then(|value| value.strip_prefix(V4));
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    scope.and_then(|scope| scope.split('/').nth(2)).is_some_and(|region| !region.bytes().all(is_valid))
}

/// `s3s` skips headers that are repeated or are not UTF-8. It and the gateway must not read different ones.
fn check_unambiguous(request: &Request<Body>) -> Result {
    let headers = request.headers();
    for (name, value) in headers {
        let is_setting = name.as_str().starts_with("x-amz-");
        let is_single = ["authorization", "content-md5", "content-type", "date", "host"].contains(&name.as_str())
            || (is_setting && !name.as_str().starts_with("x-amz-meta-") && name != "x-amz-object-attributes");
        if is_single && headers.get_all(name).iter().nth(1).is_some() {
            return Err(fail!(InvalidArgument, "the header {name} is repeated"));
        }
        if (is_single || is_setting) && std::str::from_utf8(value.as_bytes()).is_err() {
            return Err(fail!(InvalidArgument, "the header {name} is not UTF-8"));
        }
    }
    let Some(authorization) = header(headers, "authorization") else { return Ok(()) };
    if authorization.is_empty() {
        return Err(fail!(AccessDenied, "the Authorization header is empty"));
    }
    let is_v4 = authorization.starts_with(V4) && authorization.matches("SignedHeaders=").count() == 1;
    let is_v2 = authorization.starts_with("AWS ") && !authorization.contains("SignedHeaders=");
    if !is_v4 && !is_v2 {
        return Err(fail!(InvalidArgument, "the Authorization header is neither Signature V4 nor V2"));
    }
    Ok(())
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
    let is_uncovered = has("retention") || has("legal-hold") || names.windows(2).any(|pair| pair[0] == pair[1]);
    if is_v2(request.uri(), request.headers()) && is_uncovered {
        return Err(fail!(InvalidRequest, "this request needs Signature V4"));
    }
    Ok(())
}
