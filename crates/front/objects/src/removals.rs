//! Tells whether a bucket has lost a version during a listing. The listing may then lack an object that has moved.

use crate::catalog::Bucket;
use crate::protocol::{Reply, Request};
use crate::{Error, Objects, random_u64};

/// Buckets share so many counters. A removal from another bucket costs only a listing.
const COUNTERS_MAX: usize = 256;

/// The removals of one shard. The counters start at random, so a change of its owner looks like a removal.
pub(crate) struct Removals(Vec<u64>);

impl Default for Removals {
    fn default() -> Self {
        Self(vec![random_u64(); COUNTERS_MAX])
    }
}

impl Removals {
    pub fn note(&mut self, bucket: u64) {
        let counter = &mut self.0[bucket as usize % COUNTERS_MAX];
        *counter = counter.wrapping_add(1);
    }

    pub fn mark(&self, bucket: u64) -> u64 {
        self.0[bucket as usize % COUNTERS_MAX]
    }
}

impl Objects {
    /// A number that changes whenever a version with content is deleted or replaced.
    pub async fn removal_mark(&self, bucket: &Bucket) -> Result<u64, Error> {
        let shards = 0..self.read_map().await?.count;
        let calls = Vec::from_iter(shards.map(|shard| self.ask(shard, Request::RemovalMark { bucket: bucket.id })));
        let mut sum = 0_u64;
        for reply in futures::future::try_join_all(calls).await? {
            let Reply::RemovalMark(mark) = reply else { return Err(Error::unexpected_reply()) };
            sum = sum.wrapping_add(mark);
        }
        Ok(sum)
    }
}
