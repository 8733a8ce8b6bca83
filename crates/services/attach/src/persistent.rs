//! The attachments that the service creates again after a reboot. Format: `docs/formats/devices.md`.

use cairn_device::failed;
use cairn_device::state::{State, file_names, unless_missing};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Saved {
    version: u32,
    state: State,
}

/// Whoever changes an entry holds one of the locks of its slot.
#[derive(Clone, Debug)]
pub(crate) struct Persistent {
    dir: PathBuf,
}

impl Persistent {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir }
    }

    fn path(&self, id: &str) -> PathBuf {
        self.dir.join(format!("{id}.json"))
    }

    pub fn contains(&self, id: &str) -> bool {
        self.path(id).exists()
    }

    pub fn ids(&self) -> io::Result<BTreeSet<String>> {
        Ok(file_names(&self.dir)?.iter().filter_map(|name| name.strip_suffix(".json")).map(str::to_owned).collect())
    }

    pub fn read(&self, id: &str) -> io::Result<Option<State>> {
        let path = self.path(id);
        let read = || {
            let Some(bytes) = unless_missing(fs::read(&path))? else { return Ok(None) };
            let Saved { version, state } = serde_json::from_slice(&bytes)?;
            if version != VERSION {
                return Err(io::Error::other(format!("it has version {version}, and this release reads {VERSION}")));
            }
            Ok(Some(state))
        };
        read().map_err(failed(&format!("read {}", path.display())))
    }

    /// Durably stores the state with which an attachment begins.
    pub fn write(&self, state: State) -> io::Result<()> {
        let path = self.path(&state.id);
        let new = path.with_extension("new");
        let write = || {
            fs::create_dir_all(&self.dir)?;
            let mut file = File::create(&new)?;
            file.write_all(&serde_json::to_vec(&Saved { version: VERSION, state })?)?;
            file.sync_all()?;
            fs::rename(&new, &path)?;
            // The directory and its parent may be new.
            self.dir.ancestors().take(3).try_for_each(|dir| File::open(dir)?.sync_all())
        };
        write().map_err(failed(&format!("write {}", path.display())))
    }

    pub fn remove(&self, id: &str) -> io::Result<()> {
        let path = self.path(id);
        if !path.try_exists()? {
            return Ok(());
        }
        let removed = unless_missing(fs::remove_file(&path)).and_then(|_| File::open(&self.dir)?.sync_all());
        removed.map_err(failed(&format!("remove {}", path.display())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_records::attachments::AttachmentKind;

    const SAMPLE: &str = r#"{"version":1,"state":{"cluster":"stor1","id":"00c0ffee.7","name":"vm1","volume":7,
        "snapshot":null,"read_only":false,"as":"vhost","migratable":true,"driver":"nbd","index":null,"lease":null,
        "phase":"starting"}}"#;

    #[test]
    fn an_entry_is_read_in_its_documented_form_unless_its_version_is_unknown() {
        let dir = tempfile::tempdir().unwrap();
        let persistent = Persistent::new(dir.path().to_owned());
        let id = "00c0ffee.7";
        fs::write(persistent.path(id), SAMPLE).unwrap();
        let state = persistent.read(id).unwrap().unwrap();
        assert_eq!((state.kind, state.migratable), (AttachmentKind::Vhost, true));
        fs::write(persistent.path(id), SAMPLE.replace(r#""version":1"#, r#""version":2"#)).unwrap();
        assert!(persistent.read(id).unwrap_err().to_string().contains("version 2"));
        persistent.write(state.clone()).unwrap();
        assert_eq!(persistent.ids().unwrap(), [id.to_owned()].into());
        assert_eq!(persistent.read(id).unwrap(), Some(state));
        (0..2).for_each(|_| persistent.remove(id).unwrap());
        assert!(!persistent.contains(id));
    }
}
