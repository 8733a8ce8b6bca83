//! Compares what exists with a ledger, and writes the lines that differ.

use super::Month;
use super::ledger::{Head, Item, Ledger, Line, PAGE_SIZE, Sizes};
use cairn_env_real::runtime;
use cairn_macros::boxed;
use cairn_service::operation::{Error, Result};
use cairn_service::{Backoff, Batch, Duty, Handle, Local, Store};
use cairn_types::{Timestamp, VolumeId};
use cairn_wire::mds::ask;
use cairn_wire::mds::services::TRANSACTION_ITEMS_MAX;
use futures::future::LocalBoxFuture;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

/// The period grows by this much for each [`ITEMS_PER_PERIOD`], which bounds the load on the metadata servers.
const PERIOD_MIN: Duration = Duration::from_secs(60);
const PERIOD_MAX: Duration = Duration::from_secs(600);
const ITEMS_PER_PERIOD: usize = 10_000;
/// So many lines with the most and longest tags fit a transaction.
const BATCH_LINES_MAX: usize = 48;
/// Transactions that delete expired records after one sample.
const DELETIONS_MAX: usize = 32;

/// Where the items of a ledger come from.
#[derive(Clone, Copy)]
pub struct Source {
    pub ledger: Ledger,
    /// The name of the duty and of its leadership.
    pub duty: &'static str,
    /// Adds each item that exists to the sample, once.
    pub observe: for<'a> fn(&'a Local, &'a mut Sample) -> LocalBoxFuture<'a, Result<()>>,
}

/// The fingerprints and the sizes of the lines that accrue, by the ends of their keys.
type OpenLines = BTreeMap<String, (u64, Sizes)>;

fn id_in(key: &str) -> Option<&str> {
    key.rsplit('/').nth(1)
}

/// What a source keeps between its samples, because it cannot count everything each time.
#[derive(Default)]
pub struct Memory {
    /// The samples that this process has taken.
    pub samples: u64,
    /// The sizes that each id had in the last sample, also in one of another process.
    pub sizes: BTreeMap<String, Sizes>,
    /// The name of the item that was counted last.
    pub cursor: String,
    /// The volume that pays for each layer of a deleted origin.
    pub payers: BTreeMap<VolumeId, VolumeId>,
}

fn fingerprint(item: &Item, sizes: Sizes) -> u64 {
    let mut hasher = DefaultHasher::new();
    (item, sizes).hash(&mut hasher);
    hasher.finish()
}

struct Change {
    key: String,
    /// None ends the line.
    state: Option<(Item, Sizes)>,
}

/// One look at all items. It holds only those that have changed.
#[derive(Default)]
pub struct Sample {
    unseen: OpenLines,
    seen: OpenLines,
    changes: Vec<Change>,
    pub memory: Memory,
}

impl Sample {
    pub fn add(&mut self, item: Item, sizes: Sizes) {
        let key = item.key();
        let current = (fingerprint(&item, sizes), sizes);
        self.seen.insert(key.clone(), current);
        if self.unseen.remove(&key) != Some(current) {
            self.changes.push(Change { key, state: Some((item, sizes)) });
        }
    }

    /// The ids of the items that the last sample had, and this one lacks so far.
    pub fn unseen_ids(&self) -> Vec<String> {
        self.unseen.keys().filter_map(|key| id_in(key).map(str::to_owned)).collect()
    }
}

/// Any number may work on a ledger, and each may be dropped at any point.
pub struct Sampler {
    source: Source,
    local: Local,
    store: Store,
    open: OpenLines,
    memory: Memory,
    /// The month and the revision of the head for which `open` holds.
    cached_for: Option<(Month, u64)>,
}

impl Source {
    /// Samples whenever this process leads, for as long as it is polled.
    #[boxed]
    pub async fn run(self, local: &Local) {
        let duty = Duty::new(self.duty, "could not record the usage for billing", Backoff::fixed(PERIOD_MIN));
        let handle = Handle::attach(&local.client, &local.cluster);
        // A cluster that starts has more urgent work.
        runtime::sleep(PERIOD_MIN).await;
        match duty.run(|| self.lead(local, &handle, &duty)).await {}
    }

    /// A failure ends the leadership, because another host may do better.
    async fn lead(self, local: &Local, handle: &Handle, duty: &Duty) -> Result<()> {
        let _leadership = handle.lead(self.duty).await?;
        let session = local.client.session();
        let mut sampler = Sampler::new(self, local);
        while local.client.session() == session {
            duty.step(sampler.sample_and_expire()).await?;
            let periods = sampler.open.len().div_ceil(ITEMS_PER_PERIOD) as u32;
            runtime::sleep((PERIOD_MIN * periods).clamp(PERIOD_MIN, PERIOD_MAX)).await;
        }
        Ok(())
    }
}

impl Sampler {
    pub fn new(source: Source, local: &Local) -> Self {
        let store = Handle::attach(&local.client, &local.cluster).store();
        Self {
            source,
            local: local.clone(),
            store,
            open: OpenLines::new(),
            memory: Memory::default(),
            cached_for: None,
        }
    }

    async fn sample_and_expire(&mut self) -> Result<()> {
        let clock = self.local.clock().await?;
        self.sample(Timestamp::from_nanos(clock.status().believed_ns)).await?;
        if clock.expiry_time().is_ok() {
            self.expire().await?;
        }
        Ok(())
    }

    /// Takes a sample at the agreed time `now`, and returns the number of lines that it has written.
    #[boxed]
    pub async fn sample(&mut self, now: Timestamp) -> Result<usize> {
        let (mut head, mut revision) = self.source.ledger.head(&self.store).await?;
        let previous = head.clone();
        head.advance(now);
        let month = Month::of(head.sampled_ns);
        if month < head.kept_from {
            return Err(Error::Refused(format!("the cluster's time is in {month}, whose usage has expired")));
        }
        // The first sample of a month also stands for the moments before it.
        let is_first = previous.meters.iter().all(|meter| meter.month != month);
        let reading = if is_first { 0 } else { head.seconds(month) };
        if self.cached_for.take() != Some((month, revision)) {
            self.load(month).await?;
        }
        if self.memory.samples == 0 {
            self.remember_sizes();
        }
        let memory = std::mem::take(&mut self.memory);
        let mut sample = Sample { unseen: std::mem::take(&mut self.open), memory, ..Sample::default() };
        (self.source.observe)(&self.local, &mut sample).await?;
        // Lines end before others begin, so that an interruption never leaves an item with two.
        let ended = sample.unseen.into_keys().map(|key| Change { key, state: None });
        let changes: Vec<Change> = ended.chain(sample.changes).collect();
        let unchanged = changes.is_empty().then_some(&changes[..]);
        for some in changes.chunks(BATCH_LINES_MAX).chain(unchanged) {
            let batch = self.apply(&mut head, month, reading, some).await?;
            revision = self.commit(batch, &head, revision).await?;
        }
        self.open = sample.seen;
        self.memory = Memory { samples: sample.memory.samples + 1, ..sample.memory };
        self.remember_sizes();
        self.cached_for = Some((month, revision));
        Ok(changes.len())
    }

    fn remember_sizes(&mut self) {
        self.memory.sizes.clear();
        for (id, (_, sizes)) in self.open.iter().filter_map(|(key, line)| Some((id_in(key)?, line))) {
            let sum = self.memory.sizes.entry(id.to_owned()).or_default();
            *sum = std::array::from_fn(|index| sum[index].saturating_add(sizes[index]));
        }
    }

    async fn load(&mut self, month: Month) -> Result<()> {
        let prefix = self.source.ledger.lines_prefix(month);
        let mut after = String::new();
        self.open.clear();
        loop {
            let (page, is_last) = self.store.page::<Line>(&prefix, &after, PAGE_SIZE).await?;
            for stored in page {
                if let Some(sizes) = stored.value.sizes {
                    let line = (fingerprint(&stored.value.item, sizes), sizes);
                    self.open.insert(stored.key[prefix.len()..].to_owned(), line);
                }
                after = stored.key;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    async fn apply(&self, head: &mut Head, month: Month, reading: u64, changes: &[Change]) -> Result<Batch> {
        let prefix = self.source.ledger.lines_prefix(month);
        let keys: Vec<String> = changes.iter().map(|change| format!("{prefix}{}", change.key)).collect();
        let lines = futures::future::join_all(keys.iter().map(|key| self.store.get::<Line>(key))).await;
        let meter = head.meter_mut(month);
        let mut batch = Batch::new();
        for ((change, key), stored) in changes.iter().zip(&keys).zip(lines) {
            let stored = stored?;
            meter.lines += u64::from(stored.is_none());
            let mut line = stored.map(|stored| stored.value).unwrap_or_default();
            line.accrue(reading);
            line.sizes = None;
            if let Some((item, sizes)) = &change.state {
                line.item = item.clone();
                line.sizes = Some(*sizes);
            }
            batch = batch.put(key, &line);
        }
        Ok(batch)
    }

    async fn commit(&self, batch: Batch, head: &Head, revision: u64) -> Result<u64> {
        let key = self.source.ledger.head_key();
        Ok(self.store.commit(batch.expect(&key, revision).put(&key, head)).await?)
    }

    /// Expires the oldest month of a ledger that is too large, and deletes some records of expired months.
    #[boxed]
    pub async fn expire(&self) -> Result<()> {
        let ledger = self.source.ledger;
        let (mut head, revision) = ledger.head(&self.store).await?;
        if let Some(month) = head.expire_oldest() {
            self.commit(Batch::new(), &head, revision).await?;
            tracing::info!("the usage of {} in {month} has expired", ledger.name());
        }
        let first_kept = format!("{}{}", ledger.prefix(), head.kept_from);
        for _ in 0..DELETIONS_MAX {
            let limit = TRANSACTION_ITEMS_MAX as u32;
            let list = ask::services::List { prefix: ledger.prefix(), after: String::new(), limit };
            let mut expired = self.local.cluster.ask(list).await?.items;
            expired.retain(|entry| entry.key < first_kept);
            if expired.is_empty() {
                break;
            }
            self.store.commit(expired.into_iter().fold(Batch::new(), |batch, entry| batch.delete(entry.key))).await?;
        }
        Ok(())
    }
}
