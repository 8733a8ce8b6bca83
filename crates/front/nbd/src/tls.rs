//! Certificates and keys of the server.

use cairn_nbd_proto::TlsMode;
use cairn_reload::ServerTls;
pub use cairn_reload::TlsError;
use std::path::Path;
use std::sync::Arc;

/// TLS for a server: certificate, key, and whether clients must use it.
#[derive(Clone)]
pub struct Tls {
    pub(crate) files: Arc<ServerTls>,
    pub(crate) mode: TlsMode,
}

impl Tls {
    /// Loads PEM files, now and whenever they change. With `client_authority` every client must present a certificate
    /// signed by it. With `required` nothing is served in the clear.
    ///
    /// # Errors
    /// [`TlsError`] when a file can't be read or used.
    pub fn load(
        certificate: &Path,
        key: &Path,
        client_authority: Option<&Path>,
        required: bool,
    ) -> Result<Self, TlsError> {
        let mode = if required { TlsMode::Required } else { TlsMode::Optional };
        Ok(Self { files: ServerTls::load(certificate, key, client_authority)?, mode })
    }
}
