//! The file of the durable image, below redb: it waits for room instead of failing.
//!
//! redb gives a database up for good at the first write that fails, readers included. So a write that finds the disk
//! full never fails here: the blocks of each piece of the file are reserved before something is written to it, and
//! where there are none the writer's thread waits until there are. Its server goes on meanwhile: it reads what the
//! last transaction left and keeps the changes since in memory and in its log.
//!
//! A *reserve* lies beside the image, `image.reserve`: blocks that are given up for the image when the disk is full.
//! Moving changes into the image needs room even when nothing is added, because a page is never written in place; with
//! the reserve a server on a full disk can go on deleting. It is filled again when there is room.

mod page_sums;

use crate::base::Room;
use page_sums::PageSums;
use redb::StorageBackend;
use std::fs::{File, OpenOptions};
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Bytes kept beside the image for when the disk is full.
pub const RESERVE_BYTES: u64 = 64 << 20;
/// The disk is said to be full when fewer bytes than this are free, and to have room when twice as many are.
pub const FREE_MIN: u64 = 64 << 20;
/// Blocks are reserved in pieces of this size.
const PIECE: u64 = 256 << 10;
/// The reserve is filled and given up in steps of this size.
const STEP: u64 = 1 << 20;
/// The image is read ahead in runs of this size.
const READ_AHEAD_BYTES: usize = 4 << 20;
/// How often room is looked for.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// True when the disk reads a file, but not all of it: the rest is lost, where a disk that reads nothing may be back
/// soon.
pub fn is_read_in_part(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let len = file.metadata().map_or(0, |image| image.len());
    let mut piece = vec![0; PIECE as usize];
    reads_in_part(len, |offset| {
        cairn_env_real::drop_cached(&file);
        file.read_at(&mut piece, offset).is_ok()
    })
}

/// What was not read is tried again, and then what was: the disk may have gone, or come back, in between.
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
    /// `StorageFull` without room; `Unsupported` where nothing can be reserved.
    fn reserve(&self, file: &File, offset: u64, len: u64) -> Result<()>;

    /// Bytes free on the file system of `path`.
    ///
    /// # Errors
    /// When that cannot be told.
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
    /// One bit for each piece of the image: its blocks are there.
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
    /// Without room it waits; otherwise it fails.
    patient: AtomicBool,
    closing: AtomicBool,
    waits: AtomicBool,
    short: AtomicBool,
    refused: AtomicBool,
    free: AtomicU64,
}

/// True for the errors of a disk, or a quota, that is used up.
fn is_no_room(error: &Error) -> bool {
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

    /// The file ends at `len` now: what lay behind is gone.
    fn cut(&mut self, len: u64) {
        let piece = len / PIECE;
        self.backed.truncate((piece / 64) as usize + 1);
        if let Some(last) = self.backed.get_mut((piece / 64) as usize) {
            *last &= (1 << (piece % 64)) - 1;
        }
    }

    /// Gives up a step of the reserve; false when nothing of it is left.
    fn give_up(&mut self) -> bool {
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
        // The log is cut on the word of this file. Who made it may have died before it had its name for good.
        blocks.keep_name(path)?;
        Ok(Arc::new(Self {
            file,
            path: path.to_owned(),
            blocks,
            space: Mutex::new(Space { backed: Vec::new(), reserve: None }),
            sums: Mutex::default(),
            wake: Condvar::new(),
            patient: AtomicBool::new(false),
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

    /// From now on writes wait for room, and a reserve is kept. Gives the thread that sees to it, which ends at
    /// [`ImageFile::close_now`].
    pub fn become_patient(self: &Arc<Self>) -> Result<std::thread::JoinHandle<()>> {
        let path = self.path.with_extension("reserve");
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let len = file.metadata()?.len();
        self.space().reserve = Some(Reserve { file, len });
        self.patient.store(true, Ordering::Release);
        self.look();
        let shared = Arc::clone(self);
        std::thread::Builder::new().name("image-room".to_owned()).spawn(move || {
            while !shared.pause() {
                shared.look();
            }
        })
    }

    /// Writes that wait fail, and the thread ends.
    pub fn close_now(&self) {
        self.closing.store(true, Ordering::Release);
        let _held = self.space();
        self.wake.notify_all();
    }

    /// How much room there is.
    pub fn room(&self) -> Room {
        Room {
            short: self.short.load(Ordering::Acquire),
            waits: self.waits.load(Ordering::Acquire),
            free: self.free.load(Ordering::Acquire),
        }
    }

    /// True when something failed for want of room.
    pub fn was_refused(&self) -> bool {
        self.refused.load(Ordering::Acquire)
    }

    /// Waits a moment; true when the image closes.
    fn pause(&self) -> bool {
        let closing = || self.closing.load(Ordering::Acquire);
        let held = self.space();
        if !closing() {
            let _ = self.wake.wait_timeout(held, LOOK_EVERY);
        }
        closing()
    }

    /// Fills the reserve when there is room, and notes how much room there is.
    fn look(&self) {
        let Ok(free) = self.blocks.free(&self.path) else { return };
        let missing = self.fill_reserve(free);
        let was_short = self.short.load(Ordering::Acquire);
        let enough = if was_short { 2 * FREE_MIN } else { FREE_MIN };
        let short = missing > 0 || free < enough || self.waits.load(Ordering::Acquire);
        self.free.store(free, Ordering::Release);
        self.short.store(short, Ordering::Release);
    }

    /// Gives how much the reserve lacks afterwards.
    fn fill_reserve(&self, free: u64) -> u64 {
        let mut space = self.space();
        let Some(reserve) = &mut space.reserve else { return 0 };
        // Only out of plenty: what is taken in the last moment would be missing to the writer that waits.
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
                // A reserve that cannot be made is not missed.
                Err(error) if error.kind() == ErrorKind::Unsupported => return 0,
                Err(_) => {
                    // What was reserved in part lies behind the end.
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

/// Has redb compare all checksums before it believes a page of an image. After a commit in two phases it would not, and
/// a rotted page number in its own tables has it make up to 4 GiB of memory ready. After a commit in one phase it does,
/// but may go back to the other slot; so both are the one that counts.
fn distrust(header: &mut [u8]) {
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
    fn len(&self) -> Result<u64> {
        Ok(self.0.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        cairn_env_real::patient::read_exact_at(&self.0.file, offset, out)?;
        if !cairn_stdx::planted!("mds_image_rot_unseen") {
            self.0.sums().check(offset, out)?;
        }
        if offset == 0 {
            distrust(out);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<()> {
        // Longer means a hole at the end, which takes no room; what lies behind a new end must be reserved anew.
        self.0.file.set_len(len)?;
        self.0.space().cut(len);
        self.0.sums().cut(len);
        Ok(())
    }

    fn sync_data(&self) -> Result<()> {
        self.0.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        let image = &*self.0;
        loop {
            match image.try_write(offset, data) {
                Err(error) if is_no_room(&error) => {
                    if image.patient.load(Ordering::Acquire) && image.space().give_up() {
                        continue;
                    }
                    image.refused.store(true, Ordering::Release);
                    if !image.patient.load(Ordering::Acquire) || image.closing.load(Ordering::Acquire) {
                        return Err(error);
                    }
                    image.waits.store(true, Ordering::Release);
                    image.short.store(true, Ordering::Release);
                    image.pause();
                }
                done => {
                    image.waits.store(false, Ordering::Release);
                    return done;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
