//! Watchdog devices, and feeding those that cannot be stopped (`nowayout`) while no resource needs them.

use super::Host;
use super::process::user;
use cairn_macros::boxed;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

const WDIOC_SETOPTIONS: libc::Ioctl = libc::_IOR::<libc::c_int>(b'W' as u32, 4);
const WDIOC_SETTIMEOUT: libc::Ioctl = libc::_IOWR::<libc::c_int>(b'W' as u32, 6);
const WDIOS_DISABLECARD: libc::c_int = 1;
/// An idle device gets the first of these timeouts that it accepts, so that it outlasts a shutdown.
const IDLE_SECONDS: [libc::c_int; 5] = [600, 255, 120, 60, 30];
const IDLE_FILE: &str = "run/idle-watchdogs.json";
/// How long a supervisor waits for its predecessor to close a device.
const HANDOVER_LOOKS: u32 = 50;
const HANDOVER_PAUSE: Duration = Duration::from_millis(100);

/// An open watchdog device. Dropping it leaves it armed.
pub struct Timer {
    path: PathBuf,
    file: File,
    seconds: u64,
}

impl Timer {
    fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), file: File::options().write(true).open(path)?, seconds: 0 })
    }

    #[expect(unsafe_code, reason = "ioctl(2) of the watchdog API")]
    fn control(&self, request: libc::Ioctl, mut value: libc::c_int) -> io::Result<libc::c_int> {
        // SAFETY: both requests read and write at most one int, and the pointer is valid for the call.
        match unsafe { libc::ioctl(self.file.as_raw_fd(), request, &mut value) } {
            0 => Ok(value),
            _ => Err(io::Error::last_os_error()),
        }
    }

    pub fn feed(&mut self, seconds: u64) -> io::Result<()> {
        if self.seconds != seconds {
            if self.control(WDIOC_SETTIMEOUT, seconds as libc::c_int)? as u64 > seconds {
                return Err(io::Error::other(format!("its timeout cannot be {seconds} s; raise LOCK_TIMEOUT")));
            }
            self.seconds = seconds;
        }
        self.keep()
    }

    /// Restarts the timer with its present timeout.
    pub fn keep(&mut self) -> io::Result<()> {
        self.file.write_all(b"1")
    }

    /// The "magic close" of the watchdog API. It reports no failure, and a `nowayout` device ignores it.
    fn close(mut self) {
        let _ = self.file.write_all(b"V");
    }
}

/// What a supervisor leaves to the next one of the same boot.
#[derive(Serialize, Deserialize)]
struct Saved {
    boot_id: String,
    devices: Vec<PathBuf>,
}

/// The devices that guard nothing, but could not be stopped.
pub struct IdleDevices {
    host: Host,
    boot_id: String,
    timers: BTreeMap<PathBuf, Timer>,
}

impl IdleDevices {
    pub fn new(host: &Host, boot_id: &str) -> Self {
        Self { host: host.clone(), boot_id: boot_id.to_owned(), timers: BTreeMap::new() }
    }

    /// Takes over the devices of the previous supervisor, which closes them once this one has the lock.
    #[boxed]
    pub async fn inherit(&mut self) {
        let saved = self.host.read::<Saved>(IDLE_FILE).ok().flatten().filter(|it| it.boot_id == self.boot_id);
        for path in saved.into_iter().flat_map(|it| it.devices) {
            let mut opened = Timer::open(&path);
            for _ in 0..HANDOVER_LOOKS {
                if !opened.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy) {
                    break;
                }
                tokio::time::sleep(HANDOVER_PAUSE).await;
                opened = Timer::open(&path);
            }
            match opened {
                Ok(timer) => self.release(timer),
                Err(error) => tracing::error!("the watchdog device {} may reset this host: {error}", path.display()),
            }
        }
    }

    /// Opens a device to guard resources. From now on only its user feeds it.
    pub fn acquire(&mut self, path: &Path) -> io::Result<Timer> {
        let Some(timer) = self.timers.remove(path) else { return Timer::open(path) };
        self.save();
        Ok(timer)
    }

    /// Stops a device, or keeps it to be fed.
    pub fn release(&mut self, mut timer: Timer) {
        let Err(error) = timer.control(WDIOC_SETOPTIONS, WDIOS_DISABLECARD) else { return timer.close() };
        tracing::info!("the watchdog device {} cannot be stopped ({error}), and is fed", timer.path.display());
        let _ = IDLE_SECONDS.iter().find(|seconds| timer.control(WDIOC_SETTIMEOUT, **seconds).is_ok());
        timer.seconds = 0;
        self.timers.insert(timer.path.clone(), timer);
        self.save();
    }

    pub fn feed(&mut self) {
        self.timers.values_mut().for_each(|timer| drop(timer.keep()));
    }

    pub fn is_empty(&self) -> bool {
        self.timers.is_empty()
    }

    pub fn close(self) {
        self.timers.into_values().for_each(Timer::close);
    }

    fn save(&self) {
        let saved = Saved { boot_id: self.boot_id.clone(), devices: self.timers.keys().cloned().collect() };
        if let Err(error) = self.host.write(IDLE_FILE, &saved) {
            tracing::error!("write {}: {error}", self.host.path(IDLE_FILE).display());
        }
    }
}

/// Keeps this process in memory: waiting for a page from swap or from a stalled disk would miss the watchdog's
/// deadline. Under a limit on locked memory, later allocations would fail, so then only the present pages are locked.
#[expect(unsafe_code, reason = "getrlimit(2) and mlockall(2)")]
pub fn lock_memory() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: the pointer is valid for the call.
        unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &mut limit) };
        let future = if user() == 0 || limit.rlim_cur == libc::RLIM_INFINITY { libc::MCL_FUTURE } else { 0 };
        // SAFETY: it takes no pointers, and changes no content of memory.
        if unsafe { libc::mlockall(libc::MCL_CURRENT | future) } != 0 {
            let error = io::Error::last_os_error();
            tracing::warn!("the supervisor is not locked in memory, so swapping can delay the watchdog: {error}");
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Settings;

    /// A plain file refuses to be stopped, as a `nowayout` device does, and shows what it was fed.
    #[tokio::test]
    async fn a_device_that_cannot_be_stopped_is_fed_until_it_guards_again_also_by_a_successor() {
        let dir = tempfile::tempdir().unwrap();
        let host = Host::new(dir.path(), "c");
        let path = dir.path().join("watchdog");
        host.join(&Settings::default()).unwrap();
        let feeds = |idle: &mut IdleDevices| {
            File::create(&path).unwrap();
            idle.feed();
            std::fs::read(&path).unwrap().ends_with(b"1")
        };
        let successor = async |boot_id| {
            let mut next = IdleDevices::new(&host, boot_id);
            next.inherit().await;
            next
        };
        let mut first = successor("boot").await;
        assert!(!feeds(&mut first));
        let timer = first.acquire(&path).unwrap();
        first.release(timer);
        assert!(feeds(&mut first));
        assert!(!feeds(&mut successor("another boot").await));
        let mut second = successor("boot").await;
        assert!(feeds(&mut second));
        let _guarding = second.acquire(&path).unwrap();
        assert!(!feeds(&mut second) && !feeds(&mut successor("boot").await));
    }
}
