//! What a host knows about its attachments: the links in `/dev/cairn`, and a directory for each below `.state`.
//!
//! The state is in `/dev` because it must last exactly as long as the devices, also for containers that share them.
//! Format: `docs/formats/devices.md`.

use crate::{Driver, failed};
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The directory of the links.
pub const ROOT: &str = "/dev/cairn";
const BY_ID: &str = "by-id";
const STATES: &str = ".state";
const STATE: &str = "state.json";
const RUNNING: &str = "running";
const STOP: &str = "stop";

/// How far an attachment is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The device is being created.
    Starting,
    /// The device exists and is served, or its server is being restarted.
    Serving,
    /// The device exists, and `attach` waits for its new server.
    Resuming,
    /// The server has given up.
    Failed {
        reason: String,
        /// The exit code for `attach`.
        code: i32,
    },
}

/// One attachment. Its server writes it while there is one, and otherwise the command that holds its lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// Name of the cluster.
    pub cluster: String,
    /// Name in `by-id`, and of the state's directory.
    pub id: String,
    /// Name of the volume or snapshot when it was attached, and of its link.
    pub name: String,
    /// Id of the volume.
    pub volume: u64,
    /// Id of the snapshot, if it is one.
    pub snapshot: Option<u64>,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Whether other hosts may write to the volume too.
    #[serde(default)]
    pub shared: bool,
    pub driver: Driver,
    /// No driver was asked for, so a new device may get NBD in place of ublk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_fall_back: bool,
    /// Number of the kernel's device, once it exists.
    pub index: Option<u32>,
    /// The data volume and the epoch of the last lease, for servers of release 0.2.
    pub lease: Option<(u64, u64)>,
    /// What tells the next server whether anybody else has written to the volume.
    #[serde(default)]
    pub baseline: Option<cairn_access::Baseline>,
    /// How far it is.
    pub phase: Phase,
}

impl State {
    /// The kernel's device file, if the device still belongs to this attachment.
    pub fn node(&self) -> Option<PathBuf> {
        self.index.filter(|index| self.driver.owns(*index, &self.id)).map(|index| self.driver.node(index))
    }
}

/// True if a link in [`ROOT`] can have this name.
pub fn is_link_name(name: &str) -> bool {
    !name.contains('/') && !["", ".", "..", BY_ID, STATES].contains(&name)
}

/// The attachments of a host, of all clusters.
///
/// # Errors
/// Those of the file system.
pub fn list(root: &Path) -> io::Result<Vec<State>> {
    let dir = root.join(STATES);
    let entries = unless_missing(fs::read_dir(&dir)).map_err(failed(&format!("read {}", dir.display())))?;
    let read = |entry: io::Result<fs::DirEntry>| Slot::new(root, &entry?.file_name().to_string_lossy()).read();
    entries.into_iter().flatten().map(read).filter_map(Result::transpose).collect()
}

fn unless_missing<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// The files of one attachment. Every method fails with the errors of the file system.
pub struct Slot {
    root: PathBuf,
    dir: PathBuf,
}

impl Slot {
    /// Only computes the paths, and creates no file.
    pub fn new(root: &Path, id: &str) -> Self {
        Self { root: root.to_owned(), dir: root.join(STATES).join(id) }
    }

    /// The directory, which only its owner can enter.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Creates the directory, and waits until no other command works on this attachment. The file holds the lock.
    pub fn lock(&self) -> io::Result<File> {
        let lock = || -> io::Result<File> {
            fs::create_dir_all(self.root.join(BY_ID))?;
            loop {
                DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
                let Some(dir) = unless_missing(File::open(&self.dir))? else { continue };
                dir.lock()?;
                // The command before may have removed the directory.
                if unless_missing(fs::metadata(&self.dir))?.map(|now| now.ino()) == Some(dir.metadata()?.ino()) {
                    return Ok(dir);
                }
            }
        };
        lock().map_err(failed(&format!("lock {}", self.dir.display())))
    }

    /// The lock that the processes of the attachment inherit; none while one of them lives.
    pub fn try_run(&self) -> io::Result<Option<File>> {
        let file = File::options().read(true).append(true).create(true).open(self.dir.join(RUNNING))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// The state, if there is one.
    pub fn read(&self) -> io::Result<Option<State>> {
        let path = self.dir.join(STATE);
        let read = || -> io::Result<Option<State>> {
            let Some(bytes) = unless_missing(fs::read(&path))? else { return Ok(None) };
            Ok(Some(serde_json::from_slice(&bytes)?))
        };
        read().map_err(failed(&format!("read {}", path.display())))
    }

    /// Replaces the state in one step.
    pub fn write(&self, state: &State) -> io::Result<()> {
        let new = self.dir.join("state.new");
        fs::write(&new, serde_json::to_vec(state)?)?;
        fs::rename(new, self.dir.join(STATE))
    }

    /// Asks the processes of the attachment to end. A file reaches them in any PID namespace.
    pub fn ask_to_stop(&self) -> io::Result<()> {
        fs::write(self.dir.join(STOP), "")
    }

    /// True once [`Slot::ask_to_stop`] has been called.
    pub fn is_stopping(&self) -> bool {
        self.dir.join(STOP).exists()
    }

    /// The links by name and by id.
    pub fn links(&self, state: &State) -> [PathBuf; 2] {
        [self.root.join(&state.name), self.root.join(BY_ID).join(&state.id)]
    }

    /// Creates the links to `node`, unless they are there.
    pub fn link(&self, state: &State, node: &Path) -> io::Result<()> {
        for link in self.links(state).iter().filter(|link| !leads_to(link, node)) {
            std::os::unix::fs::symlink(node, link).map_err(failed(&format!("create {}", link.display())))?;
        }
        Ok(())
    }

    /// Removes the links and the kernel's device, which has no server.
    pub fn remove_device(&self, state: &mut State) -> io::Result<()> {
        let Some(index) = state.index else { return Ok(()) };
        let node = state.driver.node(index);
        self.links(state).iter().filter(|link| leads_to(link, &node)).try_for_each(fs::remove_file)?;
        state.driver.remove(index, &state.id)?;
        state.index = None;
        self.write(state)
    }

    /// Removes all that is left of an attachment whose processes have ended. Only the empty directory stays.
    pub fn clear(&self) -> io::Result<()> {
        if let Some(mut state) = self.read()? {
            self.remove_device(&mut state)?;
        }
        unless_missing(fs::remove_file(self.dir.join(STATE)))?;
        fs::read_dir(&self.dir)?.try_for_each(|entry| fs::remove_file(entry?.path()))
    }

    /// As [`Slot::clear`], with the directory. The lock of [`Slot::lock`] ends with it.
    pub fn remove(&self) -> io::Result<()> {
        self.clear()?;
        fs::remove_dir(&self.dir)
    }
}

fn leads_to(link: &Path, node: &Path) -> bool {
    fs::read_link(link).is_ok_and(|target| target == node)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = r#"{"cluster":"stor1","id":"00c0ffee.7","name":"vm1","volume":7,"snapshot":null,
        "read_only":false,"driver":"nbd","index":4000000,"lease":[7,3],"phase":"serving"}"#;

    #[test]
    fn an_attachment_is_read_in_its_documented_form_and_removes_only_its_own_links() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(list(root.path()).unwrap(), []);
        let slot = Slot::new(root.path(), "00c0ffee.7");
        let _lock = slot.lock().unwrap();
        fs::write(slot.dir().join(STATE), SAMPLE).unwrap();
        let state = list(root.path()).unwrap().remove(0);
        assert_eq!((state.name.as_str(), state.lease, &state.phase), ("vm1", Some((7, 3)), &Phase::Serving));

        let running = slot.try_run().unwrap();
        assert!(running.is_some() && slot.try_run().unwrap().is_none());
        drop(running);

        let [by_name, by_id] = slot.links(&state);
        let node = Driver::Nbd.node(4_000_000);
        (0..2).for_each(|_| slot.link(&state, &node).unwrap());
        fs::remove_file(&by_name).unwrap();
        std::os::unix::fs::symlink("/dev/other", &by_name).unwrap();
        assert_eq!(slot.link(&state, &node).unwrap_err().kind(), ErrorKind::AlreadyExists);
        slot.ask_to_stop().unwrap();
        slot.remove().unwrap();
        assert!(by_name.is_symlink() && !by_id.is_symlink() && !slot.dir().exists());
    }
}
