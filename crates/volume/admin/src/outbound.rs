//! The rules for HTTP requests to servers outside the cluster: which certificates count, and when a proxy is used.

pub mod kubernetes;
mod resolver;
mod tls;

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
        return ureq::Agent::with_parts(config, DefaultConnector::default(), CachingResolver::default());
    };
    let connector = ().chain(ConnectProxyConnector::default()).chain(TcpConnector::default()).chain(tls);
    ureq::Agent::with_parts(config, connector, CachingResolver::default())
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

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};

    #[test]
    fn plain_http_is_forwarded_by_a_proxy_since_few_allow_a_tunnel_to_its_port() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = ureq::Proxy::new(&format!("http://ann:p%40ss@{}", listener.local_addr().unwrap())).unwrap();
        let serve = move || {
            let mut stream = BufReader::new(listener.accept().unwrap().0);
            [(); 2].map(|()| {
                let head =
                    Vec::from_iter((&mut stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()));
                let mut body = vec![0; 300_000];
                stream.read_exact(&mut body).unwrap();
                stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").unwrap();
                (head, body)
            })
        };
        let server = blocking::unblock(serve);
        let body = b"GET / \n\r\nx".repeat(30_000);
        let agent = super::agent("nas.invalid", None, |config| config.proxy(Some(proxy)));
        for _ in 0..2 {
            let mut response = agent.put("http://nas.invalid:9000/b/k?x=1").send(&body[..]).unwrap();
            assert_eq!(response.body_mut().read_to_string().unwrap(), "ok");
        }
        for (head, received) in cairn_env_real::block_on_local(server).unwrap() {
            assert_eq!(head[0], "PUT http://nas.invalid:9000/b/k?x=1 HTTP/1.1");
            assert!(head.contains(&"proxy-authorization: Basic YW5uOnBAc3M=".to_owned()), "{head:?}");
            assert!(received == body);
        }
    }
}
