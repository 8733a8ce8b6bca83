//! What the next device service needs to take a device over. Format: `docs/formats/csi.md`.

use crate::{Error, Result, names};
use cairn_access::Baseline;
use serde::{Deserialize, Serialize};
use std::cell::{Ref, RefCell};
use std::io;
use std::path::{Path, PathBuf};

const DIR: &str = "volumes";
const VERSION: u32 = 1;

/// The state of one attachment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Saved {
    version: u32,
    /// The CSI id of the volume.
    pub(super) volume: String,
    /// Its id in the cluster, because a name may pass to another volume.
    pub(super) id: u64,
    /// In bytes, when it was attached.
    pub(super) size: u64,
    pub(super) read_only: bool,
    pub(super) multi_writer: bool,
    /// The sessions that this node may have entered last in the publication.
    pub(super) sessions: Vec<u64>,
    pub(super) baseline: Option<Baseline>,
    pub(super) is_lost: bool,
}

impl Saved {
    pub(super) fn new(volume: &str) -> Self {
        Self { version: VERSION, volume: volume.to_owned(), ..Self::default() }
    }
}

/// A [`Saved`] and its file. The file need not outlast the kernel, so it is not synced.
pub(super) struct Journal {
    path: PathBuf,
    saved: RefCell<Saved>,
}

fn path_of(state_dir: &Path, volume: &str) -> PathBuf {
    state_dir.join(DIR).join(format!("{}.json", names::digest(&[volume])))
}

impl Journal {
    pub(super) fn new(state_dir: &Path, saved: Saved) -> Self {
        Self { path: path_of(state_dir, &saved.volume), saved: RefCell::new(saved) }
    }

    pub(super) fn get(&self) -> Ref<'_, Saved> {
        self.saved.borrow()
    }

    /// Changes the state and replaces the file in one step.
    pub(super) fn update(&self, change: impl FnOnce(&mut Saved)) -> Result<()> {
        let mut saved = self.get().clone();
        let new = self.path.with_extension("new");
        change(&mut saved);
        let write = || -> io::Result<()> {
            std::fs::create_dir_all(self.path.parent().expect("it is in the directory of volumes"))?;
            std::fs::write(&new, serde_json::to_vec(&saved)?)?;
            std::fs::rename(&new, &self.path)
        };
        write().map_err(Error::io(format!("write {}", self.path.display())))?;
        self.saved.replace(saved);
        Ok(())
    }
}

pub(super) fn remove(state_dir: &Path, volume: &str) {
    // A file without a device is removed at the next start.
    let _ = std::fs::remove_file(path_of(state_dir, volume));
}

fn parse(bytes: &[u8]) -> io::Result<Saved> {
    let saved: Saved = serde_json::from_slice(bytes)?;
    if saved.version != VERSION {
        return Err(io::Error::other(format!("it has version {}, and this release reads {VERSION}", saved.version)));
    }
    Ok(saved)
}

/// The attachments of the previous service.
pub(super) fn list(state_dir: &Path) -> Vec<Saved> {
    let paths = std::fs::read_dir(state_dir.join(DIR)).into_iter().flatten().flatten().map(|entry| entry.path());
    let read = |path: PathBuf| {
        let saved = std::fs::read(&path).and_then(|bytes| parse(&bytes));
        saved.inspect_err(|error| tracing::error!("a device is not resumed: read {}: {error}", path.display())).ok()
    };
    paths.filter(|path| path.extension().is_some_and(|it| it == "json")).filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_attachment_is_read_unless_its_version_is_unknown() {
        let stored = r#"{"version":1,"volume":"v","id":7,"size":4096,"read_only":false,"multi_writer":false,
            "sessions":[17],"baseline":null,"is_lost":false}"#;
        let expected = Saved { id: 7, size: 4096, sessions: vec![17], ..Saved::new("v") };
        assert_eq!(parse(stored.as_bytes()).unwrap(), expected);
        let later = stored.replace(r#""version":1"#, r#""version":2"#);
        assert!(parse(later.as_bytes()).unwrap_err().to_string().contains("version 2"));
    }
}
