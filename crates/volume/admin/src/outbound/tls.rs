//! TLS to a server whose certificates the user has given.
//!
//! `openssl req -x509` marks a self-signed certificate as an authority, and rustls refuses an authority as a server.
//! The client of `ureq` takes no other verifier, so this is a connector for it.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme};
use std::io::{Read, Write};
use std::sync::Arc;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, Either, LazyBuffers, NextTimeout, Transport, TransportAdapter,
};

/// Accepts what the given certificates have signed, and those certificates themselves.
#[derive(Debug)]
struct Verifier {
    chains: Arc<WebPkiServerVerifier>,
    given: Vec<CertificateDer<'static>>,
}

impl Verifier {
    fn new(given: Vec<CertificateDer<'static>>) -> Option<Self> {
        let mut roots = rustls::RootCertStore::empty();
        let provider = cairn_reload::crypto_provider();
        roots.add_parsable_certificates(given.iter().cloned());
        let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.into()).build().ok()?;
        Some(Self { chains, given })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_given = self.given.iter().any(|given| given[..] == certificate[..]);
        match self.chains.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // The refusal of an authority has no variant of its own. The dates have been checked before it.
            Err(Error::InvalidCertificate(CertificateError::Other(_))) if is_given => {}
            outcome => return outcome,
        }
        match verify_server_name(&ParsedCertificate::try_from(certificate)?, name) {
            // It has only a common name. Its key could sign a certificate for any name anyway.
            Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. }))
                if presented.is_empty() => {}
            outcome => outcome?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

/// Adds TLS to the connections for `https`.
#[derive(Debug)]
pub(super) struct TlsConnector(Arc<ClientConfig>);

impl TlsConnector {
    /// `None` if no certificate can be parsed.
    pub fn new(given: Vec<CertificateDer<'static>>) -> Option<Self> {
        let builder = ClientConfig::builder_with_provider(cairn_reload::crypto_provider().into());
        let builder = builder.with_safe_default_protocol_versions().ok()?.dangerous();
        Some(Self(
            builder.with_custom_certificate_verifier(Arc::new(Verifier::new(given)?)).with_no_client_auth().into(),
        ))
    }
}

impl<In: Transport> Connector<In> for TlsConnector {
    type Out = Either<In, Session>;

    fn connect(&self, details: &ConnectionDetails<'_>, plain: Option<In>) -> Result<Option<Self::Out>, ureq::Error> {
        let plain = match plain {
            Some(plain) if details.needs_tls() && !plain.is_tls() => plain,
            other => return Ok(other.map(Either::A)),
        };
        let host = details.uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host).map_err(|_| ureq::Error::Tls("the host name is not valid"))?;
        let mut socket = TransportAdapter::new(plain.boxed(), Arc::clone(&details.current_time));
        socket.set_timeout(details.timeout);
        let mut tls = ClientConnection::new(Arc::clone(&self.0), name)?;
        tls.complete_io(&mut socket)?;
        let buffers = LazyBuffers::new(details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(Either::B(Session { tls, socket, buffers })))
    }
}

/// A connection after its handshake.
pub(super) struct Session {
    tls: ClientConnection,
    socket: TransportAdapter,
    buffers: LazyBuffers,
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").finish_non_exhaustive()
    }
}

impl Transport for Session {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, size: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        self.socket.set_timeout(timeout);
        let mut stream = rustls::Stream::new(&mut self.tls, &mut self.socket);
        Ok(stream.write_all(&self.buffers.output()[..size]).and_then(|()| stream.flush())?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.socket.set_timeout(timeout);
        let size = rustls::Stream::new(&mut self.tls, &mut self.socket).read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(size);
        Ok(size > 0)
    }

    fn is_open(&mut self) -> bool {
        self.socket.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn authority(names: &[&str], last_year: i32) -> CertificateDer<'static> {
        let mut parameters =
            rcgen::CertificateParams::new(Vec::from_iter(names.iter().map(ToString::to_string))).unwrap();
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        parameters.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        parameters.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn a_self_signed_certificate_counts_only_if_it_was_given_is_valid_and_names_no_other_host() {
        let given = [authority(&["nas"], 2040), authority(&[], 2040), authority(&["nas"], 2020)];
        let verifier = Verifier::new(given.to_vec()).unwrap();
        let stranger = authority(&["nas"], 2040);
        let now = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));
        let accepts = |certificate: &CertificateDer<'_>, name: &str| {
            verifier.verify_server_cert(certificate, &[], &name.try_into().unwrap(), &[], now).is_ok()
        };
        assert!(accepts(&given[0], "nas") && accepts(&given[1], "nas"));
        assert!(!accepts(&given[0], "other"));
        assert!(!accepts(&given[2], "nas"), "it has expired");
        assert!(!accepts(&stranger, "nas"));
    }
}
