//! The key of a host, and the settings of rustls with which it is proven.

use super::keys::Secrets;
use crate::raw_keys::KeyPair;
use crate::trust::Fingerprint;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite;
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, Connection, ServerConnection};
use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock};

/// What precedes the seed in the PKCS #8 form of an Ed25519 key (RFC 8410, section 7).
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// [`super::keys`] knows only this cipher suite.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let cipher_suites = vec![cipher_suite::TLS13_AES_128_GCM_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..cairn_reload::crypto_provider() })
});

/// The key pair of a host, or of an invitation.
#[derive(Clone)]
pub struct NodeKey {
    seed: [u8; 32],
    pair: KeyPair,
    fingerprint: Fingerprint,
}

impl NodeKey {
    /// A new random key.
    pub fn generate() -> Self {
        Self::from_seed(crate::random_bytes())
    }

    /// The key with this private half.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        let pair = KeyPair::from_pkcs8([&PKCS8_PREFIX[..], &seed].concat()).expect("any 32 bytes are an Ed25519 key");
        Self { seed, fingerprint: pair.fingerprint(), pair }
    }

    /// The private half of the key.
    pub fn seed(&self) -> &[u8; 32] {
        &self.seed
    }

    /// The name by which the roster knows it.
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    pub(super) fn client(&self, protocol: &[u8], secrets: Arc<Secrets>) -> Result<Connection, rustls::Error> {
        let mut config = self.pair.client_config(Arc::clone(&PROVIDER), protocol, None);
        config.resumption = Resumption::disabled();
        config.key_log = secrets;
        config.enable_secret_extraction = true;
        Ok(ClientConnection::new(Arc::new(config), ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into()))?.into())
    }

    pub(super) fn server(&self, protocol: &[u8], secrets: Arc<Secrets>) -> Result<Connection, rustls::Error> {
        let mut config = self.pair.server_config(Arc::clone(&PROVIDER), protocol);
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.key_log = secrets;
        config.enable_secret_extraction = true;
        Ok(ServerConnection::new(Arc::new(config))?.into())
    }
}
