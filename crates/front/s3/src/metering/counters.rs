//! The traffic that this gateway has not added to the ledger yet.

use super::lock;
use cairn_objects::billing::traffic::{COUNTER_COUNT, Counter, Counts, Traffic, TrafficWriter};
use cairn_objects::billing::{self, Item, Month};
use cairn_objects::catalog::Bucket;
use cairn_objects::{Objects, clock};
use cairn_service::{Backoff, Duty, Error};
use cairn_types::Timestamp;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// A killed gateway loses the counts of one period. That grows by the minimum for each [`ACCOUNTS_PER_PERIOD`], which
/// bounds the load on the metadata servers.
const PERIOD_MIN: Duration = Duration::from_secs(1);
const PERIOD_MAX: Duration = Duration::from_secs(20);
const ACCOUNTS_PER_PERIOD: usize = 16;

/// The traffic of one user in one bucket.
pub struct Counters {
    item: Item,
    counts: [AtomicU64; COUNTER_COUNT],
}

impl Counters {
    pub fn add(&self, counter: Counter, amount: u64) {
        self.counts[counter as usize].fetch_add(amount, Ordering::Relaxed);
    }
}

/// The ids of a bucket and of a user. Both exist, which bounds the number of accounts.
type AccountKey = (Option<u64>, String);

#[derive(Default)]
pub struct Accounts(Mutex<BTreeMap<AccountKey, Arc<Counters>>>);

fn now() -> Timestamp {
    Timestamp::from_millis(clock::present_ms())
}

fn period_for(accounts: usize) -> Duration {
    (PERIOD_MIN * accounts.div_ceil(ACCOUNTS_PER_PERIOD) as u32).clamp(PERIOD_MIN, PERIOD_MAX)
}

impl Accounts {
    pub(super) fn counters(&self, bucket: Option<&Bucket>, user_id: &str, user_name: &str) -> Arc<Counters> {
        let key = (bucket.map(|bucket| bucket.id), user_id.to_owned());
        let new = || Arc::new(Counters { item: billing::item(bucket, user_id, user_name), counts: Default::default() });
        Arc::clone(lock(&self.0).entry(key).or_insert_with(new))
    }

    fn take(&self) -> Vec<Traffic> {
        let mut traffic = Vec::new();
        lock(&self.0).retain(|_, counters| {
            // Asked first, because a request may add its last bytes and end at any moment.
            let is_in_use = Arc::get_mut(counters).is_none();
            let counts = counters.counts.each_ref().map(|count| count.swap(0, Ordering::Relaxed));
            if counts != Counts::default() {
                traffic.push(Traffic { item: counters.item.clone(), counts });
            }
            is_in_use
        });
        traffic
    }

    /// Flushes periodically, at the end of a month, and once more after `stop`.
    pub async fn run(self: Arc<Self>, objects: Objects, mut stop: oneshot::Receiver<()>) {
        let duty = Duty::new("s3-traffic", "could not record the traffic for billing", Backoff::fixed(PERIOD_MAX));
        let mut writer = TrafficWriter::new(objects.catalog().handle().store());
        let mut is_stopping = false;
        let mut month = Month::of(now());
        let mut ended_months = Vec::new();
        let mut period = PERIOD_MIN;
        while !is_stopping {
            is_stopping = timeout(period.min(month.end().saturating_since(now())), &mut stop).await.is_ok();
            period = period_for(lock(&self.0).len());
            let present_month = Month::of(now());
            if present_month != month {
                // Set aside, so that a flush that fails cannot carry them into the next month.
                ended_months.push((month, self.take()));
                month = present_month;
            }
            duty.note("", &duty.step(self.flush(&mut writer, month, &mut ended_months)).await);
        }
    }

    async fn flush(
        &self,
        writer: &mut TrafficWriter,
        month: Month,
        ended_months: &mut Vec<(Month, Vec<Traffic>)>,
    ) -> Result<(), Error> {
        writer.flush().await?;
        if ended_months.is_empty() && lock(&self.0).is_empty() {
            return Ok(());
        }
        while let Some((ended_month, traffic)) = ended_months.pop() {
            writer.stage(ended_month, traffic);
            writer.flush().await?;
        }
        writer.stage(month, self.take());
        writer.flush().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_saved_each_second_unless_there_are_many() {
        assert_eq!([0, 16, 17, 100_000].map(|accounts| period_for(accounts).as_secs()), [1, 1, 2, 20]);
    }

    #[test]
    fn a_long_download_is_counted_as_it_goes_and_each_byte_once() {
        let accounts = Accounts::default();
        let take = || Vec::from_iter(accounts.take().iter().map(|traffic| traffic.counts[Counter::SentBytes as usize]));
        let download = accounts.counters(None, "01", "ann");
        download.add(Counter::SentBytes, 5);
        assert_eq!(take(), [5]);
        assert!(take().is_empty());
        download.add(Counter::SentBytes, 7);
        drop(download);
        assert_eq!(take(), [7]);
        assert!(lock(&accounts.0).is_empty());
    }
}
