//! Creates the directory of a chunk server, for `cs create` and `quickstart`.

use anyhow::{Context as _, Result, bail};
use cairn_cs::MakeCs;
use cairn_cs::repository::OPTIONS_FILE;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;

/// What `cs create` was told that only the daemon needs: `options.json` in the repository.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CsOptions {
    /// Where it listens; port 0 takes any free one.
    pub listen: SocketAddr,
    /// Every write is durable before its answer.
    pub durable_always: bool,
    #[serde(default)]
    pub place: Place,
}

/// Names of the places a server stands in; empty where the operator gave none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Place {
    pub rack: String,
    pub row: String,
    pub room: String,
    pub site: String,
}

/// What to do without the file.
const RECREATE: &str = r#"recreate it as {"listen": "IP:PORT", "durable_always": false}"#;

impl CsOptions {
    /// Reads what was written for the server in `repository`.
    ///
    /// # Errors
    /// When the file is not there or damaged, with the way out.
    pub fn read(repository: &Path) -> Result<Self> {
        let path = repository.join(OPTIONS_FILE);
        let text = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => bail!("{} is missing; {RECREATE}", path.display()),
            read => read.with_context(|| format!("read {}", path.display()))?,
        };
        let parse = || anyhow::Ok(serde_json::from_str(&cairn_types::text::decode(&text)?)?);
        parse().with_context(|| format!("{} is damaged; {RECREATE}", path.display()))
    }

    pub(super) fn to_text(&self) -> Result<String> {
        Ok(serde_json::to_string_pretty(self)? + "\n")
    }

    /// Replaces the file as a whole.
    pub fn write(&self, repository: &Path) -> Result<()> {
        let path = repository.join(OPTIONS_FILE);
        cairn_env_real::replace_file(&path, self.to_text()?.as_bytes(), 0o644)
            .with_context(|| format!("write {}", path.display()))
    }
}

/// Makes a repository with the options of its daemon.
pub fn make_with_options(make: &MakeCs, options: &CsOptions) -> Result<()> {
    cairn_cs::make_cs(&MakeCs { options: options.to_text()?, ..make.clone() }, |_| {})?;
    Ok(())
}

/// Free bytes of the file system that holds `path` or its nearest existing parent.
pub fn free_space(path: &Path) -> Option<u64> {
    let existing = path.ancestors().find(|p| p.exists()).unwrap_or(Path::new("."));
    let output = cairn_env_real::free_bytes(existing).ok()?;
    Some(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_damaged_options_come_with_the_way_out() {
        let scratch = tempfile::tempdir().unwrap();
        for damage in [None, Some(&b"\xff{"[..])] {
            if let Some(bytes) = damage {
                std::fs::write(scratch.path().join(OPTIONS_FILE), bytes).unwrap();
            }
            let refused = CsOptions::read(scratch.path()).unwrap_err().to_string();
            assert!(refused.ends_with(RECREATE), "{refused}");
        }
    }
}
