//! SIGHUP, and TLS certificates that are renewed while a server runs. Guide: `docs/guide/security.md`.
//!
//! Every listener that takes certificate files holds a [`ServerTls`]. One thread reads those files again at each SIGHUP
//! and every few seconds. Files that cannot be used never replace a certificate, and no connection is closed.

mod certificate;
mod files;
mod pem;
mod tls;
mod watcher;

pub use certificate::bare_subject;
pub use files::TlsError;
pub use pem::Unusable;
pub use tls::{Certificate, ServerTls};
pub use watcher::certificates_in_use;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// A certificate is reported when it expires within this time. ACME clients renew 30 days before the end.
pub const EXPIRY_WARNING_SECONDS: u64 = 28 * 86_400;

/// The cryptography of every TLS connection. X25519 comes first, because a link's handshake runs on the thread that
/// serves requests, and P-384 takes several times as long.
#[expect(deprecated, reason = "it lacks post-quantum key exchange, but aws-lc takes minutes to build")]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    use rustls::crypto::ring::{default_provider, kx_group};
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    rustls::crypto::CryptoProvider { kx_groups, ..default_provider() }
}

/// Keeps SIGHUP from ending this process. The signal is caught, because a child would inherit one that is ignored.
pub fn survive_hangup() {
    if let Err(error) = signal_hook::flag::register(signal_hook::consts::SIGHUP, Arc::new(AtomicBool::new(false))) {
        tracing::warn!("SIGHUP will end this process: {error}");
    }
}
