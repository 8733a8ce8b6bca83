//! Serves a volume as the device of an attachment, and keeps the device, its state and its record up to date.

use crate::Server;
use crate::state::{Phase, Slot, State};
use cairn_access::{Attachment, Baseline, OnLoss, Options, Site};
use cairn_client::{LocalClient, PATIENCE_MAX};
use cairn_env::block::BlockDevice;
use cairn_service::operation::Error;
use cairn_service::{Batch, Local, Record, Store};
use cairn_types::{ClientId, LayerId, VolumeId};
use cairn_wire::mds::layers::ChainOf;
use std::convert::Infallible;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// How often the server looks for a new size, a new lease and a request to stop.
const WATCH_PERIOD: Duration = Duration::from_millis(200);
const PUBLISH_PERIOD: Duration = Duration::from_secs(1);

type Result<T> = std::result::Result<T, ServeError>;

/// Why a server has ended.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The device cannot be served again.
    #[error("the device is removed")]
    Lost(#[source] Error),
    /// The volume could not be opened.
    #[error("{0}")]
    Open(#[from] Error),
    /// The record could not be stored.
    #[error("{0}")]
    Record(#[from] cairn_service::Error),
    /// The kernel, or the files of the attachment.
    #[error("{0}")]
    Io(#[from] std::io::Error),
}

/// Serves the device until it is detached or `signal` completes. Meanwhile the cluster has the record that `describe`
/// makes under `key`.
///
/// # Errors
/// [`ServeError`]. After any but [`ServeError::Lost`], another server may take the device over.
pub async fn serve<R: Record>(
    client: LocalClient,
    slot: &Slot,
    state: &mut State,
    key: &str,
    describe: impl Fn(&State) -> R,
    signal: impl Future<Output = ()>,
) -> Result<()> {
    let site = Site::new(&Local { cluster: cairn_export::attach(&client), client });
    let store = &site.store;
    let mut stop = pin!(stop_requested(slot, signal));
    let device = tokio::select! {
        biased;
        () = &mut stop => return Ok(()),
        device = open(&site, state) => device?,
    };
    store_baseline(&device, slot, state)?;
    let record = |state: &State| Batch::new().put_ephemeral(key, &describe(state));
    let backend = Backend { device: Rc::new(device.clone()), exclusive: Some(&device) };
    let outcome = tokio::select! {
        error = device.failed() => Err(ServeError::Lost(error)),
        outcome = present(&site.local.client, store, record, backend, slot, state, stop) => outcome,
    };
    device.suspend();
    unpublish(store, key).await;
    outcome
}

/// The record would also end with the session, but `detach` must not return before it is gone.
pub(crate) async fn unpublish(store: &Store, key: &str) {
    let _ = tokio::time::timeout(PATIENCE_MAX, store.commit(Batch::new().delete(key))).await;
}

/// Until an upgrade is finalized the next server may be of release 0.2, which checks nothing without `lease`.
fn store_baseline(device: &Attachment, slot: &Slot, state: &mut State) -> std::io::Result<()> {
    state.baseline = device.baseline();
    state.lease = match state.baseline {
        Some(Baseline::Epoch(_, data, epoch)) if !state.read_only => Some((data, epoch)),
        _ => None,
    };
    slot.write(state)
}

fn chain_of(state: &State) -> ChainOf {
    state.snapshot.map_or(ChainOf::Volume(VolumeId(state.volume)), |layer| ChainOf::Layer(LayerId(layer)))
}

pub(crate) async fn stop_requested(slot: &Slot, signal: impl Future<Output = ()>) {
    let asked = async {
        while !slot.is_stopping() {
            tokio::time::sleep(WATCH_PERIOD).await;
        }
    };
    futures::future::select(pin!(signal), pin!(asked)).await;
}

async fn open(site: &Site, state: &State) -> Result<Attachment> {
    let options =
        Options { name: state.name.clone(), read_only: state.read_only, on_loss: OnLoss::Resume, ..Options::default() };
    if state.phase != Phase::Starting && state.node().is_none() {
        return Err(ServeError::Lost(Error::Refused("it was disconnected from outside".to_owned())));
    }
    let baseline = state.baseline.or(state.lease.map(|(data, epoch)| Baseline::Epoch(site.id(), data, epoch)));
    // A server of release 0.2 has noted nothing for a reader.
    if state.phase == Phase::Starting || (state.read_only && state.snapshot.is_none() && baseline.is_none()) {
        let name = if state.snapshot.is_some() { state.name.clone() } else { state.volume.to_string() };
        let target = site.cluster.resolve(&name).await.map_err(Error::from)?;
        return Ok(cairn_access::open_target(site, &target, options).await?);
    }
    Attachment::resume(site, chain_of(state), options, baseline).await.map_err(ServeError::Lost)
}

/// The volume behind a kernel device.
pub(crate) struct Backend<'a> {
    pub device: Rc<dyn BlockDevice>,
    /// A shared volume has no attachment of its own.
    pub exclusive: Option<&'a Attachment>,
}

/// Creates or takes over the kernel's device, and keeps it, the state and the record up to date until `stop`.
/// `exclusive` is the same volume as `device`, unless that is shared.
pub(crate) async fn present(
    client: &LocalClient,
    store: &Store,
    record: impl Fn(&State) -> Batch,
    Backend { device, exclusive }: Backend<'_>,
    slot: &Slot,
    state: &mut State,
    mut stop: impl Future<Output = ()> + Unpin,
) -> Result<()> {
    // A file system handles a stall better than a failed write.
    let device = cairn_access::waiting_for_space(device);
    let mut told_size = state.index.is_none().then(|| device.size());
    let starting = match state.index {
        None if state.may_fall_back => {
            Server::start_or_fall_back(state.driver, &state.id, Rc::clone(&device), slot.dir())
        }
        existing => Server::start(state.driver, &state.id, existing, Rc::clone(&device), slot.dir()),
    };
    let mut server = starting.await?;
    state.driver = server.driver();
    state.index = Some(server.index());
    slot.write(state)?;
    slot.link(state, &state.driver.node(server.index()))?;
    let record = record(state);
    let session = client.session();
    store.commit(record.clone()).await?;
    state.phase = Phase::Serving;
    slot.write(state)?;
    tracing::info!("serving {} as {}", state.name, state.driver.node(server.index()).display());
    let mut publishing = pin!(publish_again(client, store, record, session));
    loop {
        let size = device.size();
        // It is not interrupted: the kernel holds new requests back until those in flight are answered.
        if !cairn_access::is_waiting_for_space()
            && told_size.replace(size) != Some(size)
            && let Err(error) = server.resize(size).await
        {
            tracing::warn!("the device of {} keeps its old size: {error}", state.name);
        }
        if let Some(exclusive) = exclusive.filter(|it| state.baseline != it.baseline()) {
            store_baseline(exclusive, slot, state)?;
        }
        tokio::select! {
            biased;
            () = &mut stop => return Ok(()),
            error = server.ended() => return Err(error.into()),
            never = &mut publishing => match never {},
            () = tokio::time::sleep(WATCH_PERIOD) => {}
        }
    }
}

/// Writes the record for each new session, because it ends with the session that wrote it.
async fn publish_again(client: &LocalClient, store: &Store, record: Batch, mut owner: Option<ClientId>) -> Infallible {
    loop {
        tokio::time::sleep(PUBLISH_PERIOD).await;
        let session = client.session();
        if session.is_some() && session != owner && store.commit(record.clone()).await.is_ok() {
            owner = session;
        }
    }
}
