//! The cached summary of the cluster. It is refreshed in the background, so that steady readers never wait for it.

use crate::http::problem::{ApiResult, Problem};
use cairn_service::{Handle, Local};
use cairn_telemetry::{Allocatable, allocatable};
use cairn_wire::mds::ClusterStat;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The figures of heartbeats are not in the change feed, so a summary of this age is not served.
pub(super) const AGE_MAX: Duration = Duration::from_secs(1);
/// A reader of an older summary starts the next fetch. This leaves a large cluster time to answer.
const REFRESH_AGE: Duration = Duration::from_millis(700);

type Outcome = ApiResult<(Arc<ClusterStat>, Allocatable)>;

pub(super) struct Summary {
    handle: Handle,
    latest: Mutex<Option<Fetched>>,
    /// Held during a fetch.
    fetching: Arc<tokio::sync::Mutex<()>>,
    /// Rises with each change that may affect the summary.
    generation: AtomicU64,
}

#[derive(Clone)]
struct Fetched {
    /// A failure is kept too, so that the callers in the queue do not each wait for a timeout.
    outcome: Outcome,
    generation: u64,
    time: Instant,
}

impl Summary {
    pub fn new(handle: Handle) -> Arc<Self> {
        Arc::new(Self { handle, latest: Mutex::new(None), fetching: Arc::default(), generation: AtomicU64::new(0) })
    }

    /// Later readers get a summary that is fetched after now.
    pub fn expire(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    pub async fn get(self: &Arc<Self>) -> Outcome {
        let wanted = self.generation.load(Ordering::SeqCst);
        if let Some(fetched) = self.usable(wanted) {
            if fetched.time.elapsed() >= REFRESH_AGE
                && let Ok(fetching) = Arc::clone(&self.fetching).try_lock_owned()
            {
                let summary = Arc::clone(self);
                tokio::spawn(async move {
                    let _fetching = fetching;
                    drop(summary.fetch().await);
                });
            }
            return fetched.outcome;
        }
        let _fetching = self.fetching.lock().await;
        match self.usable(wanted) {
            Some(fetched) => fetched.outcome,
            None => self.fetch().await,
        }
    }

    fn usable(&self, generation: u64) -> Option<Fetched> {
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.clone().filter(|it| it.generation >= generation && it.time.elapsed() < AGE_MAX)
    }

    async fn fetch(&self) -> Outcome {
        let generation = self.generation.load(Ordering::SeqCst);
        let fetch = async |local: Local| {
            let (stat, space) = futures::join!(cairn_admin::cluster::stat(&local.client), allocatable(&local.cluster));
            Ok::<_, cairn_admin::Error>((Arc::new(stat?), space?))
        };
        let outcome = self.handle.run(fetch).await.map_err(Problem::from);
        let fetched = Fetched { outcome: outcome.clone(), generation, time: Instant::now() };
        *self.latest.lock().unwrap_or_else(PoisonError::into_inner) = Some(fetched);
        outcome
    }
}
