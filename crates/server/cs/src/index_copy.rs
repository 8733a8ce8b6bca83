//! The file with the copy of a store's index. It lies beside the journal, and `DIR/index` links to it.
//!
//! The store is complete without it, so whatever fails here is logged and stops nothing.

use crate::repository::{RepositoryError, system};
use cairn_env_real::log::write_line;
use cairn_env_real::{Disk, DiskOptions, OfflineDisk};
use cairn_types::format_size;
use std::io::ErrorKind;
use std::path::Path;

/// The name of the link, and the extension of the file.
pub(crate) const LINK: &str = "index";
/// The file takes at most the free space divided by this, which leaves space for the journals of other servers.
const FREE_PARTS: u64 = 4;
const SIZE_UNIT: u64 = 1 << 20;

/// Creates an empty copy for the server in `dir`, whose journal is the file `journal`.
pub(crate) fn create(dir: &Path, journal: &Path) {
    if let Err(error) = try_create(dir, journal) {
        let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}")).unwrap_or_default();
        write_line(&format!("warning: the index gets no copy beside the journal: {error}{cause}"));
        remove(dir);
    }
}

fn try_create(dir: &Path, journal: &Path) -> Result<(), RepositoryError> {
    let store = OfflineDisk::open(&dir.join("store")).map_err(system("open the store in", dir))?;
    let wanted = cairn_store::index_copy_size(store.size());
    let free = cairn_env_real::free_bytes(journal).map_err(system("measure", journal))?;
    let size = wanted.min(free / FREE_PARTS / SIZE_UNIT * SIZE_UNIT);
    if size < wanted {
        write_line(&format!(
            "warning: the copy of the index gets {} of the {} that a full store needs; the journal's device has too \
             little free space",
            format_size(size),
            format_size(wanted)
        ));
    }
    if size == 0 {
        return Ok(());
    }
    let path = journal.with_extension(LINK);
    let link = dir.join(LINK);
    // The link comes first, so that no crash leaves a file that nothing names.
    std::os::unix::fs::symlink(&path, &link).map_err(system("link", &link))?;
    cairn_env_real::sync_parent(&link).map_err(system("sync the directory of", &link))?;
    Disk::open_file(&path, DiskOptions { create_size: Some(size), fill_ahead: 0, ..DiskOptions::default() })?;
    Ok(())
}

/// Deletes the copy of the server in `dir`, if it has one.
pub fn remove(dir: &Path) {
    let link = dir.join(LINK);
    let Ok(file) = std::fs::read_link(&link) else { return };
    let is_copy = file.extension().is_some_and(|extension| extension == LINK);
    for path in is_copy.then_some(file).into_iter().chain([link]) {
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            write_line(&format!("warning: remove {}: {error}", path.display()));
        }
    }
}

/// Opens the copy of a server that has opened its journal.
pub(crate) fn open(dir: &Path) -> Option<Disk> {
    let opened = Disk::open_file(dir.join(LINK), DiskOptions { fill_ahead: 0, ..DiskOptions::default() });
    let cause = match opened {
        Ok(disk) if disk.size() >= SIZE_UNIT => return Some(disk),
        Ok(_) => "its file is truncated".to_owned(),
        Err(error) => crate::journal::cause(&error),
    };
    write_line(&format!(
        "the index has no copy beside the journal ({cause}), so it is read from the main disk; `cairn cs set-journal` \
         with the journal's size creates one"
    ));
    None
}
