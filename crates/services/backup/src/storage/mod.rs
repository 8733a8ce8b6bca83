//! Named objects in a directory or a bucket. The calls block, so they run on a pool of threads.

mod directory;
mod s3;

use crate::targets::{BackupTarget, Location};
use crate::{Error, Result};
use std::sync::Arc;
use std::time::Duration;

/// The object that marks a target.
pub(crate) const MARKER: &str = "cairn-backups.json";
/// Requests that one job has in flight.
pub(crate) const REQUESTS_MAX: usize = 16;
/// Names in one listing.
const NAMES_MAX: usize = 1 << 20;
/// The pauses before a request is repeated. After those, the job waits as a whole.
const PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(700)];

/// How far a listing reaches.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Objects and directories directly below the prefix. The names of directories end in a slash.
    Children,
    /// All objects below it.
    All,
}

trait Backend: Send + Sync {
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
pub(crate) struct Storage(Arc<dyn Backend>);

impl Storage {
    pub fn new(target: &BackupTarget) -> Result<Self> {
        Ok(Self(match crate::targets::locate(target)? {
            Location::Directory(root) => Arc::new(directory::Directory(root)),
            Location::Bucket { endpoint, bucket, prefix } => Arc::new(s3::S3::new(target, &endpoint, bucket, prefix)?),
        }))
    }

    async fn call<T: Send + 'static>(
        &self,
        call: impl Fn(&dyn Backend) -> Result<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let (call, mut pauses) = (Arc::new(call), PAUSES.into_iter());
        loop {
            let (backend, call) = (Arc::clone(&self.0), Arc::clone(&call));
            match (blocking::unblock(move || call(&*backend)).await, pauses.next()) {
                (Err(Error::Unreachable(_)), Some(pause)) => tokio::time::sleep(pause).await,
                (outcome, _) => return outcome,
            }
        }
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
