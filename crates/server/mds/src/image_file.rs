//! The file of the durable image, below redb: it waits for free space instead of failing.
//!
//! redb fails permanently after one failed write, even for readers. So a write never fails here because the disk is
//! full. Each piece of the file is preallocated before it is written, and the writer thread waits until that succeeds.
//! Meanwhile the server reads the last transaction, and keeps newer changes in memory and in its log.
//!
//! The file `image.reserve` holds a *reserve* of blocks, which are released for the image when the disk is full. redb
//! is copy-on-write, so even deletions need space. The reserve is refilled when space is free again.

mod page_sums;

use crate::base::Room;
use page_sums::PageSums;
use redb::{BackendError, StorageBackend};
use std::fs::{File, OpenOptions};
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Bytes kept beside the image for when the disk is full.
pub const RESERVE_BYTES: u64 = 64 << 20;
/// The disk counts as full with fewer free bytes than this, until twice as many are free.
pub const FREE_MIN: u64 = 64 << 20;
/// Blocks are reserved in pieces of this size.
const PIECE: u64 = 256 << 10;
/// The reserve grows and shrinks in steps of this size.
const STEP: u64 = 1 << 20;
/// The image is read ahead in runs of this size.
const READ_AHEAD_BYTES: usize = 4 << 20;
/// How often the free space is polled.
const POLL_PERIOD: Duration = Duration::from_millis(250);

/// True when only a part of a file can be read. The rest is lost, whereas a disk that reads nothing may come back.
pub fn is_read_in_part(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let len = file.metadata().map_or(0, |image| image.len());
    let mut piece = vec![0; PIECE as usize];
    reads_in_part(len, |offset| {
        cairn_env_real::drop_cached(&file);
        file.read_at(&mut piece, offset).is_ok()
    })
}

/// Retries a failed read and then a successful one, because the disk may have failed or returned in between.
fn reads_in_part(len: u64, mut read: impl FnMut(u64) -> bool) -> bool {
    let (good, bad): (Vec<u64>, Vec<u64>) = (0..len).step_by(PIECE as usize).partition(|offset| read(*offset));
    let Some(last) = good.last() else { return false };
    bad.into_iter().any(|offset| !read(offset)) && read(*last)
}

/// Where blocks come from: the file system, or a test.
pub trait Blocks: Send + Sync + 'static {
    /// Reserves the blocks of a range of a file, whose length stays.
    ///
    /// # Errors
    /// `StorageFull` without free space; `Unsupported` where nothing can be reserved.
    fn reserve(&self, file: &File, offset: u64, len: u64) -> Result<()>;

    /// Bytes free on the file system of `path`.
    ///
    /// # Errors
    /// When the file system cannot be queried.
    fn free(&self, path: &Path) -> Result<u64>;

    /// Makes the name of a file survive a power cut.
    ///
    /// # Errors
    /// When its directory cannot be synced.
    fn keep_name(&self, path: &Path) -> Result<()>;
}

/// The blocks of the real file system.
pub struct RealBlocks;

impl Blocks for RealBlocks {
    fn reserve(&self, file: &File, offset: u64, len: u64) -> Result<()> {
        cairn_env_real::reserve_range(file, offset, len)
    }

    fn free(&self, path: &Path) -> Result<u64> {
        cairn_env_real::free_bytes(path)
    }

    fn keep_name(&self, path: &Path) -> Result<()> {
        cairn_env_real::sync_parent(path)
    }
}

struct Space {
    /// One bit for each piece of the image, set once its blocks are allocated.
    backed: Vec<u64>,
    reserve: Option<Reserve>,
}

struct Reserve {
    file: File,
    len: u64,
}

/// The file of an image.
pub(crate) struct ImageFile {
    file: File,
    path: PathBuf,
    blocks: Box<dyn Blocks>,
    space: Mutex<Space>,
    sums: Mutex<PageSums>,
    /// Woken when the image closes.
    wake: Condvar,
    /// On a full disk, writes wait instead of failing.
    waits_when_full: AtomicBool,
    closing: AtomicBool,
    waits: AtomicBool,
    short: AtomicBool,
    refused: AtomicBool,
    free: AtomicU64,
}

/// True for the errors of a disk, or a quota, that is used up.
fn is_disk_full(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

impl Space {
    fn is_backed(&self, piece: u64) -> bool {
        self.backed.get((piece / 64) as usize).is_some_and(|word| word >> (piece % 64) & 1 == 1)
    }

    fn set_backed(&mut self, piece: u64) {
        let word = (piece / 64) as usize;
        if self.backed.len() <= word {
            self.backed.resize(word + 1, 0);
        }
        self.backed[word] |= 1 << (piece % 64);
    }

    /// Forgets the allocations past the new end of the file.
    fn truncate(&mut self, len: u64) {
        let piece = len / PIECE;
        self.backed.truncate((piece / 64) as usize + 1);
        if let Some(last) = self.backed.get_mut((piece / 64) as usize) {
            *last &= (1 << (piece % 64)) - 1;
        }
    }

    /// Releases one step of the reserve. False when it is empty.
    fn release_step(&mut self) -> bool {
        let Some(reserve) = self.reserve.as_mut().filter(|reserve| reserve.len > 0) else { return false };
        let len = reserve.len.saturating_sub(STEP);
        if reserve.file.set_len(len).is_err() {
            return false;
        }
        reserve.len = len;
        true
    }
}

impl ImageFile {
    /// Opens the file, or creates it.
    pub fn open(path: &Path, blocks: Box<dyn Blocks>) -> Result<Arc<Self>> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        file.try_lock().map_err(|error| match error {
            std::fs::TryLockError::WouldBlock => Error::new(ErrorKind::ResourceBusy, "another process has it open"),
            std::fs::TryLockError::Error(error) => error,
        })?;
        // Log compaction relies on this file, and its creator may have crashed before it synced the directory.
        blocks.keep_name(path)?;
        Ok(Arc::new(Self {
            file,
            path: path.to_owned(),
            blocks,
            space: Mutex::new(Space { backed: Vec::new(), reserve: None }),
            sums: Mutex::default(),
            wake: Condvar::new(),
            waits_when_full: AtomicBool::new(false),
            closing: AtomicBool::new(false),
            waits: AtomicBool::new(false),
            short: AtomicBool::new(false),
            refused: AtomicBool::new(false),
            free: AtomicU64::new(0),
        }))
    }

    /// Brings the image into the page cache, in order. redb verifies it along its trees, 4 KiB at a time.
    pub fn read_ahead(&self) {
        let size = self.file.metadata().map_or(0, |image| image.len());
        let mut run = vec![0; size.min(READ_AHEAD_BYTES as u64) as usize];
        let mut offset = 0;
        // An error counts only in a page that is in use, and then the verification reports it.
        while let Ok(count @ 1..) = self.file.read_at(&mut run, offset) {
            offset += count as u64;
        }
    }

    fn space(&self) -> MutexGuard<'_, Space> {
        self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sums(&self) -> MutexGuard<'_, PageSums> {
        self.sums.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// From now on writes wait for free space, and a reserve is kept. Returns the thread that maintains it, which ends
    /// at [`ImageFile::close_now`].
    pub fn wait_when_full(self: &Arc<Self>) -> Result<std::thread::JoinHandle<()>> {
        let path = self.path.with_extension("reserve");
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let len = file.metadata()?.len();
        self.space().reserve = Some(Reserve { file, len });
        self.waits_when_full.store(true, Ordering::Release);
        self.maintain_reserve();
        let shared = Arc::clone(self);
        std::thread::Builder::new().name("image-room".to_owned()).spawn(move || {
            while !shared.pause() {
                shared.maintain_reserve();
            }
        })
    }

    /// Writes that wait fail, and the thread ends.
    pub fn close_now(&self) {
        self.closing.store(true, Ordering::Release);
        let _held = self.space();
        self.wake.notify_all();
    }

    pub fn room(&self) -> Room {
        Room {
            short: self.short.load(Ordering::Acquire),
            waits: self.waits.load(Ordering::Acquire),
            free: self.free.load(Ordering::Acquire),
        }
    }

    /// True when an operation has failed because the disk was full.
    pub fn was_refused(&self) -> bool {
        self.refused.load(Ordering::Acquire)
    }

    /// Waits a moment; true when the image closes.
    fn pause(&self) -> bool {
        let closing = || self.closing.load(Ordering::Acquire);
        let held = self.space();
        if !closing() {
            let _ = self.wake.wait_timeout(held, POLL_PERIOD);
        }
        closing()
    }

    /// Refills the reserve if possible, and records the free space.
    fn maintain_reserve(&self) {
        let Ok(free) = self.blocks.free(&self.path) else { return };
        let missing = self.fill_reserve(free);
        let was_short = self.short.load(Ordering::Acquire);
        let enough = if was_short { 2 * FREE_MIN } else { FREE_MIN };
        let short = missing > 0 || free < enough || self.waits.load(Ordering::Acquire);
        self.free.store(free, Ordering::Release);
        self.short.store(short, Ordering::Release);
    }

    /// Returns the bytes that the reserve still lacks.
    fn fill_reserve(&self, free: u64) -> u64 {
        let mut space = self.space();
        let Some(reserve) = &mut space.reserve else { return 0 };
        // Leave the last free space to a waiting writer.
        let mut left = free.saturating_sub(FREE_MIN);
        while reserve.len < RESERVE_BYTES && left >= STEP {
            let taken = self
                .blocks
                .reserve(&reserve.file, reserve.len, STEP)
                .and_then(|()| reserve.file.set_len(reserve.len + STEP));
            match taken {
                Ok(()) => {
                    reserve.len += STEP;
                    left -= STEP;
                }
                // A file system without preallocation has no reserve, and does not count as full for that.
                Err(error) if error.kind() == ErrorKind::Unsupported => return 0,
                Err(_) => {
                    // Release a partial allocation past the end.
                    let _ = reserve.file.set_len(reserve.len);
                    break;
                }
            }
        }
        RESERVE_BYTES.saturating_sub(reserve.len)
    }

    fn try_write(&self, offset: u64, data: &[u8]) -> Result<()> {
        let pieces = offset / PIECE..(offset + data.len() as u64).div_ceil(PIECE);
        for piece in pieces {
            if self.space().is_backed(piece) {
                continue;
            }
            match self.blocks.reserve(&self.file, piece * PIECE, PIECE) {
                Err(error) if error.kind() != ErrorKind::Unsupported => return Err(error),
                _ => self.space().set_backed(piece),
            }
        }
        self.sums().written(offset, data);
        self.file.write_all_at(data, offset)
    }
}

/// Where redb's header has its flags, and two slots with the roots of the trees (`docs/design.md` of redb). One flag
/// says which slot counts, another that its commit was made in two phases.
const FLAGS_AT: usize = 9;
const SECOND_COUNTS: u8 = 1;
const TWO_PHASES: u8 = 4;
const SLOTS_AT: usize = 64;
const SLOT: usize = 128;

/// Edits the header so that redb verifies all checksums when it opens the image. It skips that after a two-phase
/// commit, and a corrupt page number can then make it allocate 4 GiB. After a one-phase commit it verifies, but may
/// fall back to the other slot, so both slots get the current roots.
fn force_verification(header: &mut [u8]) {
    if header.len() < SLOTS_AT + 2 * SLOT || header[FLAGS_AT] & TWO_PHASES == 0 {
        return;
    }
    header[FLAGS_AT] &= !TWO_PHASES;
    let first = SLOTS_AT;
    let second = SLOTS_AT + SLOT;
    let (counts, other) = if header[FLAGS_AT] & SECOND_COUNTS == 0 { (first, second) } else { (second, first) };
    header.copy_within(counts..counts + SLOT, other);
}

/// The backend redb gets.
pub(crate) struct Backend(pub Arc<ImageFile>);

impl std::fmt::Debug for Backend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Backend").field(&self.0.path).finish()
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> std::result::Result<u64, BackendError> {
        Ok(self.0.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> std::result::Result<(), BackendError> {
        cairn_env_real::coroutine::read_exact_at(&self.0.file, offset, out)?;
        if !cairn_stdx::planted!("mds_image_rot_unseen") {
            self.0.sums().check(offset, out)?;
        }
        if offset == 0 {
            force_verification(out);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> std::result::Result<(), BackendError> {
        // Growing only adds a hole. After a truncation, the pieces past the end must be allocated again.
        self.0.file.set_len(len)?;
        self.0.space().truncate(len);
        self.0.sums().truncate(len);
        Ok(())
    }

    fn sync_data(&self) -> std::result::Result<(), BackendError> {
        Ok(self.0.file.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> std::result::Result<(), BackendError> {
        let image = &*self.0;
        loop {
            match image.try_write(offset, data) {
                Err(error) if is_disk_full(&error) => {
                    if image.waits_when_full.load(Ordering::Acquire) && image.space().release_step() {
                        continue;
                    }
                    image.refused.store(true, Ordering::Release);
                    if !image.waits_when_full.load(Ordering::Acquire) || image.closing.load(Ordering::Acquire) {
                        return Err(error.into());
                    }
                    image.waits.store(true, Ordering::Release);
                    image.short.store(true, Ordering::Release);
                    image.pause();
                }
                done => {
                    image.waits.store(false, Ordering::Release);
                    return Ok(done?);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
