//! From PEM files to the configuration of a TLS server.

use crate::certificate::{has_issuer_of, validity};
use crate::pem::{self, Unusable};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{RootCertStore, ServerConfig};
use std::io::ErrorKind;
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
        reason: Unusable,
    },
    #[error(
        "the key in {0} is of an unsupported kind; use RSA with 2048 to 4096 bits, Ed25519, or the curve P-256 or P-384"
    )]
    KeyKind(PathBuf),
    #[error("the chain in {0} is in the wrong order; put the server's own certificate first")]
    Order(PathBuf),
    #[error("the key in {key} does not belong to the certificate in {certificate}")]
    Mismatch { certificate: PathBuf, key: PathBuf },
    #[error("the chain in {0} lacks the certificate that has signed the server's own")]
    Issuer(PathBuf),
    #[error("a certificate in {0} has expired")]
    Expired(PathBuf),
    #[error("a certificate in {0} is not valid yet")]
    Early(PathBuf),
    #[error("the first certificate in {0} is damaged, or not of X.509 version 3")]
    Certificate(PathBuf, #[source] rustls::Error),
    #[error("set up TLS with these files")]
    Config(#[from] rustls::Error),
    /// The authority for client certificates cannot be used.
    #[error("use the authority for client certificates")]
    ClientAuthority(#[from] rustls::server::VerifierBuilderError),
}

/// The content of a file at one moment, or why it could not be read.
#[derive(PartialEq)]
struct Pem {
    path: PathBuf,
    text: Result<String, Unusable>,
}

impl Pem {
    fn read(path: &Path) -> Self {
        let text = cairn_types::text::read_file(path);
        let cause = |error: std::io::Error| match error.kind() {
            ErrorKind::InvalidData => Unusable::Binary,
            _ => Unusable::Unreadable(error.to_string()),
        };
        Self { path: path.to_owned(), text: text.map_err(cause) }
    }

    /// A pipe, such as that of a shell's process substitution, can be read only once.
    fn again(&self) -> Self {
        match std::fs::metadata(&self.path) {
            Ok(found) if !found.is_file() => Self { path: self.path.clone(), text: self.text.clone() },
            _ => Self::read(&self.path),
        }
    }

    fn parse<T>(&self, what: &'static str, parse: fn(&str) -> Result<T, Unusable>) -> Result<T, TlsError> {
        let parsed = self.text.clone().and_then(|text| parse(&text));
        parsed.map_err(|reason| TlsError::Read { what, path: self.path.clone(), reason })
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        self.parse("a certificate", pem::certificates)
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
    /// The latest start of one.
    pub begins: Option<u64>,
}

impl Loaded {
    /// Refuses to replace `old` with a chain that its clients would reject at the time `now`.
    pub fn check_renewal(&self, old: &Self, now: u64, path: &Path) -> Result<(), TlsError> {
        let has_expired = |it: &Self| it.expires.is_some_and(|end| end < now);
        let leaf = &self.key.cert[0];
        match () {
            () if has_expired(old) => Ok(()),
            () if has_expired(self) => Err(TlsError::Expired(path.to_owned())),
            () if self.begins.is_some_and(|start| start > now) => Err(TlsError::Early(path.to_owned())),
            () if !has_issuer_of(&self.key.cert, leaf) && has_issuer_of(&old.key.cert[1..], leaf) => {
                Err(TlsError::Issuer(path.to_owned()))
            }
            () => Ok(()),
        }
    }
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
        let periods = || chain.iter().filter_map(|certificate| validity(certificate));
        let begins = periods().map(|[start, _]| start).max();
        let expires = periods().map(|[_, end]| end).min();
        let provider = Arc::new(crate::crypto_provider());
        let key = Arc::new(self.certified_key(chain, &provider)?);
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
        Ok(Loaded { config: Arc::new(config), key, expires, begins })
    }

    fn certified_key(
        &self,
        chain: Vec<CertificateDer<'static>>,
        provider: &CryptoProvider,
    ) -> Result<CertifiedKey, TlsError> {
        let private = self.key.parse("a private key", pem::private_key)?;
        let signer =
            provider.key_provider.load_private_key(private).map_err(|_| TlsError::KeyKind(self.key.path.clone()))?;
        let check =
            |one: &CertificateDer<'static>| CertifiedKey::new(vec![one.clone()], Arc::clone(&signer)).keys_match();
        let certificate = self.certificate.path.clone();
        match check(&chain[0]) {
            Ok(()) if chain.len() > 1 && !has_issuer_of(&chain, &chain[0]) => Err(TlsError::Issuer(certificate)),
            Ok(()) => Ok(CertifiedKey::new(chain, signer)),
            Err(_) if chain.iter().any(|other| check(other).is_ok()) => Err(TlsError::Order(certificate)),
            Err(rustls::Error::InconsistentKeys(_)) => {
                Err(TlsError::Mismatch { certificate, key: self.key.path.clone() })
            }
            Err(error) => Err(TlsError::Certificate(certificate, error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, CertifiedIssuer, DnType, KeyPair, date_time_ymd};

    const YEAR_2027: u64 = 1_800_000_000;

    fn parameters(name: &str, [first, last]: [i32; 2]) -> CertificateParams {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name.push(DnType::CommonName, name);
        parameters.not_before = date_time_ymd(first, 1, 1);
        parameters.not_after = date_time_ymd(last, 1, 1);
        parameters
    }

    #[test]
    fn a_renewal_that_clients_would_reject_is_refused() {
        let [issuer, stranger] = ["issuer", "stranger"].map(|name| {
            CertifiedIssuer::self_signed(parameters(name, [2020, 2040]), KeyPair::generate().unwrap()).unwrap()
        });
        let load = |years, rest: &str| {
            let key = KeyPair::generate().unwrap();
            let leaf = parameters("leaf", years).signed_by(&key, &issuer).unwrap();
            let pem = |text| Pem { path: PathBuf::new(), text: Ok(text) };
            Files { certificate: pem(leaf.pem() + rest), key: pem(key.serialize_pem()), client_authority: None }.load()
        };
        let renews = |old: &Loaded, years, rest| load(years, rest)?.check_renewal(old, YEAR_2027, Path::new(""));
        let chain = issuer.pem();
        let other = stranger.pem();
        let old = load([2026, 2028], &chain).unwrap();
        assert!(renews(&old, [2026, 2030], &chain).is_ok());
        assert!(matches!(renews(&old, [2020, 2021], &chain), Err(TlsError::Expired(_))));
        assert!(matches!(renews(&old, [2029, 2030], &chain), Err(TlsError::Early(_))));
        assert!(matches!(renews(&old, [2026, 2030], ""), Err(TlsError::Issuer(_))));
        assert!(matches!(renews(&old, [2026, 2030], &other), Err(TlsError::Issuer(_))));
        assert!(renews(&load([2020, 2021], &chain).unwrap(), [2026, 2030], "").is_ok());
    }
}
