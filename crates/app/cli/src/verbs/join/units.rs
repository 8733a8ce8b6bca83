//! The systemd units of a host's servers.

use anyhow::{Context as _, Result, bail};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Command, Stdio};

fn systemctl(words: &[&str]) -> Result<()> {
    let output = Command::new("systemctl").args(words).stdin(Stdio::null()).output().context("run systemctl")?;
    if !output.status.success() {
        bail!("systemctl {}: {}", words.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Fails unless systemd runs and has Cairn's units.
pub(super) fn check() -> Result<()> {
    systemctl(&["cat", "cairn-csd@check.service"])
        .context("Cairn's systemd units are not available; install the package, or give --no-units")
}

/// Enables and starts units.
pub(super) fn enable(units: &[&str]) -> Result<()> {
    systemctl(&[&["enable", "--now"], units].concat())?;
    eprintln!("enabled and started {}", units.join(" "));
    Ok(())
}

/// A path without `.`, `..` or doubled slashes as the instance of a unit, as `systemd-escape --path` prints it.
pub(super) fn instance(path: &Path) -> String {
    let bytes = path.as_os_str().as_bytes();
    let escape = |(position, byte): (usize, &u8)| match byte {
        b'/' => "-".to_owned(),
        b'.' if position > 0 => ".".to_owned(),
        b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b':' | b'_' => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    bytes.strip_prefix(b"/").unwrap_or(bytes).iter().enumerate().map(escape).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn paths_are_escaped_as_systemd_does_it() {
        let escaped = super::instance("/.srv/disk-1/a b.ü".as_ref());
        assert_eq!(escaped, r"\x2esrv-disk\x2d1-a\x20b.\xc3\xbc");
    }
}
