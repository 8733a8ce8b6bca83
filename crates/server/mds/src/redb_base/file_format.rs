//! Tells a redb file of another format from a damaged one.
//!
//! redb reports a newer file format as corruption, and takes one flipped bit in the version for an older format. The
//! difference matters: a damaged image is moved aside, while one of another format must stay where it is. The header's
//! layout is from `docs/design.md` of redb: a magic number, then two commit slots that each start with the version
//! and end with an XXH3-128 checksum.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_128;

/// The file format that the linked redb reads and writes. Release 0.1.0 wrote it too.
pub(super) const VERSION: u8 = 3;
pub(super) const SLOT_OFFSETS: [usize; 2] = [64, 192];
pub(super) const SLOT_SIZE: usize = 128;
pub(super) const CHECKSUM_OFFSET: usize = SLOT_SIZE - 16;
const MAGIC: &[u8] = b"redb\x1a\x0a\xa9\x0d\x0a";

/// The file is intact as far as can be told, but this release cannot read it.
#[derive(Debug, thiserror::Error)]
#[error(
    "it has redb file format {found}, which is {} than format {VERSION} of this release: start the release that wrote it",
    if *found > VERSION { "newer" } else { "older" }
)]
pub(super) struct OtherFormat {
    found: u8,
}

/// Refuses a file of another format. Everything else, such as a header that cannot be read, is left to redb.
pub(super) fn check(path: &Path) -> Result<(), OtherFormat> {
    let mut header = [0; SLOT_OFFSETS[1] + SLOT_SIZE];
    // Not through the backend, which shows redb two equal slots.
    if File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_err() || !header.starts_with(MAGIC) {
        return Ok(());
    }
    let slots = SLOT_OFFSETS.map(|offset| &header[offset..offset + SLOT_SIZE]);
    let is_sealed = |slot: &[u8]| xxh3_128(&slot[..CHECKSUM_OFFSET]).to_le_bytes() == slot[CHECKSUM_OFFSET..];
    // A later format may use another checksum, so two slots that agree count as well.
    let agree = slots[0][0] == slots[1][0] && slots[0][0] != 0;
    match slots.into_iter().find(|slot| slot[0] != VERSION && (agree || is_sealed(slot))) {
        Some(slot) => Err(OtherFormat { found: slot[0] }),
        None => Ok(()),
    }
}
