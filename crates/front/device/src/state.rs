//! What a host knows about its attachments: the links in `/dev/cairn`, and a directory for each below `.state`.
//!
//! The state is in `/dev` because it must last exactly as long as the devices, also for containers that share them.
//! Format: `docs/formats/devices.md`.

use crate::{Driver, failed};
use cairn_records::attachments::AttachmentKind;
use cairn_types::{LayerId, VolumeId};
use cairn_wire::mds::layers::ChainOf;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The default directory of the links.
pub const ROOT: &str = "/dev/cairn";
/// The directory of the sockets. libvirt gives each guest a private `/dev`, which has no sockets and no links.
const SOCKETS: &str = "/run/cairn-attach";
const BY_ID: &str = "by-id";
/// The directory in the root that lists the guests of sockets.
pub const GUESTS: &str = ".guests";
const STATES: &str = ".state";
const STATE: &str = "state.json";
const RUNNING: &str = "running";
const STOP: &str = "stop";
const ADOPT: &str = "adopt";
/// The number is the version of the format.
const HOLDER: &str = "parked.1";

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
    Failed { reason: String, code: i32 },
}

impl From<Failure> for Phase {
    fn from(Failure { reason, code }: Failure) -> Self {
        Self::Failed { reason, code }
    }
}

/// An error as one process passes it to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}")]
pub struct Failure {
    pub reason: String,
    /// The exit code for the command.
    pub code: i32,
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
    #[serde(default)]
    pub migratable: bool,
    #[serde(default, rename = "as")]
    pub kind: AttachmentKind,
    /// It has no meaning for a socket.
    pub driver: Driver,
    /// No driver was asked for, so a new device may get NBD in place of ublk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_fall_back: bool,
    /// Number of the kernel's device, once it exists.
    pub index: Option<u32>,
    /// What tells the next server whether anybody else has written to the volume.
    #[serde(default)]
    pub baseline: Option<cairn_access::Baseline>,
    /// Set while a migratable volume may have writes that are not durable.
    pub unflushed_since: Option<cairn_access::Baseline>,
    /// What tells the next server of a migratable volume whether another host has written.
    pub watch: Option<cairn_records::turns::Watch>,
    /// In bytes, as it is presented.
    pub size: Option<u64>,
    /// Why the last attempt to serve or to resize it has failed.
    pub error: Option<String>,
    #[serde(default)]
    pub in_service: bool,
    /// It is created again after a reboot, so no command waits for it, and errors are retried.
    #[serde(default)]
    pub is_restored: bool,
    /// How far it is.
    pub phase: Phase,
}

impl State {
    pub fn is_device(&self) -> bool {
        self.kind == AttachmentKind::Device
    }

    /// True when no other host may write to the volume meanwhile.
    pub fn is_exclusive(&self) -> bool {
        self.snapshot.is_some() || !(self.shared || self.migratable)
    }

    /// True when its user may be waiting for the next server.
    pub fn is_resumable(&self) -> bool {
        matches!(self.phase, Phase::Serving | Phase::Resuming) && (!self.is_device() || self.node().is_some())
    }

    pub fn failure(&self) -> Option<Failure> {
        let Phase::Failed { reason, code } = &self.phase else { return None };
        Some(Failure { reason: reason.clone(), code: *code })
    }

    pub fn chain_of(&self) -> ChainOf {
        self.snapshot.map_or(ChainOf::Volume(VolumeId(self.volume)), |layer| ChainOf::Layer(LayerId(layer)))
    }

    /// The kernel's device file, if the device still belongs to this attachment.
    pub fn node(&self) -> Option<PathBuf> {
        self.index.filter(|index| self.driver.owns(*index, &self.id)).map(|index| self.driver.node(index))
    }
}

/// True if a link in `/dev/cairn` can have this name.
pub fn is_link_name(name: &str) -> bool {
    !name.contains('/') && !["", ".", "..", BY_ID, STATES, GUESTS].contains(&name)
}

/// The attachments of a host, of all clusters. One whose state cannot be read is logged and left out.
pub fn list(root: &Path) -> io::Result<Vec<State>> {
    let read = |id: &String| Slot::new(root, id).read().inspect_err(|error| tracing::warn!("{error}")).ok().flatten();
    Ok(ids(root)?.iter().filter_map(read).collect())
}

pub fn ids(root: &Path) -> io::Result<BTreeSet<String>> {
    file_names(&root.join(STATES))
}

pub fn file_names(dir: &Path) -> io::Result<BTreeSet<String>> {
    let entries = unless_missing(fs::read_dir(dir)).map_err(failed(&format!("read {}", dir.display())))?;
    entries.into_iter().flatten().map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

fn try_lock(file: File) -> io::Result<Option<File>> {
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

pub fn unless_missing<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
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

    /// The socket of the process that holds NBD connections for the next server. It closes them when this is removed.
    pub fn holder_link(&self) -> PathBuf {
        self.dir.join(HOLDER)
    }

    /// Creates the directory, and waits until no other command works on this attachment. The file holds the lock.
    pub fn lock(&self) -> io::Result<File> {
        Ok(self.lock_with(|dir| dir.lock().map(|()| Some(dir)))?.expect("it has waited for the lock"))
    }

    /// As [`Slot::lock`], but returns none instead of waiting.
    pub fn try_lock(&self) -> io::Result<Option<File>> {
        self.lock_with(try_lock)
    }

    fn lock_with(&self, take: fn(File) -> io::Result<Option<File>>) -> io::Result<Option<File>> {
        let lock = || -> io::Result<Option<File>> {
            fs::create_dir_all(self.root.join(BY_ID))?;
            loop {
                DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
                let Some(dir) = unless_missing(File::open(&self.dir))? else { continue };
                let Some(dir) = take(dir)? else { return Ok(None) };
                // The command before may have removed the directory.
                if unless_missing(fs::metadata(&self.dir))?.map(|now| now.ino()) == Some(dir.metadata()?.ino()) {
                    return Ok(Some(dir));
                }
            }
        };
        lock().map_err(failed(&format!("lock {}", self.dir.display())))
    }

    /// The lock that the processes of the attachment inherit; none while one of them lives.
    pub fn try_run(&self) -> io::Result<Option<File>> {
        try_lock(File::options().read(true).append(true).create(true).open(self.dir.join(RUNNING))?)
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
        unless_missing(fs::remove_file(self.dir.join(ADOPT)))?;
        fs::write(self.dir.join(STOP), "")
    }

    /// Asks a supervisor to end and to leave its device.
    pub fn begin_adoption(&self) -> io::Result<()> {
        [ADOPT, STOP].iter().try_for_each(|name| fs::write(self.dir.join(name), ""))
    }

    /// Lets the next server run. The attachment is not being detached.
    pub fn finish_adoption(&self) -> io::Result<()> {
        [STOP, ADOPT].iter().try_for_each(|name| unless_missing(fs::remove_file(self.dir.join(name))).map(drop))
    }

    pub fn is_detaching(&self) -> bool {
        self.is_stopping() && !self.dir.join(ADOPT).exists()
    }

    /// True once the server has been asked to end.
    pub fn is_stopping(&self) -> bool {
        self.dir.join(STOP).exists()
    }

    /// The links by name and by id.
    pub fn links(&self, state: &State) -> [PathBuf; 2] {
        [self.root.join(&state.name), self.root.join(BY_ID).join(&state.id)]
    }

    /// Creates the links to `node`, unless they are there.
    pub fn link(&self, state: &State, node: &Path) -> io::Result<()> {
        for link in self.links(state).iter().filter(|link| *link != node && !leads_to(link, node)) {
            std::os::unix::fs::symlink(node, link).map_err(failed(&format!("create {}", link.display())))?;
        }
        Ok(())
    }

    /// For an attachment that is no device: the link by name to its socket, and the socket.
    pub fn socket_paths(&self, state: &State) -> [PathBuf; 2] {
        let dir = if self.root == Path::new(ROOT) { SOCKETS.into() } else { self.root.with_file_name("run") };
        [dir.join(&state.name), dir.join(BY_ID).join(&state.id)]
    }

    /// Makes room for a new socket, in directories that every user can enter, and returns its path.
    pub fn prepare_socket(&self, state: &State) -> io::Result<PathBuf> {
        let [_, socket] = self.socket_paths(state);
        for dir in Vec::from_iter(socket.ancestors().skip(1).take(2)).into_iter().rev().filter(|dir| !dir.exists()) {
            fs::create_dir_all(dir)?;
            fs::set_permissions(dir, Permissions::from_mode(0o755))?;
        }
        unless_missing(fs::remove_file(&socket))?;
        Ok(socket)
    }

    /// Creates the links to the socket. A stopped server of release 0.5.0 leaves a socket in place of the link by id.
    pub fn link_socket(&self, state: &State) -> io::Result<()> {
        let [_, by_id] = self.links(state);
        let [by_name, socket] = self.socket_paths(state);
        replace_link(&by_id, &socket)?;
        self.link(state, &by_id)?;
        replace_link(&by_name, &socket)
    }

    /// Removes the links, and the socket or the kernel's device, which has no server.
    pub fn unlink_and_remove(&self, state: &State) -> io::Result<()> {
        let links = self.links(state);
        if let Some(index) = state.index {
            let node = state.driver.node(index);
            links.iter().filter(|link| leads_to(link, &node)).try_for_each(fs::remove_file)?;
            // The kernel's disconnect waits for a request that is stuck in a connection which nobody reads.
            unless_missing(fs::remove_file(self.holder_link()))?;
            return state.driver.remove(index, &state.id);
        }
        for [by_name, by_id] in [links, self.socket_paths(state)] {
            if leads_to(&by_name, &by_id) {
                fs::remove_file(by_name)?;
            }
            unless_missing(fs::remove_file(by_id))?;
        }
        Ok(())
    }

    /// As [`Slot::unlink_and_remove`], and notes that in the state.
    pub fn remove_device(&self, state: &mut State) -> io::Result<()> {
        self.unlink_and_remove(state)?;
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

fn replace_link(link: &Path, target: &Path) -> io::Result<()> {
    if leads_to(link, target) {
        return Ok(());
    }
    unless_missing(fs::remove_file(link))?;
    std::os::unix::fs::symlink(target, link).map_err(failed(&format!("create {}", link.display())))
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
    fn a_socket_is_outside_the_links_and_replaces_that_of_an_earlier_release() {
        let dir = tempfile::tempdir().unwrap();
        let slot = Slot::new(&dir.path().join("dev"), "00c0ffee.7");
        let _lock = slot.lock().unwrap();
        let state = State { kind: AttachmentKind::Nbd, index: None, ..serde_json::from_str(SAMPLE).unwrap() };
        let [by_name, by_id] = slot.links(&state);
        fs::write(&by_id, "old").unwrap();
        slot.link(&state, &by_id).unwrap();

        let socket = slot.prepare_socket(&state).unwrap();
        assert!(socket.starts_with(dir.path().join("run")));
        fs::write(&socket, "new").unwrap();
        slot.link_socket(&state).unwrap();
        let paths = [[by_name, by_id], slot.socket_paths(&state)].concat();
        assert!(paths.iter().all(|path| fs::read(path).unwrap() == b"new"));
        slot.unlink_and_remove(&state).unwrap();
        assert!(paths.iter().all(|path| path.symlink_metadata().is_err()));
    }

    #[test]
    fn an_attachment_is_read_in_its_documented_form_and_removes_only_its_own_links() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(list(root.path()).unwrap(), []);
        let slot = Slot::new(root.path(), "00c0ffee.7");
        let _lock = slot.lock().unwrap();
        fs::write(slot.dir().join(STATE), SAMPLE).unwrap();
        let state = list(root.path()).unwrap().remove(0);
        assert_eq!((state.name.as_str(), &state.phase), ("vm1", &Phase::Serving));

        let running = slot.try_run().unwrap();
        assert!(running.is_some() && slot.try_run().unwrap().is_none());
        drop(running);

        fs::write(slot.holder_link(), "").unwrap();
        slot.unlink_and_remove(&state).unwrap();
        assert!(!slot.holder_link().exists());

        let [by_name, by_id] = slot.links(&state);
        let node = Driver::Nbd.node(4_000_000);
        (0..2).for_each(|_| slot.link(&state, &node).unwrap());
        fs::remove_file(&by_name).unwrap();
        std::os::unix::fs::symlink("/dev/other", &by_name).unwrap();
        assert_eq!(slot.link(&state, &node).unwrap_err().kind(), ErrorKind::AlreadyExists);
        slot.begin_adoption().unwrap();
        assert!(slot.is_stopping() && !slot.is_detaching());
        slot.ask_to_stop().unwrap();
        assert!(slot.is_detaching());
        slot.remove().unwrap();
        assert!(by_name.is_symlink() && !by_id.is_symlink() && !slot.dir().exists());
    }
}
