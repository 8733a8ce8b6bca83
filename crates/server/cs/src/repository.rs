//! The directory of a chunk server on disk.
//!
//! ```text
//! DIR/mds.list  addresses of all metadata servers as they told them last, one a line, replaced as a whole
//! DIR/disks.list  numbers of the disks of all chunk servers that had theirs replaced, as the metadata servers told
//!                 them last: `SERVER NUMBER` lines, replaced as a whole; read when all metadata are lost
//! DIR/archive.needs  the highest log index that the log archive was overdue to have; read when all metadata are lost
//! DIR/cs.conf   who the server is: `key = value` lines, replaced as a whole; written last of all by `cs create`
//! DIR/options.json  how it is to run, for whoever runs it
//! DIR/settings.conf  its memory and scrub period, if an operator has set them
//! DIR/port      the port that the server keeps, unless one is configured
//! DIR/store     the chunk store: a preallocated file, or a link to a raw block device
//! DIR/lock      locked while a process uses the directory
//! DIR/journal   a link to the journal, if `cs.conf` names one
//! DIR/pause     locked while `cs set-journal` wants the server to close its store
//! ```

use crate::signature;
use cairn_store::{FormatError, StoreConfig};
use cairn_types::{BLOCK_SIZE_U64, ClusterId, CsId, HostId, format_size};
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The `format` line of `cs.conf`; a later layout gets another number.
const FORMAT: u32 = 1;
/// The format of a server with a journal. A release that knows no journals must not open its store.
const FORMAT_WITH_JOURNAL: u32 = 2;
/// Versions that are read. The lower bound never moves.
const FORMATS_READ: RangeInclusive<u32> = 1..=FORMAT_WITH_JOURNAL;
/// Share of the free space a store takes unless told otherwise.
pub const FREE_SHARE_PERCENT: u64 = 90;
/// The file with the addresses of the metadata servers.
const MDS_LIST: &str = "mds.list";
const MDS_LIST_MAX: usize = 64;
/// The file with the numbers of replaced disks.
const DISKS_LIST: &str = "disks.list";
const DISKS_BYTES_MAX: u64 = 4 << 20;
const ARCHIVE_NEEDS: &str = "archive.needs";
/// How the server is to run: [`MakeCs::options`].
pub const OPTIONS_FILE: &str = "options.json";
const TIER_MAX: u8 = 3;
/// The minimum size of a store.
const STORE_BYTES_MIN: u64 = cairn_store::SLOTS_MIN * BLOCK_SIZE_U64;
const CONF_BYTES_MAX: u64 = 64 << 10;

/// The contents of `cs.conf`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsIdentity {
    pub cluster: ClusterId,
    pub cluster_name: String,
    /// Its id; none before it first registered.
    pub cs: Option<CsId>,
    pub store: [u8; 16],
    /// The host that placement uses as its failure domain.
    pub host: HostId,
    /// An operator chose that host. Otherwise it is the machine that ran the server last.
    pub host_is_given: bool,
    /// Tier, 0 to 3.
    pub tier: u8,
    /// Id of its journal.
    pub journal: Option<[u8; 16]>,
}

#[derive(Clone, Debug)]
pub struct MakeCs {
    /// The directory; made if missing.
    pub dir: PathBuf,
    pub cluster: ClusterId,
    pub cluster_name: String,
    /// The removed server whose place it takes, with its id; none for a new one.
    pub replaces: Option<CsId>,
    /// The host that placement uses as its failure domain.
    pub host: HostId,
    /// An operator chose that host: it stays the same on every machine.
    pub host_is_given: bool,
    /// Tier, 0 to 3.
    pub tier: u8,
    /// The size of the store. The default and the maximum are 90 % of the free space.
    pub size: Option<u64>,
    /// A raw block device to use instead of a file; everything on it is lost.
    pub device: Option<PathBuf>,
    /// Overwrite a device that holds data. A device in use is still refused.
    pub force: bool,
    /// Write the whole store file now instead of ahead of use.
    pub fill: bool,
    /// Content of [`OPTIONS_FILE`]; empty: none is written.
    pub options: String,
}

/// Why a repository directory cannot be made or used.
#[derive(Debug, thiserror::Error)]
pub enum RepositoryError {
    /// Not made by `cs create`.
    #[error("{} is not the directory of a chunk server: {missing} is missing; check the path and whether the disk is mounted", .dir.display())]
    NotACs { dir: PathBuf, missing: &'static str },
    #[error("{} is the directory of a chunk server already; choose another. If its cluster lost all metadata servers, \
         its data is still there: `cairn metadata recover` recovers it. Otherwise remove that server with `cairn \
         cs delete`, if the cluster still lists it, and then delete this directory",
            .dir.display())]
    Exists { dir: PathBuf },
    /// The directory has other files.
    #[error("{} is not empty ({found}); a chunk server needs a directory of its own", .dir.display())]
    NotEmpty {
        dir: PathBuf,
        /// The name of the first such file.
        found: String,
    },
    #[error("{} belongs to cluster {theirs}, not to {ours}; check the path and `-c`", .dir.display())]
    OtherCluster { dir: PathBuf, theirs: String, ours: String },
    /// Another process uses it.
    #[error("{} is in use by another process", .dir.display())]
    InUse { dir: PathBuf },
    /// `cs.conf` cannot be understood.
    #[error("{} is damaged{}: {what}; restore the file from a backup (`cairn doctor cs` shows the cluster and the \
         store), or remove this server with `cairn cs delete -f` and create a new one: its replicas are rebuilt from \
         the others",
             .path.display(), if *.line == 0 { String::new() } else { format!(", line {line}") })]
    Conf {
        path: PathBuf,
        /// Number of the line; zero when a line is missing.
        line: usize,
        what: String,
    },
    #[error("{} has {} free, of which a store may use {FREE_SHARE_PERCENT} %: too little", .dir.display(), format_size(*.free))]
    TooSmall {
        dir: PathBuf,
        free: u64,
        #[source]
        source: FormatError,
    },
    /// The requested size is below the minimum.
    #[error("a store of {} is too small; use {} or more", format_size(*.size), format_size(STORE_BYTES_MIN))]
    SizeTooSmall { size: u64 },
    #[error("a store of {} does not fit {}, which has {}; omit `--size` to use the whole device",
            format_size(*.size), .device.display(), format_size(*.device_size))]
    SizeTooLarge { size: u64, device: PathBuf, device_size: u64 },
    /// The device has a known signature, such as that of a file system.
    #[error("{} holds {what}; check the device name. If nothing on it is needed, `--force` uses it and destroys its \
         contents",
            .device.display())]
    DeviceHolds {
        device: PathBuf,
        /// What was found on it.
        what: String,
    },
    /// The disk of a raw store is not attached.
    #[error("no disk of this host holds the store of {}; {}, its last name, {state}. Attach the disk, or replace it \
             with `cairn disk replace`", .dir.display(), .last.display())]
    NoDevice {
        dir: PathBuf,
        /// The name that the disk had last.
        last: PathBuf,
        /// What is there now.
        state: &'static str,
    },
    /// A raw store was copied to another disk.
    #[error("{} all hold the store of {}; detach the copies",
            .devices.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", "), .dir.display())]
    SeveralDevices { dir: PathBuf, devices: Vec<PathBuf> },
    /// The tier is out of range.
    #[error("there is no tier {0}; tiers are 0 to 3")]
    Tier(u8),
    /// A system call has failed.
    #[error("{action} {}", .path.display())]
    System {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("store file")]
    Disk(#[from] cairn_env_real::OpenDiskError),
}

pub(crate) fn system(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RepositoryError + use<> {
    let path = path.to_owned();
    move |source| RepositoryError::System { action, path, source }
}

impl CsIdentity {
    fn to_text(&self) -> String {
        let hex = cairn_types::hex::encode(&self.store);
        let mut text = String::from("# Identity of a Cairn chunk server. Written by cairn; do not edit.\n");
        let mut line = |key: &str, value: &str| text.push_str(&format!("{key} = {value}\n"));
        line("format", &self.journal.map_or(FORMAT, |_| FORMAT_WITH_JOURNAL).to_string());
        line("cluster", &self.cluster.to_string());
        line("cluster_name", &self.cluster_name);
        line("store", &hex);
        line(if self.host_is_given { "host" } else { "machine" }, &self.host.to_string());
        line("tier", &self.tier.to_string());
        if let Some(journal) = self.journal {
            line("journal", &HostId(journal).to_string());
        }
        if let Some(cs) = self.cs {
            line("cs", &cs.0.to_string());
        }
        text
    }

    fn from_text(path: &Path, text: &str) -> Result<Self, RepositoryError> {
        let wrong = |line: usize, what: String| RepositoryError::Conf { path: path.to_owned(), line, what };
        let mut format = None;
        let mut cluster = None;
        let mut name = None;
        let mut store = None;
        let mut host = None;
        let mut tier = None;
        let mut cs = None;
        let mut journal = None;
        for (at, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let (key, value) = line.split_once('=').ok_or_else(|| wrong(at + 1, "not a `key = value` line".into()))?;
            let key = key.trim();
            let value = value.trim();
            let bad = |what: &dyn std::fmt::Display| wrong(at + 1, format!("{key}: {what}"));
            match key {
                "format" if value.parse().is_ok_and(|found| FORMATS_READ.contains(&found)) => {
                    format = value.parse::<u32>().ok();
                }
                "format" => return Err(bad(&format_args!("format {value} was written by a newer version"))),
                "cluster" => cluster = Some(value.parse::<ClusterId>().map_err(|error| bad(&error))?),
                "cluster_name" => name = Some(value.to_owned()),
                // A store uuid is written like every other id of 16 bytes.
                "store" => store = Some(value.parse::<HostId>().map_err(|error| bad(&error))?.0),
                "journal" => journal = Some(value.parse::<HostId>().map_err(|error| bad(&error))?.0),
                "host" | "machine" => {
                    host = Some((value.parse::<HostId>().map_err(|error| bad(&error))?, key == "host"));
                }
                "tier" => {
                    let number = value.parse::<u8>().ok().filter(|tier| *tier <= TIER_MAX);
                    tier = Some(number.ok_or_else(|| bad(&format_args!("{value} is not a tier; use 0 to 3")))?);
                }
                "cs" => cs = Some(CsId(value.parse::<u32>().map_err(|error| bad(&error))?)),
                _ => return Err(wrong(at + 1, format!("unknown key `{key}`"))),
            }
        }
        let missing = |key: &str| wrong(0, format!("the line `{key} = ...` is missing"));
        if format.ok_or_else(|| missing("format"))? == FORMAT_WITH_JOURNAL && journal.is_none() {
            return Err(missing("journal"));
        }
        let (host, host_is_given) = host.ok_or_else(|| missing("machine"))?;
        Ok(Self {
            cluster: cluster.ok_or_else(|| missing("cluster"))?,
            cluster_name: name.ok_or_else(|| missing("cluster_name"))?,
            cs,
            store: store.ok_or_else(|| missing("store"))?,
            host,
            host_is_given,
            tier: tier.ok_or_else(|| missing("tier"))?,
            journal,
        })
    }
}

/// An opened and locked repository directory.
#[derive(Debug)]
pub struct Repository {
    dir: PathBuf,
    identity: CsIdentity,
    _lock: File,
}

impl Repository {
    /// Opens the directory of a chunk server of this cluster.
    ///
    /// # Errors
    /// [`RepositoryError`] saying what is wrong with it and what to do.
    pub fn open(dir: &Path, cluster_name: &str) -> Result<Self, RepositoryError> {
        let lock = lock(dir)?;
        let identity = read_identity(dir)?;
        if identity.cluster_name != cluster_name {
            let theirs = identity.cluster_name;
            let ours = cluster_name.to_owned();
            return Err(RepositoryError::OtherCluster { dir: dir.to_owned(), theirs, ours });
        }
        crate::device::follow(dir, &identity)?;
        if !dir.join("store").exists() {
            return Err(RepositoryError::NotACs { dir: dir.to_owned(), missing: "store" });
        }
        Ok(Self { dir: dir.to_owned(), identity, _lock: lock })
    }

    pub fn identity(&self) -> &CsIdentity {
        &self.identity
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The store file or device.
    pub fn store_path(&self) -> PathBuf {
        self.dir.join("store")
    }

    /// Sets the server's host to this machine, unless an operator chose one. It applies to this start even if it cannot
    /// be saved.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn set_machine(&mut self, machine: HostId) -> Result<(), RepositoryError> {
        if self.identity.host_is_given || self.identity.host == machine {
            return Ok(());
        }
        self.identity.host = machine;
        write_identity(&self.dir, &self.identity)
    }

    /// The addresses that [`Repository::set_mds_list`] has saved. A missing or invalid file gives none, and the host's
    /// `bs.list` still applies.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn mds_list(&self) -> Result<Vec<SocketAddr>, RepositoryError> {
        let text = self.read_list(MDS_LIST, CONF_BYTES_MAX)?;
        Ok(text.lines().filter_map(|line| line.trim().parse().ok()).take(MDS_LIST_MAX).collect())
    }

    /// Reads at most `bytes_max` of a list file. A missing file is empty.
    fn read_list(&self, name: &str, bytes_max: u64) -> Result<String, RepositoryError> {
        let path = self.dir.join(name);
        let mut text = Vec::new();
        match File::open(&path).and_then(|file| file.take(bytes_max).read_to_end(&mut text)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(String::new()),
            read => read.map_err(system("read", &path))?,
        };
        Ok(cairn_types::text::decode(&text).unwrap_or_else(|_| String::from_utf8_lossy(&text).into_owned()))
    }

    /// Numbers of the disks of chunk servers that had theirs replaced, as [`Repository::set_disks`] left them.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn disks(&self) -> Result<Vec<(CsId, u32)>, RepositoryError> {
        let pair = |line: &str| {
            let (cs, disk) = line.trim().split_once(' ')?;
            Some((CsId(cs.parse().ok()?), disk.parse().ok()?))
        };
        Ok(self.read_list(DISKS_LIST, DISKS_BYTES_MAX)?.lines().filter_map(pair).collect())
    }

    /// Saves the numbers of replaced disks durably.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn set_disks(&mut self, disks: &[(CsId, u32)]) -> Result<(), RepositoryError> {
        let text: String = disks.iter().map(|(cs, disk)| format!("{} {disk}\n", cs.0)).collect();
        let path = self.dir.join(DISKS_LIST);
        cairn_env_real::replace_file(&path, text.as_bytes(), 0o644).map_err(system("write", &path))
    }

    /// The index that [`Repository::set_archive_needs`] has saved, or zero.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn archive_needs(&self) -> Result<u64, RepositoryError> {
        Ok(self.read_list(ARCHIVE_NEEDS, CONF_BYTES_MAX)?.trim().parse().unwrap_or(0))
    }

    /// Saves durably that the log archive is behind until it has the entry `index`.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn set_archive_needs(&mut self, index: u64) -> Result<(), RepositoryError> {
        let path = self.dir.join(ARCHIVE_NEEDS);
        cairn_env_real::replace_file(&path, format!("{index}\n").as_bytes(), 0o644).map_err(system("write", &path))
    }

    /// Saves the addresses of all metadata servers, durably.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn set_mds_list(&mut self, servers: &[SocketAddr]) -> Result<(), RepositoryError> {
        let text: String = servers.iter().map(|addr| format!("{addr}\n")).collect();
        let path = self.dir.join(MDS_LIST);
        cairn_env_real::replace_file(&path, text.as_bytes(), 0o644).map_err(system("write", &path))
    }

    /// Records which journal the store needs, durably.
    pub(crate) fn set_journal(&mut self, journal: Option<[u8; 16]>) -> Result<(), RepositoryError> {
        let identity = CsIdentity { journal, ..self.identity.clone() };
        write_identity(&self.dir, &identity)?;
        self.identity = identity;
        Ok(())
    }

    /// Saves the id the cluster gave, durably.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn set_cs(&mut self, cs: CsId) -> Result<(), RepositoryError> {
        let identity = CsIdentity { cs: Some(cs), ..self.identity.clone() };
        write_identity(&self.dir, &identity)?;
        self.identity = identity;
        Ok(())
    }
}

/// Reads who the server in a directory is, without locking it: for listings.
///
/// # Errors
/// [`RepositoryError`] when the directory is none of a chunk server.
pub fn read_identity(dir: &Path) -> Result<CsIdentity, RepositoryError> {
    let path = dir.join("cs.conf");
    let not_a_cs = || RepositoryError::NotACs { dir: dir.to_owned(), missing: "cs.conf" };
    let metadata = std::fs::metadata(&path).map_err(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => not_a_cs(),
        _ => system("read", &path)(error),
    })?;
    if metadata.len() > CONF_BYTES_MAX {
        let what = format!("{} bytes is too large for an identity file", metadata.len());
        return Err(RepositoryError::Conf { path, line: 0, what });
    }
    let text = cairn_types::text::read_file(&path);
    let text = text.map_err(system("read", &path))?;
    CsIdentity::from_text(&path, &text)
}

fn write_identity(dir: &Path, identity: &CsIdentity) -> Result<(), RepositoryError> {
    let path = dir.join("cs.conf");
    // Blocks that users write lie between the groups of the store's log, and may be made to look like one. Only the
    // uuid tells them apart, so no user may know it.
    cairn_env_real::replace_file(&path, identity.to_text().as_bytes(), 0o600).map_err(system("write", &path))
}

/// Locks a repository directory for as long as the file stays open.
///
/// # Errors
/// [`RepositoryError::InUse`] while a process uses it.
pub fn lock(dir: &Path) -> Result<File, RepositoryError> {
    if !dir.is_dir() {
        return Err(RepositoryError::NotACs { dir: dir.to_owned(), missing: "the directory itself" });
    }
    let path = dir.join("lock");
    let file =
        OpenOptions::new().write(true).create(true).truncate(false).open(&path).map_err(system("open", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(RepositoryError::InUse { dir: dir.to_owned() }),
        Err(TryLockError::Error(source)) => Err(system("lock", &path)(source)),
    }
}

/// Makes the directory of a new chunk server and formats its store. The server registers when it first runs. `progress`
/// is called with the bytes written while the store file is filled.
///
/// # Errors
/// [`RepositoryError`] saying what is wrong and what to do; partial results are removed. A directory that was half made
/// when the process ended holds no `cs.conf` and can be made again.
pub fn make_cs(make: &MakeCs, mut progress: impl FnMut(u64)) -> Result<CsIdentity, RepositoryError> {
    make_directory(make, &mut progress)
}

fn make_directory(make: &MakeCs, progress: &mut dyn FnMut(u64)) -> Result<CsIdentity, RepositoryError> {
    let dir = &make.dir;
    if make.tier > TIER_MAX {
        return Err(RepositoryError::Tier(make.tier));
    }
    if let Some(size) = make.size.filter(|size| make.device.is_none() && *size < STORE_BYTES_MIN) {
        return Err(RepositoryError::SizeTooSmall { size });
    }
    let was_there = dir.exists();
    std::fs::create_dir_all(dir).map_err(system("create", dir))?;
    let _lock = lock(dir)?;
    if dir.join("cs.conf").exists() {
        return Err(RepositoryError::Exists { dir: dir.clone() });
    }
    let mut unfinished = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(system("list", dir))? {
        let name = entry.map_err(system("list", dir))?.file_name().to_string_lossy().into_owned();
        // Names with `.new.` are temporary files of `cs.conf` or the options.
        let left_over = ["store.unfinished", OPTIONS_FILE].contains(&name.as_str())
            || name.starts_with("cs.new.")
            || name.starts_with("options.new.");
        if left_over {
            unfinished.push(dir.join(name));
        } else if !["lock", "store", "lost+found"].contains(&name.as_str()) {
            return Err(RepositoryError::NotEmpty { dir: dir.clone(), found: name });
        }
    }
    // Their space belongs to the new store.
    unfinished.iter().try_for_each(|path| std::fs::remove_file(path).map_err(system("remove", path)))?;
    let made = make_store(make, progress);
    if made.is_err() {
        // Remove only the files that this call creates. The directory is still locked.
        for name in ["cs.conf", OPTIONS_FILE, "store", "store.unfinished", "lock"] {
            let _ = std::fs::remove_file(dir.join(name));
        }
        if !was_there {
            let _ = std::fs::remove_dir(dir);
        }
    }
    made
}

/// The space that an interrupted [`make_cs`] has taken in a directory, and that the next one frees.
pub fn unfinished_bytes(dir: &Path) -> u64 {
    let allocated = |name: &str| dir.join(name).symlink_metadata().map_or(0, |metadata| metadata.blocks() * 512);
    if dir.join("cs.conf").exists() { 0 } else { allocated("store") + allocated("store.unfinished") }
}

/// Makes a new directory for the store with this uuid on a device, whose directory was lost. The device is not
/// written. The cluster knows the server by its store. The server must have had no journal.
///
/// # Errors
/// When the directory cannot be written, or belongs to a server.
pub fn adopt(make: &MakeCs, device: &Path, store: [u8; 16]) -> Result<(), RepositoryError> {
    let dir = &make.dir;
    let link = make.dir.join("store");
    let options = make.dir.join(OPTIONS_FILE);
    std::fs::create_dir_all(dir).map_err(system("create", dir))?;
    let _lock = lock(dir)?;
    if dir.join("cs.conf").exists() {
        return Err(RepositoryError::Exists { dir: dir.clone() });
    }
    let _ = std::fs::remove_file(&link);
    std::os::unix::fs::symlink(cairn_env_real::stable_name(device), &link).map_err(system("link", &link))?;
    cairn_env_real::replace_file(&options, make.options.as_bytes(), 0o644).map_err(system("write", &options))?;
    write_identity(dir, &new_identity(make, store))
}

fn new_identity(make: &MakeCs, store: [u8; 16]) -> CsIdentity {
    CsIdentity {
        cluster: make.cluster,
        cluster_name: make.cluster_name.clone(),
        cs: make.replaces,
        store,
        host: make.host,
        host_is_given: make.host_is_given,
        tier: make.tier,
        journal: None,
    }
}

/// Creates the files of a chunk server in its locked, empty directory.
fn make_store(make: &MakeCs, progress: &mut dyn FnMut(u64)) -> Result<CsIdentity, RepositoryError> {
    let dir = &make.dir;
    let store = make.dir.join("store");
    let identity = new_identity(make, cairn_env_real::random_bytes());
    // Without `cs.conf` a store here is what an interrupted attempt left.
    match std::fs::remove_file(&store) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(system("remove", &store)(error)),
        _ => {}
    }
    let (place, free) = match &make.device {
        Some(device) => (device, 0),
        None => (&store, make_store_file(make, &store, progress)?),
    };
    // Open until all is written: nobody else can take the device meanwhile.
    let options = cairn_env_real::DiskOptions { fill_ahead: 0, ..Default::default() };
    let disk = cairn_env_real::Disk::open_file(place, options)?;
    let file = OpenOptions::new().read(true).write(true).open(place).map_err(system("open", place))?;
    if let Some(size) = make.size.filter(|size| make.device.is_some() && *size != disk.size()) {
        if size > disk.size() {
            return Err(RepositoryError::SizeTooLarge { size, device: place.clone(), device_size: disk.size() });
        }
        let whole = format_size(disk.size());
        cairn_env_real::log::write_line(&format!(
            "warning: `--size` is ignored; a store takes all {whole} of a device"
        ));
    }
    if make.device.is_some() && !make.force {
        let found = signature::find(&file).map_err(system("read", place))?;
        if let Some(what) = found {
            return Err(RepositoryError::DeviceHolds { device: place.clone(), what });
        }
    }
    let config = StoreConfig { cluster: make.cluster, store_uuid: identity.store };
    let ops = cairn_store::format(&config, disk.size()).map_err(|source| RepositoryError::TooSmall {
        dir: dir.clone(),
        free: free.max(disk.size()),
        source,
    })?;
    if let Some(device) = &make.device {
        // The link comes first: by it, the next attempt finds this directory.
        std::os::unix::fs::symlink(cairn_env_real::stable_name(device), &store).map_err(system("link", &store))?;
        crate::discard::whole_device(&disk);
        signature::wipe(&file).map_err(system("wipe", device))?;
    }
    write_format(&file, ops).map_err(system("format", place))?;
    if !make.options.is_empty() {
        let path = dir.join(OPTIONS_FILE);
        cairn_env_real::replace_file(&path, make.options.as_bytes(), 0o644).map_err(system("write", &path))?;
    }
    // `cs.conf` is the commit point, so it is written last.
    write_identity(dir, &identity)?;
    cairn_env_real::sync_parent(dir).map_err(system("sync the parent of", dir))?;
    Ok(identity)
}

/// Creates the store file, and returns the free bytes before that.
fn make_store_file(make: &MakeCs, store: &Path, progress: &mut dyn FnMut(u64)) -> Result<u64, RepositoryError> {
    // A file system may free the space of a deleted file only when it commits.
    cairn_env_real::sync_parent(store).map_err(system("sync", &make.dir))?;
    let free = cairn_env_real::free_bytes(&make.dir).map_err(system("measure", &make.dir))?;
    let limit = free / 100 * FREE_SHARE_PERCENT;
    let size = make.size.unwrap_or(limit).min(limit) / BLOCK_SIZE_U64 * BLOCK_SIZE_U64;
    if size < STORE_BYTES_MIN {
        let source = FormatError::TooSmall { bytes: size };
        return Err(RepositoryError::TooSmall { dir: make.dir.clone(), free, source });
    }
    if make.fill {
        cairn_env_real::Disk::create_filled(store, size, progress)?;
    } else {
        let options = cairn_env_real::DiskOptions { create_size: Some(size), fill_ahead: 0, ..Default::default() };
        cairn_env_real::Disk::open_file(store, options)?;
    }
    Ok(free)
}

pub(crate) fn write_format(file: &File, ops: Vec<cairn_env::DiskOp>) -> io::Result<()> {
    for op in ops {
        match op {
            cairn_env::DiskOp::Write { offset, bufs } => {
                let mut at = offset;
                for buf in bufs {
                    file.write_all_at(&buf, at)?;
                    at += buf.len() as u64;
                }
            }
            cairn_env::DiskOp::Flush => file.sync_all()?,
            other => unreachable!("formatting only writes and flushes, not {other:?}"),
        }
    }
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(crate) fn make(dir: &Path) -> MakeCs {
        MakeCs {
            replaces: None,
            dir: dir.to_owned(),
            cluster: ClusterId([7; 16]),
            cluster_name: "stor1".into(),
            host: HostId([9; 16]),
            host_is_given: false,
            tier: 1,
            size: Some(32 << 20),
            device: None,
            force: false,
            fill: false,
            options: String::new(),
        }
    }

    #[test]
    fn only_the_owner_reads_a_store_and_its_uuid() {
        use std::os::unix::fs::PermissionsExt;
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("cs1");
        make_cs(&make(&dir), |_| {}).unwrap();
        Repository::open(&dir, "stor1").unwrap().set_cs(CsId(1025)).unwrap();
        for name in ["cs.conf", "store"] {
            let mode = std::fs::metadata(dir.join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{name} has mode {mode:o}");
        }
    }

    #[test]
    fn a_made_directory_opens_once_and_only_for_its_cluster() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("cs1");
        let identity = make_cs(&make(&dir), |_| {}).unwrap();
        assert!(matches!(Repository::open(&dir, "stor2"), Err(RepositoryError::OtherCluster { .. })));
        let mut repository = Repository::open(&dir, "stor1").unwrap();
        assert_eq!(repository.identity(), &identity);
        assert!(matches!(Repository::open(&dir, "stor1"), Err(RepositoryError::InUse { .. })));
        repository.set_cs(CsId(1025)).unwrap();
        assert_eq!(repository.mds_list().unwrap(), []);
        let servers: Vec<SocketAddr> = vec!["10.0.0.1:2510".parse().unwrap(), "[fe80::1]:7".parse().unwrap()];
        repository.set_mds_list(&servers[..1]).unwrap();
        repository.set_mds_list(&servers).unwrap();
        assert_eq!(repository.disks().unwrap(), []);
        let disks = [(CsId(1025), 1_700_000_000), (CsId(1030), 7)];
        repository.set_disks(&disks).unwrap();
        drop(repository);
        let repository = Repository::open(&dir, "stor1").unwrap();
        assert_eq!(repository.identity().cs, Some(CsId(1025)));
        assert_eq!(repository.mds_list().unwrap(), servers);
        assert_eq!(repository.disks().unwrap(), disks);
        std::fs::write(dir.join(MDS_LIST), b"10.0.0.1:2510\n\xff\xff garbage\n").unwrap();
        assert_eq!(repository.mds_list().unwrap(), servers[..1], "what is no address is no reason not to start");
        drop(repository);
        assert!(matches!(make_cs(&make(&dir), |_| {}), Err(RepositoryError::Exists { .. })));
    }

    #[test]
    fn a_server_counts_as_on_the_machine_that_runs_it_unless_its_host_was_given() {
        let scratch = tempfile::tempdir().unwrap();
        let made_on = HostId([9; 16]);
        let moved_to = HostId([8; 16]);
        for (name, host_is_given, host) in [("moved", false, moved_to), ("given", true, made_on)] {
            let dir = scratch.path().join(name);
            make_cs(&MakeCs { host_is_given, ..make(&dir) }, |_| {}).unwrap();
            let mut repository = Repository::open(&dir, "stor1").unwrap();
            repository.set_machine(made_on).unwrap();
            assert_eq!(repository.identity().host, made_on);
            repository.set_machine(moved_to).unwrap();
            assert_eq!(repository.identity().host, host, "{name}");
            assert_eq!(&read_identity(&dir).unwrap(), repository.identity(), "{name}");
        }
    }

    #[test]
    fn wrong_places_are_named() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path();
        let missing = scratch.path().join("none");
        assert!(matches!(Repository::open(&missing, "stor1"), Err(RepositoryError::NotACs { .. })));
        assert!(matches!(Repository::open(dir, "stor1"), Err(RepositoryError::NotACs { .. })));
        std::fs::write(dir.join("photo.jpg"), b"x").unwrap();
        assert!(matches!(make_cs(&make(dir), |_| {}), Err(RepositoryError::NotEmpty { .. })));
        let other = scratch.path().join("other");
        std::fs::create_dir(&other).unwrap();
        std::fs::write(other.join("cs.conf"), "format = 1\ntier = x\n").unwrap();
        assert!(matches!(Repository::open(&other, "stor1"), Err(RepositoryError::Conf { line: 2, .. })));
        std::fs::write(other.join("cs.conf"), "format = 1\ntier = 9\n").unwrap();
        assert!(matches!(Repository::open(&other, "stor1"), Err(RepositoryError::Conf { line: 2, .. })));
        std::fs::write(other.join("cs.conf"), "format = 1\n").unwrap();
        assert!(matches!(Repository::open(&other, "stor1"), Err(RepositoryError::Conf { line: 0, .. })));
    }

    #[test]
    fn a_device_that_holds_something_is_taken_only_by_force() {
        let scratch = tempfile::tempdir().unwrap();
        let device = scratch.path().join("device");
        std::fs::write(&device, vec![0; 32 << 20]).unwrap();
        let make_in = |dir: &str, force| {
            make_cs(&MakeCs { device: Some(device.clone()), force, ..make(&scratch.path().join(dir)) }, |_| {})
        };
        OpenOptions::new().write(true).open(&device).unwrap().write_all_at(b"LABELONE", 512).unwrap();
        let refused = make_in("cs1", false).unwrap_err();
        assert!(matches!(&refused, RepositoryError::DeviceHolds { what, .. } if what.contains("LVM")), "{refused}");
        make_in("cs1", true).unwrap();
        let refused = make_in("cs2", false).unwrap_err().to_string();
        assert!(refused.contains(&format!("store of cluster {}", ClusterId([7; 16]))), "{refused}");
        make_in("cs2", true).unwrap();
        assert_eq!(std::fs::read_link(scratch.path().join("cs2/store")).unwrap(), device);
    }

    #[test]
    fn what_fails_leaves_no_new_directory_behind() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("cs1");
        let device = scratch.path().join("device");
        let refused = make_cs(&MakeCs { size: Some(1 << 20), ..make(&dir) }, |_| {}).unwrap_err().to_string();
        assert!(refused.starts_with("a store of 1.00 MiB is too small"), "{refused}");
        assert!(!dir.exists());
        std::fs::write(&device, vec![0; 1 << 20]).unwrap();
        let on_device = |size| make_cs(&MakeCs { device: Some(device.clone()), size, ..make(&dir) }, |_| {});
        assert!(matches!(on_device(None), Err(RepositoryError::TooSmall { .. })));
        assert!(matches!(on_device(Some(1 << 30)), Err(RepositoryError::SizeTooLarge { .. })));
        assert!(!dir.exists() && device.exists());
    }

    #[test]
    fn an_interrupted_attempt_can_be_repeated() {
        let scratch = tempfile::tempdir().unwrap();
        std::fs::write(scratch.path().join("store"), b"half").unwrap();
        std::fs::write(scratch.path().join("cs.new.7.0"), b"for").unwrap();
        std::fs::write(scratch.path().join(OPTIONS_FILE), b"{}").unwrap();
        std::fs::write(scratch.path().join("options.new.7.1"), b"{").unwrap();
        std::fs::write(scratch.path().join("store.unfinished"), b"half").unwrap();
        make_cs(&make(scratch.path()), |_| {}).unwrap();
        assert_eq!(std::fs::read_dir(scratch.path()).unwrap().count(), 3, "cs.conf, store and lock");
        assert_eq!(unfinished_bytes(scratch.path()), 0);
    }

    #[test]
    fn the_options_are_there_before_the_directory_is_one_of_a_chunk_server() {
        let scratch = tempfile::tempdir().unwrap();
        // What stands in the way of the options, as a full disk might.
        std::fs::create_dir_all(scratch.path().join(OPTIONS_FILE).join("full")).unwrap();
        let with_options = MakeCs { options: "{}".into(), ..make(scratch.path()) };
        make_cs(&with_options, |_| {}).unwrap_err();
        assert!(!scratch.path().join("cs.conf").exists(), "it would run without its options");
        std::fs::remove_dir_all(scratch.path().join(OPTIONS_FILE)).unwrap();
        make_cs(&with_options, |_| {}).unwrap();
        assert_eq!(std::fs::read_to_string(scratch.path().join(OPTIONS_FILE)).unwrap(), "{}");
    }
}
