//! Has `s3s` choose the operation of a request, parse its parameters and its document, and write the response.
//!
//! `s3s` sees neither the signature nor object data, nor the headers of which it would refuse legal values. The
//! operation gets those from its [`Call`].

use crate::attributes::STANDARD_HEADERS;
use crate::call::{Call, parameter, set};
use crate::error::Result;
use crate::request::safeguards;
use crate::service::text_of;
use crate::{keepalive, ops};
use cairn_objects::catalog::GatewaySettings;
use hyper::http::Extensions;
use hyper::{Method, Request, Response, Uri};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::host::{S3Host, VirtualHost};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::validation::NameValidation;
use s3s::{Body, S3Result};
use std::sync::{Arc, Mutex};

const COPY_SOURCE: &str = "x-amz-copy-source";

#[derive(Clone)]
pub struct Domains(pub Vec<String>);

/// The name in a `Host` header.
fn host_name(host: &str) -> String {
    host.rsplit_once(':').map_or(host, |(name, _)| name).to_ascii_lowercase()
}

impl Domains {
    pub fn bucket_of(&self, host: &str) -> Option<String> {
        let host = host_name(host);
        let buckets = self.0.iter().filter_map(|domain| host.strip_suffix(domain.as_str())?.strip_suffix('.'));
        buckets.min_by_key(|bucket| bucket.len()).filter(|_| !self.0.contains(&host)).map(str::to_owned)
    }

    /// The bucket whose website has this host. If the API has it too, the longer domain wins, and in a tie the API.
    pub fn website_of(&self, host: &str, settings: &GatewaySettings) -> Option<String> {
        let host = host_name(host);
        let host = host.trim_end_matches('.');
        let site = settings.site_of(host)?;
        let has_host =
            |domain: &str| host.strip_suffix(domain).is_some_and(|start| start.is_empty() || start.ends_with('.'));
        let is_api = self.0.iter().any(|domain| domain.len() >= site.domain.len() && has_host(domain));
        (!is_api).then(|| site.bucket.to_owned())
    }
}

impl S3Host for Domains {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(self.bucket_of(host).into_iter().fold(VirtualHost::new(host), VirtualHost::with_bucket))
    }
}

/// The names that a bucket may have. The rules for a new one are stricter.
struct BucketNames;

impl NameValidation for BucketNames {
    fn validate_bucket_name(&self, name: &str) -> bool {
        s3s::path::check_bucket_name(&name.replace('_', "-"))
    }
}

/// Carries a call through `s3s`, as an extension of the request.
#[derive(Clone)]
pub struct Handover(Arc<Mutex<Option<Call>>>);

impl Handover {
    pub fn take(extensions: &Extensions) -> Call {
        extensions.get::<Self>().and_then(|it| it.0.lock().ok()?.take()).expect("a request has one call")
    }
}

fn is_hidden(name: &str) -> bool {
    STANDARD_HEADERS.contains(&name)
        || ["authorization", "range"].contains(&name)
        || ["if-", "x-amz-copy-source-if-", "x-amz-meta-"].iter().any(|prefix| name.starts_with(prefix))
}

fn plain_target(uri: &Uri) -> Result<Uri> {
    let Some(query) = uri.query() else { return Ok(uri.clone()) };
    let is_hidden = |name: &str| ["Signature", "X-Amz-Signature"].contains(&name) || name.starts_with("response-");
    let is_kept = |pair: &&str| !form_urlencoded::parse(pair.as_bytes()).any(|(name, _)| is_hidden(&name));
    let query: Vec<&str> = query.split('&').filter(is_kept).collect();
    format!("{}?{}", uri.path(), query.join("&")).parse().map_err(|_| fail!(InvalidURI, "the query is malformed"))
}

pub struct Router(S3Service);

impl Router {
    pub fn new(domains: Domains) -> Self {
        let mut builder = S3ServiceBuilder::new(ops::Operations);
        builder.set_host(domains);
        builder.set_validation(BucketNames);
        let mut config = S3Config::default();
        // The gateway reads object data itself, and has judged the request by its subresources, not by `x-id`.
        config.put_object_max_size = None;
        config.normalize_content_length = false;
        config.operation_id_routing = false;
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        Self(builder.build())
    }

    pub async fn run(&self, method: Method, call: Call, document: String) -> Result<Response<Body>> {
        safeguards::check_elements(&call.uri, &document)?;
        let mut request = Request::new(Body::from(document));
        *request.uri_mut() = plain_target(&call.uri)?;
        *request.method_mut() = method;
        for (name, value) in call.headers.iter().filter(|(name, _)| !is_hidden(name.as_str())) {
            request.headers_mut().append(name, value.clone());
        }
        let early = call.headers.contains_key(COPY_SOURCE).then(|| Arc::clone(&call.early_headers));
        if early.is_some() {
            // Only its presence matters for the choice of the operation.
            set(request.headers_mut(), COPY_SOURCE, "bucket/key");
        }
        let s3 = self.0.clone();
        let has_attributes = parameter(&call.uri, "attributes").is_some();
        request.extensions_mut().insert(Handover(Arc::new(Mutex::new(Some(call)))));
        let work = Box::pin(async move {
            s3.call(request).await.unwrap_or_else(|error| fail!(InternalError, "{error:?}").into_response())
        });
        let mut response = match early {
            Some(early) => keepalive::answer(work, early).await,
            None => work.await,
        };
        if has_attributes && text_of(&response).contains("<GetObjectAttributes") {
            // Only this response has an ETag without quotes.
            let text =
                text_of(&response).replace("&quot;", "").replace("<ETag>\"", "<ETag>").replace("\"</ETag>", "</ETag>");
            *response.body_mut() = text.into();
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_subdomain_names_a_bucket() {
        let domains = Domains(vec!["example.com".into(), "s3.example.com".into()]);
        assert_eq!(domains.bucket_of("A.b.S3.example.com:9000").as_deref(), Some("a.b"));
        for host in ["s3.example.com", "example.com:80", "localhost:9000", "otherexample.com"] {
            assert_eq!(domains.bucket_of(host), None, "{host}");
        }
    }

    #[test]
    fn no_website_takes_a_name_of_the_api() {
        let domains = Domains(vec!["s3.example.com".into()]);
        let hosts = ["*.example.com", "s3.example.com", "*.s3.example.com", "*.web.s3.example.com"];
        let settings = GatewaySettings { access_log: false, website_hosts: hosts.map(str::to_owned).into() };
        for host in ["Blog.example.com.:9000", "blog.web.s3.example.com"] {
            assert_eq!(domains.website_of(host, &settings).as_deref(), Some("blog"), "{host}");
        }
        for host in ["s3.example.com", "blog.s3.example.com:443", "10.0.0.1:9000"] {
            assert_eq!(domains.website_of(host, &settings), None, "{host}");
        }
    }
}
