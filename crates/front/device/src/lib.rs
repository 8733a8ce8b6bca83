//! Presents a block device to the kernel of this host, by ublk or NBD. Design: `docs/design/devices.md`.
//!
//! [`Server`] creates a kernel device, or takes over one whose server has ended. [`Gate`] and [`socket`] are common to
//! the attachment service and the device service of CSI. [`state`] has the files of attachments.
//!
//! Invariants:
//! - A kernel device outlives its server: requests wait, and those in flight are repeated.
//! - A kernel device is taken over or removed only if it carries the id of the attachment. Numbers are reused.
//! - No call that may wait for the device's own requests runs on the thread that serves them.

mod gate;
mod nbd;
pub mod socket;
pub mod state;
mod ublk;

pub use gate::Gate;
pub use nbd::{abandon, negotiate as negotiate_nbd};

use cairn_env::block::BlockDevice;
use cairn_nbd::NbdServer;
use futures::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use tokio::task::JoinHandle;

/// A block driver of the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    /// `ublk_drv`, from Linux 6.5.
    Ublk,
    /// `nbd`, from Linux 5.14.
    Nbd,
}

impl Driver {
    /// Its name in commands and records.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ublk => "ublk",
            Self::Nbd => "nbd",
        }
    }

    /// Loads and checks the wanted driver. Without a wish it prefers ublk, unless only NBD can follow a resize.
    ///
    /// # Errors
    /// When no suitable driver is there.
    pub fn choose(wanted: Option<Self>) -> io::Result<Self> {
        let ublk = || load("ublk_drv", ublk::can_resize).map_err(failed("ublk is not available"));
        let nbd = || load("nbd", nbd::probe).map(|()| Self::Nbd).map_err(failed("NBD is not available"));
        match wanted {
            Some(Self::Ublk) => ublk().map(|_| Self::Ublk),
            Some(Self::Nbd) => nbd(),
            None => match ublk() {
                Ok(true) => Ok(Self::Ublk),
                Ok(false) => Ok(nbd().unwrap_or(Self::Ublk)),
                Err(first) => nbd().map_err(|second| io::Error::other(format!("{first}; {second}"))),
            },
        }
    }

    /// The device file of the kernel's device with this number.
    pub fn node(self, index: u32) -> PathBuf {
        match self {
            Self::Ublk => format!("/dev/ublkb{index}").into(),
            Self::Nbd => format!("/dev/nbd{index}").into(),
        }
    }

    /// True if the kernel's device with this number exists and belongs to the attachment `id`.
    pub fn owns(self, index: u32, id: &str) -> bool {
        match self {
            Self::Ublk => ublk::owns(index, id),
            Self::Nbd => nbd::owns(index, id),
        }
    }

    /// The driver and the number of the device of the attachment `id`, whether it has a server or not.
    pub fn find(id: &str) -> Option<(Self, u32)> {
        [Self::Nbd, Self::Ublk].into_iter().find_map(|it| Some((it, it.indexes().find(|index| it.owns(*index, id))?)))
    }

    fn indexes(self) -> impl Iterator<Item = u32> {
        let prefix = if self == Self::Ublk { "ublkb" } else { "nbd" };
        let disks = std::fs::read_dir("/sys/block").into_iter().flatten().flatten();
        disks.filter_map(move |disk| disk.file_name().to_str()?.strip_prefix(prefix)?.parse().ok())
    }

    /// Tells the kernel the size in bytes. It waits for the device's server, which must be on another thread.
    ///
    /// # Errors
    /// Those of the kernel. Before Linux 6.16 ublk cannot change the size.
    pub fn resize(self, index: u32, id: &str, size: u64) -> io::Result<()> {
        match self {
            Self::Ublk => ublk::resize(index, size),
            Self::Nbd => nbd::resize(index, id, size),
        }
    }

    /// Removes a device, if it belongs to the attachment `id`. Requests that wait fail.
    ///
    /// # Errors
    /// Those of the kernel.
    pub fn remove(self, index: u32, id: &str) -> io::Result<()> {
        let removed = match self {
            Self::Ublk if self.owns(index, id) => ublk::remove(index),
            Self::Ublk => Ok(()),
            Self::Nbd => nbd::remove(index, id),
        };
        removed.map_err(failed(&format!("remove {}", self.node(index).display())))
    }
}

/// The server of one kernel device. It needs a `tokio::task::LocalSet`.
pub struct Server {
    driver: Driver,
    id: String,
    index: u32,
    task: JoinHandle<io::Error>,
    nbd: Option<NbdServer>,
}

impl Server {
    /// Serves `device` as a new kernel device, or as the one with the number `existing`. `dir` is a private directory.
    ///
    /// # Errors
    /// Those of the kernel.
    pub fn start<'a>(
        driver: Driver,
        id: &'a str,
        existing: Option<u32>,
        device: Rc<dyn BlockDevice>,
        dir: &'a Path,
    ) -> LocalBoxFuture<'a, io::Result<Self>> {
        Box::pin(Self::start_as(driver, id, existing, device, dir))
    }

    /// Serves `device` as a new kernel device, with NBD if ublk is preferred and cannot create one. The driver may
    /// answer although it cannot be used, as in a container that does not get new device files.
    ///
    /// # Errors
    /// Those of the kernel.
    pub fn start_or_fall_back<'a>(
        preferred: Driver,
        id: &'a str,
        device: Rc<dyn BlockDevice>,
        dir: &'a Path,
    ) -> LocalBoxFuture<'a, io::Result<Self>> {
        Box::pin(with_fallback(preferred, id, async move |driver| {
            if driver != preferred {
                off_thread(move || Driver::choose(Some(driver))).await?;
            }
            Self::start(driver, id, None, Rc::clone(&device), dir).await
        }))
    }

    async fn start_as(
        driver: Driver,
        id: &str,
        existing: Option<u32>,
        device: Rc<dyn BlockDevice>,
        dir: &Path,
    ) -> io::Result<Self> {
        if driver == Driver::Ublk {
            let (index, task) = ublk::start(id, existing, device).await?;
            return Ok(Self { driver, id: id.to_owned(), index, task, nbd: None });
        }
        let (server, task) = nbd::server(device)?;
        let index = nbd::start(&server, id, existing, dir).await?;
        Ok(Self { driver, id: id.to_owned(), index, task, nbd: Some(server) })
    }

    /// The server of an NBD device whose connection has outlived its previous server. [`Server::nbd`] adopts that.
    ///
    /// # Errors
    /// When `device` cannot be exported.
    pub fn without_connection(id: &str, index: u32, device: Rc<dyn BlockDevice>) -> io::Result<Self> {
        let (server, task) = nbd::server(device)?;
        Ok(Self { driver: Driver::Nbd, id: id.to_owned(), index, task, nbd: Some(server) })
    }

    /// The server of the kernel's connection, if the driver is NBD.
    pub fn nbd(&self) -> Option<&NbdServer> {
        self.nbd.as_ref()
    }

    /// The driver of the kernel's device.
    pub fn driver(&self) -> Driver {
        self.driver
    }

    /// The number of the kernel's device.
    pub fn index(&self) -> u32 {
        self.index
    }

    /// Calls [`Driver::resize`] on another thread.
    ///
    /// # Errors
    /// As that.
    pub async fn resize(&self, size: u64) -> io::Result<()> {
        let driver = self.driver;
        let index = self.index;
        let id = self.id.clone();
        off_thread(move || driver.resize(index, &id, size)).await
    }

    /// Stops fetching requests, which then wait for the next server.
    pub fn abort(self) {
        self.task.abort();
    }

    /// Makes the kernel's device fail all requests. Those in flight are served meanwhile. [`Driver::remove`] follows.
    ///
    /// # Errors
    /// Those of the kernel.
    pub async fn stop(self) -> io::Result<()> {
        let Self { driver, id, index, task, .. } = self;
        let stopped = off_thread(move || match driver {
            Driver::Ublk if ublk::owns(index, &id) => ublk::stop(index),
            _ => driver.remove(index, &id),
        });
        let outcome = stopped.await;
        task.abort();
        outcome
    }

    /// Waits until the kernel no longer sends requests to this server. It is safe to cancel.
    pub async fn ended(&mut self) -> io::Error {
        (&mut self.task).await.unwrap_or_else(io::Error::other)
    }
}

/// Keeps memory pressure from stalling or killing this process, on which writing back the page cache depends. Both
/// settings need `CAP_SYS_RESOURCE`, and threads that start later inherit them.
#[expect(unsafe_code, reason = "prctl(2)")]
pub fn protect_from_memory_pressure() {
    const PR_SET_IO_FLUSHER: libc::c_int = 57;
    let on: libc::c_ulong = 1;
    let unused: libc::c_ulong = 0;
    // SAFETY: the call takes no pointers.
    if unsafe { libc::prctl(PR_SET_IO_FLUSHER, on, unused, unused, unused) } != 0 {
        tracing::warn!("the device may stall when memory is short: PR_SET_IO_FLUSHER: {}", io::Error::last_os_error());
    }
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "-1000") {
        tracing::warn!("this process may be killed when memory is short: oom_score_adj: {error}");
    }
}

/// Calls `start` with the preferred driver, and with NBD if ublk has failed.
async fn with_fallback<T>(preferred: Driver, id: &str, start: impl AsyncFn(Driver) -> io::Result<T>) -> io::Result<T> {
    let first = match start(preferred).await {
        Err(error) if preferred == Driver::Ublk => error,
        started => return started,
    };
    tracing::warn!("{id} gets an NBD device: {first}");
    start(Driver::Nbd).await.map_err(|second| io::Error::new(second.kind(), format!("{first}; {second}")))
}

/// Runs `probe`, and if it fails, once more after loading the kernel module.
fn load<T>(module: &str, probe: fn() -> io::Result<T>) -> io::Result<T> {
    probe().or_else(|_| {
        let _ = Command::new("modprobe").arg(module).stdout(Stdio::null()).stderr(Stdio::null()).status();
        probe()
    })
}

/// Puts what was tried in front of an error.
pub fn failed(what: &str) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{what}: {error}"))
}

async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

#[cfg(test)]
mod tests {
    use super::Driver::{Nbd, Ublk};
    use super::*;
    use futures::FutureExt;

    #[test]
    fn nbd_takes_the_place_of_ublk_that_fails_and_both_errors_are_told() {
        let outcome = |preferred: Driver, working: &[Driver]| {
            let start = async |driver: Driver| {
                if working.contains(&driver) {
                    Ok(driver.name().to_owned())
                } else {
                    Err(io::Error::other(format!("no {}", driver.name())))
                }
            };
            let started = with_fallback(preferred, "id", start).now_or_never().expect("nothing waits");
            started.unwrap_or_else(|error| error.to_string())
        };
        assert_eq!(outcome(Ublk, &[Ublk, Nbd]), "ublk");
        assert_eq!(outcome(Ublk, &[Nbd]), "nbd");
        assert_eq!(outcome(Ublk, &[]), "no ublk; no nbd");
        assert_eq!(outcome(Nbd, &[Ublk]), "no nbd");
    }
}
