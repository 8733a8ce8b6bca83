//! Signature V2, in a header, a query or a form.

use super::{Sender, check_skew, joined, mismatch, now_seconds};
use crate::call::{header, parameter, parameters};
use crate::error::Result;
use cairn_objects::catalog::View;
use hyper::HeaderMap;
use hyper::http::request::Parts;
use ring::hmac;
use std::collections::BTreeSet;

/// The parameters that the signature covers.
const COVERED: &str = "accelerate acl analytics cors defaultObjectAcl delete inventory lifecycle location logging \
    metrics notification object-lock partNumber policy replication requestPayment response-cache-control \
    response-content-disposition response-content-encoding response-content-language response-content-type \
    response-expires restore select select-type storageClass tagging torrent uploadId uploads versionId versioning \
    versions website";
/// Newer subresources. Adding one must not turn a signed request into another operation.
const UNCOVERED: [&str; 6] =
    ["encryption", "legal-hold", "ownershipControls", "policyStatus", "publicAccessBlock", "retention"];

fn subresources(request: &Parts) -> Result<String> {
    let mut all: Vec<_> = parameters(&request.uri).collect();
    all.sort();
    if all.iter().any(|(name, _)| UNCOVERED.contains(&&**name)) || all.windows(2).any(|pair| pair[0].0 == pair[1].0) {
        return Err(fail!(InvalidRequest, "this request needs Signature V4"));
    }
    let mut text = String::new();
    for (name, value) in all.iter().filter(|(name, _)| COVERED.split(' ').any(|it| it == name)) {
        text.push(if text.is_empty() { '?' } else { '&' });
        text.extend([&**name, if value.is_empty() { "" } else { "=" }, &**value]);
    }
    Ok(text)
}

/// The texts of which the client may have signed one. For a bucket, botocore signs `/BUCKET/` and sends `/BUCKET`.
fn signed_texts(request: &Parts, bucket_in_host: Option<&str>, date: &str) -> Result<Vec<String>> {
    let value = |name: &str| String::from_utf8_lossy(&joined(&request.headers, name)).into_owned();
    let mut start = format!("{}\n{}\n{}\n{date}\n", request.method, value("content-md5"), value("content-type"));
    let names = request.headers.keys().map(|name| name.as_str()).filter(|name| name.starts_with("x-amz-"));
    start.extend(BTreeSet::from_iter(names).into_iter().map(|name| format!("{name}:{}\n", value(name))));
    let path = bucket_in_host.map(|bucket| format!("/{bucket}")).unwrap_or_default() + request.uri.path();
    let query = subresources(request)?;
    let names_bucket = path.len() > 1 && path.matches('/').count() == 1;
    Ok([""].into_iter().chain(names_bucket.then_some("/")).map(|end| format!("{start}{path}{end}{query}")).collect())
}

async fn verify(view: &View, access_key: &str, texts: Vec<String>, signature: &str) -> Result<Sender> {
    let (sender, secret) = Sender::claimed(view, access_key).await?;
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
    let tag = base64_simd::STANDARD.decode_to_vec(signature).map_err(|_| mismatch())?;
    texts.iter().any(|text| hmac::verify(&key, text.as_bytes(), &tag).is_ok()).then_some(sender).ok_or_else(mismatch)
}

/// `fields` is the header `Authorization` without `AWS `.
pub async fn verify_header(view: &View, request: &Parts, bucket_in_host: Option<&str>, fields: &str) -> Result<Sender> {
    let malformed = || fail!(InvalidArgument, "the Authorization header is not AWS KEY:SIGNATURE");
    let (access_key, signature) = fields.rsplit_once(':').ok_or_else(malformed)?;
    check_skew(&request.headers)?;
    let date = header(&request.headers, "date").filter(|_| !request.headers.contains_key("x-amz-date"));
    let texts = signed_texts(request, bucket_in_host, date.unwrap_or_default())?;
    verify(view, access_key, texts, signature).await
}

pub async fn verify_query(view: &View, request: &Parts, bucket_in_host: Option<&str>) -> Result<Sender> {
    let fields = ["AWSAccessKeyId", "Expires", "Signature"].map(|name| parameter(&request.uri, name));
    let [Some(access_key), Some(expires), Some(signature)] = fields else {
        return Err(fail!(InvalidRequest, "a presigned URL needs AWSAccessKeyId, Expires and Signature"));
    };
    if !expires.parse().is_ok_and(|end: i64| now_seconds() < end) {
        return Err(fail!(AccessDenied, "Request has expired"));
    }
    let texts = signed_texts(request, bucket_in_host, &expires)?;
    verify(view, &access_key, texts, &signature).await
}

pub async fn verify_form(view: &View, fields: &HeaderMap) -> Result<Sender> {
    let fields = ["awsaccesskeyid", "policy", "signature"].map(|name| header(fields, name));
    let [Some(access_key), Some(policy), Some(signature)] = fields else {
        return Err(fail!(InvalidArgument, "a signed form needs the fields AWSAccessKeyId, policy and signature"));
    };
    verify(view, access_key, vec![policy.to_owned()], signature).await
}
