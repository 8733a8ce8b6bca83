//! The certificate of an HTTPS server: loaded from files, or generated.

use cairn_reload::{ServerTls, TlsError};
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair};
use rustls::ServerConfig;
use std::path::Path;
use std::sync::Arc;

/// A certificate chain and its key.
#[derive(Clone)]
pub struct Tls(pub(crate) Arc<ServerConfig>);

impl Tls {
    /// Loads PEM files, now and whenever they change.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn load(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let files = ServerTls::load(certificate, key, None)?;
        let mut config = ServerConfig::clone(&files.config());
        config.cert_resolver = files;
        Ok(Self(Arc::new(config)))
    }
}

/// A self-signed certificate and its key, as PEM. Clients trust the certificate itself, and it can sign no other.
pub struct SelfSigned {
    pub certificate: String,
    pub key: String,
}

impl SelfSigned {
    /// Generates one for the host names and addresses in `names`.
    ///
    /// # Errors
    /// When a name is not ASCII.
    pub fn generate(service: &str, names: Vec<String>) -> Result<Self, rcgen::Error> {
        // OpenSSL finds a trusted certificate by its subject, and takes the first that it finds.
        let unique = cairn_types::hex::encode(&cairn_env_real::random_bytes::<4>());
        let host = names.first().map_or("", String::as_str);
        let mut subject = DistinguishedName::new();
        subject.push(DnType::CommonName, format!("Cairn {service} on {host:.32} {unique}"));
        let mut parameters = CertificateParams::new(names)?;
        parameters.distinguished_name = subject;
        // rcgen writes the subject's key identifier only together with the basic constraints.
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.use_authority_key_identifier_extension = true;
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let key = KeyPair::generate()?;
        Ok(Self { certificate: parameters.self_signed(&key)?.pem(), key: key.serialize_pem() })
    }
}
