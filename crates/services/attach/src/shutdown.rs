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

/// Returns true if the host shuts down, after writing its page cache back. It does so once, when this process stops.
pub(crate) async fn sync_if_begun() -> bool {
    static HAS_BEGUN: OnceCell<bool> = OnceCell::const_new();
    let find_out = async || {
        if !is_systemd_stopping().await {
            return false;
        }
        // A file system without `_netdev` is still mounted. A thread that hung in sync(2) would keep us from exiting.
        let synced = timeout(SYNC_MAX, Command::new("sync").status()).await;
        if !matches!(synced, Ok(Ok(status)) if status.success()) {
            tracing::error!("the host shuts down, and `sync` has not succeeded; cached writes to devices may be lost");
        }
        true
    };
    *HAS_BEGUN.get_or_init(find_out).await
}

async fn is_systemd_stopping() -> bool {
    if !Path::new("/run/systemd/system").exists() {
        return false;
    }
    let asking = Command::new("systemctl").arg("is-system-running").env_remove("NOTIFY_SOCKET").output();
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
}

/// Removes the devices that had no server when the service was stopped.
pub(crate) async fn remove_unserved(host: &Host) -> io::Result<()> {
    for mut state in host.states()? {
        if state.index.is_none() || !sync_if_begun().await {
            continue;
        }
        let slot = host.slot(&state.id);
        if let Some(_running) = slot.try_run()? {
            reset(host, &mut state);
            slot.remove_device(&mut state)?;
        }
    }
    Ok(())
}
