//! From PEM files to the configuration of a TLS server.

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{RootCertStore, ServerConfig};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Why TLS could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is unreadable or lacks what it should hold.
    #[error("read {what} from {path}: {reason}")]
    Read {
        /// What was looked for.
        what: &'static str,
        path: PathBuf,
        reason: String,
    },
    /// The certificate and the key do not match, or are of an unsupported kind.
    #[error("use the certificate and key")]
    Config(#[from] rustls::Error),
    /// The authority for client certificates cannot be used.
    #[error("use the authority for client certificates")]
    ClientAuthority(#[from] rustls::server::VerifierBuilderError),
}

/// The content of a file at one moment, or why it could not be read.
#[derive(PartialEq)]
struct Pem {
    path: PathBuf,
    text: Result<String, String>,
}

impl Pem {
    fn read(path: &Path) -> Self {
        let text = cairn_types::text::read_file(path);
        Self { path: path.to_owned(), text: text.map_err(|error| error.to_string()) }
    }

    /// A pipe, such as that of a shell's process substitution, can be read only once.
    fn again(&self) -> Self {
        match std::fs::metadata(&self.path) {
            Ok(found) if !found.is_file() => Self { path: self.path.clone(), text: self.text.clone() },
            _ => Self::read(&self.path),
        }
    }

    fn parse<T>(&self, what: &'static str, parse: impl FnOnce(&[u8]) -> Result<T, pem::Error>) -> Result<T, TlsError> {
        let parsed = self.text.clone().and_then(|text| parse(text.as_bytes()).map_err(|error| error.to_string()));
        parsed.map_err(|reason| TlsError::Read { what, path: self.path.clone(), reason })
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        self.parse("a certificate", |pem| {
            CertificateDer::from_pem_slice(pem)?;
            CertificateDer::pem_slice_iter(pem).collect()
        })
    }
}

/// The files of one listener, as they were read.
#[derive(PartialEq)]
pub struct Files {
    certificate: Pem,
    key: Pem,
    client_authority: Option<Pem>,
}

#[derive(Clone)]
pub struct Loaded {
    pub config: Arc<ServerConfig>,
    pub key: Arc<CertifiedKey>,
    /// The earliest end of a certificate in the chain, in seconds since 1970.
    pub expires: Option<u64>,
}

impl Files {
    pub fn read(certificate: &Path, key: &Path, client_authority: Option<&Path>) -> Self {
        let client_authority = client_authority.map(Pem::read);
        Self { certificate: Pem::read(certificate), key: Pem::read(key), client_authority }
    }

    pub fn again(&self) -> Self {
        let client_authority = self.client_authority.as_ref().map(Pem::again);
        Self { certificate: self.certificate.again(), key: self.key.again(), client_authority }
    }

    pub fn load(&self) -> Result<Loaded, TlsError> {
        let chain = self.certificate.certificates()?;
        let expires = chain.iter().filter_map(|certificate| not_after(certificate)).min();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let private = self.key.parse("a private key", PrivateKeyDer::from_pem_slice)?;
        let key = Arc::new(CertifiedKey::from_der(chain, private, &provider)?);
        let builder =
            ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions()?;
        let builder = match &self.client_authority {
            None => builder.with_no_client_auth(),
            Some(authority) => {
                let mut roots = RootCertStore::empty();
                authority.certificates()?.into_iter().try_for_each(|root| roots.add(root))?;
                let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
                builder.with_client_cert_verifier(verifier)
            }
        };
        let config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&key))));
        Ok(Loaded { config: Arc::new(config), key, expires })
    }
}

/// The end of a certificate's validity: RFC 5280, section 4.1.
fn not_after(certificate: &[u8]) -> Option<u64> {
    let fields = |der: &[u8]| yasna::parse_der(der, |it| it.collect_sequence_of(|field| field.read_der())).ok();
    let signed = fields(fields(certificate)?.first()?)?;
    // Version 1 leaves out the first field, which has the tag [0].
    let has_version = signed.first()?.first() == Some(&0xa0);
    let end = fields(signed.get(3 + usize::from(has_version))?)?.pop()?;
    let short = yasna::parse_der(&end, |it| it.read_utctime()).map(|time| time.datetime().unix_timestamp());
    let long = |_| yasna::parse_der(&end, |it| it.read_generalized_time()).map(|time| time.datetime().unix_timestamp());
    short.or_else(long).ok()?.try_into().ok()
}
