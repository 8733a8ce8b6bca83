//! System calls the standard library has no name for. Each wrapper is safe: it checks what the kernel trusts.
#![allow(unsafe_code, reason = "thin wrappers around libc; no pointer leaves a function")]

pub mod tcp;

use cairn_types::Instant;
use std::ffi::CString;
use std::fs::{File, TryLockError};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Once;

/// `_IOR(0x12, 114, size_t)`: size of a block device in bytes.
const BLKGETSIZE64: libc::c_ulong = 0x8008_1272;
const BLKDISCARD: libc::c_ulong = 0x1277;
/// `_IOWR('f', 11, struct fiemap)`: extents of a file.
const FS_IOC_FIEMAP: libc::c_ulong = 0xc020_660b;
/// Write dirty pages back before looking.
const FIEMAP_FLAG_SYNC: u32 = 1;
/// The last extent of the file.
const FIEMAP_EXTENT_LAST: u32 = 1;
/// Allocated, never written: reads as zeros.
const FIEMAP_EXTENT_UNWRITTEN: u32 = 0x800;
const FIEMAP_BATCH: usize = 128;

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Has the kernel end this process after so many seconds.
pub fn end_process_after(seconds: u32) {
    // SAFETY: plain system calls. A parent may have left the signal ignored.
    unsafe {
        libc::signal(libc::SIGALRM, libc::SIG_DFL);
        libc::alarm(seconds);
    }
}

/// Time since the machine started. Unlike `CLOCK_MONOTONIC` it goes on while the machine sleeps: leases run out then.
pub fn monotonic() -> Instant {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid timespec for the kernel to fill.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    assert_eq!(result, 0, "every Linux has CLOCK_BOOTTIME");
    Instant(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

/// CPU time that all threads of this process have used, in nanoseconds.
pub fn cpu_ns() -> u64 {
    cpu_clock_ns(libc::CLOCK_PROCESS_CPUTIME_ID)
}

/// The same for the calling thread.
pub fn thread_cpu_ns() -> u64 {
    cpu_clock_ns(libc::CLOCK_THREAD_CPUTIME_ID)
}

fn cpu_clock_ns(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid timespec for the kernel to fill. It stays zero if the call fails.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Size of a memory page in bytes.
pub fn page_size() -> u64 {
    // SAFETY: the call takes no pointer.
    u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096)
}

/// The cores of this host that are online.
pub fn online_cores() -> u64 {
    // SAFETY: the call takes no pointer.
    u64::try_from(unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) }).unwrap_or(1)
}

/// `N` random bytes of the operating system: nonces, and seeds for the cores' [`Rng`](cairn_stdx::Rng).
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0u8; N];
    if let Some(host) = crate::simulated::host() {
        host.fill(&mut bytes);
        return bytes;
    }
    let mut filled = 0;
    while filled < N {
        // SAFETY: the pointer and length describe the unfilled rest of `bytes`.
        let got = unsafe { libc::getrandom(bytes[filled..].as_mut_ptr().cast(), N - filled, 0) };
        if got > 0 {
            filled += got as usize;
        } else {
            let error = io::Error::last_os_error();
            assert_eq!(error.kind(), io::ErrorKind::Interrupted, "getrandom: {error}");
        }
    }
    bytes
}

/// The user this process acts as.
pub fn user_id() -> u32 {
    // SAFETY: takes nothing, touches nothing, cannot fail.
    unsafe { libc::geteuid() }
}

fn set_option(fd: BorrowedFd<'_>, level: libc::c_int, name: libc::c_int, value: libc::c_int) -> io::Result<()> {
    let size = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the pointer and size describe `value`, which lives through the call.
    check(unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const value).cast(), size) })
}

/// Lets as many connections wait on a listening socket as the system allows. The standard library asks for 128.
pub fn widen_backlog(fd: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: the call takes no pointer, and the descriptor is open.
    check(unsafe { libc::listen(fd.as_raw_fd(), libc::c_int::MAX) })
}

/// Reads a range of a file if all of it is in the page cache; never waits for the disk.
pub fn read_cached(file: &File, offset: u64, out: &mut [u8]) -> bool {
    let Ok(offset) = libc::off_t::try_from(offset) else { return false };
    let part = libc::iovec { iov_base: out.as_mut_ptr().cast(), iov_len: out.len() };
    // SAFETY: the one part describes `out`, which lives through the call.
    let got = unsafe { libc::preadv2(file.as_raw_fd(), &raw const part, 1, offset, libc::RWF_NOWAIT) };
    usize::try_from(got) == Ok(out.len())
}

/// Drops what the page cache has of a file, as far as it is not dirty.
pub fn drop_cached(file: &File) {
    // SAFETY: no pointers are passed.
    unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
}

/// Makes the kernel notice a dead peer: probes on an idle link, and a limit on unacknowledged data.
pub fn set_keepalive(fd: BorrowedFd<'_>) -> io::Result<()> {
    set_option(fd, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1)?;
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, 5)?;
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, 2)?;
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPCNT, 3)?;
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, 10_000)
}

/// Keeps megabyte buffers on the heap. By default glibc maps each anew and gives the pages back on free, so that every
/// large request pays hundreds of page faults.
pub fn tune_allocator() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        #[cfg(target_env = "gnu")]
        // SAFETY: mallopt only sets two tunables; 32 MiB is the largest mmap threshold glibc accepts.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, 32 << 20);
            libc::mallopt(libc::M_TRIM_THRESHOLD, 128 << 20);
        }
    });
}

/// Lets this process have as many files open as the system grants it: the usual limit of 1,024 is for programs that
/// use `select`, and each client is a descriptor.
pub fn raise_file_limit() {
    raise_limit(libc::RLIMIT_NOFILE as libc::c_int);
}

/// Raises the soft limit of locked memory to the hard limit. Before Linux 5.12 the queues of an io_uring count as such.
pub fn raise_locked_memory_limit() {
    raise_limit(libc::RLIMIT_MEMLOCK as libc::c_int);
}

/// Blocks until `fd` is readable, a signal arrives, or `timeout_ms` has passed.
pub fn wait_readable(fd: BorrowedFd<'_>, timeout_ms: i32) {
    let mut watched = libc::pollfd { fd: fd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: the pointer and count describe `watched`, which lives through the call.
    unsafe { libc::poll(&raw mut watched, 1, timeout_ms) };
}

fn raise_limit(resource: libc::c_int) {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a valid structure for the kernel to fill, and to read afterwards.
    unsafe {
        if libc::getrlimit(resource as _, &raw mut limit) == 0 && limit.rlim_cur < limit.rlim_max {
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(resource as _, &raw const limit);
        }
    }
}

/// How much of what was sent a socket holds for the peer. Beyond the system's limit only for the privileged.
pub fn set_send_buffer(fd: BorrowedFd<'_>, size: usize) -> io::Result<()> {
    let size = libc::c_int::try_from(size).unwrap_or(libc::c_int::MAX);
    set_option(fd, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, size)
        .or_else(|_| set_option(fd, libc::SOL_SOCKET, libc::SO_SNDBUF, size))
}

/// `struct sched_attr` in its first version.
#[repr(C)]
struct SchedAttr {
    size: u32,
    policy: u32,
    flags: u64,
    nice: i32,
    priority: u32,
    runtime_ns: u64,
    deadline_ns: u64,
    period_ns: u64,
}
const _: () = assert!(size_of::<SchedAttr>() == 48);

/// Asks the scheduler for short slices (Linux 6.12 and later): this thread gets no more of a core than before, but it
/// waits less behind threads that compute. It changes nothing else, needs no privilege, and where the kernel does not
/// know it, nothing is lost.
pub fn ask_for_short_slices(slice: std::time::Duration) {
    let mut attr =
        SchedAttr { size: 0, policy: 0, flags: 0, nice: 0, priority: 0, runtime_ns: 0, deadline_ns: 0, period_ns: 0 };
    let size = size_of::<SchedAttr>() as libc::c_uint;
    // SAFETY: the kernel fills at most `size` bytes of `attr`; thread 0 is the caller.
    let got = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attr, size, 0) };
    // A thread under another policy was put there by its operator.
    if got == 0 && attr.policy == libc::SCHED_OTHER as u32 {
        attr.size = size;
        attr.runtime_ns = slice.as_nanos() as u64;
        // SAFETY: the kernel reads `attr.size` bytes of `attr`.
        unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attr, 0) };
    }
}

/// Size in bytes of the block device behind `file`.
pub fn block_device_size(file: &File) -> io::Result<u64> {
    let mut size = 0u64;
    // SAFETY: BLKGETSIZE64 writes one u64 through the pointer.
    check(unsafe { libc::ioctl(file.as_raw_fd(), BLKGETSIZE64 as _, &raw mut size) })?;
    Ok(size)
}

/// Discards `len` bytes at `offset` of the block device behind `file`.
pub fn discard(file: &File, offset: u64, len: u64) -> io::Result<()> {
    let range = [offset, len];
    // SAFETY: BLKDISCARD reads two u64 through the pointer.
    check(unsafe { libc::ioctl(file.as_raw_fd(), BLKDISCARD as _, range.as_ptr()) }).map(drop)
}

/// Takes an open file description lock on the whole file. It is independent of flock(2).
pub fn try_lock_records(file: &File, shared: bool) -> Result<(), TryLockError> {
    let kind = if shared { libc::F_RDLCK } else { libc::F_WRLCK };
    let whole = libc::flock { l_type: kind as libc::c_short, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    // SAFETY: F_OFD_SETLK reads one `flock` through the pointer.
    match check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const whole) }) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(TryLockError::WouldBlock),
        Err(error) => Err(TryLockError::Error(error)),
    }
}

fn fallocate_mode(file: &File, mode: libc::c_int, offset: u64, len: u64) -> io::Result<()> {
    let (Ok(offset), Ok(len)) = (i64::try_from(offset), i64::try_from(len)) else {
        return Err(io::Error::from_raw_os_error(libc::EFBIG));
    };
    loop {
        // SAFETY: no pointers are passed.
        match check(unsafe { libc::fallocate(file.as_raw_fd(), mode, offset, len) }) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

/// Reserves the blocks of a file of `size` bytes and makes it that long.
pub fn allocate(file: &File, size: u64) -> io::Result<()> {
    fallocate_mode(file, 0, 0, size)
}

/// Reserves the blocks of a range of a file, whose length stays: a write there needs no further room.
///
/// # Errors
/// `StorageFull` or `QuotaExceeded` without room, `Unsupported` where the file system cannot reserve.
pub fn reserve_range(file: &File, offset: u64, len: u64) -> io::Result<()> {
    fallocate_mode(file, libc::FALLOC_FL_KEEP_SIZE, offset, len)
}

/// Bytes an unprivileged process may still allocate on the file system of `path`.
///
/// # Errors
/// When the path cannot be looked at.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut figures = std::mem::MaybeUninit::<libc::statvfs>::zeroed();
    // SAFETY: the string ends with NUL, the structure is ours; both live through the call.
    check(unsafe { libc::statvfs(path.as_ptr(), figures.as_mut_ptr()) })?;
    // SAFETY: zeroed memory is a valid value of this plain structure, and the call filled it.
    let figures = unsafe { figures.assume_init() };
    Ok(figures.f_bavail.saturating_mul(figures.f_frsize))
}

/// Renames a file, refusing to replace another.
pub fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    let from_c = CString::new(from.as_os_str().as_bytes())?;
    let to_c = CString::new(to.as_os_str().as_bytes())?;
    let here = libc::AT_FDCWD;
    let flags = libc::RENAME_NOREPLACE;
    // SAFETY: both strings end with NUL and live through the call.
    match check(unsafe { libc::renameat2(here, from_c.as_ptr(), here, to_c.as_ptr(), flags) }) {
        // The file system knows no such flag.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) && !to.exists() => std::fs::rename(from, to),
        other => other,
    }
}

#[repr(C)]
#[derive(Clone, Copy)]
struct FiemapExtent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}
const _: () = assert!(size_of::<FiemapExtent>() == 56);

#[repr(C)]
struct Fiemap {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
    extents: [FiemapExtent; FIEMAP_BATCH],
}

/// Ranges `(start, len)` of a file that are allocated but were never written. Empty where the file system cannot tell.
pub fn unwritten_ranges(file: &File) -> io::Result<Vec<(u64, u64)>> {
    let mut ranges = Vec::new();
    let mut start = 0u64;
    loop {
        let empty = FiemapExtent { logical: 0, physical: 0, length: 0, reserved64: [0; 2], flags: 0, reserved: [0; 3] };
        let mut map = Fiemap {
            start,
            length: u64::MAX - start,
            flags: FIEMAP_FLAG_SYNC,
            mapped_extents: 0,
            extent_count: FIEMAP_BATCH as u32,
            reserved: 0,
            extents: [empty; FIEMAP_BATCH],
        };
        // SAFETY: the kernel writes at most `extent_count` extents behind the header, for which `map` has room.
        match check(unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP as _, &raw mut map) }) {
            Ok(()) => {}
            Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOTTY)) => return Ok(ranges),
            Err(error) => return Err(error),
        }
        let found = &map.extents[..(map.mapped_extents as usize).min(FIEMAP_BATCH)];
        for extent in found.iter().filter(|extent| extent.flags & FIEMAP_EXTENT_UNWRITTEN != 0) {
            ranges.push((extent.logical, extent.length));
        }
        match found.last() {
            Some(last) if last.flags & FIEMAP_EXTENT_LAST == 0 && last.logical + last.length > start => {
                start = last.logical + last.length;
            }
            _ => return Ok(ranges),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_open_files_is_raised_to_what_is_granted() {
        let limits = || {
            let text = std::fs::read_to_string("/proc/self/limits").unwrap();
            let line = text.lines().find(|line| line.starts_with("Max open files")).unwrap().to_owned();
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            (words[3].clone(), words[4].clone())
        };
        let granted: libc::rlim_t = limits().1.parse().unwrap();
        let low = libc::rlimit { rlim_cur: granted.min(900), rlim_max: granted };
        // SAFETY: the kernel reads one structure that lives through the call.
        assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const low) }, 0);
        raise_file_limit();
        assert_eq!(limits().0, limits().1);
    }

    #[test]
    fn time_moves_forward_and_randomness_differs() {
        let first = monotonic();
        assert!(monotonic() >= first);
        assert_ne!(random_bytes::<32>(), random_bytes::<32>());
    }
}
