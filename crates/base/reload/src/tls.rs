//! The certificate of one listener.

use crate::files::{Files, Loaded, TlsError};
use rustls::ServerConfig;
use rustls::pki_types::UnixTime;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

/// A certificate that is being served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    pub path: PathBuf,
    /// The earliest end of a certificate in its chain, in seconds since 1970.
    pub expires: u64,
    /// The last certificate of its chain as PEM, if that is self-signed.
    pub root: Option<String>,
}

/// A certificate chain, its key and perhaps an authority for clients, kept up to date with their files.
pub struct ServerTls {
    path: PathBuf,
    /// As last read, whether they could be used or not, so that a fault is logged once.
    files: Mutex<Files>,
    /// The files have a certificate that is not valid yet, so they are tried again although they stay the same.
    is_waiting: AtomicBool,
    loaded: RwLock<Loaded>,
}

impl ServerTls {
    /// Loads PEM files and watches them. With `client_authority`, clients must present a certificate signed by it.
    ///
    /// # Errors
    /// When a file cannot be read or used.
    pub fn load(certificate: &Path, key: &Path, client_authority: Option<&Path>) -> Result<Arc<Self>, TlsError> {
        let files = Files::read(certificate, key, client_authority);
        let path = std::path::absolute(certificate).unwrap_or_else(|_| certificate.to_owned());
        let tls = Arc::new(Self {
            path,
            loaded: RwLock::new(files.load()?),
            files: Mutex::new(files),
            is_waiting: false.into(),
        });
        crate::watcher::watch(&tls);
        Ok(tls)
    }

    /// The configuration for the next handshake. A server that keeps its configuration uses this type as its
    /// certificate resolver instead.
    pub fn config(&self) -> Arc<ServerConfig> {
        self.loaded().config
    }

    fn loaded(&self) -> Loaded {
        self.loaded.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn certificate(&self) -> Option<Certificate> {
        let Loaded { key, expires, .. } = self.loaded();
        let root = key.cert.last().and_then(|last| crate::certificate::root_pem(last));
        Some(Certificate { path: self.path.clone(), expires: expires?, root })
    }

    /// Reads the files, and loads them if they have changed or an operator has asked for it.
    pub(crate) fn reload(&self, is_asked: bool) {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        let new = files.again();
        let is_news = new != *files || is_asked;
        if !is_news && !self.is_waiting.load(Relaxed) {
            return;
        }
        *files = new;
        let now = UnixTime::now().as_secs();
        let renewal = files.load().and_then(|new| new.check_renewal(&self.loaded(), now, &self.path).map(|()| new));
        self.is_waiting.store(matches!(renewal, Err(TlsError::Early(_))), Relaxed);
        match renewal {
            Err(_) if !is_news => {}
            Ok(loaded) => {
                *self.loaded.write().unwrap_or_else(PoisonError::into_inner) = loaded;
                tracing::info!("loaded the certificate {}", self.path.display());
            }
            Err(error) => {
                let cause = std::error::Error::source(&error).map(|it| format!(": {it}")).unwrap_or_default();
                tracing::warn!("the previous certificate of {} stays in use: {error}{cause}", self.path.display());
            }
        }
    }
}

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerTls").field("path", &self.path).finish_non_exhaustive()
    }
}

impl ResolvesServerCert for ServerTls {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.loaded().key)
    }
}
