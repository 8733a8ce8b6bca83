//! NBD devices of the kernel, through its netlink interface (`linux/nbd-netlink.h`).
//!
//! Each device carries the id of its volume as its backend identifier, so no list of devices has to be kept.

use super::attachment::EXPORT;
use super::netlink::{Attributes, Family, attribute};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

const COMMAND_CONNECT: u8 = 1;
const COMMAND_DISCONNECT: u8 = 2;
const COMMAND_RECONFIGURE: u8 = 3;

const INDEX: u16 = 1;
const SIZE_BYTES: u16 = 2;
const BLOCK_SIZE_BYTES: u16 = 3;
const SERVER_FLAGS: u16 = 5;
const SOCKETS: u16 = 7;
const BACKEND_IDENTIFIER: u16 = 10;
const SOCKET_ITEM: u16 = 1;
const SOCKET_FD: u16 = 1;

/// Disk images of virtual machines expect this sector size.
const SECTOR_SIZE: u64 = 512;
/// A disconnected device goes away with its last opener, which may be udev.
const RELEASE_POLL_PERIOD: Duration = Duration::from_millis(50);
const RELEASE_POLLS_MAX: u32 = 200;

/// Keeps an index from passing to another volume between a lookup and a disconnect.
static INDEXES: Mutex<()> = Mutex::new(());

fn identifier(volume: &str) -> String {
    format!("cairn-csi:{volume}")
}

fn driver() -> io::Result<Family> {
    Family::open("nbd").map_err(|error| match error.kind() {
        ErrorKind::NotFound => io::Error::other("the kernel has no NBD driver; run `modprobe nbd` on the node"),
        _ => error,
    })
}

fn about(index: u32) -> Attributes {
    Attributes::default().with(INDEX, &index.to_ne_bytes())
}

pub(super) fn path(index: u32) -> PathBuf {
    format!("/dev/nbd{index}").into()
}

/// The index of the device of a volume, whether it still works or not.
pub(super) fn find(volume: &str) -> Option<u32> {
    let wanted = identifier(volume) + "\n";
    fs::read_dir("/sys/block").ok()?.flatten().find_map(|entry| {
        let index = entry.file_name().to_str()?.strip_prefix("nbd")?.parse().ok()?;
        (fs::read_to_string(entry.path().join("backend")).ok()? == wanted).then_some(index)
    })
}

/// Gives the kernel a connection to the server on `socket`, and returns the index of the new device.
///
/// The device has one connection and no timeout, so its requests wait for as long as the cluster stalls.
pub(super) fn connect(volume: &str, socket: &Path) -> io::Result<u32> {
    let mut driver = driver()?;
    let mut stream = UnixStream::connect(socket)?;
    let (size, flags) = negotiate(&mut stream)?;
    let item = Attributes::default().with(SOCKET_FD, &stream.as_raw_fd().to_ne_bytes());
    let request = Attributes::default()
        .with(SIZE_BYTES, &size.to_ne_bytes())
        .with(BLOCK_SIZE_BYTES, &SECTOR_SIZE.to_ne_bytes())
        .with(SERVER_FLAGS, &u64::from(flags).to_ne_bytes())
        .with_text(BACKEND_IDENTIFIER, &identifier(volume))
        .with_nested(SOCKETS, &Attributes::default().with_nested(SOCKET_ITEM, &item));
    let _indexes = INDEXES.lock().expect("no panic holds it");
    let index = u32::from_ne_bytes(attribute(&driver.call(COMMAND_CONNECT, &request)?, INDEX)?);
    if find(volume) != Some(index) {
        driver.call(COMMAND_DISCONNECT, &about(index))?;
        return Err(io::Error::other("the kernel keeps no backend identifier; Linux 5.14 or later is needed"));
    }
    Ok(index)
}

/// The fixed newstyle handshake with `NBD_OPT_EXPORT_NAME`. Returns the size and the transmission flags.
fn negotiate(stream: &mut UnixStream) -> io::Result<(u64, u16)> {
    const FIXED_NEWSTYLE_NO_ZEROES: u32 = 3;
    const OPTION_EXPORT_NAME: u32 = 1;
    stream.read_exact(&mut [0; 18])?;
    let mut hello = FIXED_NEWSTYLE_NO_ZEROES.to_be_bytes().to_vec();
    hello.extend(b"IHAVEOPT");
    hello.extend(OPTION_EXPORT_NAME.to_be_bytes());
    hello.extend((EXPORT.len() as u32).to_be_bytes());
    hello.extend(EXPORT.as_bytes());
    stream.write_all(&hello)?;
    let (mut size, mut flags) = ([0; 8], [0; 2]);
    stream.read_exact(&mut size)?;
    stream.read_exact(&mut flags)?;
    Ok((u64::from_be_bytes(size), u16::from_be_bytes(flags)))
}

/// Changes the size of a device while it is in use.
pub(super) fn resize(volume: &str, size: u64) -> io::Result<()> {
    let index = find(volume).ok_or_else(|| io::Error::other("there is no device"))?;
    let request = about(index).with_text(BACKEND_IDENTIFIER, &identifier(volume)).with(SIZE_BYTES, &size.to_ne_bytes());
    driver()?.call(COMMAND_RECONFIGURE, &request).map(drop)
}

/// Flushes and removes the device of a volume. Fails with [`ErrorKind::ResourceBusy`] while it is mounted or open.
#[expect(clippy::disallowed_methods, reason = "the kernel gives no notice when a device is released")]
pub(super) fn disconnect(volume: &str) -> io::Result<()> {
    let Some(index) = find(volume) else { return Ok(()) };
    match File::options().read(true).custom_flags(libc::O_EXCL).open(path(index)).and_then(|file| file.sync_all()) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => return Err(error),
        // A device that has failed must still be removable.
        Err(error) => tracing::warn!("the device of volume {volume} could not be flushed: {error}"),
        Ok(()) => {}
    }
    {
        let _indexes = INDEXES.lock().expect("no panic holds it");
        if find(volume) == Some(index) {
            driver()?.call(COMMAND_DISCONNECT, &about(index))?;
        }
    }
    for _ in 0..RELEASE_POLLS_MAX {
        if find(volume).is_none() {
            return Ok(());
        }
        std::thread::sleep(RELEASE_POLL_PERIOD);
    }
    Err(ErrorKind::ResourceBusy.into())
}
