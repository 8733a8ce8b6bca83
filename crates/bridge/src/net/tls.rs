//! TLS 1.3 in which both sides prove a raw Ed25519 public key (RFC 7250). A cluster is known by that key's SHA-256.

use cairn_admin::access::{hex, unhex};
use cairn_admin::{Error, Result};
use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::{default_provider, sign::any_eddsa_type};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};
use std::sync::Arc;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Clusters work together when these are equal.
pub(crate) const RELEASE: &str = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref())
}

/// The key pair of a cluster.
#[derive(Clone)]
pub(crate) struct Key {
    pair: Arc<CertifiedKey>,
    /// The application protocol (RFC 7301), which names the release.
    protocol: Vec<u8>,
}

impl Key {
    /// A new private key in PKCS #8, as hexadecimal digits.
    pub(crate) fn generate() -> String {
        let key = ring::signature::Ed25519KeyPair::generate_pkcs8(&ring::rand::SystemRandom::new());
        hex(key.expect("the system gives random bytes").as_ref())
    }

    pub(crate) fn parse(text: &str, release: &str) -> Result<Self> {
        let damaged = || Error::Refused("the stored key of the bridge is damaged".to_owned());
        let key = any_eddsa_type(&PrivatePkcs8KeyDer::from(unhex(text).ok_or_else(damaged)?)).map_err(|_| damaged())?;
        let public = CertificateDer::from(key.public_key().ok_or_else(damaged)?.to_vec());
        let protocol = format!("cairn-bridge/{release}").into_bytes();
        Ok(Self { pair: Arc::new(CertifiedKey::new(vec![public], key)), protocol })
    }

    pub(crate) fn fingerprint(&self) -> String {
        sha256(&self.pair.cert[0])
    }

    /// Connects only to the holder of the key with this fingerprint.
    pub(crate) fn connector(&self, fingerprint: &str) -> TlsConnector {
        let mut config = rustls::ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Pinned(fingerprint.to_owned())))
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(Arc::clone(&self.pair))));
        config.alpn_protocols = vec![self.protocol.clone()];
        Arc::new(config).into()
    }

    /// Accepts any client that proves a key. The caller decides what that key may do.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        let mut config = rustls::ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has TLS 1.3")
            .with_client_cert_verifier(Arc::new(AnyKey))
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&self.pair))));
        config.alpn_protocols = vec![self.protocol.clone()];
        // Every connection proves its key.
        config.send_tls13_tickets = 0;
        Arc::new(config).into()
    }
}

type Verdict<T> = std::result::Result<T, rustls::Error>;

fn verify(message: &[u8], key: &[u8], signature: &DigitallySignedStruct) -> Verdict<HandshakeSignatureValid> {
    let (key, algorithms) = (SubjectPublicKeyInfoDer::from(key), default_provider().signature_verification_algorithms);
    rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signature, &algorithms)
}

/// The methods that both verifiers have in common.
macro_rules! raw_key_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Verdict<HandshakeSignatureValid> {
            Err(rustls::Error::General("TLS 1.2 is not used".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Verdict<HandshakeSignatureValid> {
            verify(message, key, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

#[derive(Debug)]
struct Pinned(String);

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Verdict<ServerCertVerified> {
        if sha256(key) != self.0 {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    raw_key_signatures!();
}

#[derive(Debug)]
struct AnyKey;

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Verdict<ClientCertVerified> {
        Ok(ClientCertVerified::assertion())
    }

    raw_key_signatures!();
}
