//! The shutdown of the host. No next server comes then, and a device that waited for one would hang whatever reads it
//! later, such as LVM. The host would not power off.

use crate::Host;
use cairn_device::state::{Phase, State};
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::OnceCell;
use tokio::time::timeout;

const ASK_MAX: Duration = Duration::from_secs(5);
const SYNC_MAX: Duration = Duration::from_secs(25);
const INIT_FIFO: &str = "/run/initctl";
const SYSTEMD_DIR: &str = "run/systemd/system";
/// The host's files, in a privileged container that shares its process ids.
const ROOT_OF_INIT: &str = "/proc/1/root";

/// Returns true if the host shuts down, after writing its page cache back. It does so once, when this process stops.
pub async fn sync_if_begun() -> bool {
    static IS_SYNCED: OnceCell<bool> = OnceCell::const_new();
    let find_out = async || {
        if !has_begun().await {
            return false;
        }
        // A file system without `_netdev` is still mounted. A thread that hung in sync(2) would keep us from exiting.
        let synced = timeout(SYNC_MAX, Command::new("sync").status()).await;
        if !matches!(synced, Ok(Ok(status)) if status.success()) {
            tracing::error!("the host shuts down, and `sync` has not succeeded; cached writes to devices may be lost");
        }
        true
    };
    *IS_SYNCED.get_or_init(find_out).await
}

/// Returns true if the host shuts down. It asks once, when this process stops.
pub(crate) async fn has_begun() -> bool {
    static HAS_BEGUN: OnceCell<bool> = OnceCell::const_new();
    *HAS_BEGUN.get_or_init(has_begun_by_now).await
}

/// The root directory in which `systemctl` reaches the host's systemd.
fn systemd_root() -> Option<&'static str> {
    ["/", ROOT_OF_INIT].into_iter().find(|root| Path::new(root).join(SYSTEMD_DIR).exists())
}

/// Without systemd or runlevels, a shutdown cannot be told from a restart.
pub fn can_be_noticed() -> bool {
    systemd_root().is_some() || Path::new(INIT_FIFO).exists()
}

/// With System V init, the host halts in runlevel 0 and reboots in 6.
async fn is_in_last_runlevel() -> bool {
    let asked = timeout(ASK_MAX, Command::new("/sbin/runlevel").kill_on_drop(true).output()).await;
    matches!(asked, Ok(Ok(output)) if matches!(output.stdout.trim_ascii(), [_, b' ', b'0' | b'6']))
}

/// Returns true if the host shuts down. It asks each time.
#[expect(unsafe_code, reason = "chroot(2) between fork and exec")]
pub async fn has_begun_by_now() -> bool {
    // In its last phase, systemd has become another program, and `systemctl` gets no answer.
    if std::fs::read("/proc/1/comm").is_ok_and(|name| name.starts_with(b"systemd-shutdow")) {
        return true;
    }
    let Some(root) = systemd_root() else { return can_be_noticed() && is_in_last_runlevel().await };
    let mut command = Command::new("systemctl");
    if root == ROOT_OF_INIT {
        // SAFETY: the call is async-signal-safe, and a path this short needs no allocation.
        unsafe { command.pre_exec(|| std::os::unix::fs::chroot(ROOT_OF_INIT)) };
    }
    let asking = command.arg("is-system-running").env_remove("NOTIFY_SOCKET").kill_on_drop(true).output();
    let Ok(Ok(output)) = timeout(ASK_MAX, asking).await else {
        tracing::warn!("systemd does not say whether the host shuts down, so the devices wait for the next server");
        return false;
    };
    output.stdout.trim_ascii() == b"stopping"
}

/// `/dev` outlasts a soft reboot. From this state the next service restores a persistent device, and forgets another.
pub(crate) fn reset(host: &Host, state: &mut State) {
    state.phase = Phase::Starting;
    state.is_restored = host.persistent.contains(&state.id);
    state.unflushed_since = None;
    state.watch = None;
}

/// Removes the devices that have no server, if the host shuts down.
///
/// # Errors
/// The first of those that could not be removed. The others are removed all the same.
pub async fn remove_unserved(host: &Host) -> io::Result<()> {
    let mut outcome = Ok(());
    for state in host.states()? {
        // No `sync` comes first, because it would wait for these devices.
        if state.index.is_some() && has_begun().await {
            outcome = outcome.and(remove_unless_served(host, state));
        }
    }
    outcome
}

fn remove_unless_served(host: &Host, state: State) -> io::Result<()> {
    let Some(_running) = host.slot(&state.id).try_run()? else { return Ok(()) };
    remove_device(host, state)
}

/// The caller has the run lock, and does not serve the device.
pub(crate) fn remove_device(host: &Host, mut state: State) -> io::Result<()> {
    tracing::warn!("the host shuts down, and {} has no server; writes that wait for it are lost", state.name);
    reset(host, &mut state);
    host.slot(&state.id).remove_device(&mut state)
}
