//! The repository directory of a metadata server, with its identity, log and image.
//!
//! ```text
//! DIR/mds.json     identity: cluster, name, id, address, servers known at creation; written last, atomically
//! DIR/mds.unfinished  while it is being made; renamed to mds.json
//! DIR/log          the Raft log, preallocated            docs/formats/raft-log.md
//! DIR/image.redb   the durable metadata image            docs/formats/metadata.md
//! DIR/image.reserve  blocks for the image when the disk is full; may be deleted while the server is stopped
//! DIR/image.damaged  an image that was put aside, further ones with a number; may be deleted once the server follows
//! DIR/lock         locked while a process uses the directory
//! ```

use cairn_types::{ClusterId, MdsId};
use cairn_wire::mds::MdsInfo;
use serde::{Deserialize, Serialize};
use std::fs::{File, TryLockError};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Size of the log.
pub const LOG_SIZE: u64 = 128 << 20;
/// Free space a repository should have (R0050).
pub const FREE_ADVISED: u64 = 10 << 30;

/// It is renamed to `mds.json` last, so a directory that has it never belonged to a running server.
pub const UNFINISHED: &str = "mds.unfinished";

/// Damaged images kept: the first ones, which hold most, and the last.
const IMAGES_ASIDE_MAX: u32 = 4;
/// The newest version of `mds.json`.
const IDENTITY_VERSION: u32 = 1;
/// Versions that are read. The lower bound never moves.
const IDENTITY_VERSIONS_READ: RangeInclusive<u32> = 1..=IDENTITY_VERSION;

/// The contents of `mds.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// Version of this file.
    pub version: u32,
    /// Identity of the cluster, 32 hex digits.
    pub cluster: String,
    pub cluster_name: String,
    pub id: u64,
    /// Random number generated when the log was formatted. Only metadata servers know it ([`cairn_consensus::Config`]).
    pub instance: u64,
    /// It is the first server of the cluster.
    pub bootstrap: bool,
    pub addr: SocketAddr,
    /// Servers known when it was made, and later when they change: id, address.
    pub servers: Vec<(u64, SocketAddr)>,
    /// Addresses that `mds set` gave, until the metadata say the same.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moved: Vec<(u64, SocketAddr)>,
}

/// What is wrong with a repository directory.
#[derive(Debug, thiserror::Error)]
pub enum RepositoryError {
    /// The directory holds something already.
    #[error("{path} is not empty ({found}); choose a new directory, or remove this one if it holds nothing of value")]
    NotEmpty { path: PathBuf, found: String },
    /// Not made by `mds create`.
    #[error(
        "{} is not the directory of a metadata server (no mds.json); create one with `cairn -c NAME mds create -r {}`",
        path.display(),
        cairn_types::text::shell_quote(path)
    )]
    NotARepository { path: PathBuf },
    /// `mds.json` cannot be understood.
    #[error("{path} is damaged: {reason}; restore it from a backup, or remove this server from the cluster with `cairn \
         mds delete` and create a new one: the others have all the metadata", path = path.display())]
    Damaged { path: PathBuf, reason: String },
    /// `mds.json` was written by a newer release.
    #[error("{path} has format version {found}, and this release reads up to {IDENTITY_VERSION}: start the newer \
             release; nothing was changed", path = path.display())]
    Newer { path: PathBuf, found: u64 },
    /// There is no such server.
    #[error("there is no metadata server {id}; there are {}", known.join(", "))]
    Unknown {
        id: u64,
        /// The servers that this repository knows.
        known: Vec<String>,
    },
    /// Another process has locked it.
    #[error("{path} is in use by another process", path = path.display())]
    InUse { path: PathBuf },
    #[error("{action} {path}: {source}", path = path.display())]
    Io { action: &'static str, path: PathBuf, source: std::io::Error },
}

fn io<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(std::io::Error) -> RepositoryError + 'a {
    move |source| RepositoryError::Io { action, path: path.to_owned(), source }
}

/// A repository that this process has locked.
pub struct Repository {
    pub dir: PathBuf,
    pub identity: Identity,
    _lock: File,
}

impl Identity {
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster.parse().ok()
    }

    /// The servers as they were known last.
    pub fn servers(&self) -> Vec<MdsInfo> {
        let moved = |id| self.moved.iter().find(|(other, _)| *other == id).map(|(_, addr)| *addr);
        let info = |&(id, addr): &(u64, SocketAddr)| {
            let addr = moved(id).unwrap_or(addr);
            MdsInfo { mds: MdsId(id), addr, voter: false, repository: String::new() }
        };
        self.servers.iter().map(info).collect()
    }
}

/// Prepares an empty directory; refuses one that holds anything but an interrupted attempt, or that another process is
/// making a repository of. Locked until the file is dropped.
///
/// # Errors
/// [`RepositoryError`] when it cannot be made or is not empty.
pub fn prepare(dir: &Path) -> Result<File, RepositoryError> {
    std::fs::create_dir_all(dir).map_err(io("create directory", dir))?;
    // Check before the lock file is created too, so that a foreign directory stays untouched.
    check_empty(dir)?;
    let lock = lock(dir)?;
    check_empty(dir)?;
    cairn_env_real::remove_unfinished(dir, &["mds"]).map_err(io("clear", dir))?;
    // Log and image hold names and attributes of everybody's files.
    std::fs::set_permissions(dir, PermissionsExt::from_mode(0o700)).map_err(io("protect", dir))?;
    Ok(lock)
}

fn check_empty(dir: &Path) -> Result<(), RepositoryError> {
    let mut entries = std::fs::read_dir(dir).map_err(io("read directory", dir))?;
    let was_begun = is_unfinished(dir);
    let found = entries.find_map(|entry| {
        let name = entry.ok()?.file_name().to_string_lossy().into_owned();
        let is_left_over = name.starts_with("mds.new.") || (was_begun && (name == "log" || name == UNFINISHED));
        (name != "lost+found" && name != "lock" && !is_left_over).then_some(name)
    });
    match found {
        Some(found) => Err(RepositoryError::NotEmpty { path: dir.to_owned(), found }),
        None => Ok(()),
    }
}

/// True for the directory of a server whose creation was interrupted.
pub fn is_unfinished(dir: &Path) -> bool {
    dir.join(UNFINISHED).exists() && !dir.join("mds.json").exists() && !dir.join("image.redb").exists()
}

/// Notes the instance with which a new server is about to ask for admission. The cluster answers the same instance with
/// the same id.
///
/// # Errors
/// [`RepositoryError`] when the directory cannot be written.
pub fn begin(dir: &Path, addr: SocketAddr, instance: u64) -> Result<(), RepositoryError> {
    let path = dir.join(UNFINISHED);
    let text = serde_json::json!({"instance": instance, "addr": addr}).to_string();
    cairn_env_real::replace_file(&path, text.as_bytes(), 0o644).map_err(io("write", &path))
}

/// The instance of an interrupted attempt to make a server at this address.
pub fn begun_instance(dir: &Path, addr: SocketAddr) -> Option<u64> {
    let begun: serde_json::Value = serde_json::from_slice(&std::fs::read(dir.join(UNFINISHED)).ok()?).ok()?;
    let is_same = begun["addr"].as_str()?.parse::<SocketAddr>().ok()? == addr;
    begun["instance"].as_u64().filter(|_| is_same && is_unfinished(dir))
}

/// Locks a directory for as long as the file stays open.
fn lock(dir: &Path) -> Result<File, RepositoryError> {
    let path = dir.join("lock");
    let lock = File::create(&path).map_err(io("create", &path))?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(RepositoryError::InUse { path: dir.to_owned() }),
        Err(TryLockError::Error(source)) => Err(RepositoryError::Io { action: "lock", path, source }),
    }
}

/// Creates the repository. `mds.json` appears only after the log is formatted, so an incomplete one is never used.
///
/// # Errors
/// [`RepositoryError`] when the disk is full, read-only, or refuses.
pub fn create(dir: &Path, identity: &Identity, initial: &cairn_consensus::Initial) -> Result<(), RepositoryError> {
    use std::os::unix::fs::FileExt;
    write_identity_as(&dir.join(UNFINISHED), identity)?;
    let path = dir.join("log");
    let file = File::create(&path).map_err(io("create", &path))?;
    let config = log_config(identity);
    // All of the log is written, not only reserved: unwritten extents make every later write a journalled conversion.
    let mut operations = cairn_consensus::Consensus::format(&config, initial);
    if cairn_env_real::DiskOptions::from_environment().fill_ahead == 0
        && cairn_env_real::reserve_range(&file, 0, LOG_SIZE).is_ok()
        && file.set_len(LOG_SIZE).is_ok()
    {
        // The zeros come before the first flush.
        operations.drain(..operations.iter().position(|op| matches!(op, cairn_env::DiskOp::Flush)).unwrap_or(0));
    }
    for op in operations {
        match op {
            cairn_env::DiskOp::Write { mut offset, bufs } => {
                for buf in bufs {
                    file.write_all_at(&buf, offset).map_err(io("write", &path))?;
                    offset += buf.len() as u64;
                }
            }
            _ => file.sync_all().map_err(io("sync", &path))?,
        }
    }
    let path = dir.join("mds.json");
    cairn_env_real::put_in_place(&dir.join(UNFINISHED), &path).map_err(io("write", &path))
}

fn write_identity(dir: &Path, identity: &Identity) -> Result<(), RepositoryError> {
    write_identity_as(&dir.join("mds.json"), identity)
}

fn write_identity_as(path: &Path, identity: &Identity) -> Result<(), RepositoryError> {
    let text = serde_json::to_string_pretty(identity).expect("an identity can be written") + "\n";
    cairn_env_real::replace_file(path, text.as_bytes(), 0o644).map_err(io("write", path))
}

/// Parameters of the log of a server.
pub fn log_config(identity: &Identity) -> cairn_consensus::Config {
    let cluster = identity.cluster_id().unwrap_or_default();
    let node = cairn_consensus::Member { id: MdsId(identity.id), instance: identity.instance };
    let mut config = cairn_consensus::Config::new(node, cluster);
    config.log_size_bytes = LOG_SIZE;
    config.write_through = true;
    config
}

impl Repository {
    /// Saves the list of servers if it has changed. On a full disk the old list stays, which matters only if the image
    /// is lost too. The new address of a server is kept while it `is_awaited`.
    pub fn remember_servers(&mut self, servers: Vec<(u64, SocketAddr)>, is_awaited: impl Fn(MdsId) -> bool) {
        let is_pending = |moved: &(u64, SocketAddr)| !servers.contains(moved) && is_awaited(MdsId(moved.0));
        let moved: Vec<_> = self.identity.moved.iter().copied().filter(is_pending).collect();
        if !servers.is_empty() && (&servers, &moved) != (&self.identity.servers, &self.identity.moved) {
            let identity = Identity { servers, moved, ..self.identity.clone() };
            let dir = self.dir.clone();
            let written = identity.clone();
            let _ = cairn_env_real::wait_for(move || write_identity(&dir, &written));
            self.identity = identity;
        }
    }

    /// Gives metadata servers other addresses, for the next start. All of them need the same list.
    ///
    /// # Errors
    /// [`RepositoryError::Unknown`] for a server that this one does not know, or when the list cannot be written.
    pub fn move_servers(&mut self, moved: &[(u64, SocketAddr)]) -> Result<(), RepositoryError> {
        let mut identity = self.identity.clone();
        for &(id, addr) in moved {
            if !identity.servers.iter().any(|(known, _)| *known == id) {
                let known = identity.servers.iter().map(|(id, addr)| format!("{id} at {addr}")).collect();
                return Err(RepositoryError::Unknown { id, known });
            }
            identity.moved.retain(|(other, _)| *other != id);
            identity.moved.push((id, addr));
            if id == identity.id {
                identity.addr = addr;
            }
        }
        write_identity(&self.dir, &identity)?;
        self.identity = identity;
        Ok(())
    }

    /// True when the disk has lost a part of the image, and there are other servers to give the state.
    pub fn has_lost_part_of_image(&self) -> bool {
        self.identity.servers.len() > 1 && crate::image_file::is_read_in_part(&self.dir.join("image.redb"))
    }

    /// Renames a damaged image, and returns a description of that. It is kept even if a new one needs its space,
    /// because no other server may have the state.
    ///
    /// # Errors
    /// [`RepositoryError`] when that fails.
    pub fn put_image_aside(&self) -> Result<String, RepositoryError> {
        let path = self.dir.join("image.redb");
        let nth = |nth: u32| match nth {
            1 => self.dir.join("image.damaged"),
            _ => self.dir.join(format!("image.damaged.{nth}")),
        };
        let aside = (1..IMAGES_ASIDE_MAX).map(nth).find(|aside| !aside.exists()).unwrap_or(nth(IMAGES_ASIDE_MAX));
        let len = std::fs::metadata(&path).map_or(0, |image| image.len());
        let free = cairn_env_real::free_bytes(&self.dir).unwrap_or(0);
        std::fs::rename(&path, &aside).map_err(io("rename", &path))?;
        File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(io("sync", &self.dir))?;
        let mut done = format!("it is kept as {}", aside.display());
        if free < 2 * len + 4 * crate::image_file::FREE_MIN {
            // This process may still have it open, and then its blocks stay taken until it ends.
            done += " (the disk is low on free space: if this server runs out, move that file to another disk and \
                 start the server again)";
        }
        Ok(done)
    }

    /// Locks a repository and reads its identity.
    ///
    /// # Errors
    /// [`RepositoryError`] when it is none, is damaged or in use.
    pub fn open(dir: &Path) -> Result<Self, RepositoryError> {
        let identity = Self::read_identity(dir)?;
        Ok(Self { dir: dir.to_owned(), identity, _lock: lock(dir)? })
    }

    /// Opens a repository for reading. That also works on a read-only mount, where no lock is needed.
    ///
    /// # Errors
    /// As [`Repository::open`].
    pub fn open_to_read(dir: &Path) -> Result<Self, RepositoryError> {
        let is_read_only = |error: &RepositoryError| matches!(error, RepositoryError::Io { source, .. } if source.kind() == std::io::ErrorKind::ReadOnlyFilesystem);
        match Self::open(dir) {
            Err(error) if is_read_only(&error) => {
                let held = File::open(dir).map_err(io("open", dir))?;
                Ok(Self { dir: dir.to_owned(), identity: Self::read_identity(dir)?, _lock: held })
            }
            opened => opened,
        }
    }

    /// Reads the identity without taking the lock.
    ///
    /// # Errors
    /// [`RepositoryError`] when it is no repository, or is damaged.
    pub fn read_identity(dir: &Path) -> Result<Identity, RepositoryError> {
        let path = dir.join("mds.json");
        let text = match cairn_types::text::read_file(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(RepositoryError::NotARepository { path: dir.to_owned() });
            }
            Err(source) => return Err(RepositoryError::Io { action: "read", path, source }),
        };
        let damaged = |reason: String| RepositoryError::Damaged { path: path.clone(), reason };
        // The version is read first: a newer file may have fields that this release would take for damage.
        let version = serde_json::from_str::<serde_json::Value>(&text).ok().and_then(|json| json["version"].as_u64());
        if let Some(found) = version.filter(|found| *found > u64::from(IDENTITY_VERSION)) {
            return Err(RepositoryError::Newer { path, found });
        }
        let identity: Identity = serde_json::from_str(&text).map_err(|error| damaged(error.to_string()))?;
        let is_named = identity.id != 0 && identity.instance != 0;
        if !IDENTITY_VERSIONS_READ.contains(&identity.version) || identity.cluster_id().is_none() || !is_named {
            return Err(damaged("its version, cluster, id or instance is invalid".to_owned()));
        }
        Ok(identity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_in_which_a_server_is_being_made_is_refused() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("mds1");
        let making = prepare(&dir).unwrap();
        assert!(matches!(prepare(&dir), Err(RepositoryError::InUse { .. })));
        drop(making);
        // An attempt that was cut short before it wrote anything is no obstacle.
        drop(prepare(&dir).unwrap());
        std::fs::write(dir.join("photo.jpg"), b"x").unwrap();
        assert!(matches!(prepare(&dir), Err(RepositoryError::NotEmpty { .. })));
    }

    #[test]
    fn a_log_is_formatted_again_only_if_its_server_was_never_finished() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path();
        let addr = SocketAddr::from(([127, 0, 0, 1], 1));
        std::fs::write(dir.join("log"), b"votes").unwrap();
        assert!(matches!(prepare(dir), Err(RepositoryError::NotEmpty { .. })));
        begin(dir, addr, 7).unwrap();
        drop(prepare(dir).unwrap());
        assert_eq!([begun_instance(dir, addr), begun_instance(dir, SocketAddr::new(addr.ip(), 2))], [Some(7), None]);
        std::fs::write(dir.join("image.redb"), b"").unwrap();
        assert!(matches!(prepare(dir), Err(RepositoryError::NotEmpty { .. })) && begun_instance(dir, addr).is_none());
    }

    #[test]
    fn servers_that_moved_are_found_there_until_the_metadata_say_so_too() {
        let scratch = tempfile::tempdir().unwrap();
        let at = |port: u16| SocketAddr::from(([10, 0, 0, 1], port));
        let identity = Identity {
            version: 1,
            cluster: ClusterId([7; 16]).to_string(),
            cluster_name: "stor1".into(),
            id: 1,
            instance: 1,
            bootstrap: true,
            addr: at(1),
            servers: vec![(1, at(1)), (2, at(2))],
            moved: Vec::new(),
        };
        write_identity(scratch.path(), &identity).unwrap();
        let mut repository = Repository::open(scratch.path()).unwrap();
        assert!(matches!(repository.move_servers(&[(3, at(9))]), Err(RepositoryError::Unknown { id: 3, .. })));
        repository.move_servers(&[(1, at(11)), (2, at(12))]).unwrap();
        drop(repository);
        let mut repository = Repository::open(scratch.path()).unwrap();
        let known = |repository: &Repository| -> Vec<SocketAddr> {
            repository.identity.servers().iter().map(|info| info.addr).collect()
        };
        assert_eq!((repository.identity.addr, known(&repository)), (at(11), vec![at(11), at(12)]));
        // The state is older than the move.
        repository.remember_servers(vec![(1, at(1)), (2, at(2))], |_| true);
        assert_eq!(known(&repository), [at(11), at(12)]);
        repository.remember_servers(vec![(1, at(11)), (2, at(12))], |_| true);
        assert!(repository.identity.moved.is_empty());
        // The server has turned out to be somewhere else.
        repository.move_servers(&[(2, at(13))]).unwrap();
        repository.remember_servers(vec![(1, at(11)), (2, at(14))], |_| false);
        assert_eq!(known(&repository), [at(11), at(14)]);
    }

    #[test]
    fn an_identity_of_a_newer_version_is_not_called_damaged() {
        let scratch = tempfile::tempdir().unwrap();
        std::fs::write(scratch.path().join("mds.json"), r#"{"version": 2, "new_field": true}"#).unwrap();
        let error = Repository::read_identity(scratch.path()).unwrap_err().to_string();
        assert!(error.contains("has format version 2") && !error.contains("damaged"), "{error}");
    }

    fn one_of(dir: &Path, count: u16) -> Repository {
        let servers: Vec<_> = (1..=count).map(|id| (u64::from(id), SocketAddr::from(([127, 0, 0, 1], id)))).collect();
        let identity = Identity {
            version: 1,
            cluster: ClusterId([7; 16]).to_string(),
            cluster_name: "stor1".into(),
            id: 1,
            instance: 1,
            bootstrap: true,
            addr: servers[0].1,
            servers,
            moved: Vec::new(),
        };
        write_identity(dir, &identity).unwrap();
        Repository::open(dir).unwrap()
    }

    #[test]
    fn a_damaged_image_is_kept_even_where_there_is_no_room_for_another() {
        let scratch = tempfile::tempdir().unwrap();
        let repository = one_of(scratch.path(), 3);
        // Longer than any disk has room, and without blocks.
        File::create(scratch.path().join("image.redb")).unwrap().set_len(8 << 40).unwrap();
        let said = repository.put_image_aside().unwrap();
        assert!(said.contains("it is kept as") && said.contains("low on free space"), "{said}");
        assert_eq!(std::fs::metadata(scratch.path().join("image.damaged")).unwrap().len(), 8 << 40);
    }

    #[test]
    fn damaged_images_do_not_replace_one_another_and_are_bounded() {
        let scratch = tempfile::tempdir().unwrap();
        let repository = one_of(scratch.path(), 1);
        for incident in 1..=6 {
            std::fs::write(scratch.path().join("image.redb"), format!("{incident}")).unwrap();
            repository.put_image_aside().unwrap();
        }
        let kept = ["image.damaged", "image.damaged.2", "image.damaged.3", "image.damaged.4"]
            .map(|name| std::fs::read_to_string(scratch.path().join(name)).unwrap());
        assert_eq!(kept, ["1", "2", "3", "6"]);
        assert_eq!(std::fs::read_dir(scratch.path()).unwrap().count(), kept.len() + 2, "mds.json and lock besides");
    }
}
