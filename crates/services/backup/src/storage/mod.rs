//! Named objects in a directory or a bucket. The calls block, so they run on a pool of threads.

mod directory;
mod listing;
mod s3;
mod watch;

pub use listing::BucketPage;

use crate::targets::{BackupTarget, Location};
use crate::{Error, Result};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::RwLock;
use watch::Watch;

/// The object that marks a target.
pub(crate) const MARKER: &str = "cairn-backups.json";
/// Requests that one job has in flight.
pub(crate) const REQUESTS_MAX: usize = 16;
/// Names in one listing.
const NAMES_MAX: usize = 1 << 20;
/// The pauses before a request is repeated. After those, the job waits as a whole.
const PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(700)];

/// How long [`Storage::settle`] waits.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(30);

/// How far a listing reaches.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Objects and directories directly below the prefix. The names of directories end in a slash.
    Children,
    /// As `Children`, without the empty files that the crash of a file server can leave.
    NonEmptyChildren,
    /// All objects below it.
    All,
}

/// A cluster that stores a target.
pub(crate) enum Keeper {
    /// A mount tells its name.
    Mount(String),
    /// A gateway tells its id.
    Gateway(String),
}

trait Backend: Send + Sync {
    /// The cluster on whose mount, or in whose bucket, the objects lie.
    fn keeper(&self) -> Result<Option<Keeper>>;

    /// Durable when it returns. A reader sees the whole object or none.
    fn put(&self, key: &str, bytes: &[u8]) -> Result<()>;
    /// Reads at most `size_max` bytes.
    fn get(&self, key: &str, size_max: u64) -> Result<Option<Vec<u8>>>;
    /// A missing object is no error.
    fn delete(&self, key: &str) -> Result<()>;
    /// Names relative to `prefix`, which ends in a slash.
    fn list(&self, prefix: &str, depth: Depth) -> Result<Vec<String>>;
}

/// The objects of one target.
#[derive(Clone)]
pub(crate) struct Storage {
    backend: Arc<dyn Backend>,
    /// None for a bucket, whose requests have time limits.
    watch: Option<Arc<Watch>>,
    /// Each call holds it for reading until its thread has returned.
    calls: Arc<RwLock<()>>,
}

impl Storage {
    pub fn new(target: &BackupTarget) -> Result<Self> {
        let (backend, watch): (Arc<dyn Backend>, _) = match crate::targets::locate(target)? {
            Location::Directory(root) => {
                let watch = Watch::of(&root);
                (Arc::new(directory::Directory { root, watch: Arc::clone(&watch) }), Some(watch))
            }
            Location::Bucket { endpoint, bucket, prefix } => {
                (Arc::new(s3::S3::new(target, &endpoint, bucket, prefix)?), None)
            }
        };
        Ok(Self { backend, watch, calls: Arc::default() })
    }

    async fn call<T: Send + 'static>(
        &self,
        call: impl Fn(&dyn Backend) -> Result<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let call = Arc::new(call);
        let mut pauses = PAUSES.into_iter();
        loop {
            let backend = Arc::clone(&self.backend);
            let call = Arc::clone(&call);
            let guard = Arc::clone(&self.calls).read_owned().await;
            let work = move || {
                let _guard = guard;
                call(&*backend)
            };
            let outcome = match &self.watch {
                Some(watch) => watch.run(work).await,
                None => blocking::unblock(work).await,
            };
            match (outcome, pauses.next()) {
                (Err(Error::Unreachable(_)), Some(pause)) => tokio::time::sleep(pause).await,
                (outcome, _) => return outcome,
            }
        }
    }

    /// Waits for the calls whose futures were dropped. Their threads go on, and may yet write an object.
    pub async fn settle(&self) -> Result<()> {
        self.watch.iter().try_for_each(|watch| watch.check())?;
        let settled = tokio::time::timeout(SETTLE_TIME_MAX, self.calls.write()).await;
        settled.map(drop).map_err(|_| Error::Unreachable("the target has not answered earlier requests".to_owned()))
    }

    pub async fn keeper(&self) -> Result<Option<Keeper>> {
        self.call(|backend| backend.keeper()).await
    }

    pub async fn put(&self, key: String, bytes: Vec<u8>) -> Result<()> {
        self.call(move |backend| backend.put(&key, &bytes)).await
    }

    pub async fn get(&self, key: String, size_max: u64) -> Result<Option<Vec<u8>>> {
        self.call(move |backend| backend.get(&key, size_max)).await
    }

    pub async fn delete(&self, key: String) -> Result<()> {
        self.call(move |backend| backend.delete(&key)).await
    }

    pub async fn list(&self, prefix: String, depth: Depth) -> Result<Vec<String>> {
        self.call(move |backend| backend.list(&prefix, depth)).await
    }
}

fn check_count(names: &[String], prefix: &str) -> Result<()> {
    if names.len() > NAMES_MAX {
        return Err(Error::refused(format!("the target has more than {NAMES_MAX} objects below {prefix}")));
    }
    Ok(())
}
