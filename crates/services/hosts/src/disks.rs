//! The disks that an administrator names: what they hold, and what may be done with them.
//!
//! A disk is known by the store on it, never by its name.

use crate::planner::confirm_state;
use crate::units::Units;
use crate::{Error, Result, failed, mounts, network, refuse};
use cairn_admin::config;
use cairn_admin::servers::has_store;
use cairn_client::LocalClient;
use cairn_cs::device::{self, StoreLabel};
use cairn_cs::{CsIdentity, RepositoryError};
use cairn_types::CsId;
use cairn_wire::mds::{ClusterStat, CsInfo, CsState};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The files in the directory of a chunk server, besides its identity and its lock.
const SERVER_FILES: [&str; 11] = [
    "store",
    "journal",
    "index",
    "mds.list",
    "disks.list",
    "archive.needs",
    "options.json",
    "settings.conf",
    "pause",
    "port",
    "replaced",
];

/// What is on a disk.
#[derive(Clone, Debug, PartialEq)]
pub enum Content {
    /// Nothing that is known, or what an interrupted attempt has left.
    Empty,
    /// The store of the server in [`Disk::directory`].
    Server(CsIdentity),
    /// A raw store whose directory is not on this host.
    Store(StoreLabel),
    /// Something else, in words.
    Foreign(String),
}

/// A block device, or the mount point of a disk.
#[derive(Clone, Debug)]
pub struct Disk {
    /// Its path, without links.
    pub path: PathBuf,
    /// True for a block device.
    pub is_raw: bool,
    /// The directory that its server has or would get.
    pub directory: PathBuf,
    /// What is on it.
    pub content: Content,
    /// An interrupted attempt has formatted it.
    pub is_half_made: bool,
}

/// What may be done with a disk.
#[derive(Clone, Debug)]
pub enum Use {
    /// Its server stays. One that has yet to register is `None`.
    Keep(Option<CsInfo>),
    /// It holds the store of this server, which is down and has lost its directory.
    Orphan(CsInfo, [u8; 16]),
    /// It gets a new store. The text names what is erased for that.
    Format(Option<String>),
}

fn subdirectories(dir: &Path) -> Vec<PathBuf> {
    let mut all: Vec<PathBuf> = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.path()).collect();
    all.sort();
    all
}

fn is_same_device(a: &Path, b: &Path) -> bool {
    let number = |path: &Path| path.metadata().ok().filter(|it| it.file_type().is_block_device()).map(|it| it.rdev());
    number(a).is_some() && number(a) == number(b)
}

impl Disk {
    /// Looks at a disk. Servers on block devices have their directories in `state_dir`; `known` are those of units.
    pub fn examine(given: &Path, state_dir: &Path, known: &[PathBuf]) -> Result<Self> {
        mounts::check_mounted(given)?;
        let io = |error| failed(format!("the disk {}: {error}", given.display()));
        let path = given.canonicalize().map_err(io)?;
        let kind = path.metadata().map_err(io)?.file_type();
        if kind.is_block_device() {
            return Self::examine_device(path, state_dir, known).map_err(io);
        }
        if !kind.is_dir() {
            return Err(Error::Invalid(format!(
                "the disk {} is neither a block device nor a directory",
                given.display()
            )));
        }
        let served = known.iter().filter(|dir| dir.parent() == Some(&path)).cloned();
        let mut candidates = [path.clone()].into_iter().chain(served);
        let directory = candidates.find(|dir| dir.join("cs.conf").exists()).unwrap_or_else(|| path.join("cs"));
        let content = match cairn_cs::read_identity(&directory) {
            Ok(identity) => Content::Server(identity),
            Err(RepositoryError::NotACs { .. }) => Content::Empty,
            Err(RepositoryError::Conf { .. }) => Content::Foreign("a chunk server whose cs.conf is damaged".to_owned()),
            Err(error) => return Err(failed(error)),
        };
        Ok(Self { path, is_raw: false, directory, content, is_half_made: false })
    }

    fn examine_device(path: PathBuf, state_dir: &Path, known: &[PathBuf]) -> std::io::Result<Self> {
        let dirs: Vec<PathBuf> = known.iter().cloned().chain(subdirectories(state_dir)).collect();
        let label = device::label(&path).ok().flatten();
        let signature = cairn_cs::find_signature(&std::fs::File::open(&path)?)?;
        let owner = |dir: &PathBuf| {
            let identity = cairn_cs::read_identity(dir).ok().filter(|it| Some(it.store) == label.map(|it| it.store))?;
            Some((dir.clone(), Content::Server(identity)))
        };
        let is_unfinished = |dir: &&PathBuf| {
            !dir.join("cs.conf").exists() && device::last_name(dir).is_some_and(|last| is_same_device(&last, &path))
        };
        let unfinished = dirs.iter().find(is_unfinished);
        let (directory, content) = dirs.iter().find_map(owner).unwrap_or_else(|| {
            let content = match (label, signature) {
                (Some(label), _) => Content::Store(label),
                (None, found) => found.map_or(Content::Empty, Content::Foreign),
            };
            (unfinished.cloned().unwrap_or_else(|| new_directory(state_dir)), content)
        });
        Ok(Self { path, is_raw: true, is_half_made: unfinished == Some(&directory), directory, content })
    }

    /// Refuses a disk that was swapped, unmounted or formatted since it was examined.
    pub fn check_unchanged(&self, state_dir: &Path) -> Result<()> {
        if Self::examine(&self.path, state_dir, std::slice::from_ref(&self.directory))?.content != self.content {
            return Err(Error::Refused(format!("{} has changed since the plan was made", self.path.display())));
        }
        Ok(())
    }

    /// True when it holds a store that an interrupted command has made, and that no server has used.
    pub fn is_unused(&self) -> bool {
        (self.is_half_made || matches!(self.content, Content::Server(_))) && !has_run(&self.directory)
    }

    /// True when the server has its store in another file of this host.
    fn is_local_copy_of(&self, server: &CsInfo) -> bool {
        let file = |dir: &Path| dir.join("store").metadata().ok().map(|found| (found.dev(), found.ino()));
        !self.is_raw && !is_absent(server) && file(&self.directory) != file(Path::new(&server.repository))
    }

    /// True for a directory on the root file system.
    pub fn would_fill_root(&self) -> bool {
        !self.is_raw && mounts::is_on_root(&self.path)
    }

    /// True when this disk is where that of a server was: under its name, or on its mount point.
    pub fn has_place_of(&self, server: &CsInfo) -> bool {
        let dir = Path::new(&server.repository);
        if self.is_raw {
            device::last_name(dir).is_some_and(|last| is_same_device(&last, &self.path))
        } else {
            dir == self.directory || dir.parent() == Some(&self.path)
        }
    }

    /// Refuses to erase something without `force`.
    fn erase(&self, what: String, force: bool) -> Result<Use> {
        if force {
            return Ok(Use::Format(Some(what)));
        }
        let path = self.path.display();
        Err(Error::Refused(format!(
            "{path} holds {what}; check the name. If nothing on it is needed, --force erases it"
        )))
    }

    /// What may be done with it for a cluster that does not exist yet, or that it does not belong to.
    pub fn judge_alone(&self, force: bool) -> Result<Use> {
        match &self.content {
            Content::Empty => Ok(Use::Format(None)),
            Content::Foreign(what) => self.erase(what.clone(), force),
            Content::Store(label) => {
                self.erase(format!("a chunk store of the cluster with id {}", label.cluster), force)
            }
            Content::Server(CsIdentity { cluster_name, cluster, .. }) => {
                self.erase(format!("a chunk server of cluster {cluster_name} with id {cluster}"), force)
            }
        }
    }

    /// What may be done with it in this cluster. It changes nothing.
    pub async fn judge(&self, client: &LocalClient, stat: &ClusterStat, force: bool) -> Result<Use> {
        let members = || stat.cs.iter().filter(|cs| cs.state != CsState::Dropped);
        let (store, candidates, is_known): (_, Vec<&CsInfo>, _) = match &self.content {
            Content::Server(identity) if identity.cluster == stat.cluster => {
                let Some(id) = identity.cs else { return Ok(Use::Keep(None)) };
                (identity.store, members().filter(|cs| cs.cs == id).collect(), stat.cs.iter().any(|cs| cs.cs == id))
            }
            Content::Store(label) if label.cluster == stat.cluster => (label.store, members().collect(), true),
            _ => return self.judge_alone(force),
        };
        for server in candidates {
            if !has_store(client, server.cs, store).await? {
                continue;
            }
            return self.judge_store_of(client, server, store, force).await;
        }
        // A recovery of the metadata may need a store that the cluster no longer lists.
        let on_hold =
            config::values(client).await?.iter().any(|(key, value)| key == "mds.recovery.hold" && value == "1");
        let is_dispensable = is_known && !on_hold && !stat.counting && stat.chunks.offline == 0;
        if !is_dispensable {
            self.erase("a store that the cluster does not list, which may have missing data".to_owned(), force)
        } else if self.is_unused() {
            Ok(Use::Format(Some("what an interrupted attempt has left".to_owned())))
        } else {
            Ok(Use::Format(Some("a store that the cluster no longer uses".to_owned())))
        }
    }

    /// It holds `store`, which is that of `server` or a copy of it.
    async fn judge_store_of(&self, client: &LocalClient, server: &CsInfo, store: [u8; 16], force: bool) -> Result<Use> {
        let id = server.cs;
        let host = &server.location.host_name;
        let path = self.path.display();
        let has_directory = matches!(self.content, Content::Server(_));
        let has_other_directory =
            if has_directory { self.is_local_copy_of(server) } else { Path::new(&server.repository) != self.directory };
        let is_elsewhere = !network::is_own(server.addr.ip()) || has_other_directory;
        // The server of a disk that has just moved is still listed as running.
        let confirmed = if is_elsewhere { confirm_state(client, server.clone()).await? } else { Some(server.clone()) };
        let Some(server) = confirmed else {
            return refuse(format!(
                "cannot tell whether {path} is the disk of {id} or a copy: that server is listed as running on {host}, \
                 but does not answer at {}; try again when it answers or is listed as down",
                server.addr
            ));
        };
        let is_copy = is_elsewhere && server.state.serves();
        match (has_directory, is_copy) {
            (true, true) => self.erase(format!("a copy of {id}, which runs on {host}"), force),
            (true, false) => Ok(Use::Keep(Some(server))),
            (false, true) => refuse(format!(
                "{path} holds the store of {id}, which runs on {host}; if it is a copy, erase it with `drive prepare`"
            )),
            (false, false) => Ok(Use::Orphan(server, store)),
        }
    }
}

/// A new directory for a server on a block device. Its name says nothing of the device, whose name may change.
pub fn new_directory(state_dir: &Path) -> PathBuf {
    state_dir.join(format!("cs-{:.8}", cairn_admin::access::new_id()))
}

/// True when the disk of a server is not attached to this host, or cannot be read.
pub fn is_absent(server: &CsInfo) -> bool {
    let dir = Path::new(&server.repository);
    let Ok(identity) = cairn_cs::read_identity(dir) else { return true };
    identity.cs.map_or(!server.state.serves(), |cs| cs != server.cs)
        || matches!(device::find(dir, &identity), Err(RepositoryError::NoDevice { .. }))
}

/// True once the server in a directory has been part of the cluster, which then tells it the metadata servers.
pub fn has_run(dir: &Path) -> bool {
    dir.join("mds.list").exists()
}

/// The servers that a device, mount point or directory of this host holds, or else that were there last.
pub fn servers_at<'a>(path: &Path, servers: &[&'a CsInfo]) -> Vec<&'a CsInfo> {
    let path = mounts::resolve(path);
    let label = device::label(&path).ok().flatten();
    let number = path.metadata().map(|it| it.rdev()).unwrap_or(0);
    let holds = |server: &&CsInfo| {
        let dir = Path::new(&server.repository);
        let by_store = cairn_cs::read_identity(dir).is_ok_and(|it| Some(it.store) == label.map(|it| it.store));
        let is_mounted_from_it = device::last_name(dir).is_none() && dir.metadata().is_ok_and(|it| it.dev() == number);
        dir == path || dir.parent() == Some(&path) || by_store || is_mounted_from_it
    };
    let was_there = |server: &&CsInfo| {
        // A failing disk may still be attached, with no readable superblock.
        (is_absent(server) || (path.exists() && device::label(&path).is_err()))
            && device::last_name(server.repository.as_ref()).is_some_and(|it| mounts::resolve(&it) == path)
    };
    let found: Vec<&CsInfo> = servers.iter().copied().filter(holds).collect();
    if found.is_empty() { servers.iter().copied().filter(was_there).collect() } else { found }
}

/// Stops and disables the unit of a server, unless its directory belongs to another one by now. Returns its name.
pub fn disable_unit(units: &Units, cs: u32, directory: &Path) -> Result<Vec<String>> {
    let name = Units::of_directory("csd", directory);
    let is_other = cairn_cs::read_identity(directory).is_ok_and(|it| it.cs != Some(CsId(cs)));
    if is_other || units.list()?.iter().all(|unit| unit.name != name) {
        return Ok(Vec::new());
    }
    units.disable(&[&name])?;
    Ok(vec![name])
}

/// Deletes the files of a stopped chunk server. Its identity goes last, so an interrupted call can be repeated.
pub fn erase_directory(dir: &Path) -> Result<()> {
    let _lock = cairn_cs::repository::lock(dir).map_err(failed)?;
    let is_own = |name: &str| {
        let (stem, end) = name.split_once('.').unwrap_or((name, ""));
        let is_temporary = end == "unfinished" || end.split('.').next() == Some("new");
        let is_stem = |file: &&str| file.split('.').next() == Some(stem);
        SERVER_FILES.contains(&name) || (is_temporary && (stem == "cs" || SERVER_FILES.iter().any(is_stem)))
    };
    cairn_cs::index_copy::remove(dir);
    let mut files = subdirectories(dir);
    files.retain(|path| path.file_name().is_some_and(|name| is_own(&name.to_string_lossy())));
    for path in files.into_iter().chain(["cs.conf", "lock"].map(|name| dir.join(name))) {
        std::fs::remove_file(&path).map_err(|error| failed(format!("delete {}: {error}", path.display())))?;
    }
    // It may be a mount point.
    let _ = std::fs::remove_dir(dir);
    Ok(())
}
