//! One request: its sender, its settings and its payload.

use crate::error::Result;
use crate::keepalive::EarlyHeaders;
use crate::metering::Exchange;
use crate::request::body::Payload;
use crate::request::safeguards;
use crate::signatures::Sender;
use crate::{attributes, digests};
use cairn_objects::Objects;
use cairn_objects::catalog::{User, View};
use cairn_objects::policy::Policy;
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::Extensions;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Uri};
use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

/// The other end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    pub ip: IpAddr,
    pub is_secure: bool,
}

pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    std::str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// Sets a header, unless the value cannot be one.
pub fn set(headers: &mut HeaderMap, name: &str, value: impl AsRef<[u8]>) {
    if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_ref())) {
        headers.insert(name, value);
    }
}

pub fn parameters(uri: &Uri) -> impl Iterator<Item = (Cow<'_, str>, Cow<'_, str>)> {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
}

pub fn parameter(uri: &Uri, name: &str) -> Option<String> {
    parameters(uri).find(|(it, _)| it == name).map(|(_, value)| value.into_owned())
}

/// Some clients move the `x-amz-*` headers of a presigned URL into its query, which only Signature V4 covers.
fn settings_from_query(uri: &Uri, headers: &mut HeaderMap) -> Result {
    const OF_SIGNATURE: [&str; 7] =
        ["algorithm", "content-sha256", "credential", "date", "expires", "signature", "signedheaders"];
    let is_v2 = crate::signatures::is_v2(uri, headers);
    for (name, value) in parameters(uri) {
        let name = name.to_ascii_lowercase();
        let is_setting = name.strip_prefix("x-amz-").is_some_and(|rest| !OF_SIGNATURE.contains(&rest));
        // The JavaScript SDK adds the CRC of an empty body, because it does not know the real one.
        if !is_setting || headers.contains_key(&name) || (name == "x-amz-checksum-crc32" && value == "AAAAAA==") {
            continue;
        }
        if is_v2 || name.starts_with("x-amz-copy-source") {
            return Err(fail!(NotImplemented, "{name} must be a header in this request"));
        }
        let (Ok(header), Ok(value)) = (HeaderName::try_from(&name), HeaderValue::from_bytes(value.as_bytes())) else {
            return Err(fail!(InvalidArgument, "an x-amz- parameter is not valid as a header"));
        };
        headers.try_insert(header, value).map_err(|_| fail!(InvalidArgument, "the query has too many parameters"))?;
    }
    Ok(())
}

pub struct Call {
    pub objects: Objects,
    pub view: Arc<View>,
    /// None for an anonymous request.
    pub user: Option<Arc<User>>,
    /// The policy of the access key.
    pub limits: Option<Policy>,
    /// The headers of the request, or the fields of its form.
    pub headers: HeaderMap,
    /// The object data, until an operation takes it.
    pub payload: Option<Box<Payload>>,
    pub is_form: bool,
    /// The request adds to an upload whose settings were checked when the same user created it.
    pub continues_upload: bool,
    pub uri: Uri,
    /// The tags that the request sets, for conditions of the policy.
    pub tags: Vec<(String, String)>,
    /// Headers for the response, also for an error.
    pub reply: HeaderMap,
    /// What the service needs to finish a successful response.
    pub reply_extensions: Extensions,
    pub early_headers: EarlyHeaders,
    pub peer: Peer,
    /// None for a request that did not come through a gateway.
    pub exchange: Option<Arc<Exchange>>,
}

impl Call {
    pub fn new(objects: &Objects, request: Parts, peer: Peer, sender: Sender, form: Option<HeaderMap>) -> Result<Self> {
        let mut headers = request.headers;
        let is_form = form.is_some();
        if let Some(mut fields) = form {
            // Only the fields are covered by the form's policy.
            for name in ["host", "referer", "user-agent"] {
                fields.remove(name);
                headers.get(name).into_iter().for_each(|value| set(&mut fields, name, value));
            }
            fields.remove("acl").into_iter().for_each(|acl| set(&mut fields, "x-amz-acl", acl));
            headers = fields;
        } else {
            settings_from_query(&request.uri, &mut headers)?;
        }
        digests::refuse_unknown(&headers)?;
        safeguards::check_headers(&headers)?;
        Ok(Self {
            objects: objects.clone(),
            view: objects.catalog().view(),
            user: sender.user,
            limits: sender.limits,
            tags: attributes::requested_tags(&headers, is_form)?,
            headers,
            payload: None,
            is_form,
            continues_upload: false,
            uri: request.uri,
            reply: HeaderMap::new(),
            reply_extensions: Extensions::new(),
            early_headers: EarlyHeaders::default(),
            peer,
            exchange: None,
        })
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        header(&self.headers, name)
    }

    pub fn set(&mut self, name: &str, value: impl AsRef<[u8]>) {
        set(&mut self.reply, name, value);
    }

    /// `s3s` takes a request for a subresource that it does not know for one on the object or bucket itself. That
    /// must not overwrite or delete it.
    pub fn refuse_subresources(&self) -> Result {
        let is_subresource = |(name, value): &(Cow<'_, str>, Cow<'_, str>)| {
            let is_header = name.to_ascii_lowercase().starts_with("x-amz-") || name.starts_with("content-");
            (value.is_empty() && !is_header) || ["uploadId", "partNumber"].contains(&&**name)
        };
        match parameters(&self.uri).find(is_subresource) {
            Some((name, _)) => {
                Err(fail!(NotImplemented, "this request is not supported with `{}`", name.escape_debug()))
            }
            None => Ok(()),
        }
    }
}
