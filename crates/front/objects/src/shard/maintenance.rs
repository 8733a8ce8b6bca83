//! Background work of a shard's owner: it publishes usage, empties deleted buckets, splits, and returns space.

use super::Shard;
use super::contents::GRACE;
use crate::catalog::{Catalog, Layout, Purge, purges_of, usage_key};
use crate::index::Index;
use crate::model::Usage;
use crate::shard_map::Share;
use crate::{Error, clock, keys};
use cairn_service::{Backoff, Batch, Duty, Store};
use cairn_wire::mds::services::TRANSACTION_ITEMS_MAX;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;

const PERIOD: Duration = Duration::from_secs(1);

/// The usage that was last written to the services' table, and the commit of the index that it reflects.
#[derive(Default)]
struct Published {
    commits: Option<u64>,
    usage: BTreeMap<u64, Usage>,
}

/// The duty of one shard. A step that is abandoned would leave the shard in use with half a change.
pub(super) fn duty() -> Duty {
    Duty::new("s3-upkeep", "the upkeep of the S3 store tries again", Backoff::fixed(PERIOD)).uninterruptible()
}

impl Shard {
    /// Runs until it is dropped, which is safe at any point.
    pub async fn maintain(&self, catalog: &Catalog, layouts: watch::Receiver<Option<Layout>>) {
        let store = &catalog.handle.store();
        let accounting = async {
            let mut published = Published::default();
            let mut asked_at = None;
            let mut has_all_buckets = false;
            loop {
                if !has_all_buckets {
                    let outcome = self.upkeep.step(self.name_recovered_buckets(catalog)).await;
                    has_all_buckets = outcome.is_ok();
                    self.report("take back recovered buckets", outcome);
                }
                if std::mem::replace(&mut asked_at, published.commits) != published.commits {
                    self.step("raise the format of the index", self.raise_format()).await;
                }
                self.step("publish usage", self.publish(store, &mut published)).await;
                self.step("empty deleted buckets", self.purge(store, &layouts)).await;
                tokio::time::sleep(PERIOD).await;
            }
        };
        let space = async {
            // Transfers that began under the last owner get time to report.
            tokio::time::sleep(GRACE).await;
            loop {
                self.step("collect garbage", self.contents.collect(clock::present_ms())).await;
                self.step("compact segments", self.contents.compact()).await;
                self.contents.segments.volumes.close_idle();
                tokio::time::sleep(PERIOD).await;
            }
        };
        tokio::join!(accounting, space, self.convert(store), self.split_when_due(catalog, layouts.clone()));
    }

    /// Lets an index that is being changed defer its changes.
    async fn raise_format(&self) -> Result<(), Error> {
        let is_due = self.contents.index.run(|index| Ok(index.commits > 0 && !index.is_deferring())).await?;
        if is_due { self.contents.index.run(Index::raise_format).await } else { Ok(()) }
    }

    async fn step<T>(&self, what: &str, work: impl Future<Output = Result<T, Error>>) {
        self.report(what, self.upkeep.step(work).await.map(drop));
    }

    /// Notes the outcome of work that has no time limit, because it takes as long as its data needs.
    pub(super) fn report(&self, what: &str, outcome: Result<(), Error>) {
        self.upkeep.note(&format!("shard {}: {what}", self.number), &outcome);
    }

    async fn publish(&self, store: &Store, published: &mut Published) -> Result<(), Error> {
        let known = published.commits;
        let read = self.contents.index.run(move |index| {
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

    async fn purge(&self, store: &Store, layouts: &watch::Receiver<Option<Layout>>) -> Result<(), Error> {
        // A large bucket takes many rounds, so that usage is still published.
        let deadline = tokio::time::Instant::now() + PERIOD * 4;
        for purge in store.list::<Purge>(&purges_of(self.number)).await? {
            let bucket = purge.value.bucket;
            while !self.contents.purge(bucket).await? {
                if tokio::time::Instant::now() > deadline {
                    return Ok(());
                }
            }
            // A shard that was split off gets the records that are left when it becomes known.
            let share = self.contents.index.run(|index| index.get::<Share>(keys::SHARE)).await?;
            if layouts.borrow().as_ref().and_then(|layout| layout.map().share(self.number)) != share {
                return Ok(());
            }
            store.commit(Batch::new().delete(purge.key).delete(usage_key(bucket, self.number))).await?;
        }
        Ok(())
    }
}
