//! Makes the open shards of a gateway follow the rules of the buckets, and publishes how far their feeds are.

use super::rules::subscriptions;
use super::status::{Backlog, Progress, progress_key, progress_of};
use crate::catalog::{Bucket, Catalog};
use crate::shard::Shard;
use crate::shard::log::{Standing, Subscription};
use crate::{Error, lock};
use cairn_service::{Batch, Store};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// A change waits at most so long for a feed that was idle.
pub(crate) const PERIOD: Duration = Duration::from_millis(500);
const PUBLISH_PERIOD: Duration = Duration::from_secs(2);
/// The last owner of a shard may have written a record late, so what is stored is read again.
const REREAD_PERIOD: Duration = Duration::from_secs(60);
/// One stalled shard holds up the feeds of the others for so long.
const FOLLOW_TIME_MAX: Duration = Duration::from_secs(30);
/// Records in one transaction.
const PUBLISHED_MAX: usize = 64;

/// The part of a feed that one shard has.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeedId {
    pub shard: u16,
    pub bucket: u64,
    pub endpoint: String,
}

#[derive(Clone, Debug)]
pub struct Work {
    pub feed: FeedId,
    pub bucket_name: String,
    /// There is something to send.
    pub is_due: bool,
}

/// What the keeper and the senders of a gateway tell each other.
#[derive(Default)]
pub(crate) struct Board {
    pub(super) work: watch::Sender<Vec<Work>>,
    pub(super) errors: Mutex<BTreeMap<FeedId, String>>,
}

/// The records of one shard, as they are in the services' table.
struct Published {
    /// Another gateway may have written them between two openings.
    shard: Weak<Shard>,
    records: BTreeMap<String, Progress>,
    read_at: Instant,
    at: Instant,
}

pub(crate) struct Keeper {
    board: Arc<Board>,
    published: BTreeMap<u16, Published>,
    buckets: Arc<Vec<Bucket>>,
    wanted: Arc<Vec<Subscription>>,
    names: BTreeMap<u64, String>,
}

/// The consumers that the logs of a shard must have now.
pub(crate) async fn wanted(catalog: &Catalog) -> Result<Arc<Vec<Subscription>>, Error> {
    Ok(Arc::new(catalog.refresh().await?.buckets().await?.iter().flat_map(subscriptions).collect()))
}

impl Keeper {
    pub fn new(board: Arc<Board>) -> Self {
        Self {
            board,
            published: BTreeMap::new(),
            buckets: Arc::default(),
            wanted: Arc::default(),
            names: BTreeMap::new(),
        }
    }

    /// `shards` were open before the call, so none gets older rules than it was opened with.
    pub async fn step(&mut self, catalog: &Catalog, shards: BTreeMap<u16, Rc<Shard>>) -> Result<(), Error> {
        if !shards.is_empty() {
            self.read_rules(catalog).await?;
        }
        let follow = |shard| timeout(FOLLOW_TIME_MAX, Shard::follow(shard, Arc::clone(&self.wanted)));
        let outcomes = futures::future::join_all(shards.values().map(Rc::as_ref).map(follow)).await;
        let mut work = Vec::new();
        let mut reports = Vec::new();
        let mut result = Ok(());
        for ((number, shard), outcome) in shards.iter().zip(outcomes) {
            match outcome.unwrap_or_else(|_| Err(Error::Interrupted(format!("shard {number} does not answer")))) {
                Ok(standings) => reports.push((*number, shard, self.report(*number, standings, &mut work))),
                Err(error) => result = Err(error),
            }
        }
        lock(&self.board.errors).retain(|feed, _| work.iter().any(|it| it.is_due && it.feed == *feed));
        self.board.work.send_replace(work);
        self.published.retain(|number, _| shards.contains_key(number));
        for (number, shard, records) in reports {
            self.publish(&catalog.handle.store(), number, shard, records).await?;
        }
        result
    }

    async fn read_rules(&mut self, catalog: &Catalog) -> Result<(), Error> {
        let buckets = catalog.refresh().await?.buckets().await?;
        if !Arc::ptr_eq(&buckets, &self.buckets) {
            self.wanted = Arc::new(buckets.iter().flat_map(subscriptions).collect());
            self.names = buckets.iter().map(|bucket| (bucket.id, bucket.name.clone())).collect();
            self.buckets = buckets;
        }
        Ok(())
    }

    /// Adds the feeds of a shard to `work`, and returns its records.
    fn report(&self, shard: u16, standings: Vec<Standing>, work: &mut Vec<Work>) -> BTreeMap<String, Progress> {
        let mut records = BTreeMap::new();
        for Standing { bucket, digest, is_due, backlog } in standings {
            let feed = FeedId { shard, bucket, endpoint: backlog.endpoint.clone() };
            let bucket_name = self.names.get(&bucket).cloned().unwrap_or_default();
            let error = lock(&self.board.errors).get(&feed).filter(|_| is_due).cloned();
            let backlog = Backlog { bucket: bucket_name.clone(), error, ..backlog };
            records.insert(progress_key(shard, bucket, &feed.endpoint), Progress { digest, backlog });
            work.push(Work { feed, bucket_name, is_due });
        }
        records
    }

    async fn publish(
        &mut self,
        store: &Store,
        number: u16,
        shard: &Rc<Shard>,
        records: BTreeMap<String, Progress>,
    ) -> Result<(), Error> {
        // After a failure, what is stored is unknown and is read again.
        let is_current =
            |it: &Published| it.shard.ptr_eq(&Rc::downgrade(shard)) && it.read_at.elapsed() < REREAD_PERIOD;
        let known = self.published.remove(&number).filter(is_current);
        let mut old = match known {
            Some(known) => known,
            None => {
                let stored = store.list::<Progress>(&progress_of(number)).await?;
                let records = stored.into_iter().map(|it| (it.key, it.value)).collect();
                Published { shard: Rc::downgrade(shard), records, read_at: Instant::now(), at: Instant::now() }
            }
        };
        // Whoever has changed the rules waits for the new digests.
        let has_same_rules =
            records.iter().map(|(key, it)| (key, it.digest)).eq(old.records.iter().map(|(key, it)| (key, it.digest)));
        if records != old.records && (!has_same_rules || old.at.elapsed() >= PUBLISH_PERIOD) {
            let gone = old.records.keys().filter(|key| !records.contains_key(*key));
            let changed = records.keys().filter(|key| old.records.get(*key) != records.get(*key));
            for some in gone.chain(changed).collect::<Vec<_>>().chunks(PUBLISHED_MAX) {
                let write = |batch: Batch, key: &&String| match records.get(*key) {
                    Some(record) => batch.put(*key, record),
                    None => batch.delete(*key),
                };
                store.commit(some.iter().fold(Batch::new(), write)).await?;
            }
            old = Published { records, at: Instant::now(), ..old };
        }
        self.published.insert(number, old);
        Ok(())
    }
}
