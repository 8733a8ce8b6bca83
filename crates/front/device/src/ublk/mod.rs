//! The ublk driver (`Documentation/block/ublk.rst` and `include/uapi/linux/ublk_cmd.h` of Linux).

mod control;
mod queue;

use crate::{failed, off_thread};
use cairn_env::block::BlockDevice;
use control::{Control, Info};
use queue::Queue;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinHandle;

const SECTOR_SIZE: u64 = 512;
/// Requests in flight. The device has one queue, because one thread serves it.
const DEPTH: u16 = 128;
/// Longest read or write in bytes.
const TRANSFER_MAX: u32 = 1 << 20;

const F_USER_RECOVERY: u64 = 1 << 3;
const F_USER_RECOVERY_REISSUE: u64 = 1 << 4;
const F_CMD_IOCTL_ENCODE: u64 = 1 << 6;
const F_USER_COPY: u64 = 1 << 7;
const F_UPDATE_SIZE: u64 = 1 << 10;
const REQUIRED: u64 = F_USER_RECOVERY | F_USER_RECOVERY_REISSUE | F_CMD_IOCTL_ENCODE | F_USER_COPY;

/// The kernel refuses a recovery until it has noticed the end of the old server, at worst by a timeout of 30 s.
const RECOVERY_ATTEMPTS_MAX: u32 = 600;
const RECOVERY_PAUSE: Duration = Duration::from_millis(100);

/// Encodes a command as Linux's `_IOWR('u', number, size)` does.
const fn read_write(number: u32, size: usize) -> u32 {
    (3 << 30) | ((size as u32) << 16) | ((b'u' as u32) << 8) | number
}

/// What the kernel keeps for us in `ublksrv_flags`.
fn mark(id: &str) -> u64 {
    cairn_stdx::checksum::crc64(id.as_bytes())
}

/// Whether the driver can resize a device. Fails if it is missing or too old.
pub(crate) fn can_resize() -> io::Result<bool> {
    let features = Control::open()?.features().unwrap_or(0);
    if features & REQUIRED != REQUIRED {
        return Err(io::Error::other("it needs Linux 6.5 or later"));
    }
    Ok(features & F_UPDATE_SIZE != 0)
}

pub(crate) fn owns(index: u32, id: &str) -> bool {
    Control::open().and_then(|mut control| control.info(index)).is_ok_and(|info| info.server_flags == mark(id))
}

pub(crate) fn stop(index: u32) -> io::Result<()> {
    Control::open()?.stop(index)
}

pub(crate) fn remove(index: u32) -> io::Result<()> {
    Control::open()?.remove(index)
}

pub(crate) fn resize(index: u32, size: u64) -> io::Result<()> {
    let mut control = Control::open()?;
    if control.sectors(index)? == size / SECTOR_SIZE {
        return Ok(());
    }
    if control.info(index)?.flags & F_UPDATE_SIZE == 0 {
        return Err(io::Error::other("ublk can do that from Linux 6.16; detach the volume and attach it again"));
    }
    control.update_size(index, size / SECTOR_SIZE)
}

pub(crate) async fn start(
    id: &str,
    existing: Option<u32>,
    device: Rc<dyn BlockDevice>,
) -> io::Result<(u32, JoinHandle<io::Error>)> {
    let mut control = Control::open()?;
    if let Some(index) = existing {
        begin_recovery(&mut control, index).await.map_err(failed("begin the recovery of the ublk device"))?;
        let task = Queue::start(index, device)?;
        off_thread(move || Control::open()?.end_recovery(index)).await.map_err(failed("recover the ublk device"))?;
        return Ok((index, task));
    }
    let flags = REQUIRED | (control.features()? & F_UPDATE_SIZE);
    let index = control.add(Info::new(flags, mark(id))).map_err(failed("add a ublk device"))?;
    let started = async {
        control.set_parameters(index, device.size() / SECTOR_SIZE, device.read_only())?;
        let task = Queue::start(index, device)?;
        // The kernel reads the partition table before it answers.
        let started = off_thread(move || Control::open()?.start(index)).await;
        started.inspect_err(|_| task.abort()).map(|()| (index, task))
    };
    let outcome = started.await;
    if outcome.is_err() {
        let _ = off_thread(move || remove(index)).await;
    }
    outcome.map_err(failed("start the ublk device"))
}

async fn begin_recovery(control: &mut Control, index: u32) -> io::Result<()> {
    for _ in 0..RECOVERY_ATTEMPTS_MAX {
        match control.begin_recovery(index) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => tokio::time::sleep(RECOVERY_PAUSE).await,
            // The server before has begun it, and ended before it fetched a request.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => return Ok(()),
            other => return other,
        }
    }
    Err(io::Error::from_raw_os_error(libc::EBUSY))
}
