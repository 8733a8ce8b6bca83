//! The two background processes of a device: its server, and a supervisor that restarts the server.
//!
//! Both have the slot's run lock as their standard input, so it is held until the last of them has ended.

use super::{describe, pause, slot};
use crate::context::{Context, block_on_config};
use crate::exit;
use crate::verbs::nbd::{shared, stop_signal};
use anyhow::{Context as _, Result};
use cairn_admin::attachments;
use cairn_client::{ClientConfig, LocalClient, PATIENCE_MAX};
use cairn_device::ServeError;
use cairn_device::state::{Phase, Slot, State};
use cairn_service::Local;
use cairn_types::VolumeId;
use cairn_wire::mds::SessionKind;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::time::Duration;

pub(super) const LOG_DIR: &str = "/var/log/cairn";
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// Starts the supervisor in the background.
pub(super) fn start(context: &Context, id: &str, running: File) -> Result<()> {
    let log = std::fs::create_dir_all(LOG_DIR)
        .and_then(|()| File::options().create(true).append(true).open(format!("{LOG_DIR}/device-{id}.log")));
    let mut command = context.command()?;
    command.args(["volume", "supervise-device", id]).current_dir("/").process_group(0);
    command.stdin(running).stdout(Stdio::null()).stderr(log.map_or_else(|_| Stdio::null(), Stdio::from));
    command.spawn().map(drop).context("start the process of the device")
}

/// Runs the server until the device is detached or lost.
pub(super) fn supervise(context: &Context, id: &str) -> Result<()> {
    let slot = slot(id);
    let mut server = context.command()?;
    server.args(["volume", "serve-device", id]);
    while !slot.is_stopping() {
        let ended = server.status().map_or_else(|error| error.to_string(), |status| status.to_string());
        let Some(mut state) = slot.read()?.filter(|_| !slot.is_stopping()) else { break };
        if matches!(state.phase, Phase::Starting | Phase::Failed { .. }) {
            return Ok(slot.remove_device(&mut state)?);
        }
        tracing::warn!("the server of {} has ended ({ended}); requests wait for the next", state.name);
        pause(RESTART_PAUSE);
    }
    Ok(())
}

/// Serves the device until it is detached, or until a signal asks for a restart.
pub(super) fn serve(context: &Context, id: &str) -> Result<()> {
    let slot = slot(id);
    let mut state = slot.read()?.with_context(|| format!("{id} is not attached"))?;
    cairn_device::protect_from_memory_pressure();
    let config = context.client_config(SessionKind::Client, &format!("device {}", state.name));
    let outcome = config.and_then(|mut config| {
        config.patience = PATIENCE_MAX;
        let key = attachments::key(id, &config.host.to_string());
        block_on_config(config.clone(), async |client| {
            let mut signalled = Ok(());
            let signal = async { signalled = stop_signal().await };
            if state.shared {
                serve_shared(context, client, &config, &slot, &mut state, &key, signal).await?;
            } else {
                cairn_device::serve(client, &slot, &mut state, &key, describe, signal).await?;
            }
            signalled
        })
    });
    if let Err(error) = &outcome
        && (state.phase == Phase::Starting || matches!(error.downcast_ref(), Some(ServeError::Lost(_))))
    {
        let phase = Phase::Failed { reason: exit::in_words(error), code: exit::code_of(error) };
        slot.write(&State { phase, ..state })?;
    }
    outcome
}

/// Serves the device through a gateway, as `nbd serve --shared` does.
async fn serve_shared(
    context: &Context,
    client: LocalClient,
    config: &ClientConfig,
    slot: &Slot,
    state: &mut State,
    key: &str,
    signal: impl Future<Output = ()>,
) -> Result<()> {
    let local = Local { cluster: cairn_export::attach(&client), client };
    let gateway = shared::start(&local, config, context.own_ip()?).await?;
    let served = async {
        let opened = shared::open(&gateway, VolumeId(state.volume), state.read_only).await;
        let volume = opened.map_err(lost_if_deleted).with_context(|| format!("open volume {}", state.name))?;
        Ok(cairn_device::serve_shared(&local, volume, slot, state, key, describe, signal).await?)
    };
    let outcome = served.await;
    gateway.stop().await;
    outcome
}

/// No later server could open a volume that was deleted while its device had none.
fn lost_if_deleted(error: anyhow::Error) -> anyhow::Error {
    match error.downcast::<cairn_service::Error>().map(cairn_admin::Error::from) {
        Ok(error) if error.is_not_found() => ServeError::Lost(error).into(),
        Ok(error) => error.into(),
        Err(other) => other,
    }
}
