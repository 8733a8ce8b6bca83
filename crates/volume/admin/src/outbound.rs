//! The rules for HTTP requests to servers outside the cluster: which certificates count, and when a proxy is used.

mod forwarding;
pub mod kubernetes;
mod resolver;
mod tls;

use forwarding::ForwardingConnector;
use resolver::CachingResolver;
use std::sync::Arc;
use ureq::config::ConfigBuilder;
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig};
use ureq::typestate::AgentScope;
use ureq::unversioned::transport::{ConnectProxyConnector, Connector, DefaultConnector, TcpConnector};

/// The certificates in `pem`; `None` if it has none, or holds anything else.
pub fn certificates(pem: &str) -> Option<Vec<Certificate<'static>>> {
    let certificate = |item| if let Ok(PemItem::Certificate(certificate)) = item { Some(certificate) } else { None };
    let all: Option<Vec<_>> = ureq::tls::parse_pem(pem.as_bytes()).map(certificate).collect();
    all.filter(|all| !all.is_empty())
}

/// True when the host of a URL is this machine.
pub fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// True when a request failed because no trusted authority has signed the server's certificate, or it is self-signed.
pub fn is_unknown_issuer(error: &ureq::Error) -> bool {
    let cause = match error {
        ureq::Error::Rustls(error) => Some(error),
        ureq::Error::Io(error) => error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()),
        _ => None,
    };
    match cause {
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => true,
        // rustls has no variant for it, and its type belongs to a crate that rustls does not export.
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::Other(other))) => {
            format!("{other:?}").contains("CaUsedAsEndEntity")
        }
        _ => false,
    }
}

/// A client for `host`, which follows no redirects. It trusts `roots`, or else the public authorities.
pub fn agent(
    host: &str,
    roots: Option<&[Certificate<'static>]>,
    configure: impl FnOnce(ConfigBuilder<AgentScope>) -> ConfigBuilder<AgentScope>,
) -> ureq::Agent {
    let config = configure(config(host, roots)).build();
    let given = roots.map(|roots| roots.iter().map(|root| root.der().to_vec().into()).collect());
    let Some(tls) = given.and_then(tls::TlsConnector::new) else {
        return ureq::Agent::with_parts(
            config,
            ForwardingConnector(DefaultConnector::default()),
            CachingResolver::default(),
        );
    };
    let connector = ().chain(ConnectProxyConnector::default()).chain(TcpConnector::default()).chain(tls);
    ureq::Agent::with_parts(config, ForwardingConnector(connector), CachingResolver::default())
}

fn config(host: &str, roots: Option<&[Certificate<'static>]>) -> ConfigBuilder<AgentScope> {
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(cairn_reload::crypto_provider()))
        .root_certs(roots.map_or(RootCerts::WebPki, RootCerts::new_with_certs));
    let config = ureq::Agent::config_builder()
        .tls_config(tls.build())
        .max_redirects(0)
        .http_status_as_error(false)
        .user_agent(concat!("cairn/", env!("CARGO_PKG_VERSION")));
    if is_loopback(host) { config.proxy(None) } else { config }
}
