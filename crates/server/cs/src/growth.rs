//! Enlarges a store's file, and detects a file or device that has grown. A running server then extends its store.

use crate::repository::{FREE_SHARE_PERCENT, RepositoryError, system};
use cairn_store::{GROWTH_BYTES_MIN, SLOTS_MAX};
use cairn_types::{BLOCK_SIZE_U64, format_size};
use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::path::Path;

/// Why the file of a store cannot be enlarged.
#[derive(Debug, thiserror::Error)]
pub enum GrowError {
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    /// The store is on a block device.
    #[error("the store is on a block device; enlarge the device, and the server takes the new space by itself")]
    Device,
    /// The size asked for is not larger.
    #[error("the store has {} already; it cannot shrink, and grows by at least 1 MiB", format_size(*.0))]
    NotLarger(u64),
    /// The file system has no room.
    #[error(
        "the store has {}, and its file system has room for a store of {}; enlarge the file system first",
        format_size(*.size), format_size(*.size_max)
    )]
    NoRoom {
        size: u64,
        /// The largest size that it may have there.
        size_max: u64,
    },
}

/// Enlarges the store file in `dir` to `size`, or to all that it may take of its file system. Returns the old and the
/// new size.
///
/// # Errors
/// [`GrowError`]; the file is as before.
pub fn enlarge_file(dir: &Path, size: Option<u64>) -> Result<(u64, u64), GrowError> {
    crate::read_identity(dir)?;
    if crate::device::last_name(dir).is_some() {
        return Err(GrowError::Device);
    }
    // The server holds the locks of the store. This one keeps two commands from shrinking the file between them.
    let directory = File::open(dir).map_err(system("open", dir))?;
    directory.lock().map_err(system("lock", dir))?;
    let path = dir.join("store");
    let file = File::options().write(true).open(&path).map_err(system("open", &path))?;
    let old = file.metadata().map_err(system("measure", &path))?.len();
    // An attempt that was killed may have left space reserved behind the end.
    file.set_len(old).map_err(system("trim", &path))?;
    let free = cairn_env_real::free_bytes(&path).map_err(system("measure", &path))?;
    let size_max = ((old + free) / 100 * FREE_SHARE_PERCENT).min(SLOTS_MAX * BLOCK_SIZE_U64);
    let new = size.unwrap_or(size_max) / BLOCK_SIZE_U64 * BLOCK_SIZE_U64;
    match new >= old + GROWTH_BYTES_MIN {
        true if new <= size_max => {}
        false if size.is_some() => return Err(GrowError::NotLarger(old)),
        _ => return Err(GrowError::NoRoom { size: old, size_max: size_max.max(old) }),
    }
    // The length changes last and at once, because the server takes it as soon as it sees it.
    match cairn_env_real::reserve_range(&file, old, new - old) {
        Err(error) if error.kind() != ErrorKind::Unsupported => {
            // Returns what was reserved.
            let _ = file.set_len(old);
            return Err(system("allocate", &path)(error).into());
        }
        _ => file.set_len(new).and_then(|()| file.sync_all()).map_err(system("enlarge", &path))?,
    }
    Ok((old, new))
}

/// The size of a file or device, made durable, if a store of `size` bytes can grow on it.
pub(crate) fn larger_size(mut file: &File, size: u64) -> io::Result<Option<u64>> {
    let found = (file.seek(SeekFrom::End(0))? / BLOCK_SIZE_U64).min(SLOTS_MAX) * BLOCK_SIZE_U64;
    if found < size + GROWTH_BYTES_MIN {
        return Ok(None);
    }
    // Behind a journal the store's own flushes do not reach this file.
    file.sync_all().map(|()| Some(found))
}
