//! TLS 1.3 in which both sides prove a raw Ed25519 public key (RFC 7250). A cluster is known by that key's SHA-256.

use cairn_env_real::raw_keys::KeyPair;
use cairn_reload::crypto_provider;
use cairn_service::operation::{Error, Result};
use cairn_types::hex::{decode as unhex, encode as hex};
use std::sync::Arc;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The release that introduced the protocol between bridges. Clusters work together when these are equal, so it changes
/// only when a release can no longer talk to the one before.
pub const RELEASE: &str = "0.2";
/// Bridges prefer this name for that protocol, and so state that they are no older than this release.
pub(super) const STATED_PROTOCOL: &[u8] = b"cairn-bridge/0.6";

pub fn sha256(bytes: &[u8]) -> String {
    hex(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref())
}

/// The key pair of a cluster.
#[derive(Clone)]
pub struct Key {
    pair: KeyPair,
    /// The application protocols (RFC 7301), the preferred one first.
    protocols: Vec<Vec<u8>>,
}

impl Key {
    /// A new private key in PKCS #8, as hexadecimal digits.
    pub fn generate() -> String {
        // The random bytes are Cairn's, which the simulator draws from its seed. The rest is RFC 8410, section 7.
        let seed = cairn_env_real::random_bytes::<32>();
        let pair = ring::signature::Ed25519KeyPair::from_seed_unchecked(&seed).expect("any 32 bytes are a key");
        let public = ring::signature::KeyPair::public_key(&pair);
        format!("3051020101300506032b657004220420{}812100{}", hex(&seed), hex(public.as_ref()))
    }

    pub fn parse(text: &str, release: &str) -> Result<Self> {
        let damaged = || Error::Refused("the stored key of the bridge is damaged".to_owned());
        let pair = unhex(text).and_then(KeyPair::from_pkcs8).ok_or_else(damaged)?;
        Ok(Self { pair, protocols: vec![format!("cairn-bridge/{release}").into_bytes()] })
    }

    /// The key of a bridge, which states its release to those that understand it.
    pub fn of_bridge(text: &str) -> Result<Self> {
        let mut key = Self::parse(text, RELEASE)?;
        key.protocols.insert(0, STATED_PROTOCOL.to_vec());
        Ok(key)
    }

    pub fn fingerprint(&self) -> String {
        self.pair.fingerprint()
    }

    /// Connects only to the holder of the key with this fingerprint.
    pub fn connector(&self, fingerprint: &str) -> TlsConnector {
        let mut config = self.pair.client_config(Arc::new(crypto_provider()), &self.protocols[0], Some(fingerprint));
        config.alpn_protocols.clone_from(&self.protocols);
        Arc::new(config).into()
    }

    /// Accepts any client that proves a key. The caller decides what that key may do.
    pub fn acceptor(&self) -> TlsAcceptor {
        let mut config = self.pair.server_config(Arc::new(crypto_provider()), &self.protocols[0]);
        config.alpn_protocols.clone_from(&self.protocols);
        Arc::new(config).into()
    }
}
