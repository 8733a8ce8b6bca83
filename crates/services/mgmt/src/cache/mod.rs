//! What an instance keeps in memory: all volumes, and the latest summary of the cluster.
//!
//! One subscription to the change feed keeps it current. A change is announced to streams only after it is applied
//! here, so a subscriber that reads what it was told about sees the change.

mod follower;
mod health;
pub(crate) mod notice;
mod summary;
mod volumes;

pub(crate) use follower::follow;
pub use volumes::{CachedVolume, Volumes};

use crate::http::problem::{ApiResult, Problem};
use cairn_admin::health::{Verdict, VolumeHealth, is_empty, is_flawless};
use cairn_admin::volumes::Volume;
use cairn_macros::boxed;
use cairn_service::{Handle, Local, Subscription};
use cairn_telemetry::Allocatable;
use cairn_types::{ClusterId, VolumeId};
use cairn_wire::mds::{ClusterStat, ask};
use health::HealthCache;
use notice::Notices;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;
use summary::Summary;
use tokio::sync::{broadcast, watch};

/// How long a reader waits for the cache to catch up with this instance's writes.
const CATCH_UP_MAX: Duration = Duration::from_secs(30);
/// How long a list waits for the health of its volumes.
const HEALTH_WAIT_MAX: Duration = Duration::from_secs(1);
/// Batches of notices that a stream may fall behind before it is told to resynchronize.
const NOTICES_BACKLOG_MAX: usize = 256;

/// The cache of an instance.
pub struct Cache {
    handle: Handle,
    cluster: ClusterId,
    volumes: Arc<RwLock<Volumes>>,
    /// Every change up to this position is applied.
    position: watch::Sender<u64>,
    /// The position of the latest write through this instance.
    written: AtomicU64,
    summary: Arc<Summary>,
    health: Arc<HealthCache>,
    notices: broadcast::Sender<Arc<Notices>>,
}

impl Cache {
    /// Reads all volumes. The subscription goes to [`follow`].
    pub(crate) async fn load(handle: &Handle) -> cairn_admin::Result<(Self, Subscription)> {
        let changes = handle.subscribe().await?;
        let cluster = handle.run(async |local: Local| Ok::<_, cairn_admin::Error>(local.client.cluster())).await?;
        let cache = Self {
            handle: handle.clone(),
            cluster: cluster.unwrap_or_default(),
            volumes: Arc::new(RwLock::new(handle.run(Volumes::load).await?)),
            position: watch::Sender::new(changes.position()),
            written: AtomicU64::new(0),
            summary: Summary::new(handle.clone()),
            health: Arc::default(),
            notices: broadcast::Sender::new(NOTICES_BACKLOG_MAX),
        };
        Ok((cache, changes))
    }

    /// The id of the cluster.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster
    }

    /// All volumes. Call [`Cache::catch_up`] first where the caller's own writes must show.
    pub fn volumes(&self) -> RwLockReadGuard<'_, Volumes> {
        self.volumes.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn volumes_mut(&self) -> RwLockWriteGuard<'_, Volumes> {
        self.volumes.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until every write that this instance has answered is applied.
    ///
    /// # Errors
    /// When that takes too long.
    pub async fn catch_up(&self) -> ApiResult<()> {
        let written = self.written.load(Ordering::SeqCst);
        let mut position = self.position.subscribe();
        match tokio::time::timeout(CATCH_UP_MAX, position.wait_for(|position| *position >= written)).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Problem::unavailable("this instance is still reading the latest changes")),
        }
    }

    /// The summary of the cluster, at most a second old and newer than every change that was announced.
    ///
    /// # Errors
    /// When the metadata servers do not answer.
    #[boxed]
    pub async fn stat(&self) -> ApiResult<Arc<ClusterStat>> {
        Ok(self.stat_and_space().await?.0)
    }

    /// As [`Cache::stat`], with the space that can be allocated.
    ///
    /// # Errors
    /// When the metadata servers do not answer.
    pub async fn stat_and_space(&self) -> ApiResult<(Arc<ClusterStat>, Allocatable)> {
        self.summary.get().await
    }

    /// Sets the health of each volume, to the last one known if examining it takes too long.
    pub(crate) async fn fill_health(&self, volumes: &mut [Volume]) {
        let suspects: Vec<VolumeId> = volumes.iter().filter(|it| !is_empty(it)).map(|it| VolumeId(it.id)).collect();
        let all_healthy = self.examine(suspects).await;
        let arriving =
            self.handle.run(async |local: cairn_service::Local| cairn_admin::arrivals::health(&local, &[]).await);
        let arriving = tokio::time::timeout(HEALTH_WAIT_MAX, arriving).await.ok().and_then(Result::ok);
        for volume in &mut *volumes {
            let is_healthy = all_healthy || is_empty(volume);
            volume.health = Some(if is_healthy { VolumeHealth::Healthy } else { self.health.get(VolumeId(volume.id)) });
            volume.health = volume.health.max(arriving.is_none().then_some(VolumeHealth::Unknown));
        }
        cairn_admin::health::worsen(volumes, &arriving.unwrap_or_default());
    }

    /// The health of the cluster, with the last known health of its volumes.
    pub(crate) async fn verdict(&self) -> ApiResult<Verdict> {
        let stat = self.stat().await?;
        if is_flawless(&stat) {
            return Ok(Verdict::new(&stat, None, &[]));
        }
        let read_config = async |local: Local| Ok::<_, cairn_admin::Error>(local.client.ask(ask::ConfigList).await?);
        let quota = cairn_admin::license::quota(&self.handle.run(read_config).await?);
        let listed: Vec<_> =
            self.volumes().iter().filter(|it| !cairn_admin::trash::contains(&it.info)).cloned().collect();
        let ids: Vec<VolumeId> = listed.iter().map(|it| it.info.volume).collect();
        if self.examine(ids).await {
            return Ok(Verdict::new(&stat, quota, &[]));
        }
        let volumes: Vec<_> = listed.iter().map(|it| (it.info.name.clone(), self.health.get(it.info.volume))).collect();
        Ok(Verdict::new(&stat, quota, &volumes))
    }

    /// Refreshes the health of these volumes, for a limited time. Returns true if all are known to be healthy.
    async fn examine(&self, suspects: Vec<VolumeId>) -> bool {
        let has_suspects = !suspects.is_empty();
        let examine = async {
            let Ok(stat) = self.stat().await else { return false };
            let is_flawless = is_flawless(&stat);
            if is_flawless {
                self.health.clear();
            } else {
                self.health.refresh(&self.handle, stat, suspects).await;
            }
            is_flawless
        };
        !has_suspects || tokio::time::timeout(HEALTH_WAIT_MAX, examine).await.unwrap_or(false)
    }

    /// Records a write through this instance. The command at `position` must be one that the feed reports.
    pub(crate) fn note_write(&self, position: u64) {
        self.written.fetch_max(position, Ordering::SeqCst);
        self.expire_stat();
    }

    fn expire_stat(&self) {
        self.summary.expire();
    }

    /// A position, and a receiver that gets at least the notices after it.
    pub(crate) fn subscribe(&self) -> (u64, broadcast::Receiver<Arc<Notices>>) {
        let receiver = self.notices.subscribe();
        (*self.position.borrow(), receiver)
    }
}
