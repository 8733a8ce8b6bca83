//! Looks for plaintext in stores, streams and packets.

use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use rustix::io::Errno;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;

const BLOCK: usize = 4096;
const PIECE: usize = 1 << 20;

/// Whether `bytes` hold `text`.
pub fn contains(bytes: &[u8], text: &[u8]) -> bool {
    #[expect(unsafe_code, reason = "memmem(3) is fast even in an unoptimized build")]
    // SAFETY: both pointers are valid for their lengths.
    let found = unsafe { libc::memmem(bytes.as_ptr().cast(), bytes.len(), text.as_ptr().cast(), text.len()) };
    !found.is_null()
}

/// Whether a file holds `text`, which is no longer than a block.
pub fn file_contains(path: &Path, text: &[u8]) -> bool {
    let file = File::open(path).expect("open the file");
    // Most of a store is unwritten. Pages that were read ahead there would count as data.
    fadvise(&file, 0, None, Advice::Random).expect("turn off readahead");
    let mut piece = vec![0; PIECE];
    let mut offset = 0;
    loop {
        offset = match seek(&file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => return false,
            found => found.expect("find the next data") / BLOCK as u64 * BLOCK as u64,
        };
        let count = file.read_at(&mut piece, offset).expect("read the file");
        if count == 0 {
            return false;
        }
        let piece = &piece[..count];
        let begins_in = |start: usize| {
            let reach = &piece[start..count.min(start + BLOCK + text.len())];
            !reach.starts_with(&[0; BLOCK]) && contains(reach, text)
        };
        if (0..count).step_by(BLOCK).any(begins_in) {
            return true;
        }
        // The next piece repeats the last block, in which the text may begin.
        offset += if count == PIECE { PIECE - BLOCK } else { count } as u64;
    }
}

/// For each text, whether any store of a quickstart directory holds it.
pub fn stores_contain<const N: usize>(dir: &Path, texts: [&[u8]; N]) -> [bool; N] {
    texts.map(|text| (1..=4).any(|number| file_contains(&dir.join(format!("cs{number}/store")), text)))
}

/// A packet capture of the network namespace that the calling thread is in. Use it only in one that the test has made.
pub struct Capture(File);

impl Capture {
    /// Starts it. It needs root.
    #[expect(unsafe_code, reason = "packet(7)")]
    pub fn start() -> Self {
        use std::os::fd::FromRawFd;
        let kind = libc::SOCK_RAW | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
        let all = (libc::ETH_P_ALL as u16).to_be();
        let size: libc::c_int = 256 << 20;
        // SAFETY: plain system calls; `size` outlives them, and the new descriptor has no other owner.
        unsafe {
            let socket = libc::socket(libc::AF_PACKET, kind, all.into());
            assert!(socket >= 0, "open a packet socket: {}", std::io::Error::last_os_error());
            let set = libc::setsockopt(socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, (&raw const size).cast(), 4);
            assert_eq!(set, 0, "enlarge its buffer: {}", std::io::Error::last_os_error());
            Self(File::from_raw_fd(socket))
        }
    }

    /// The bytes of all packets since the last call.
    pub fn take(&self) -> Vec<u8> {
        let mut all = Vec::new();
        let mut packet = vec![0; 1 << 20];
        while let Ok(count) = (&self.0).read(&mut packet) {
            all.extend_from_slice(&packet[..count]);
        }
        all
    }
}
