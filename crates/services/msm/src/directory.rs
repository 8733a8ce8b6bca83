//! The files of a manager. Format: `docs/formats/mirror.md`.

use cairn_admin::access::Role;
use cairn_bridge::manager::{ManagerKey, ManagerToken, WitnessEvent};
use cairn_listen::{SelfSigned, Tls, TlsError};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The file with the token that registers a cluster.
pub const JOIN_TOKEN_FILE: &str = "join-token";
/// The file with the token of the user `admin`.
pub const ADMIN_TOKEN_FILE: &str = "admin-token";
const STATE_FILE: &str = "state.json";
const LOG_FILE: &str = "witness.log";
const VERSION: u32 = 1;
/// Lines of the witness's log that are kept. The file has twice as many at most.
const LOG_LINES_MAX: usize = 2000;

/// Why a manager does not start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A file could not be read or written.
    #[error("use {0}")]
    Io(PathBuf, #[source] io::Error),
    /// A file does not hold what it should.
    #[error("{0} is damaged: {1}")]
    Damaged(PathBuf, String),
    /// The directory is not this manager's to use.
    #[error("{0}")]
    Refused(String),
    /// The certificate is unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub name: String,
    pub cluster_id: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct User {
    pub role: Role,
    /// Of the secret of the user's token.
    pub sha256: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    version: u32,
    pub group: String,
    /// By the fingerprint of the cluster's key.
    pub clusters: BTreeMap<String, Member>,
    pub users: BTreeMap<String, User>,
}

pub(crate) struct Directory {
    path: PathBuf,
    pub log: VecDeque<WitnessEvent>,
    /// Lines in the file of the log.
    logged: usize,
    _lock: File,
}

impl Directory {
    /// Creates the directory if it does not exist, and keeps other managers out.
    pub(crate) fn open(path: &Path) -> Result<Self, OpenError> {
        let failed = |error| OpenError::Io(path.to_owned(), error);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed)?;
        let lock = File::create(path.join("lock")).map_err(failed)?;
        lock.try_lock().map_err(|_| OpenError::Refused(format!("another manager uses {}", path.display())))?;
        let mut directory = Self { path: path.to_owned(), log: VecDeque::new(), logged: usize::MAX, _lock: lock };
        // A crash may have left half a line, so the first new line rewrites the file.
        let text = directory.read(LOG_FILE).ok().flatten().unwrap_or_default();
        directory.log = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        Ok(directory)
    }

    fn read(&self, name: &str) -> Result<Option<String>, OpenError> {
        match std::fs::read_to_string(self.path.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|error| OpenError::Io(self.path.join(name), error)),
        }
    }

    fn write(&self, name: &str, text: &str) -> Result<(), OpenError> {
        let path = self.path.join(name);
        cairn_env_real::replace_file(&path, text.as_bytes(), 0o600).map_err(|error| OpenError::Io(path, error))
    }

    /// The content of a file, which is created with `make` if it does not exist.
    fn read_or_create<T>(
        &self,
        name: &str,
        make: impl FnOnce() -> String,
        parse: impl FnOnce(&str) -> cairn_admin::Result<T>,
    ) -> Result<T, OpenError> {
        let text = match self.read(name)? {
            Some(text) => text,
            None => {
                let text = make() + "\n";
                self.write(name, &text)?;
                text
            }
        };
        parse(text.trim()).map_err(|error| OpenError::Damaged(self.path.join(name), error.to_string()))
    }

    pub(crate) fn key(&self) -> Result<ManagerKey, OpenError> {
        self.read_or_create("key", ManagerKey::generate, ManagerKey::parse)
    }

    /// The digest of the token in a file. Deleting the file replaces the token at the next start.
    pub(crate) fn token(&self, name: &str, fingerprint: &str) -> Result<String, OpenError> {
        let token = self.read_or_create(name, || ManagerToken::generate(fingerprint).text(), ManagerToken::parse)?;
        if token.fingerprint != fingerprint {
            return Err(OpenError::Damaged(self.path.join(name), "it belongs to another key; delete it".to_owned()));
        }
        Ok(ManagerToken::digest(&token.secret))
    }

    /// A self-signed certificate for browsers.
    pub(crate) fn certificate(&self, names: Vec<String>) -> Result<Tls, OpenError> {
        let certificate = self.path.join("https.crt");
        let key = self.path.join("https.key");
        if !certificate.exists() {
            let made = SelfSigned::generate("manager", names);
            let made = made.map_err(|error| OpenError::Refused(format!("create a certificate: {error}")))?;
            self.write("https.key", &made.key)?;
            self.write("https.crt", &made.certificate)?;
        }
        Ok(Tls::load(&certificate, &key)?)
    }

    pub(crate) fn load(&self, group: Option<&str>) -> Result<Stored, OpenError> {
        let Some(text) = self.read(STATE_FILE)? else {
            let group = group.unwrap_or("default").to_owned();
            let stored = Stored { version: VERSION, group, clusters: BTreeMap::new(), users: BTreeMap::new() };
            return self.store(&stored).map(|()| stored);
        };
        let damaged = |why: String| OpenError::Damaged(self.path.join(STATE_FILE), why);
        match serde_json::from_str::<Stored>(&text).map_err(|error| damaged(error.to_string()))? {
            stored if stored.version > VERSION => Err(damaged("a later release wrote it".to_owned())),
            stored if group.is_some_and(|group| group != stored.group) => {
                Err(OpenError::Refused(format!("{} belongs to the group {}", self.path.display(), stored.group)))
            }
            stored => Ok(stored),
        }
    }

    pub(crate) fn store(&self, stored: &Stored) -> Result<(), OpenError> {
        self.write(STATE_FILE, &serde_json::to_string_pretty(stored).expect("the state is JSON"))
    }

    /// Adds a line to the witness's log. The witness works without it, so a failure is only reported.
    pub(crate) fn note(&mut self, text: String) {
        tracing::info!("{}", text.escape_debug());
        let id = self.log.back().map_or(1, |last| last.id + 1);
        let time_ns = cairn_env_real::clock::wall_ns();
        self.log.push_back(WitnessEvent { id, time_ns, text });
        self.log.drain(..self.log.len().saturating_sub(LOG_LINES_MAX));
        let is_rewritten = self.logged >= 2 * LOG_LINES_MAX;
        let new = self.log.iter().skip(if is_rewritten { 0 } else { self.log.len() - 1 });
        let lines: String = new.map(|event| serde_json::to_string(event).expect("an event is JSON") + "\n").collect();
        self.logged = if is_rewritten { self.log.len() } else { self.logged + 1 };
        let mut options = File::options();
        options.create(true).write(true).append(!is_rewritten).truncate(is_rewritten);
        if let Err(error) = options.open(self.path.join(LOG_FILE)).and_then(|mut file| file.write_all(lines.as_bytes()))
        {
            tracing::warn!("could not write {LOG_FILE}: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documented_state_is_read_and_belongs_to_one_manager_and_group() {
        let dir = tempfile::tempdir().unwrap();
        let page = std::fs::read_to_string("../../../docs/formats/mirror.md").unwrap();
        let sample = page.lines().find_map(|line| line.strip_prefix("state.json ")).unwrap();
        std::fs::write(dir.path().join(STATE_FILE), sample).unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        assert_eq!(serde_json::to_string(&directory.load(None).unwrap()).unwrap(), sample);
        assert!(directory.load(Some("other")).unwrap_err().to_string().contains("belongs to the group europe"));
        assert!(Directory::open(dir.path()).err().unwrap().to_string().contains("another manager"));
    }

    #[test]
    fn the_log_is_bounded_and_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = Directory::open(dir.path()).unwrap();
        (0..3 * LOG_LINES_MAX).for_each(|number| directory.note(number.to_string()));
        drop(directory);
        let log = Directory::open(dir.path()).unwrap().log;
        assert!((LOG_LINES_MAX..=2 * LOG_LINES_MAX).contains(&log.len()), "{}", log.len());
        assert_eq!(log.back().unwrap().id, 3 * LOG_LINES_MAX as u64);
    }
}
