//! Finds the block device of a raw store by the uuid in its superblock. The link `DIR/store` only remembers the name
//! that the device had last.

use crate::repository::{CsIdentity, RepositoryError, system};
use crate::signature::SUPERBLOCK_SLOTS;
use cairn_store::SuperblockError;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, ClusterId};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

/// Devices that are never searched: removable media, memory, and what may be a volume of this cluster.
const SKIPPED: [&str; 6] = ["sr", "fd", "ram", "zram", "nbd", "ublk"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreLabel {
    pub cluster: ClusterId,
    pub store: [u8; 16],
}

/// The store on a device or in a file, if it holds one.
///
/// # Errors
/// When it cannot be read, or all superblocks are damaged.
pub fn label(device: &Path) -> io::Result<Option<StoreLabel>> {
    let file = File::open(device)?;
    let mut slot = vec![0; BLOCK_SIZE];
    let mut failure = None;
    for index in SUPERBLOCK_SLOTS {
        match file.read_exact_at(&mut slot, index as u64 * BLOCK_SIZE_U64).map(|()| cairn_store::identity_of(&slot)) {
            Ok(Ok(found)) => return Ok(Some(StoreLabel { cluster: found.cluster, store: found.store_uuid })),
            Ok(Err(SuperblockError::Magic)) => {}
            Ok(Err(error)) => failure = Some(io::Error::new(ErrorKind::InvalidData, error)),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {}
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or(Ok(None), Err)
}

/// The name under which the store in `dir` was seen last, if it is on a block device.
pub fn last_name(dir: &Path) -> Option<PathBuf> {
    std::fs::read_link(dir.join("store")).ok().filter(|name| name.starts_with("/dev") || is_block_device(name))
}

/// The device that holds the raw store of a server now; `None` for a store in a file. It changes nothing.
///
/// # Errors
/// [`RepositoryError::NoDevice`] or [`RepositoryError::SeveralDevices`].
pub fn find(dir: &Path, identity: &CsIdentity) -> Result<Option<PathBuf>, RepositoryError> {
    last_name(dir).map(|last| choose(dir, last, identity.store, block_devices)).transpose()
}

/// Points `DIR/store` at the device that holds the store now.
///
/// # Errors
/// As [`find`], or when the link cannot be replaced.
pub fn follow(dir: &Path, identity: &CsIdentity) -> Result<(), RepositoryError> {
    let Some(device) = find(dir, identity)?.filter(|found| Some(found) != last_name(dir).as_ref()) else {
        return Ok(());
    };
    let name = cairn_env_real::stable_name(&device);
    let fresh = dir.join("store.new");
    let link = dir.join("store");
    let _ = std::fs::remove_file(&fresh);
    std::os::unix::fs::symlink(&name, &fresh)
        .and_then(|()| cairn_env_real::put_in_place(&fresh, &link))
        .map_err(system("link", &link))?;
    cairn_env_real::log::write_line(&format!("the disk of {} is called {} now", dir.display(), name.display()));
    Ok(())
}

fn choose(
    dir: &Path,
    last: PathBuf,
    store: [u8; 16],
    devices: impl FnOnce() -> Vec<PathBuf>,
) -> Result<PathBuf, RepositoryError> {
    let at_last = label(&last);
    if matches!(at_last, Ok(Some(found)) if found.store == store) {
        return Ok(last);
    }
    let mut found = devices();
    found.retain(|device| matches!(label(device), Ok(Some(found)) if found.store == store));
    let state = match (found.len(), at_last) {
        (1, _) => return Ok(found.remove(0)),
        (2.., _) => return Err(RepositoryError::SeveralDevices { dir: dir.to_owned(), devices: found }),
        (_, Ok(Some(_))) => "holds another store",
        (_, Ok(None)) => "holds no store",
        (_, Err(_)) if !last.exists() => "is gone",
        // It may be the right disk, damaged or failing; opening the store says how.
        (_, Err(_)) => return Ok(last),
    };
    Err(RepositoryError::NoDevice { dir: dir.to_owned(), last, state })
}

fn is_block_device(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| found.file_type().is_block_device())
}

/// The block devices of this host, except for the members of arrays and multipath devices, which show the same data.
fn block_devices() -> Vec<PathBuf> {
    let is_member = |name: &str| {
        std::fs::read_dir(format!("/sys/class/block/{name}/holders")).is_ok_and(|mut holders| holders.next().is_some())
    };
    let is_wanted = |name: &str| !SKIPPED.iter().any(|prefix| name.starts_with(prefix)) && !is_member(name);
    let entries = std::fs::read_dir("/dev").into_iter().flatten().flatten();
    // Not the type in the directory entry: in a container, a device is mounted over a plain file.
    let devices = entries.filter(|entry| entry.metadata().is_ok_and(|metadata| metadata.file_type().is_block_device()));
    let mut devices: Vec<_> =
        devices.filter(|entry| is_wanted(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect();
    devices.sort();
    devices
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_store::StoreConfig;

    #[test]
    fn a_store_is_found_under_any_name_and_never_confused_with_another() {
        let scratch = tempfile::tempdir().unwrap();
        let disk = |name: &str, uuid: Option<u8>| {
            let path = scratch.path().join(name);
            let file = File::create(&path).unwrap();
            file.set_len(32 << 20).unwrap();
            if let Some(uuid) = uuid {
                let config = StoreConfig { cluster: ClusterId([7; 16]), store_uuid: [uuid; 16] };
                crate::repository::write_format(&file, cairn_store::format(&config, 32 << 20).unwrap()).unwrap();
            }
            path
        };
        let [own, other, blank, copy] =
            [("b", Some(1)), ("c", Some(2)), ("d", None), ("e", Some(1))].map(|(name, uuid)| disk(name, uuid));
        let gone = scratch.path().join("gone");
        let choose = |last: &PathBuf, all: &[&PathBuf]| {
            choose(Path::new("cs"), last.clone(), [1; 16], || all.iter().copied().cloned().collect())
        };
        assert_eq!(choose(&own, &[&own, &copy]).unwrap(), own);
        for (last, state) in [(&other, "holds another store"), (&blank, "holds no store"), (&gone, "is gone")] {
            assert_eq!(choose(last, &[&other, &own, &blank]).unwrap(), own);
            assert!(choose(last, &[&other, &blank]).unwrap_err().to_string().contains(state));
        }
        assert!(matches!(choose(&gone, &[&own, &copy]), Err(RepositoryError::SeveralDevices { .. })));
    }
}
