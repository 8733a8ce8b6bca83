//! Who sent a request. This is known before its body, or the file of its form, is read.

mod v2;
pub mod v4;

use crate::call::{header, parameter};
use crate::error::{Failure, Result};
use crate::request::syntax;
use cairn_objects::catalog::{User, View};
use cairn_objects::now_ms;
use cairn_objects::policy::Policy;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Uri};
use std::sync::Arc;

/// How many seconds a request's date may differ from the gateway's clock.
const CLOCK_SKEW_MAX: i64 = 15 * 60;

/// The default is anonymous.
#[derive(Default)]
pub struct Sender {
    pub user: Option<Arc<User>>,
    pub access_key: Option<String>,
    /// The policy of the access key.
    pub limits: Option<Policy>,
}

impl Sender {
    /// The holder of an access key, and the secret that the request must prove.
    async fn claimed(view: &View, access_key: &str) -> Result<(Self, String)> {
        let user = view.user_of_key(access_key).await?.filter(|user| !user.disabled);
        let key = user.iter().flat_map(|user| &user.keys).find(|key| key.access_key == access_key);
        let key =
            key.ok_or_else(|| fail!(InvalidAccessKeyId, "the access key does not exist, or its user is disabled"))?;
        if key.expires_ms.is_some_and(|end| end <= now_ms()) {
            return Err(fail!(InvalidAccessKeyId, "the access key has expired"));
        }
        if view.is_key_stopped(access_key).await? {
            return Err(fail!(InvalidAccessKeyId, "the access key is stopped since a recovery of the cluster"));
        }
        let limits = key.policy.as_deref().map(Policy::parse_for_key).transpose();
        let secret = key.secret_key.clone();
        let limits = limits.map_err(|error| fail!(InternalError, "the policy of the key is unreadable: {error}"))?;
        Ok((Self { user, access_key: Some(access_key.to_owned()), limits }, secret))
    }
}

/// Verifies the signature of a request, if it has one. Only Signature V4 in a header can go on to sign chunks.
pub async fn verify(view: &View, request: &Parts, bucket_in_host: Option<&str>) -> Result<(Sender, Option<v4::Chain>)> {
    check_unambiguous(&request.headers)?;
    if parameter(&request.uri, "Signature").is_some() {
        return Ok((v2::verify_query(view, request, bucket_in_host).await?, None));
    }
    if parameter(&request.uri, "X-Amz-Signature").is_some() {
        return Ok((v4::verify_query(view, request).await?, None));
    }
    match header(&request.headers, "authorization").map(|value| value.split_once(' ').unwrap_or((value, ""))) {
        None => Ok((Sender::default(), None)),
        Some(("AWS", fields)) => Ok((v2::verify_header(view, request, bucket_in_host, fields).await?, None)),
        Some((v4::ALGORITHM, fields)) => {
            v4::verify_header(view, request, fields).await.map(|(sender, chain)| (sender, Some(chain)))
        }
        Some(("", _)) => Err(fail!(AccessDenied, "the Authorization header is empty")),
        Some(_) => Err(fail!(InvalidArgument, "the Authorization header is neither Signature V4 nor V2")),
    }
}

/// Verifies the signature of a form's policy, if it has one. The caller checks the form against that policy.
pub async fn verify_form(view: &View, fields: &HeaderMap) -> Result<Sender> {
    if fields.contains_key("x-amz-signature") || fields.contains_key("x-amz-credential") {
        v4::verify_form(view, fields).await
    } else if fields.contains_key("signature") || fields.contains_key("awsaccesskeyid") {
        v2::verify_form(view, fields).await
    } else {
        Ok(Sender::default())
    }
}

pub fn is_v2(uri: &Uri, headers: &HeaderMap) -> bool {
    header(headers, "authorization").is_some_and(|value| value.starts_with("AWS "))
        || parameter(uri, "Signature").is_some()
}

/// All values of a header as one.
pub fn joined(headers: &HeaderMap, name: &str) -> Vec<u8> {
    headers.get_all(name).iter().map(|value| value.as_bytes().trim_ascii()).collect::<Vec<_>>().join(&b',')
}

fn mismatch() -> Failure {
    fail!(SignatureDoesNotMatch, "the signature does not match; check the secret key")
}

fn now_seconds() -> i64 {
    (now_ms() / 1000).cast_signed()
}

/// The time of a request, if it is recent. Otherwise a request could be replayed for ever.
fn check_skew(headers: &HeaderMap) -> Result<i64> {
    let time = header(headers, "x-amz-date").or_else(|| header(headers, "date")).and_then(syntax::date);
    let time = time.filter(|time| *time >= 0);
    let time = time.ok_or_else(|| fail!(AccessDenied, "a valid Date or x-amz-date header is required"))?;
    if (time - now_seconds()).abs() > CLOCK_SKEW_MAX {
        return Err(fail!(RequestTimeTooSkewed, "the time of the request is too far from the time of the server"));
    }
    Ok(time)
}

/// A setting that is repeated or is not UTF-8 would be signed, and then not be applied as it was meant.
fn check_unambiguous(headers: &HeaderMap) -> Result {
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
    Ok(())
}
