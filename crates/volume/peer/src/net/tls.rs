//! TLS 1.3 in which both sides prove a raw Ed25519 public key (RFC 7250). A cluster is known by that key's SHA-256.

use cairn_env_real::raw_keys::KeyPair;
use cairn_reload::crypto_provider;
use cairn_service::operation::{Error, Result};
use cairn_types::hex::{decode as unhex, encode as hex};
use std::sync::Arc;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The releases whose bridges this one works with, its own first. Each is the name of a protocol in the handshake.
const BRIDGE_RELEASES: [&str; 2] = ["0.7", OLDEST_RELEASE];
pub(super) const OLDEST_RELEASE: &str = "0.6";

fn protocol(version: &str) -> Vec<u8> {
    format!("cairn-bridge/{version}").into_bytes()
}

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

    pub fn parse(text: &str, version: &str) -> Result<Self> {
        let damaged = || Error::Refused("the stored key of the bridge is damaged".to_owned());
        let pair = unhex(text).and_then(KeyPair::from_pkcs8).ok_or_else(damaged)?;
        Ok(Self { pair, protocols: vec![protocol(version)] })
    }

    /// The key of a bridge. A handshake with a bridge of too old a release fails.
    pub fn of_bridge(text: &str) -> Result<Self> {
        Ok(Self { protocols: BRIDGE_RELEASES.map(protocol).into(), ..Self::parse(text, OLDEST_RELEASE)? })
    }

    /// A new key that offers these protocols, as the bridge of another release does.
    #[cfg(test)]
    pub(super) fn offering(versions: &[&str]) -> Self {
        let protocols = versions.iter().copied().map(protocol).collect();
        Self { protocols, ..Self::of_bridge(&Self::generate()).unwrap() }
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
