//! What a mount has agreed on with the kernel, and how a successor continues that.

use super::dispatch::Kernel;
use super::readers::Readers;
use super::removed_dirs::{Removed, RemovedDirectory};
use super::snapshot_entries::Device;
use fuser::{Config, InitFlags, KernelConfig, Session};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The opcode, and the sizes of `fuse_in_header` and of that with `fuse_init_in`, from `linux/fuse.h`.
const FUSE_INIT: u32 = 26;
const HEADER_SIZE: usize = 40;
const INIT_SIZE: u32 = 104;
/// Any value will do, because the reply does not reach the kernel.
const READ_AHEAD_SIZE: u32 = 128 << 10;

/// The state of the connection that the session's threads share.
pub(crate) struct Connection {
    pub device: Device,
    pub readers: Arc<Readers>,
    /// An fcntl(2) lock was requested. From then on the kernel reports each close of a newly opened file, since any
    /// close releases such locks. Until then, closing a file that was only read costs nothing.
    pub has_record_locks: AtomicBool,
    pub next_directory: AtomicU64,
    pub removed: Arc<Removed>,
    init: OnceLock<Init>,
}

/// What a successor receives. Format: `docs/formats/hand-over.md`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ConnectionState {
    init: Init,
    has_record_locks: bool,
    next_directory: u64,
    removed_directories: Vec<RemovedDirectory>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Init {
    major: u32,
    minor: u32,
    offered: u64,
    wanted: u64,
}

impl Connection {
    pub fn new(thread_count: usize) -> Self {
        Self {
            device: Device::default(),
            readers: Arc::new(Readers::new(thread_count)),
            has_record_locks: AtomicBool::new(false),
            next_directory: AtomicU64::new(1),
            removed: Arc::default(),
            init: OnceLock::new(),
        }
    }

    pub fn note_init(&self, config: &KernelConfig, wanted: InitFlags) {
        let fuser::Version(major, minor) = config.kernel_abi();
        self.init.get_or_init(|| Init { major, minor, offered: config.capabilities().bits(), wanted: wanted.bits() });
    }

    /// The readers must be stopped, and all requests answered.
    pub fn describe(&self) -> ConnectionState {
        ConnectionState {
            init: *self.init.get().expect("a session begins with FUSE_INIT"),
            has_record_locks: self.has_record_locks.load(Ordering::Relaxed),
            next_directory: self.next_directory.load(Ordering::Relaxed),
            removed_directories: self.removed.describe(),
        }
    }
}

impl ConnectionState {
    /// Makes a session for the predecessor's `device`, without reading from it.
    ///
    /// `fuser` begins every session by waiting for `FUSE_INIT`, which the kernel sends only once. So it gets a copy of
    /// that request through a socket, whose descriptor is then replaced.
    pub fn resume(&self, kernel: Kernel, device: &OwnedFd, config: Config) -> io::Result<Session<Kernel>> {
        let connection = kernel.connection();
        connection.has_record_locks.store(self.has_record_locks, Ordering::Relaxed);
        connection.next_directory.store(self.next_directory, Ordering::Relaxed);
        connection.removed.restore(&self.removed_directories);
        let (sender, receiver) = UnixDatagram::pair()?;
        sender.send(&self.init.request())?;
        let session = Session::from_fd(kernel, receiver.into(), config.acl, config)?;
        if connection.init.get() != Some(&self.init) {
            return Err(io::Error::other("this release needs other FUSE features than the mount has"));
        }
        // SAFETY: both descriptors are open, and the session goes on owning its number.
        #[expect(unsafe_code, reason = "the standard library does not replace a descriptor")]
        let result = unsafe { libc::dup3(device.as_raw_fd(), session.as_fd().as_raw_fd(), libc::O_CLOEXEC) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(session) }
    }
}

impl Init {
    fn request(&self) -> Vec<u8> {
        let flags = self.offered | InitFlags::FUSE_INIT_EXT.bits();
        let mut request = [INIT_SIZE, FUSE_INIT].map(u32::to_ne_bytes).concat();
        request.extend(1u64.to_ne_bytes());
        request.resize(HEADER_SIZE, 0);
        let arguments = [self.major, self.minor, READ_AHEAD_SIZE, flags as u32, (flags >> 32) as u32];
        request.extend(arguments.map(u32::to_ne_bytes).concat());
        request.resize(INIT_SIZE as usize, 0);
        request
    }
}
