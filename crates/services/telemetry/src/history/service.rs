//! The history of one instance: records snapshots, writes them while it leads, and answers queries.
//!
//! Nobody keeps the volume's lease. The writer takes it for each update, and a reader takes a shared one for each
//! query, so every instance can read.

use super::archive::{Archive, CHUNK_SIZE, Usage, VOLUME_SIZE};
use super::query::{Graph, Query, Reading};
use super::recorder::Recorder;
use super::sample::Key;
use super::segment::Segment;
use super::settings::Settings;
use crate::Snapshot;
use cairn_client::{LocalVolume, SizeRule};
use cairn_env::block::BlockError;
use cairn_macros::boxed;
use cairn_metrics::HISTORY_VOLUME;
use cairn_service::clock::ExpiryHold;
use cairn_service::{Backoff, Duty, Error, Handle, Local};
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::{LeaseMode, MdsError, MdsRequest, VolumeOptions, ask};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// How often the leader writes.
const WRITE_PERIOD: Duration = Duration::from_secs(10);
/// How long a query waits for the stored history.
const READ_DEADLINE: Duration = Duration::from_secs(10);
/// Nothing is written into a cluster with less allocatable space than this.
const FREE_MIN: u64 = 4 * CHUNK_SIZE;

pub struct History {
    handle: Handle,
    recorder: Mutex<Recorder>,
    /// A client cannot hold a shared and an exclusive lease at once.
    lease: Arc<tokio::sync::Mutex<()>>,
}

fn failed(error: impl std::fmt::Display) -> Error {
    cairn_export::Error::Failed(format!("the volume `{HISTORY_VOLUME}`: {error}")).into()
}

async fn find(local: &Local, create: bool) -> Result<Option<VolumeId>, Error> {
    let name = HISTORY_VOLUME.to_owned();
    let info = match local.client.ask(ask::VolumeGet { name: name.clone() }).await {
        Err(MdsError::NotFound(_)) if !create => return Ok(None),
        Err(MdsError::NotFound(_)) => {
            let options = VolumeOptions { chunk_size: Some(CHUNK_SIZE), ..VolumeOptions::default() };
            local.client.ask(ask::VolumeCreate { name, size: VOLUME_SIZE, options }).await?
        }
        other => other?,
    };
    if create {
        follow_root(local, info.volume).await?;
    }
    Ok(Some(info.volume))
}

/// No list shows the volume, so nobody would remember it when they change the redundancy of the cluster.
async fn follow_root(local: &Local, volume: VolumeId) -> Result<(), Error> {
    let inode = InodeId(volume.0);
    let mut pairs = local.client.ask(ask::AttributesGet { inode: InodeId::ROOT }).await?;
    let own = local.client.ask(ask::AttributesGet { inode }).await?;
    pairs.retain(|pair| pair.0 != "chunk-size" && !own.contains(pair));
    if !pairs.is_empty() {
        local.client.call(MdsRequest::AttributesSet { inode, pairs }).await?;
    }
    Ok(())
}

async fn release(volume: LocalVolume) {
    let (sender, released) = tokio::sync::oneshot::channel();
    volume.release_with(move || _ = sender.send(()));
    let _ = released.await;
}

impl History {
    /// A history that has recorded nothing yet. It can read what is stored.
    pub fn new(handle: Handle) -> Self {
        Self { handle, recorder: Mutex::default(), lease: Arc::default() }
    }

    /// Adds the figures of one second to the history.
    pub fn record(&self, snapshot: &Snapshot) {
        self.recorder.lock().unwrap_or_else(PoisonError::into_inner).record(snapshot);
    }

    fn recent(&self, only: Option<Key>) -> Vec<Arc<Segment>> {
        self.recorder.lock().unwrap_or_else(PoisonError::into_inner).segments(only)
    }

    /// Runs `work` under the volume's lease; none when a reader finds no volume. Once begun, it runs to its end.
    async fn with_archive<T: Send + 'static>(
        &self,
        mode: LeaseMode,
        work: impl AsyncFnOnce(&mut Archive<'_>) -> Result<T, BlockError> + Send + 'static,
    ) -> Result<Option<T>, Error> {
        let turn = Arc::clone(&self.lease).lock_owned().await;
        let leased = async move |local: Local| {
            let _turn = turn;
            let Some(id) = find(&local, mode == LeaseMode::Exclusive).await? else { return Ok(None) };
            let volume = local.client.open(id, mode, SizeRule::Fixed).await.map_err(failed)?.unmeasured();
            let outcome = async { work(&mut Archive::open(&volume).await?).await }.await;
            release(volume).await;
            outcome.map(Some).map_err(failed)
        };
        self.handle.run(leased).await
    }

    /// The history of one thing.
    ///
    /// # Errors
    /// When the stored history cannot be read within ten seconds; see [`History::query_recent`].
    #[boxed]
    pub async fn query(&self, query: &Query) -> Result<Graph, Error> {
        let recent = Reading::new(query, &self.recent(Some(query.key())));
        if recent.is_in_memory() {
            return Ok(recent.graph(true));
        }
        let mut reading = recent.clone();
        let read = self.with_archive(LeaseMode::Shared, async move |archive: &mut Archive<'_>| {
            reading.read(archive).await.map(|()| reading)
        });
        let stored = tokio::time::timeout(READ_DEADLINE, read).await.map_err(|_| failed("no answer in time"))??;
        Ok(stored.unwrap_or(recent).graph(true))
    }

    /// As [`History::query`], from the last minutes alone.
    pub fn query_recent(&self, query: &Query) -> Graph {
        Reading::new(query, &self.recent(Some(query.key()))).graph(false)
    }

    /// What each tier of the stored history holds, the finest first; empty when nothing was ever stored.
    ///
    /// # Errors
    /// When the stored history cannot be read.
    #[boxed]
    pub async fn usage(&self) -> Result<Vec<Usage>, Error> {
        let usage = async |archive: &mut Archive<'_>| archive.usage().await;
        Ok(self.with_archive(LeaseMode::Shared, usage).await?.unwrap_or_default())
    }

    /// Stores what is in memory. It does nothing when history is off, or the cluster has no place for it now.
    async fn write(&self) -> Result<(), Error> {
        let settings = Settings::load(&self.handle.store()).await?;
        if settings.space(0) == 0 {
            return Ok(());
        }
        let pool =
            self.handle.run(async |local: Local| Ok::<_, Error>(crate::allocatable(&local.cluster).await?)).await?;
        // A write that waits would raise the alarms that are meant for users' data.
        let stat = self.handle.ask(ask::Stat).await?;
        let segments = self.recent(None);
        if pool.free < FREE_MIN || stat.chunks.blocked + stat.chunks.offline > 0 || segments.is_empty() {
            return Ok(());
        }
        // Samples with a wrong date would push the others out. The limits count segments, so no other hold matters.
        if let Err(hold @ ExpiryHold::WrongClock(_)) = self.handle.clock().await?.expiry_time() {
            return Err(failed(hold));
        }
        let now = cairn_env_real::clock::wall().as_secs();
        let limits = settings.limits(settings.space(pool.capacity));
        let update = async move |archive: &mut Archive<'_>| archive.update(now, &segments, limits).await;
        self.with_archive(LeaseMode::Exclusive, update).await.map(drop)
    }

    /// Writes the history whenever this instance leads, until `stop` ends. Then it stores the last seconds.
    pub async fn run(&self, stop: impl Future<Output = ()>) {
        let context = "could not store the history of the metrics";
        let duty = Duty::new("metrics-history", context, Backoff::fixed(WRITE_PERIOD)).uninterruptible();
        let mut leadership = None;
        let lead = async {
            loop {
                duty.attempt(async { self.handle.lead("history").await.map(|held| leadership = Some(held)) }).await;
                if let Some(leadership) = &leadership {
                    tokio::select! {
                        () = leadership.lost() => duty.note_success(""),
                        never = duty.every(WRITE_PERIOD, || self.write()) => never,
                    }
                }
                leadership = None;
            }
        };
        tokio::select! {
            () = stop => {}
            () = lead => {}
        }
        if leadership.is_some()
            && let Err(error) = self.write().await
        {
            tracing::warn!("could not store the last seconds of the history of the metrics: {error}");
        }
    }
}
