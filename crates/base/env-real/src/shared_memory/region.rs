//! The memory of one side: a sealed memfd with its words, the ring that this side writes, and what it can lend.
//!
//! A mapped file raises SIGBUS where it has been truncated, or has a hole for which no page can be had. The seals
//! forbid both truncating and punching holes, and every page is allocated before it is used.
#![allow(unsafe_code, reason = "memory that another process maps too is reached through raw pointers")]

use crate::sys;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering, fence};

/// Bytes in one ring.
pub const CAPACITY: usize = 512 << 10;
const _: () = assert!(CAPACITY.is_power_of_two(), "an index keeps its place when it wraps around");
/// The words come first, in a page of their own.
const RING_AT: usize = 4096;
const LOANS_AT: usize = RING_AT + CAPACITY;
/// A loan takes whole units.
pub(super) const UNIT_SIZE: usize = 64 << 10;
pub(super) const UNIT_COUNT: usize = 128;
/// A word for each of the peer's units.
const RETURNS_AT: usize = 512;
/// No multiple of a huge page, so a file of hugetlbfs never has this size.
const SIZE: usize = LOANS_AT + UNIT_COUNT * UNIT_SIZE;
/// With `F_SEAL_FUTURE_WRITE`, only the mapping that its creator has made can change the file.
const SEALS: libc::c_int = libc::F_SEAL_SHRINK | libc::F_SEAL_GROW | libc::F_SEAL_FUTURE_WRITE | libc::F_SEAL_SEAL;

/// The words of a region, by offset. Each has a cache line of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Word {
    /// Bytes that the owner has written to this ring.
    Written = 0,
    /// Bytes that the owner has read from the other ring.
    Read = 128,
    /// Odd while the owner wants a doorbell for data.
    DataWait = 256,
    /// Odd while the owner wants a doorbell for free space.
    RoomWait = 384,
}

/// The region that this side writes.
pub struct OwnRegion(pub(super) Arc<Mapping>);

/// The region that the peer writes.
pub struct PeerRegion(pub(super) Arc<Mapping>);

impl OwnRegion {
    /// A region of zeros, and the descriptor for the peer.
    ///
    /// # Errors
    /// When the kernel refuses the file, its memory or the mapping.
    pub fn create() -> io::Result<(Self, OwnedFd)> {
        let file = create_memfd().map_err(failed("memfd_create"))?;
        check_size_limit()?;
        file.set_len(SIZE as u64).map_err(failed("size the memfd"))?;
        allocate(&file)?;
        let mapping = Mapping::new(&file, libc::PROT_READ | libc::PROT_WRITE)?;
        // SAFETY: no pointers are passed.
        if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_ADD_SEALS, SEALS) } < 0 {
            return Err(failed("seal the memfd")(io::Error::last_os_error()));
        }
        Ok((Self(Arc::new(mapping)), file.into()))
    }

    /// Sets a word. A peer that sees the value also sees all that was copied before.
    pub fn store(&mut self, word: Word, value: u32) {
        self.0.store(word as usize, value);
    }

    /// Copies at most [`CAPACITY`] bytes to the ring, from the place of `index` on.
    pub fn copy_in(&mut self, index: u32, bytes: &[u8]) {
        let (at, first) = place(index, bytes.len());
        for (at, part) in [(at, &bytes[..first]), (RING_AT, &bytes[first..])] {
            // SAFETY: `place` keeps both parts within the mapping, which is writable and never lent as a slice.
            unsafe { std::ptr::copy_nonoverlapping(part.as_ptr(), self.0.0.add(at), part.len()) };
        }
    }
}

impl PeerRegion {
    /// Maps what the peer has sent.
    ///
    /// # Errors
    /// When it is not a sealed memfd of the right size, or cannot be mapped.
    pub fn map(fd: OwnedFd) -> io::Result<Self> {
        let file = File::from(fd);
        // SAFETY: no pointers are passed.
        let seals = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GET_SEALS) };
        if seals < 0 || seals & SEALS != SEALS {
            return Err(io::Error::other("the peer's memory is not a sealed memfd"));
        }
        let size = file.metadata()?.len();
        if size != SIZE as u64 {
            return Err(io::Error::other(format!("the peer's memory has {size} bytes instead of {SIZE}")));
        }
        check_size_limit()?;
        allocate(&file)?;
        Mapping::new(&file, libc::PROT_READ).map(Arc::new).map(Self)
    }

    pub(super) fn load(&self, word: Word) -> u32 {
        self.0.load(word as usize)
    }

    pub(super) fn copy_out(&self, index: u32, out: &mut [u8]) {
        let (at, first) = place(index, out.len());
        let (head, tail) = out.split_at_mut(first);
        for (at, part) in [(at, head), (RING_AT, tail)] {
            // SAFETY: `place` keeps both parts within the mapping. A peer that writes there meanwhile only changes
            // which bytes arrive: they are read once, and no reference to them is made.
            unsafe { std::ptr::copy_nonoverlapping(self.0.0.add(at), part.as_mut_ptr(), part.len()) };
        }
    }
}

/// The offset of `index` in a region, and how many of `len` bytes fit before the end. The rest wraps around.
fn place(index: u32, len: usize) -> (usize, usize) {
    assert!(len <= CAPACITY, "{len} bytes do not fit a ring");
    let at = index as usize % CAPACITY;
    (RING_AT + at, len.min(CAPACITY - at))
}

/// The start of [`SIZE`] mapped bytes.
pub(super) struct Mapping(*mut u8);

// SAFETY: a mapping belongs to the process, and this is its only owner.
unsafe impl Send for Mapping {}
// SAFETY: the words are atomic, only the one `OwnRegion` writes the ring, and each unit has one loan at a time.
unsafe impl Sync for Mapping {}

impl Mapping {
    fn new(file: &File, protection: libc::c_int) -> io::Result<Self> {
        let flags = libc::MAP_SHARED;
        // SAFETY: the kernel chooses the address, so no memory in use is replaced.
        let start = unsafe { libc::mmap(std::ptr::null_mut(), SIZE, protection, flags, file.as_raw_fd(), 0) };
        if start == libc::MAP_FAILED {
            return Err(failed("map the memfd")(io::Error::last_os_error()));
        }
        Ok(Self(start.cast()))
    }

    fn word(&self, at: usize) -> &AtomicU32 {
        assert!(at < RING_AT && at.is_multiple_of(4), "no word is at {at}");
        // SAFETY: the word is aligned, lies within the mapping, and is only accessed atomically by this process.
        unsafe { &*self.0.add(at).cast::<AtomicU32>() }
    }

    fn store(&self, at: usize, value: u32) {
        self.word(at).store(value, Ordering::Release);
    }

    fn load(&self, at: usize) -> u32 {
        // Only a relaxed load is defined on read-only memory.
        let value = self.word(at).load(Ordering::Relaxed);
        fence(Ordering::Acquire);
        value
    }

    /// In its own region, a side gives back the peer's loan with this number, which begins at `unit`.
    pub(super) fn store_return(&self, unit: usize, number: u32) {
        self.store(RETURNS_AT + 4 * unit, number);
    }

    pub(super) fn load_return(&self, unit: usize) -> u32 {
        self.load(RETURNS_AT + 4 * unit)
    }

    /// The address of `len` bytes from the beginning of `unit` on, which lie within the mapping.
    pub(super) fn unit_start(&self, unit: usize, len: usize) -> *mut u8 {
        assert!(unit < UNIT_COUNT && len <= (UNIT_COUNT - unit) * UNIT_SIZE, "{len} bytes at unit {unit}");
        self.0.wrapping_add(LOANS_AT + unit * UNIT_SIZE)
    }

    /// Allocates and maps the pages of units of its own region. It fails before Linux 5.14.
    pub(super) fn populate(&self, units: Range<usize>) -> io::Result<()> {
        let len = units.len() * UNIT_SIZE;
        // SAFETY: the range lies within the mapping, and the call changes no byte.
        match unsafe { libc::madvise(self.unit_start(units.start, len).cast(), len, libc::MADV_POPULATE_WRITE) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range was mapped by `new`, and nothing that was borrowed from it is left.
        unsafe { libc::munmap(self.0.cast(), SIZE) };
    }
}

fn create_memfd() -> io::Result<File> {
    let create = |flags| {
        // SAFETY: the name ends with NUL.
        match unsafe { libc::memfd_create(c"cairn-ring".as_ptr(), libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING | flags) }
        {
            // SAFETY: the descriptor is new, and nothing else owns it.
            fd @ 0.. => Ok(unsafe { File::from_raw_fd(fd) }),
            _ => Err(io::Error::last_os_error()),
        }
    };
    // The sysctl `vm.memfd_noexec` can require this flag, and Linux before 6.3 does not know it.
    create(libc::MFD_NOEXEC_SEAL).or_else(|_| create(0))
}

fn check_size_limit() -> io::Result<()> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a valid structure for the kernel to fill.
    let is_known = unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &raw mut limit) } == 0;
    // Beyond the limit, the kernel would end the process with SIGXFSZ.
    if is_known && limit.rlim_cur < SIZE as libc::rlim_t {
        return Err(io::Error::other(format!("the file size limit (ulimit -f) is below {SIZE} bytes")));
    }
    Ok(())
}

/// Allocates the words and the ring.
fn allocate(file: &File) -> io::Result<()> {
    sys::allocate(file, LOANS_AT as u64).map_err(failed("allocate the memfd"))
}

fn failed(what: &'static str) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{what}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn the_holder_of_the_descriptor_can_read_the_documented_layout_and_change_nothing() {
        let (mut own, fd) = OwnRegion::create().unwrap();
        let words = [Word::Written, Word::Read, Word::DataWait, Word::RoomWait];
        words.into_iter().zip(1..).for_each(|(word, value)| own.store(word, value));
        own.copy_in(u32::MAX - 1, b"wrap");
        let file = File::from(fd);
        assert!(file.set_len(0).is_err() && file.set_len(1 << 20).is_err() && file.write_at(b"x", 0).is_err());
        assert!(Mapping::new(&file, libc::PROT_READ | libc::PROT_WRITE).is_err());
        let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        // SAFETY: no pointers are passed.
        assert_eq!(unsafe { libc::fallocate(file.as_raw_fd(), punch, 0, 8192) }, -1);
        let mut bytes = vec![0; 528_384];
        file.read_exact_at(&mut bytes, 0).unwrap();
        let word_at = |at: usize| u32::from_ne_bytes(*bytes[at..].first_chunk().unwrap());
        assert_eq!([0, 128, 256, 384].map(word_at), [1, 2, 3, 4]);
        assert_eq!([&bytes[528_382..], &bytes[4096..4098]], [b"wr", b"ap"]);
    }

    #[test]
    fn memory_that_could_fault_is_refused() {
        let refusal = |size: usize, seals: libc::c_int| {
            let file = create_memfd().unwrap();
            file.set_len(size as u64).unwrap();
            // SAFETY: no pointers are passed.
            assert_eq!(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_ADD_SEALS, seals) }, 0);
            PeerRegion::map(file.into()).err().map(|error| error.to_string())
        };
        assert_eq!(refusal(SIZE, SEALS), None);
        for missing in [libc::F_SEAL_SHRINK, libc::F_SEAL_FUTURE_WRITE] {
            assert!(refusal(SIZE, SEALS & !missing).unwrap().contains("not a sealed memfd"));
        }
        assert!(refusal(SIZE - 4096, SEALS).unwrap().contains("bytes instead of"));
        let file = tempfile::tempfile().unwrap();
        file.set_len(SIZE as u64).unwrap();
        assert!(PeerRegion::map(file.into()).is_err());
    }
}
