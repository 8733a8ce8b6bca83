//! Serves a bucket as a website, as Amazon's website endpoints do. Guide: `docs/guide/websites.md`.
//!
//! Every visitor is anonymous, so a website shows nothing that the API would not give to anyone.

pub mod configuration;
mod redirects;

use crate::attributes::REDIRECT;
use crate::call::{Call, Peer, header, set};
use crate::error::{Failure, Result};
use crate::metering::Exchange;
use crate::ops::read;
use crate::permissions::Access;
use crate::service::with_status;
use crate::signatures::Sender;
use cairn_objects::catalog::Bucket;
use cairn_objects::{Error, Found, Objects};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use redirects::Address;
use s3s::Body;
use s3s::dto::WebsiteConfiguration;
use std::sync::Arc;

/// The headers that a bucket's policy may ask for.
const VISITOR_HEADERS: [&str; 2] = ["referer", "user-agent"];
/// These apply to the page that was asked for, and not to the error document.
const PAGE_HEADERS: [&str; 6] =
    ["if-match", "if-modified-since", "if-none-match", "if-range", "if-unmodified-since", "range"];

/// One request to a website.
struct Visit<'a> {
    /// Has neither the query nor the `x-amz-*` headers of the request, which would select other versions or keys.
    call: Call,
    request: &'a Parts,
    bucket: Arc<Bucket>,
    site: &'a WebsiteConfiguration,
    address: Address<'a>,
}

/// Fails only if the bucket has no answer of its own. [`error_page`] shows such a failure.
pub async fn answer(
    objects: &Objects,
    request: &Parts,
    peer: Peer,
    bucket: &str,
    key: &str,
    exchange: &Exchange,
) -> Result<Response<Body>> {
    if ![Method::GET, Method::HEAD].contains(&request.method) {
        return Err(fail!(MethodNotAllowed, "a website answers only GET and HEAD"));
    }
    let mut call = Call::new(objects, Request::new(()).into_parts().0, peer, Sender::default(), None)?;
    copy_headers(&request.headers, &mut call.headers, &VISITOR_HEADERS);
    let bucket = call.find_bucket(bucket).await?;
    let site = configuration::of(&bucket)?;
    // A proxy that ends TLS says so. A false claim only sends the visitor to HTTPS.
    let is_secure = peer.is_secure || header(&request.headers, "x-forwarded-proto") == Some("https");
    let host = header(&request.headers, "host").unwrap_or_default();
    let address = Address { is_secure, host, key, query: request.uri.query().unwrap_or_default() };
    Visit { call, request, bucket, site: &site, address }.answer(exchange).await
}

/// A failure as a page for people.
pub fn error_page(failure: &Failure) -> Response<Body> {
    let status = status_of(failure);
    let code = failure.0.code().as_str();
    let message = quick_xml::escape::escape(failure.0.message().unwrap_or_default());
    let mut response = with_status(status);
    *response.body_mut() = Body::from(format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<title>{status}</title>\n<h1>{status}</h1>\n\
         <ul>\n<li>Code: {code}</li>\n<li>Message: {message}</li>\n</ul>\n</html>\n"
    ));
    set(response.headers_mut(), "content-type", "text/html; charset=utf-8");
    set(response.headers_mut(), "x-amz-error-code", code);
    if status == StatusCode::METHOD_NOT_ALLOWED {
        set(response.headers_mut(), "allow", "GET, HEAD");
    }
    response
}

fn status_of(failure: &Failure) -> StatusCode {
    failure.0.status_code().unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

fn copy_headers(from: &HeaderMap, to: &mut HeaderMap, names: &[&'static str]) {
    for name in names {
        if let Some(value) = from.get(*name) {
            to.insert(*name, value.clone());
        }
    }
}

impl Visit<'_> {
    async fn answer(&mut self, exchange: &Exchange) -> Result<Response<Body>> {
        if let Some(redirect) = self.address.redirect(self.site, None) {
            return Ok(redirect);
        }
        let key = self.address.key;
        let index = self.site.index_document.as_ref().map_or("", |index| index.suffix.as_str());
        let is_folder = key.is_empty() || key.ends_with('/');
        let page = if is_folder { format!("{key}{index}") } else { key.to_owned() };
        let failure = match self.find(&page).await? {
            Ok(found) => return self.page(&page, found).await,
            Err(failure) => failure,
        };
        if !is_folder && self.find(&format!("{key}/{index}")).await?.is_ok() {
            return Ok(self.address.redirect_to_folder());
        }
        if let Some(redirect) = self.address.redirect(self.site, Some(status_of(&failure))) {
            return Ok(redirect);
        }
        let Some(document) = self.site.error_document.as_ref().map(|document| document.key.as_str()) else {
            return Err(failure);
        };
        let Ok(found) = self.find(document).await? else { return Err(failure) };
        let mut response = self.send(document, found).await?;
        exchange.bill_despite_status();
        *response.status_mut() = status_of(&failure);
        set(response.headers_mut(), "x-amz-error-code", failure.0.code().as_str());
        Ok(response)
    }

    /// The inner failure says that the object is missing or private, and the outer one that the store has failed.
    async fn find(&mut self, key: &str) -> Result<Result<Found>> {
        if key.is_empty() || !s3s::path::check_key(key) {
            return Ok(Err(Error::NoSuchKey.into()));
        }
        let found = self.call.object(&self.bucket, key, None, Access::READ).await;
        self.call.reply.clear();
        match found {
            Err(failure) if status_of(&failure).is_server_error() => Err(failure),
            // The usual policy of a website allows no listing. Who could read the object may know that it is missing.
            Err(_) if self.call.require(&self.bucket, "GetObject", Some(key), false).is_ok() => {
                Ok(Err(Error::NoSuchKey.into()))
            }
            found => Ok(found),
        }
    }

    async fn page(&mut self, key: &str, found: Found) -> Result<Response<Body>> {
        if let Some(location) = found.object.attributes.property(REDIRECT).filter(|location| !location.is_empty()) {
            return Ok(redirects::response(StatusCode::MOVED_PERMANENTLY, location));
        }
        copy_headers(&self.request.headers, &mut self.call.headers, &PAGE_HEADERS);
        match self.send(key, found).await {
            Err(failure) if [304, 412, 416].contains(&status_of(&failure).as_u16()) => {
                let mut response = with_status(status_of(&failure));
                *response.headers_mut() = std::mem::take(&mut self.call.reply);
                Ok(response)
            }
            outcome => outcome,
        }
    }

    async fn send(&mut self, key: &str, found: Found) -> Result<Response<Body>> {
        let content = read::open(&mut self.call, &self.bucket, key, found, None).await?;
        self.call.set("content-length", content.size().to_string());
        let mut response = with_status(StatusCode::OK);
        if self.request.method == Method::GET {
            *response.body_mut() = content.into_body(&mut self.call).await?.into();
        }
        *response.headers_mut() = std::mem::take(&mut self.call.reply);
        Ok(response)
    }
}
