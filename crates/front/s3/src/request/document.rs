//! Bodies that are XML or JSON documents. They are read whole, verified, and then parsed by `s3s`.

use super::body::Payload;
use super::shares::Share;
use crate::call::{parameter, parameters};
use crate::digests::{self, Digests};
use crate::error::Result;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method};

/// Enough for 10,000 parts with checksums, or 1,000 keys of the greatest length.
const SIZE_MAX: usize = 4 << 20;
/// So much of each document is not counted, so that large ones cannot keep small ones out.
const UNCOUNTED_MAX: usize = 64 << 10;

/// Whether the body may be a document. All others are object data.
pub fn is_expected(request: &Parts, names_object: bool) -> bool {
    let is_property = |name: &str| ["acl", "legal-hold", "retention", "tagging"].contains(&name);
    match request.method {
        Method::PUT => !names_object || parameters(&request.uri).any(|(name, _)| is_property(&name)),
        ref method => method == Method::POST,
    }
}

/// Memory is counted as the bytes arrive, so announcing a size reserves nothing.
pub async fn read(request: &Parts, mut payload: Payload, memory: &mut Share<'_>) -> Result<String> {
    let mut body = Vec::new();
    while let Some(bytes) = payload.next().await? {
        let size = body.len() + bytes.len();
        if payload.size.unwrap_or(size as u64) > SIZE_MAX as u64 {
            return Err(fail!(MaxMessageLengthExceeded, "the body is larger than {SIZE_MAX} bytes"));
        }
        if size > UNCOUNTED_MAX {
            memory.grow(bytes.len())?;
        }
        body.extend_from_slice(&bytes);
    }
    if body.is_empty() {
        return Ok(String::new());
    }
    // The checksum headers of CompleteMultipartUpload are about the object.
    let completes = parameter(&request.uri, "uploadId").is_some();
    let own = request.headers.iter().filter(|(name, _)| !completes || *name == "content-md5");
    let mut digests =
        Digests::new(&own.map(|(name, value)| (name.clone(), value.clone())).collect::<HeaderMap>(), None)?;
    digests.update(&body);
    digests.finish(&payload.trailers)?;
    let text = String::from_utf8(body).map_err(|_| fail!(MalformedXML, "the document is not UTF-8"))?;
    if completes {
        refuse_unknown_checksums(&text)?;
    }
    if parameter(&request.uri, "policy").is_some() && text.trim_start().starts_with('{') {
        Ok(text)
    } else {
        without_cdata(&text)
    }
}

fn refuse_unknown_checksums(xml: &str) -> Result {
    let elements = xml.split("<Checksum").skip(1).filter_map(|rest| rest.split('<').next()?.split_once('>'));
    let mut filled = elements.filter(|(_, value)| !value.trim().is_empty());
    filled.try_for_each(|(name, _)| digests::parse_algorithm(name).map(drop))
}

/// Turns CDATA sections into escaped text, because `s3s` reads them as empty. Comments are dropped.
fn without_cdata(mut rest: &str) -> Result<String> {
    let mut xml = String::new();
    let malformed = || fail!(MalformedXML, "a CDATA section or comment is malformed");
    while let Some((before, markup)) = rest.split_once("<!") {
        xml.push_str(before);
        if let Some(section) = markup.strip_prefix("[CDATA[") {
            let text;
            (text, rest) = section.split_once("]]>").ok_or_else(malformed)?;
            xml.push_str(&text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"));
        } else {
            rest = markup.strip_prefix("--").and_then(|comment| comment.split_once("-->")).ok_or_else(malformed)?.1;
        }
    }
    xml.push_str(rest);
    if xml.len() > SIZE_MAX || xml.contains("<!") { Err(malformed()) } else { Ok(xml) }
}
