//! The key of a host, and the settings of rustls with which it is proven.

use crate::trust::Fingerprint;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::ring::{cipher_suite, default_provider, sign::any_eddsa_type};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    ClientConfig, ClientConnection, Connection, DigitallySignedStruct, DistinguishedName, ServerConfig,
    ServerConnection, SignatureScheme,
};
use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock};

type Outcome<T> = Result<T, rustls::Error>;

/// What precedes the seed in the PKCS #8 form of an Ed25519 key (RFC 8410, section 7).
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let cipher_suites = vec![cipher_suite::TLS13_AES_128_GCM_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..default_provider() })
});

pub(super) fn fingerprint(public_key: &CertificateDer<'_>) -> Fingerprint {
    cairn_wire::hex::encode(::ring::digest::digest(&::ring::digest::SHA256, public_key).as_ref())
}

/// The key pair of a host, or of an invitation.
#[derive(Clone)]
pub struct NodeKey {
    seed: [u8; 32],
    pair: Arc<CertifiedKey>,
    fingerprint: Fingerprint,
}

impl NodeKey {
    /// A new random key.
    pub fn generate() -> Self {
        Self::from_seed(crate::random_bytes())
    }

    /// The key with this private half.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        let private = PrivatePkcs8KeyDer::from([&PKCS8_PREFIX[..], &seed].concat());
        let key = any_eddsa_type(&private).expect("any 32 bytes are an Ed25519 key");
        let public = CertificateDer::from(key.public_key().expect("an Ed25519 key has a public half").to_vec());
        Self { seed, fingerprint: fingerprint(&public), pair: Arc::new(CertifiedKey::new(vec![public], key)) }
    }

    /// Its private half.
    pub fn seed(&self) -> &[u8; 32] {
        &self.seed
    }

    /// The name by which the roster knows it.
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    pub(super) fn client(&self, protocol: &[u8]) -> Outcome<Connection> {
        let mut config = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyKey))
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(Arc::clone(&self.pair))));
        (config.alpn_protocols, config.resumption) = (vec![protocol.to_vec()], Resumption::disabled());
        Ok(ClientConnection::new(Arc::new(config), ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into()))?.into())
    }

    pub(super) fn server(&self, protocol: &[u8]) -> Outcome<Connection> {
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(Arc::new(AnyKey))
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&self.pair))));
        // Without tickets every link proves its key, and no record follows the handshake.
        (config.alpn_protocols, config.send_tls13_tickets) = (vec![protocol.to_vec()], 0);
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        Ok(ServerConnection::new(Arc::new(config))?.into())
    }
}

/// Checks that the peer holds the key that it presents, whichever that is.
#[derive(Debug)]
struct AnyKey;

/// The methods that both verifier traits have.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Outcome<HandshakeSignatureValid> {
            Err(rustls::Error::General("TLS 1.2 is not used".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Outcome<HandshakeSignatureValid> {
            let key = SubjectPublicKeyInfoDer::from(&key[..]);
            verify_tls13_signature_with_raw_key(message, &key, signature, &PROVIDER.signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Outcome<ServerCertVerified> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Outcome<ClientCertVerified> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}
