//! Adds the requests and bytes that an S3 gateway has counted to the sums of a month, exactly once.

use super::{Item, Ledger, Month};
use cairn_macros::boxed;
use cairn_service::{Batch, Error, Record, Store};
use serde::{Deserialize, Serialize};

const BATCH_LINES_MAX: usize = 64;
/// Conflicts in a row with other gateways, after which the counts wait for the next flush.
const CONFLICTS_MAX: usize = 64;

/// An index into [`Counts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counter {
    Reads,
    Writes,
    Deletes,
    Throttled,
    ReceivedBytes,
    SentBytes,
}

pub const COUNTER_COUNT: usize = Counter::SentBytes as usize + 1;
pub type Counts = [u64; COUNTER_COUNT];

/// The traffic of one user in one bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Traffic {
    pub item: Item,
    pub counts: Counts,
}

/// Is committed with each batch of a gateway, and so tells whether a commit without an answer has taken effect.
#[derive(Serialize, Deserialize)]
pub struct Receipt {
    batches: u64,
}

impl Record for Traffic {}
impl Record for Receipt {}

pub fn prefix(month: Month) -> String {
    format!("{}{month}/traffic/", Ledger::S3.prefix())
}

/// The counts of one gateway on their way to the ledger.
#[derive(Clone)]
pub struct TrafficWriter {
    store: Store,
    id: String,
    /// Batches that are known to be committed.
    batches: u64,
    month: Month,
    /// The next batch is at the end.
    pending: Vec<Traffic>,
}

impl TrafficWriter {
    pub fn new(store: Store) -> Self {
        Self { store, id: crate::new_id(), batches: 0, month: Month::default(), pending: Vec::new() }
    }

    /// Takes the counts for the next flush. Each is of another item.
    pub fn stage(&mut self, month: Month, traffic: Vec<Traffic>) {
        assert!(self.pending.is_empty(), "a batch must not change while its outcome is unknown");
        self.month = month;
        self.pending = traffic;
    }

    /// Commits what is staged. After an error, or if it is dropped, the next call does the rest.
    #[boxed]
    pub async fn flush(&mut self) -> Result<(), Error> {
        let mut conflicts = 0;
        while !self.pending.is_empty() {
            let start = self.pending.len().saturating_sub(BATCH_LINES_MAX);
            match self.commit(&self.pending[start..]).await {
                Ok(()) => {
                    self.pending.truncate(start);
                    self.batches += 1;
                    conflicts = 0;
                }
                Err(Error::Conflict { .. }) if conflicts < CONFLICTS_MAX => conflicts += 1,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn commit(&self, additions: &[Traffic]) -> Result<(), Error> {
        let receipt_key = format!("{}{}/receipts/{}", Ledger::S3.prefix(), self.month, self.id);
        let receipt = self.store.get::<Receipt>(&receipt_key).await?;
        if receipt.as_ref().is_some_and(|stored| stored.value.batches > self.batches) {
            return Ok(());
        }
        let mut batch = Batch::new()
            .expect(&receipt_key, receipt.map_or(0, |stored| stored.revision))
            .put(&receipt_key, &Receipt { batches: self.batches + 1 });
        let keys: Vec<String> = additions.iter().map(|traffic| prefix(self.month) + &traffic.item.key()).collect();
        let reads: Vec<_> = keys.iter().map(|key| self.store.get::<Traffic>(key)).collect();
        let sums = futures::future::join_all(reads).await;
        for ((addition, key), stored) in additions.iter().zip(&keys).zip(sums) {
            let (before, revision) = stored?.map(|stored| (stored.value.counts, stored.revision)).unwrap_or_default();
            let counts = std::array::from_fn(|index| addition.counts[index].saturating_add(before[index]));
            batch = batch.expect(key, revision).put(key, &Traffic { item: addition.item.clone(), counts });
        }
        self.store.commit(batch).await.map(drop)
    }
}
