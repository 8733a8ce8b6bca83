//! Lines for the operator: standard error, or the file named by `-o log=FILE`.

use cairn_env_real::log::{self, Lines};
use cairn_stdx::repeats::Repeats;
use std::fmt;
use std::fs::OpenOptions;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

/// A log that may be shared between threads. Nobody waits for it: a full or hanging log disk must not stop the mount.
#[derive(Clone, Default)]
pub struct Log {
    file: Option<Arc<Lines>>,
    repeats: Arc<Mutex<Repeats>>,
    silent: bool,
    /// The name of the front end, if it is not a FUSE mount.
    name: Option<&'static str>,
}

impl Log {
    /// Appends to `path`, or writes to standard error when there is none.
    ///
    /// # Errors
    /// When the file cannot be opened.
    pub fn open(path: Option<&Path>) -> io::Result<Self> {
        let Some(path) = path else { return Ok(Self::default()) };
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        Ok(Self { file: Some(Arc::new(Lines::to(file)?)), ..Self::default() })
    }

    /// Writes to standard error, under the name of a front end that is not a mount.
    pub fn named(name: &'static str) -> Self {
        Self { name: Some(name), ..Self::default() }
    }

    /// A log that discards every line.
    pub fn silent() -> Self {
        Self { silent: true, ..Self::default() }
    }

    /// True when lines go to a file.
    pub fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Writes one line with the time (seconds since 1970) before it.
    pub fn line(&self, text: fmt::Arguments<'_>) {
        if self.silent {
            return;
        }
        let ns = crate::convert::wall_ns();
        let mut repeats = self.repeats.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(text) = repeats.pass(ns, &text.to_string()) else { return };
        let line = self.format(ns, &text);
        match &self.file {
            Some(file) => file.push(line),
            None => log::say(line),
        }
    }

    fn format(&self, ns: u64, text: &str) -> String {
        let name = self.name.unwrap_or("cairn-mount");
        format!("{}.{:03} {name}: {text}\n", ns / 1_000_000_000, ns / 1_000_000 % 1000)
    }

    /// Waits until everything is written, for a moment at most.
    pub fn drain(&self) {
        match &self.file {
            Some(file) => file.drain(),
            None => log::drain(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_names_its_front_end() {
        assert_eq!(Log::default().format(1_002_000_000, "text"), "1.002 cairn-mount: text\n");
        assert_eq!(Log::named("cairn-nfs").format(1_002_000_000, "text"), "1.002 cairn-nfs: text\n");
    }
}
