//! Background work of a shard's owner: it publishes usage, empties deleted buckets, and returns space.

use super::blobs::{self, SegmentUse};
use super::{Shard, versions};
use crate::catalog::{Purge, purges_of, usage_key};
use crate::model::Usage;
use crate::{Error, keys, now_ms};
use cairn_service::{Batch, Store};
use cairn_wire::mds::services::TRANSACTION_ITEMS_MAX;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const PERIOD: Duration = Duration::from_secs(1);
/// Garbage is kept this long after it was last in use. Gateways report what they use several times within it.
const GRACE: Duration = Duration::from_secs(10);
/// The current segment is sealed early only for at least this much garbage, or when nothing in it is live.
const GARBAGE_MIN: u64 = 64 << 20;
/// Pieces that are relocated at a time.
const RELOCATED_MAX: usize = 8;

/// The usage that was last written to the services' table, and the commit of the index that it reflects.
#[derive(Default)]
struct Published {
    commits: Option<u64>,
    usage: BTreeMap<u64, Usage>,
}

impl Shard {
    /// Runs until it is dropped, which is safe at any point.
    pub async fn maintain(&self, store: &Store) {
        let accounting = async {
            let mut published = Published::default();
            loop {
                self.report("publish usage", self.publish(store, &mut published).await);
                self.report("empty deleted buckets", self.purge(store).await);
                tokio::time::sleep(PERIOD).await;
            }
        };
        let space = async {
            // Transfers that began under the last owner get time to report.
            tokio::time::sleep(GRACE).await;
            loop {
                self.report("collect garbage", self.collect().await);
                self.report("compact segments", self.compact().await);
                self.segments.close_idle();
                tokio::time::sleep(PERIOD).await;
            }
        };
        tokio::join!(accounting, space, self.convert(store));
    }

    pub(super) fn report(&self, what: &str, outcome: Result<(), Error>) {
        if let Err(error) = outcome {
            tracing::warn!("shard {}: {what}: {error}", self.number);
        }
    }

    async fn publish(&self, store: &Store, published: &mut Published) -> Result<(), Error> {
        let known = published.commits;
        let read = self.index.run(move |index| {
            let limit = if known == Some(index.commits) { 0 } else { usize::MAX };
            Ok((index.commits, index.first::<Usage>(&[keys::USAGE], limit)?))
        });
        let (commits, all) = read.await?;
        let mut changed = Vec::new();
        for (key, usage) in all {
            let bucket = keys::number_of(&key)?;
            changed.extend((published.usage.get(&bucket) != Some(&usage)).then_some((bucket, usage)));
        }
        for some in changed.chunks(TRANSACTION_ITEMS_MAX) {
            let put = |batch: Batch, (bucket, usage): &(u64, Usage)| batch.put(usage_key(*bucket, self.number), usage);
            store.commit(some.iter().fold(Batch::new(), put)).await?;
            published.usage.extend(some.iter().copied());
        }
        published.commits = Some(commits);
        Ok(())
    }

    async fn purge(&self, store: &Store) -> Result<(), Error> {
        // A large bucket takes many rounds, so that usage is still published.
        let deadline = tokio::time::Instant::now() + PERIOD * 4;
        for purge in store.list::<Purge>(&purges_of(self.number)).await? {
            let bucket = purge.value.bucket;
            while !self.index.run(move |index| versions::purge(index, bucket)).await? {
                if tokio::time::Instant::now() > deadline {
                    return Ok(());
                }
            }
            store.commit(Batch::new().delete(purge.key).delete(usage_key(bucket, self.number))).await?;
        }
        Ok(())
    }

    /// Waits for the requests that are in progress now. New ones are not held up.
    async fn barrier(&self) {
        let earlier = self.since_barrier.take();
        drop(earlier.write().await);
    }

    async fn collect(&self) -> Result<(), Error> {
        self.in_use.borrow_mut().retain(|_, reported| reported.elapsed() < GRACE);
        let in_use: Arc<BTreeSet<u128>> = Arc::new(self.in_use.borrow().keys().copied().collect());
        let before_ms = now_ms().saturating_sub(GRACE.as_millis() as u64);
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            let in_use = Arc::clone(&in_use);
            let freed;
            (freed, next) = self.index.run(move |index| blobs::collect(index, &from, before_ms, &in_use)).await?;
            if !freed.is_empty() {
                self.barrier().await;
                self.segments.discard(freed).await?;
            }
        }
        Ok(())
    }

    /// Frees the segment with the fewest live bytes among those that are mostly garbage, and all empty ones.
    async fn compact(&self) -> Result<(), Error> {
        let mut all = self.index.run(|index| index.first::<SegmentUse>(&[keys::SEGMENTS], usize::MAX)).await?;
        all.retain(|(_, used)| used.live == 0 || used.live * 2 < used.written);
        all.sort_by_key(|(_, used)| used.live);
        for (key, used) in all {
            let segment = keys::number_of(&key)?;
            if used.written == 0 {
                // It may be the segment that a request is creating.
                self.barrier().await;
            }
            let is_worth_sealing = used.written - used.live >= GARBAGE_MIN || (used.live == 0 && used.written > 0);
            if self.segments.current() == Some(segment) && !is_worth_sealing {
                continue;
            }
            // A segment that cannot be read must not keep the others from being freed.
            let outcome = self.free(segment).await;
            let has_copied = outcome.is_ok() && used.live > 0;
            self.report("free a segment", outcome);
            if has_copied {
                break;
            }
        }
        Ok(())
    }

    async fn free(&self, segment: u64) -> Result<(), Error> {
        self.segments.seal(segment);
        // From here on the index lists every piece that the segment will ever have.
        self.barrier().await;
        loop {
            let live = self.index.run(move |index| blobs::live_in(index, segment, RELOCATED_MAX)).await?;
            if live.is_empty() {
                break;
            }
            let copies = live.into_iter().map(|(key, from)| async move {
                let to = self.segments.append(&self.index, self.segments.read(from).await?).await?;
                self.index.run(move |index| blobs::relocate(index, key, from, to)).await
            });
            futures::future::join_all(copies).await.into_iter().collect::<Result<(), Error>>()?;
        }
        self.barrier().await;
        self.segments.delete(segment).await?;
        let forget = self.index.run(move |index| {
            index.delete(keys::numbered(keys::SEGMENTS, segment));
            Ok(())
        });
        forget.await
    }
}
