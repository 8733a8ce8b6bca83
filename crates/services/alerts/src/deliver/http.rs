//! Delivery by HTTP POST, to Slack and to webhooks.

use crate::channel::{Channel, is_loopback};
use std::sync::Arc;
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig};

/// The certificates in `pem`; `None` if it has none, or holds anything else.
pub(crate) fn certificates(pem: &str) -> Option<Vec<Certificate<'static>>> {
    let certificate = |item| if let Ok(PemItem::Certificate(certificate)) = item { Some(certificate) } else { None };
    let all: Option<Vec<_>> = ureq::tls::parse_pem(pem.as_bytes()).map(certificate).collect();
    all.filter(|all| !all.is_empty())
}

pub(super) fn post(channel: &Channel, id: &str, body: &serde_json::Value) -> Result<(), String> {
    let uri = channel.uri().ok_or("the URL is not valid")?;
    let roots = channel.ca_certificate.as_deref().and_then(certificates);
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .root_certs(roots.map_or(RootCerts::WebPki, |roots| RootCerts::new_with_certs(&roots)));
    let config = ureq::Agent::config_builder()
        .tls_config(tls.build())
        .timeout_global(Some(super::STEP_TIMEOUT))
        .max_redirects(0)
        .http_status_as_error(false)
        .user_agent(concat!("cairn/", env!("CARGO_PKG_VERSION")));
    let config = if uri.host().is_some_and(is_loopback) { config.proxy(None) } else { config };
    let mut request = config.build().new_agent().post(uri).content_type("application/json");
    request = request.header("Idempotency-Key", id);
    if let Some(token) = &channel.token {
        request = request.header("Authorization", format!("Bearer {}", token.0));
    }
    match request.send(body.to_string()).map(|response| response.status()) {
        Ok(status) if status.is_success() => Ok(()),
        Ok(status) if status.is_redirection() => Err(format!("HTTP status {status}; redirects are not followed")),
        Ok(status) => Err(format!("HTTP status {status}")),
        Err(ureq::Error::BadUri(_)) => Err("the URL is not valid".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}
