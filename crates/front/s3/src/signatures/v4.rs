//! Signature V4, in a header, a query or a form, and on the chunks of a body.

use super::{CLOCK_SKEW_MAX, Sender, check_skew, joined, mismatch, now_seconds};
use crate::call::{header, parameter, parameters};
use crate::digests::hex;
use crate::error::Result;
use crate::request::syntax;
use cairn_objects::catalog::View;
use hyper::HeaderMap;
use hyper::http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use ring::hmac;
use sha2::{Digest, Sha256};

pub const ALGORITHM: &str = "AWS4-HMAC-SHA256";
pub const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
pub const IN_PATH: &AsciiSet = &IN_QUERY.remove(b'/');
const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
/// The longest life of a presigned URL, in seconds.
pub const EXPIRES_MAX: i64 = 7 * 86_400;

/// The key for a scope: `DATE/REGION/SERVICE/aws4_request`.
pub fn signing_key(secret: &str, scope: &str) -> hmac::Key {
    let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
    scope
        .split('/')
        .fold(key(format!("AWS4{secret}").as_bytes()), |last, part| key(hmac::sign(&last, part.as_bytes()).as_ref()))
}

/// Verifies the signature of a request, and then those of its chunks, each of which covers the one before.
pub struct Chain {
    key: hmac::Key,
    time_and_scope: String,
    previous: String,
}

impl Chain {
    pub fn new(secret: &str, time: &str, scope: &str, previous: &str) -> Self {
        Self { key: signing_key(secret, scope), time_and_scope: format!("{time}\n{scope}"), previous: previous.into() }
    }

    async fn open(view: &View, credential: &str, time: &str) -> Result<(Sender, Self)> {
        let [access_key, date, _region, "s3", "aws4_request"] = credential.split('/').collect::<Vec<_>>()[..] else {
            return Err(fail!(AuthorizationHeaderMalformed, "a credential is KEY/DATE/REGION/s3/aws4_request"));
        };
        if time.get(..8) != Some(date) {
            return Err(fail!(SignatureDoesNotMatch, "the credential has another date than the request"));
        }
        let (sender, secret) = Sender::claimed(view, access_key).await?;
        Ok((sender, Self::new(&secret, time, &credential[access_key.len() + 1..], "")))
    }

    fn verify(&mut self, text: &str, signature: &str) -> Result {
        let tag = cairn_types::hex::decode(signature).ok_or_else(mismatch)?;
        hmac::verify(&self.key, text.as_bytes(), &tag).map_err(|_| mismatch())?;
        signature.clone_into(&mut self.previous);
        Ok(())
    }

    pub fn verify_chunk(&mut self, sha256: &[u8], signature: &str) -> Result {
        let start = &self.time_and_scope;
        let text = format!("{ALGORITHM}-PAYLOAD\n{start}\n{}\n{EMPTY_SHA256}\n{}", self.previous, hex(sha256));
        self.verify(&text, signature)
    }

    pub fn verify_trailers(&mut self, sha256: &[u8], signature: &str) -> Result {
        let text = format!("{ALGORITHM}-TRAILER\n{}\n{}\n{}", self.time_and_scope, self.previous, hex(sha256));
        self.verify(&text, signature)
    }

    fn verify_request(&mut self, request: &Parts, signed: &str, payload: &str, signature: &str) -> Result {
        let query = canonical_query(request);
        let names = signed_names(&request.headers, signed)?;
        let mut verify_with = |path: &str, is_space: fn(char) -> bool| {
            let start = format!("{}\n{path}\n{query}\n", request.method);
            let headers = canonical_headers(request, &names, is_space);
            let hash = Sha256::new().chain_update(start).chain_update(headers).chain_update(payload).finalize();
            let text = format!("{ALGORITHM}\n{}\n{}", self.time_and_scope, hex(&hash));
            self.verify(&text, signature)
        };
        // Clients differ in whether they collapse the spaces of Unicode, which occur in file names.
        let mut verify_path =
            |path: &str| verify_with(path, char::is_whitespace).or_else(|_| verify_with(path, |c| c == ' '));
        // Some sign the path as they send it, and others in its canonical encoding.
        verify_path(request.uri.path()).or_else(|_| {
            let decoded: Vec<u8> = percent_decode_str(request.uri.path()).collect();
            verify_path(&percent_encode(&decoded, IN_PATH).to_string())
        })
    }
}

fn canonical_query(request: &Parts) -> String {
    let encode = |text: &str| percent_encode(text.as_bytes(), IN_QUERY).to_string();
    let signed = parameters(&request.uri).filter(|(name, _)| name != "X-Amz-Signature");
    let mut pairs: Vec<_> = signed.map(|(name, value)| [encode(&name), encode(&value)]).collect();
    pairs.sort_unstable();
    pairs.iter().map(|pair| pair.join("=")).collect::<Vec<_>>().join("&")
}

/// The names of the signed headers. Whoever holds a presigned URL must not be able to add a setting such as
/// `x-amz-copy-source`, so all of those must be signed.
fn signed_names<'a>(headers: &HeaderMap, signed: &'a str) -> Result<Vec<&'a str>> {
    let mut names: Vec<&str> = signed.split(';').collect();
    names.sort_unstable();
    names.dedup();
    let is_required = |name: &str| name.starts_with("x-amz-") && name != "x-amz-content-sha256";
    let mut sent = headers.keys().map(|name| name.as_str());
    if let Some(name) = sent.find(|name| is_required(name) && names.binary_search(name).is_err()) {
        return Err(fail!(AccessDenied, "the header {name} is not signed"));
    }
    if signed.contains(|c: char| c.is_ascii_uppercase()) {
        return Err(fail!(SignatureDoesNotMatch, "the names of signed headers are in lower case"));
    }
    Ok(names)
}

fn canonical_headers(request: &Parts, names: &[&str], is_space: fn(char) -> bool) -> Vec<u8> {
    let mut text = Vec::new();
    for name in names {
        let value = match String::from_utf8(joined(&request.headers, name)) {
            Ok(value) => {
                value.split(is_space).filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ").into_bytes()
            }
            Err(other) => other.into_bytes(),
        };
        text.extend([name.as_bytes(), b":", &value, b"\n"].concat());
    }
    text.extend(format!("\n{}\n", names.join(";")).as_bytes());
    text
}

/// What stands for the body in the signed text. Older versions of curl sign its digest without sending it.
fn signed_payload(headers: &HeaderMap) -> Result<&str> {
    let has_body =
        headers.contains_key("transfer-encoding") || header(headers, "content-length").is_some_and(|it| it != "0");
    match header(headers, "x-amz-content-sha256") {
        Some(payload) => Ok(payload),
        None if has_body => Err(fail!(InvalidRequest, "the header x-amz-content-sha256 is missing")),
        None => Ok(EMPTY_SHA256),
    }
}

/// `fields` is the header `Authorization` without the algorithm.
pub async fn verify_header(view: &View, request: &Parts, fields: &str) -> Result<(Sender, Chain)> {
    let field = |name: &str| {
        let value = fields.split(',').find_map(|field| field.trim().strip_prefix(name)?.strip_prefix('='));
        value.ok_or_else(|| fail!(AuthorizationHeaderMalformed, "the Authorization header has no {name}"))
    };
    let time = syntax::compact_date(check_skew(&request.headers)?.cast_unsigned() * 1000);
    let payload = signed_payload(&request.headers)?;
    let credential = field("Credential")?;
    let (sender, mut chain) = Chain::open(view, credential, &time).await?;
    chain.verify_request(request, field("SignedHeaders")?, payload, field("Signature")?)?;
    Ok((sender, chain))
}

pub async fn verify_query(view: &View, request: &Parts) -> Result<Sender> {
    let invalid = |name: &str| fail!(AuthorizationQueryParametersError, "X-Amz-{name} is missing or invalid");
    let field = |name: &str| parameter(&request.uri, &format!("X-Amz-{name}")).ok_or_else(|| invalid(name));
    if field("Algorithm")? != ALGORITHM {
        return Err(invalid("Algorithm"));
    }
    let time = field("Date")?;
    let credential = field("Credential")?;
    let age = now_seconds() - syntax::date(&time).ok_or_else(|| invalid("Date"))?;
    let expires = field("Expires")?.parse::<i64>().ok().filter(|seconds| (1..=EXPIRES_MAX).contains(seconds));
    if age >= expires.ok_or_else(|| fail!(AccessDenied, "X-Amz-Expires must be between 1 second and 7 days"))? {
        return Err(fail!(AccessDenied, "Request has expired"));
    }
    if age < -CLOCK_SKEW_MAX {
        return Err(fail!(RequestTimeTooSkewed, "the URL is not valid yet"));
    }
    let (sender, mut chain) = Chain::open(view, &credential, &time).await?;
    chain.verify_request(request, &field("SignedHeaders")?, "UNSIGNED-PAYLOAD", &field("Signature")?).map(|()| sender)
}

/// A form is valid until its policy expires, however long ago it was signed.
pub async fn verify_form(view: &View, fields: &HeaderMap) -> Result<Sender> {
    let names = ["x-amz-algorithm", "x-amz-credential", "x-amz-date", "policy", "x-amz-signature"];
    let [Some(ALGORITHM), Some(credential), Some(time), Some(policy), Some(signature)] =
        names.map(|it| header(fields, it))
    else {
        return Err(fail!(InvalidArgument, "a form with Signature V4 needs the fields {}", names.join(", ")));
    };
    let (sender, mut chain) = Chain::open(view, credential, time).await?;
    chain.verify(policy, signature).map(|()| sender)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_without_a_body_may_omit_its_digest() {
        assert_eq!(signed_payload(&HeaderMap::new()).unwrap(), hex(&Sha256::digest("")));
        for (name, value) in [("content-length", "1"), ("transfer-encoding", "chunked")] {
            let mut headers = HeaderMap::new();
            crate::call::set(&mut headers, name, value);
            assert!(signed_payload(&headers).is_err(), "{name}");
        }
    }
}
