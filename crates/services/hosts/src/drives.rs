//! The drives of this host that nothing uses, and the fingerprint by which a request names one state of one disk.

use crate::disks::Disk;
use crate::{Error, Result, failed};
use cairn_admin::access::hex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use utoipa::ToSchema;

/// Devices that are not offered: removable media, memory, and what may be a volume of a cluster.
const SKIPPED: [&str; 6] = ["sr", "fd", "ram", "zram", "nbd", "ublk"];
/// Most drives in a list, which is one record.
const DRIVES_MAX: usize = 512;
/// Bytes at each end of a device that go into its fingerprint. All known signatures lie there.
const EDGE_SIZE: u64 = 2 << 20;
const SECTOR_SIZE: u64 = 512;
/// The fields of `/sys/block/*/stat` with the sectors that were written and discarded.
const WRITE_COUNTERS: [usize; 2] = [6, 13];

/// A drive that is not mounted, not open, and not the disk of a chunk server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnusedDrive {
    /// Its device, such as `/dev/sdc`.
    pub path: String,
    /// Its vendor and model; empty if it names none.
    pub model: String,
    /// Its serial number or world-wide name; empty if it has none.
    pub serial: String,
    /// Its size in bytes.
    pub size: u64,
    /// True for a hard disk.
    pub rotational: bool,
    /// What it holds, in words; null if nothing known was found.
    pub content: Option<String>,
}

fn value(sys: &Path, name: &str) -> String {
    std::fs::read_to_string(sys.join(name)).map(|text| text.trim().to_owned()).unwrap_or_default()
}

fn serial(sys: &Path) -> String {
    let names = ["serial", "device/serial", "wwid", "device/wwid", "dm/uuid", "loop/backing_file"];
    names.into_iter().map(|name| value(sys, name)).find(|it| !it.is_empty()).unwrap_or_default()
}

pub(crate) fn sys_dir(device: &Path) -> io::Result<PathBuf> {
    let number = device.metadata()?.rdev();
    Ok(format!("/sys/dev/block/{}:{}", libc::major(number), libc::minor(number)).into())
}

/// What the kernel says of a block device. Its content is yet to be examined.
pub fn describe(device: &Path) -> Option<UnusedDrive> {
    let sys = sys_dir(device).ok()?;
    Some(UnusedDrive {
        path: device.to_str()?.to_owned(),
        model: format!("{} {}", value(&sys, "device/vendor"), value(&sys, "device/model")).trim().to_owned(),
        serial: serial(&sys),
        size: value(&sys, "size").parse::<u64>().ok()? * SECTOR_SIZE,
        rotational: value(&sys, "queue/rotational") == "1",
        content: None,
    })
}

/// Describes a device if it is a whole, writable drive.
pub(crate) fn whole_drive(device: &Path) -> Option<UnusedDrive> {
    let name = device.file_name()?.to_string_lossy();
    let is_skipped = SKIPPED.iter().any(|start| name.starts_with(start));
    // It does not follow links, so each device appears once.
    let is_device = device.symlink_metadata().is_ok_and(|found| found.file_type().is_block_device());
    let drive = (is_device && !is_skipped).then(|| describe(device))??;
    let sys = sys_dir(device).ok()?;
    // Of the mapped devices, only one with several paths to a drive is a drive.
    let is_part = sys.join("partition").exists() || (sys.join("dm").exists() && !drive.serial.starts_with("mpath-"));
    let is_suitable = drive.size > 0 && value(&sys, "ro") != "1" && !drive.model.to_lowercase().contains("cairn");
    (is_suitable && !is_part).then_some(drive)
}

/// The whole, writable drives that nothing has open.
pub fn free() -> Vec<UnusedDrive> {
    let offer = |entry: std::fs::DirEntry| whole_drive(&entry.path()).filter(|_| check_free(&entry.path()).is_ok());
    std::fs::read_dir("/dev").into_iter().flatten().flatten().filter_map(offer).take(DRIVES_MAX).collect()
}

/// Refuses a device that is mounted, is part of another one, or is open in another process.
pub fn check_free(device: &Path) -> Result<()> {
    let refuse = |why: String| Err(Error::Refused(format!("{} {why}", device.display())));
    match File::options().read(true).custom_flags(libc::O_EXCL).open(device) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            refuse("is in use: it is mounted, holds swap or a running server, or is part of another device".to_owned())
        }
        Err(error) => refuse(format!("cannot be opened: {error}")),
        Ok(_) => cairn_hardware::prepare::user_of(device)
            .map_or(Ok(()), |user| refuse(format!("is in use: {user} has it open"))),
    }
}

/// The bytes at both ends of a device.
pub(crate) fn read_edges(mut device: &File) -> io::Result<[Vec<u8>; 2]> {
    let size = device.seek(SeekFrom::End(0))?;
    let [mut head, mut tail] = [(); 2].map(|()| vec![0; EDGE_SIZE.min(size) as usize]);
    device.read_exact_at(&mut head, 0)?;
    device.read_exact_at(&mut tail, size - EDGE_SIZE.min(size))?;
    Ok([head, tail])
}

/// Zeroes both ends of a device that is not in use. The label of a store goes last, so that it can be repeated.
pub(crate) fn wipe(device: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).custom_flags(libc::O_EXCL).open(device)?;
    let size = file.seek(SeekFrom::End(0))?;
    let zeros = vec![0; EDGE_SIZE.min(size) as usize];
    for offset in [size - EDGE_SIZE.min(size), 0] {
        file.write_all_at(&zeros, offset)?;
        file.sync_all()?;
    }
    Ok(())
}

/// A short hash of texts and bytes.
pub fn digest<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> String {
    let hash = parts
        .into_iter()
        .fold(Sha256::new(), |hash, part| hash.chain_update(part.len().to_le_bytes()).chain_update(part));
    hex(&hash.finalize()[..16])
}

/// Changes when the path of a disk leads to another disk, when the host restarts, and with each write to a device.
pub fn fingerprint(disk: &Disk) -> Result<String> {
    let read = || -> io::Result<String> {
        let found = disk.path.metadata()?;
        let boot = cairn_env_real::boot_id().unwrap_or_default();
        let place = format!("{boot} {:?} {:?}", disk.path, disk.content);
        if !disk.is_raw {
            return Ok(digest([place.as_bytes(), &found.dev().to_le_bytes(), &found.ino().to_le_bytes()]));
        }
        let sys = sys_dir(&disk.path)?;
        let stat = value(&sys, "stat");
        let mut file = File::open(&disk.path)?;
        let written = WRITE_COUNTERS.map(|at| stat.split_whitespace().nth(at));
        let size = file.seek(SeekFrom::End(0))?;
        // The kernel gives each medium that it sees a new `diskseq`.
        let device = format!("{sys:?} {:?} {:?} {size} {written:?}", serial(&sys), value(&sys, "diskseq"));
        let [head, tail] = read_edges(&file)?;
        Ok(digest([place.as_bytes(), device.as_bytes(), &head, &tail]))
    };
    read().map_err(|error| failed(format!("examine {}: {error}", disk.path.display())))
}

/// The refusal of a request whose fingerprint is not that of the disk.
pub fn changed(disk: &Disk) -> Error {
    Error::Refused(format!(
        "{} has changed since the plan was made, or is another disk now; nothing on it was erased. Check the new plan",
        disk.path.display()
    ))
}
