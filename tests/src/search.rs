//! Looks for plaintext in stores and streams.

use std::fs::File;
use std::io::Read;
use std::path::Path;

const BLOCK: usize = 4096;

/// Whether `bytes` hold `text`.
pub fn contains(bytes: &[u8], text: &[u8]) -> bool {
    #[expect(unsafe_code, reason = "memmem(3) is fast even in an unoptimized build")]
    // SAFETY: both pointers are valid for their lengths.
    let found = unsafe { libc::memmem(bytes.as_ptr().cast(), bytes.len(), text.as_ptr().cast(), text.len()) };
    !found.is_null()
}

/// Whether a file holds `text` within one 4 KiB block.
pub fn file_contains(path: &Path, text: &[u8]) -> bool {
    let (mut file, mut piece) = (File::open(path).expect("open the file"), vec![0; 1 << 20]);
    loop {
        let count = file.read(&mut piece).expect("read the file");
        if count == 0 {
            return false;
        }
        if piece[..count].chunks(BLOCK).any(|block| block != [0; BLOCK] && contains(block, text)) {
            return true;
        }
    }
}

/// For each text, whether any store of a quickstart directory holds it.
pub fn stores_contain<const N: usize>(dir: &Path, texts: [&[u8]; N]) -> [bool; N] {
    texts.map(|text| (1..=4).any(|number| file_contains(&dir.join(format!("cs{number}/store")), text)))
}
