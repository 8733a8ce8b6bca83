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
const TIMEOUT: u16 = 4;
const SERVER_FLAGS: u16 = 5;
const SOCKETS: u16 = 7;
const BACKEND_IDENTIFIER: u16 = 10;
const SOCKET_ITEM: u16 = 1;
const SOCKET_FD: u16 = 1;

const IDENTIFIER_PREFIX: &str = "cairn-csi:";
/// Disk images of virtual machines expect this sector size.
const SECTOR_SIZE: u64 = 512;
/// The kernel's default. The device keeps it as the period of its timer when it is used for another volume.
const ABANDONED_TIMEOUT_SECONDS: u64 = 30;
/// A disconnected device goes away with its last opener, which may be udev.
const RELEASE_POLL_PERIOD: Duration = Duration::from_millis(50);
const RELEASE_POLLS_MAX: u32 = 200;

/// Keeps an index from passing to another volume between a lookup and a disconnect.
static INDEXES: Mutex<()> = Mutex::new(());

fn identifier(volume: &str) -> String {
    format!("{IDENTIFIER_PREFIX}{volume}")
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

/// The volumes that have a device, whether it still works or not, each with the index of that.
pub(super) fn all() -> impl Iterator<Item = (String, u32)> {
    fs::read_dir("/sys/block").into_iter().flatten().flatten().filter_map(|entry| {
        let index = entry.file_name().to_str()?.strip_prefix("nbd")?.parse().ok()?;
        let backend = fs::read_to_string(entry.path().join("backend")).ok()?;
        Some((backend.strip_prefix(IDENTIFIER_PREFIX)?.strip_suffix('\n')?.to_owned(), index))
    })
}

/// The index of the device of a volume.
pub(super) fn find(volume: &str) -> Option<u32> {
    all().find_map(|(other, index)| (other == volume).then_some(index))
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

/// The kernel refuses this if the index has passed to another volume.
fn reconfigure(volume: &str, index: u32, kind: u16, value: u64) -> io::Result<()> {
    let request = about(index).with_text(BACKEND_IDENTIFIER, &identifier(volume)).with(kind, &value.to_ne_bytes());
    driver()?.call(COMMAND_RECONFIGURE, &request).map(drop)
}

/// Changes the size of a device while it is in use.
pub(super) fn resize(volume: &str, size: u64) -> io::Result<()> {
    let index = find(volume).ok_or_else(|| io::Error::other("there is no device"))?;
    reconfigure(volume, index, SIZE_BYTES, size)
}

/// Gives the device of a volume, if there is one, a timeout. Call it when its server is gone.
///
/// The kernel fails new requests at once. Those that it has already sent would wait forever, and so would their
/// processes and the unmount. A disconnect would end them too, but would free the device's name while it is mounted.
pub(super) fn abandon(volume: &str) {
    if let Some(index) = find(volume)
        && let Err(error) = reconfigure(volume, index, TIMEOUT, ABANDONED_TIMEOUT_SECONDS)
    {
        tracing::warn!("requests to the failed device of volume {volume} may hang: {error}");
    }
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
