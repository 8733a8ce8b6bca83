//! Refuses a request that asks for a protection which it would not get: a lock, encryption, a grant or a condition.
//!
//! Amazon keeps adding such headers and elements. So each family has a list of those that take effect here.

use crate::call::{parameter, parameters};
use crate::error::Result;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Uri};
use quick_xml::events::Event;

const ENCRYPTION: &[&str] = &[
    "",
    "-aws-kms-key-id",
    "-bucket-key-enabled",
    "-context",
    "-customer-algorithm",
    "-customer-key",
    "-customer-key-md5",
];

/// The start of the names of a family of headers, and the endings that take effect.
const HEADERS: [(&str, &[&str]); 11] = [
    ("x-amz-bucket-object-lock", &["-enabled", "-token"]),
    ("x-amz-copy-source-if", &["-match", "-modified-since", "-none-match", "-unmodified-since"]),
    ("x-amz-copy-source-server-side-encryption", ENCRYPTION),
    ("x-amz-expected-", &["bucket-owner"]),
    ("x-amz-grant", &["-full-control", "-read", "-read-acp", "-write", "-write-acp"]),
    ("x-amz-if-", &["match-initiated-time", "match-last-modified-time", "match-size"]),
    ("x-amz-mfa", &[]),
    ("x-amz-object-lock", &["-legal-hold", "-mode", "-retain-until-date"]),
    ("x-amz-server-side-encryption", ENCRYPTION),
    ("x-amz-source-expected-", &["bucket-owner"]),
    ("x-amz-write-offset-bytes", &[]),
];

/// A subresource, and the children of its document's root. `s3s` skips other children, but refuses deeper elements.
const ELEMENTS: [(&str, &[&str]); 9] = [
    ("delete", &["Object", "Quiet"]),
    ("encryption", &["Rule"]),
    ("legal-hold", &["Status"]),
    ("object-lock", &["ObjectLockEnabled", "Rule"]),
    ("ownershipControls", &["Rule"]),
    ("publicAccessBlock", &["BlockPublicAcls", "BlockPublicPolicy", "IgnorePublicAcls", "RestrictPublicBuckets"]),
    ("retention", &["Mode", "RetainUntilDate"]),
    ("versioning", &["MfaDelete", "Status"]),
    ("website", &["ErrorDocument", "IndexDocument", "RedirectAllRequestsTo", "RoutingRules"]),
];

pub fn check_headers(headers: &HeaderMap) -> Result {
    let is_unknown = |name: &str| {
        HEADERS.iter().any(|(start, endings)| name.strip_prefix(start).is_some_and(|rest| !endings.contains(&rest)))
    };
    match headers.keys().find(|name| is_unknown(name.as_str())) {
        Some(name) => Err(fail!(NotImplemented, "the header {name} is not supported")),
        None => Ok(()),
    }
}

/// Refuses the changes of an object that are not supported, before `s3s` complains of their input.
pub fn check_change(request: &Parts, names_object: bool) -> Result {
    let is_asked = |name: &&str| names_object && parameter(&request.uri, name).is_some();
    match ["annotation", "encryption", "renameObject"].into_iter().find(is_asked) {
        Some(name) if request.method == Method::PUT => {
            Err(fail!(NotImplemented, "`{name}` is not supported for an object"))
        }
        _ => Ok(()),
    }
}

/// Refuses the conditions of HTTP on a change that does not evaluate them.
pub fn check_conditions(request: &Parts, names_object: bool) -> Result {
    let is_property = |name: &str| ["acl", "legal-hold", "retention", "tagging"].contains(&name);
    let is_about_body = || names_object && !parameters(&request.uri).any(|(name, _)| is_property(&name));
    let evaluated: &[&str] = match request.method {
        Method::GET | Method::HEAD => return Ok(()),
        // Some clients repeat the conditions of an upload's completion in its other requests, which replace nothing.
        Method::PUT | Method::POST if is_about_body() => &["if-match", "if-none-match"],
        Method::DELETE if is_about_body() && parameter(&request.uri, "uploadId").is_none() => &["if-match"],
        _ => &[],
    };
    let is_ignored = |name: &&str| request.headers.contains_key(*name) && !evaluated.contains(name);
    match ["if-match", "if-none-match", "if-unmodified-since"].into_iter().find(is_ignored) {
        Some(name) => Err(fail!(NotImplemented, "the header {name} is not supported in this request")),
        None => Ok(()),
    }
}

pub fn check_elements(uri: &Uri, document: &str) -> Result {
    if document.is_empty() {
        return Ok(());
    }
    let mut documents = ELEMENTS.iter().filter(|(subresource, _)| parameter(uri, subresource).is_some());
    documents.try_for_each(|(_, known)| check_children(document, known))
}

fn check_children(document: &str, known: &[&str]) -> Result {
    let mut reader = quick_xml::Reader::from_str(document);
    reader.config_mut().expand_empty_elements = true;
    let mut depth = 0;
    loop {
        match reader.read_event().map_err(|_| fail!(MalformedXML, "the document is not well-formed"))? {
            Event::Start(element) => {
                let name = element.name().into_inner();
                if depth == 1 && !known.contains(&name) {
                    return Err(fail!(NotImplemented, "the element {name:.64} is not supported"));
                }
                depth += 1;
            }
            Event::End(_) => depth -= 1,
            Event::Eof => return Ok(()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: &str, target: &str, header: &str) -> Parts {
        hyper::Request::builder().method(method).uri(target).header(header, "x").body(()).unwrap().into_parts().0
    }

    #[test]
    fn an_unknown_header_of_a_protecting_family_is_refused() {
        let passes = |name: &str| check_headers(&request("PUT", "/b/k", name).headers).is_ok();
        for name in ["object-lock-event-hold", "server-side-encryption-key", "grant-list", "if-match-tag", "mfa"] {
            assert!(!passes(&format!("x-amz-{name}")), "{name}");
        }
        for name in ["object-lock-mode", "server-side-encryption", "meta-object-lock", "user-agent"] {
            assert!(passes(&format!("x-amz-{name}")), "{name}");
        }
    }

    #[test]
    fn a_change_takes_only_the_conditions_that_it_evaluates() {
        for (method, target, header, passes) in [
            ("GET", "/b/k", "if-unmodified-since", true),
            ("PUT", "/b/k", "if-none-match", true),
            ("POST", "/b/k?uploads", "if-none-match", true),
            ("DELETE", "/b/k?versionId=1", "if-match", true),
            ("PUT", "/b/k", "if-unmodified-since", false),
            ("PUT", "/b/k?tagging", "if-match", false),
            ("PUT", "/b?policy", "if-none-match", false),
            ("POST", "/b?delete", "if-match", false),
            ("DELETE", "/b/k", "if-none-match", false),
            ("DELETE", "/b/k?uploadId=1", "if-match", false),
        ] {
            let outcome = check_conditions(&request(method, target, header), target.starts_with("/b/k"));
            assert_eq!(outcome.is_ok(), passes, "{method} {target} {header}");
        }
    }

    #[test]
    fn an_unknown_element_of_a_protecting_document_is_refused() {
        for (query, content, passes) in [
            ("retention", "<Mode>COMPLIANCE</Mode><RetainUntilDate/>", true),
            ("retention", "<Mode>COMPLIANCE</Mode><EventHold>ON</EventHold>", false),
            ("publicAccessBlock", "<BlockPublicACLs/>", false),
            ("versioning", "<MFADelete>Enabled</MFADelete>", false),
            ("delete", "<Object><Key>k</Key></Object><Quiet>true</Quiet>", true),
            ("tagging", "<Other/>", true),
        ] {
            let outcome = check_elements(&format!("/b?{query}").parse().unwrap(), &format!("<R>{content}</R>"));
            assert_eq!(outcome.is_ok(), passes, "{content}");
        }
    }
}
