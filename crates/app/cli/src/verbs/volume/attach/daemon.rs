//! The two background processes of a device: its server, and a supervisor that restarts the server.
//!
//! Both have the slot's run lock as their standard input, so it is held until the last of them has ended.

use super::{describe, pause, slot};
use crate::context::{Context, block_on_config};
use crate::exit;
use crate::verbs::nbd::stop_signal;
use anyhow::{Context as _, Result, anyhow};
use cairn_access::{Attachment, Baseline, OnLoss, Options, Site};
use cairn_admin::{Local, attachments};
use cairn_client::{LocalClient, PATIENCE_MAX};
use cairn_device::Server;
use cairn_device::state::{Phase, Slot, State};
use cairn_env::block::BlockDevice;
use cairn_service::{Batch, Store};
use cairn_types::{ClientId, LayerId, VolumeId};
use cairn_wire::mds::SessionKind;
use cairn_wire::mds::layers::ChainOf;
use std::convert::Infallible;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::pin::pin;
use std::process::Stdio;
use std::rc::Rc;
use std::time::Duration;

pub(super) const LOG_DIR: &str = "/var/log/cairn";
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// How often the server looks for a new size, a new lease and a request to stop.
const WATCH_PERIOD: Duration = Duration::from_millis(200);

/// The device cannot be served again.
#[derive(Debug, thiserror::Error)]
#[error("the device is removed")]
struct Lost;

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
    let (slot, mut server) = (slot(id), context.command()?);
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
        block_on_config(config, async |client| run(client, &slot, &mut state, &key).await)
    });
    if let Err(error) = &outcome
        && (state.phase == Phase::Starting || error.is::<Lost>())
    {
        let phase = Phase::Failed { reason: exit::in_words(error), code: exit::code_of(error) };
        slot.write(&State { phase, ..state })?;
    }
    outcome
}

fn chain_of(state: &State) -> ChainOf {
    state.snapshot.map_or(ChainOf::Volume(VolumeId(state.volume)), |layer| ChainOf::Layer(LayerId(layer)))
}

async fn stop_requested(slot: &Slot) -> Result<()> {
    let asked = async {
        while !slot.is_stopping() {
            tokio::time::sleep(WATCH_PERIOD).await;
        }
    };
    tokio::select! {
        biased;
        signal = stop_signal() => signal,
        () = asked => Ok(()),
    }
}

async fn open(site: &Site, state: &State) -> Result<Attachment> {
    let options =
        Options { name: state.name.clone(), read_only: state.read_only, on_loss: OnLoss::Resume, guard: None };
    if state.phase != Phase::Starting && state.node().is_none() {
        return Err(anyhow!("it was disconnected from outside").context(Lost));
    }
    let baseline = state.baseline.or(state.lease.map(|(data, epoch)| Baseline::Epoch(site.id(), data, epoch)));
    // A server of release 0.2 has noted nothing for a reader.
    if state.phase == Phase::Starting || (state.read_only && state.snapshot.is_none() && baseline.is_none()) {
        let name = if state.snapshot.is_some() { state.name.clone() } else { state.volume.to_string() };
        return Ok(cairn_access::open_target(site, &site.cluster.resolve(&name).await?, options).await?);
    }
    Attachment::resume(site, chain_of(state), options, baseline).await.context(Lost)
}

async fn run(client: LocalClient, slot: &Slot, state: &mut State, key: &str) -> Result<()> {
    let site = Site::new(&Local { cluster: cairn_export::attach(&client), client });
    let (store, mut stop) = (&site.store, pin!(stop_requested(slot)));
    let device = tokio::select! {
        biased;
        stopped = &mut stop => return stopped,
        device = open(&site, state) => device?,
    };
    (state.lease, state.baseline) = (None, device.baseline());
    slot.write(state)?;
    let outcome = tokio::select! {
        error = device.failed() => Err(anyhow::Error::from(error).context(Lost)),
        outcome = present(&site.local.client, store, key, &device, (slot, state), stop) => outcome,
    };
    device.suspend();
    // The record would also end with the session, but `detach` must not return before it is gone.
    let _ = tokio::time::timeout(PATIENCE_MAX, store.commit(Batch::new().delete(key))).await;
    outcome
}

/// Creates or takes over the kernel's device, and keeps it, the state and the record up to date until `stop`.
async fn present(
    client: &LocalClient,
    store: &Store,
    key: &str,
    device: &Attachment,
    (slot, state): (&Slot, &mut State),
    mut stop: impl Future<Output = Result<()>> + Unpin,
) -> Result<()> {
    let mut told_size = state.index.is_none().then(|| device.size());
    let mut server = Server::start(state.driver, &state.id, state.index, Rc::new(device.clone()), slot.dir()).await?;
    state.index = Some(server.index());
    slot.write(state)?;
    slot.link(state, &state.driver.node(server.index()))?;
    let record = Batch::new().put_ephemeral(key, &describe(state));
    let session = client.session();
    store.commit(record.clone()).await?;
    state.phase = Phase::Serving;
    slot.write(state)?;
    tracing::info!("serving {} as {}", state.name, state.driver.node(server.index()).display());
    let mut publishing = pin!(publish_again(client, store, record, session));
    loop {
        let size = device.size();
        // It is not interrupted: the kernel holds new requests back until those in flight are answered.
        if told_size.replace(size) != Some(size)
            && let Err(error) = server.resize(size).await
        {
            tracing::warn!("the device of {} keeps its old size: {error}", state.name);
        }
        if state.baseline != device.baseline() {
            state.baseline = device.baseline();
            slot.write(state)?;
        }
        tokio::select! {
            biased;
            stopped = &mut stop => return stopped,
            error = server.ended() => return Err(error.into()),
            never = &mut publishing => match never {},
            () = tokio::time::sleep(WATCH_PERIOD) => {}
        }
    }
}

/// Writes the record for each new session, because it ends with the session that wrote it.
async fn publish_again(client: &LocalClient, store: &Store, record: Batch, mut owner: Option<ClientId>) -> Infallible {
    loop {
        tokio::time::sleep(RESTART_PAUSE).await;
        let session = client.session();
        if session.is_some() && session != owner && store.commit(record.clone()).await.is_ok() {
            owner = session;
        }
    }
}
