//! Reading the cluster password: from a terminal without echo, or from the first line of standard input or a file.

use crate::context::{Context, block_on_config};
use crate::exit::{self, usage};
use anyhow::{Context as _, Result, bail};
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::{MdsRequest, SessionKind};
use std::fs::File;
use std::io::{BufRead, BufReader, IsTerminal};
use std::path::Path;

/// Longest password, in bytes.
const PASSWORD_SIZE_MAX: usize = 64 << 10;
const BYTE_ORDER_MARK: char = '\u{feff}';

/// A password as it was read.
pub struct Password(String);

impl Password {
    /// Reads the password. With `confirm`, a terminal asks twice.
    pub fn ask(file: Option<&Path>, confirm: bool) -> Result<Self> {
        Self::ask_with("Cluster password: ", file, confirm)
    }

    /// As [`Password::ask`], with another question.
    pub fn ask_with(question: &str, file: Option<&Path>, confirm: bool) -> Result<Self> {
        if let Some(path) = file {
            let read = || first_line(BufReader::new(File::open(path)?));
            let line = read().with_context(|| format!("read the password from {}", path.display()))?;
            return Ok(Self(line.unwrap_or_default()));
        }
        if !std::io::stdin().is_terminal() {
            let line = first_line(std::io::stdin().lock()).context("read the password from standard input")?;
            return line.map(Self).context("no password on standard input; pipe one in, or use --password-file");
        }
        let prompt = |text: &str| rpassword::prompt_password(text).context("read the password");
        let password = prompt(question)?;
        check_size(password.len())?;
        if confirm && prompt("Repeat the password: ")? != password {
            bail!("the two passwords differ");
        }
        Ok(Self(password))
    }

    /// The password without a byte order mark.
    pub fn text(&self) -> &str {
        self.0.trim_start_matches(BYTE_ORDER_MARK)
    }

    /// The key of the cluster `name`. A byte order mark is not part of the password.
    pub fn key(&self, name: &str) -> Result<ClusterKey> {
        Ok(ClusterKey::derive(name, self.text())?)
    }

    /// The key that release 0.1.0 derived from a file with a byte order mark. Clusters created that way still use it.
    fn legacy_key(&self, name: &str) -> Option<ClusterKey> {
        self.0.starts_with(BYTE_ORDER_MARK).then(|| ClusterKey::derive(name, &self.0).ok())?
    }

    /// The key of an existing cluster that cannot be asked: the legacy one only if this host has stored it.
    pub fn offline_key(&self, context: &Context) -> Result<ClusterKey> {
        let legacy = self.legacy_key(context.name()?).filter(|key| context.key().is_ok_and(|stored| stored == *key));
        legacy.map_or_else(|| self.key(context.name()?), Ok)
    }

    /// The key of a running cluster, after the cluster has accepted it.
    pub fn verified_key(&self, context: &Context, purpose: &str) -> Result<ClusterKey> {
        let name = context.name()?;
        let verify = |key: ClusterKey| {
            let config = context.client_config_with_key(key.clone(), SessionKind::Client, purpose)?;
            block_on_config(config, async |client| Ok(client.call(MdsRequest::Topology).await?)).map(|_| key)
        };
        let is_refused =
            |outcome: &Result<ClusterKey>| outcome.as_ref().is_err_and(|e| exit::code_of(e) == exit::REFUSED);
        if let Some(outcome) = self.legacy_key(name).map(verify).filter(|outcome| !is_refused(outcome)) {
            return outcome;
        }
        let outcome = verify(self.key(name)?);
        if is_refused(&outcome) {
            let reason = format!("authentication failed: wrong password for cluster {name}; nothing was changed");
            return Err(exit::Ended { reason, code: exit::REFUSED }.into());
        }
        outcome
    }
}

/// The first line without its line ending; `None` when the input is empty.
pub(crate) fn first_line(input: impl BufRead) -> Result<Option<String>> {
    let mut line = Vec::new();
    if input.take(PASSWORD_SIZE_MAX as u64 + 2).read_until(b'\n', &mut line)? == 0 {
        return Ok(None);
    }
    let line = line.strip_suffix(b"\r\n").or(line.strip_suffix(b"\n")).unwrap_or(&line);
    check_size(line.len())?;
    match std::str::from_utf8(line) {
        Ok(text) => Ok(Some(text.to_owned())),
        Err(_) if matches!(line, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) => bail!("it is UTF-16 text; save it as UTF-8"),
        Err(_) => bail!("it is not UTF-8 text"),
    }
}

fn check_size(size: usize) -> Result<()> {
    if size > PASSWORD_SIZE_MAX {
        return Err(usage(format!("the password is longer than {PASSWORD_SIZE_MAX} bytes")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_is_the_password_however_the_file_was_saved() {
        let key = |bytes: &[u8]| Password(first_line(bytes).unwrap().unwrap()).key("test").unwrap();
        let plain = key(b"correct horse");
        assert_eq!(key(b"\xef\xbb\xbfcorrect horse\r\nsecond line\xff"), plain);
        assert!(first_line(&b"\xff\xfec\0\n\0"[..]).unwrap_err().to_string().contains("UTF-16"));
    }

    #[test]
    fn endless_input_is_refused() {
        let refused = first_line(BufReader::new(std::io::repeat(b'x'))).unwrap_err();
        assert_eq!(refused.to_string(), "the password is longer than 65536 bytes");
        let longest = "x".repeat(PASSWORD_SIZE_MAX);
        assert_eq!(first_line(format!("{longest}\r\n").as_bytes()).unwrap(), Some(longest));
    }
}
