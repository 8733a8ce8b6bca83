//! Sends the log of one bucket in one shard to one endpoint, a batch at a time.

use crate::client::Client;
use crate::destination::{Destination, locate};
use crate::replica::Replicator;
use crate::{Failure, events};
use cairn_objects::Objects;
use cairn_objects::catalog::Bucket;
use cairn_objects::feeds::{
    BATCH_MAX, Batch, Change, ChangeKind, EndpointKind, FeedId, Receipt, Rule, Swept, rules_of,
};
use cairn_objects::model::Versioning;
use cairn_service::Backoff;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::SemaphorePermit;
use tokio::time::sleep;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
/// Lets changes gather, because each batch costs two commits of the index.
const GATHER_PAUSE: Duration = Duration::from_millis(100);
/// Failures after which a key counts as refused, if the destination answers otherwise.
const ATTEMPTS_MAX: u32 = 6;

pub(crate) struct Sender {
    pub objects: Objects,
    pub feed: FeedId,
    pub bucket: Arc<Bucket>,
    /// Those for this endpoint.
    pub rules: Vec<Rule>,
    pub client: Arc<Client>,
}

/// The changes of one key in a batch, with their numbers.
#[derive(Default)]
struct Lane {
    changes: Vec<(u64, Change)>,
    done: usize,
    failures: u32,
    failure: Option<Failure>,
    refusal: Option<String>,
    is_doubted: bool,
}

impl Lane {
    fn is_open(&self) -> bool {
        self.done < self.changes.len()
    }
}

/// The rules of a bucket that are in force for an endpoint.
pub(crate) fn rules_for(bucket: &Bucket, kind: EndpointKind, endpoint: &str) -> Vec<Rule> {
    let mut rules = rules_of(bucket, kind);
    rules.retain(|rule| rule.endpoint == endpoint && !rule.disabled);
    rules
}

/// True if both give the same changes to an endpoint.
pub(crate) fn sends_alike(old: &Bucket, new: &Bucket, kind: EndpointKind, endpoint: &str) -> bool {
    old.id == new.id
        && old.owner == new.owner
        && old.versioning == new.versioning
        && rules_for(old, kind, endpoint) == rules_for(new, kind, endpoint)
}

impl Sender {
    /// Ends when there is nothing to send. It is safe to drop at any point.
    pub async fn run(&self) {
        loop {
            match self.send_batch().await {
                Ok(0) => return self.objects.note_feed_error(&self.feed, None),
                Ok(count) if count < BATCH_MAX => sleep(GATHER_PAUSE).await,
                Ok(_) => {}
                Err(failure) => return self.wait_after(&failure, 3).await,
            }
        }
    }

    async fn wait_after(&self, failure: &Failure, failures: u32) {
        self.objects.note_feed_error(&self.feed, Some(failure.to_string()));
        sleep(BACKOFF.pause(failures)).await;
    }

    fn destination(&self) -> Result<Destination<'_>, Failure> {
        locate(&self.client).map_err(|error| Failure::Outage(error.to_string()))
    }

    fn is_replication(&self) -> bool {
        self.client.endpoint.kind == EndpointKind::Bucket
    }

    /// The supervisor learns of new rules later than the log, which may hold changes for them already.
    async fn has_present_rules(&self) -> Result<bool, Failure> {
        let view = self.objects.catalog().refresh().await?;
        let present = view.bucket(&self.bucket.name).await?;
        let kind = self.client.endpoint.kind;
        Ok(present.is_some_and(|present| sends_alike(&self.bucket, &present, kind, &self.feed.endpoint)))
    }

    /// Returns the number of changes and listed keys that it has dealt with.
    async fn send_batch(&self) -> Result<usize, Failure> {
        let mut permit = self.client.batches.acquire().await.ok();
        let Some(batch) = self.objects.take_changes(&self.feed).await? else { return Ok(0) };
        if batch.changes.is_empty() && batch.sweep.is_none() {
            return Ok(0);
        }
        if !self.has_present_rules().await? {
            return Ok(0);
        }
        let mut receipt = Receipt { end: batch.first + batch.changes.len() as u64, ..Receipt::default() };
        for (key, lane) in self.send_changes(&batch, &mut permit).await {
            if self.is_replication() {
                receipt.doubted.extend(lane.is_doubted.then(|| key.clone()));
                receipt.outcomes.push((key, lane.refusal));
            }
        }
        // A destination that cannot be listed still gets the changes.
        let swept = self.sweep(batch.sweep.as_deref()).await;
        receipt.swept = swept.clone().ok().flatten();
        self.objects.pass_changes(&self.feed, receipt).await?;
        let listed = swept?.map_or(0, |swept| swept.keys.len());
        self.objects.note_feed_error(&self.feed, None);
        Ok(batch.changes.len() + listed)
    }

    /// Finds the objects whose deletions were dropped from the log. With versioning, the scan finds their markers.
    async fn sweep(&self, after: Option<&str>) -> Result<Option<Swept>, Failure> {
        let Some(after) = after else { return Ok(None) };
        if self.bucket.versioning != Versioning::Off || self.rules.iter().all(|rule| !rule.deletes) {
            return Ok(Some(Swept::default()));
        }
        self.destination()?.list(after).await.map(Some)
    }

    /// Returns when each change was sent or refused, however long an outage lasts.
    async fn send_changes(&self, batch: &Batch, permit: &mut Option<SemaphorePermit<'_>>) -> BTreeMap<String, Lane> {
        let mut lanes = BTreeMap::<String, Lane>::new();
        for (change, number) in batch.changes.iter().zip(batch.first..) {
            lanes.entry(change.key.clone()).or_default().changes.push((number, change.clone()));
        }
        let mut rounds = 0;
        loop {
            let mut open: Vec<&mut Lane> = lanes.values_mut().collect();
            open.retain(|lane| lane.is_open());
            // During an outage, one request at a time finds out whether it has ended.
            let probe = (0..open.len()).min_by_key(|at| open[*at].failures).filter(|_| rounds > 0);
            let mut failure = None;
            if let Some(at) = probe {
                self.advance(batch, open[at]).await;
                failure = open[at].failure.clone();
            }
            if failure.is_none() {
                let mut sending = Vec::new();
                for lane in open {
                    sending.push(self.advance(batch, lane));
                }
                join_all(sending).await;
                failure = lanes.values().find_map(|lane| lane.failure.clone());
            }
            let Some(failure) = failure else { return lanes };
            rounds += 1;
            // An event that a webhook keeps refusing must not hold up the other buckets.
            if rounds >= ATTEMPTS_MAX && (lanes.len() == 1 || lanes.values().any(|lane| !lane.is_open())) {
                *permit = None;
            }
            self.wait_after(&failure, rounds).await;
        }
    }

    async fn advance(&self, batch: &Batch, lane: &mut Lane) {
        let _permit = self.client.keys.acquire().await;
        lane.failure = None;
        while lane.is_open() {
            let (number, change) = &lane.changes[lane.done];
            match self.send(batch, *number, change).await {
                Ok(()) => {}
                Err(Failure::Refused(why) | Failure::Unsupported(why)) => lane.refusal = Some(why),
                Err(failure) => {
                    lane.is_doubted |= matches!(failure, Failure::Unanswered(_));
                    lane.failures += 1;
                    if lane.failures < ATTEMPTS_MAX || !self.is_destination_up().await {
                        // A round of timeouts takes minutes.
                        self.objects.note_feed_error(&self.feed, Some(failure.to_string()));
                        lane.failure = Some(failure);
                        return;
                    }
                    lane.refusal = Some(failure.to_string());
                }
            }
            lane.done += 1;
        }
    }

    async fn is_destination_up(&self) -> bool {
        match self.destination() {
            Ok(destination) if self.is_replication() => destination.is_up().await,
            _ => false,
        }
    }

    async fn send(&self, batch: &Batch, number: u64, change: &Change) -> Result<(), Failure> {
        if !self.is_replication() {
            let Some(message) = events::message(&self.bucket, &self.rules, number, change) else { return Ok(()) };
            return events::post(&self.client, message).await;
        }
        // The shard that has the key now may be sending it.
        if change.kind == ChangeKind::Compare && batch.moved.contains(&change.key) {
            return Ok(self.objects.compare_later(&self.bucket, &change.key).await?);
        }
        let destination = self.destination()?;
        let replicator = Replicator { objects: &self.objects, bucket: &self.bucket, rules: &self.rules, destination };
        replicator.apply(change).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_objects::feeds::NOTIFICATION;

    #[test]
    fn a_sender_is_outdated_by_any_change_of_its_own_rules() {
        let bucket = |rules: &str| Bucket {
            documents: [(NOTIFICATION.to_owned(), format!("[{rules}]"))].into(),
            ..Bucket::default()
        };
        let old = bucket(r#"{"endpoint":"hook","suffix":".jpg"}"#);
        for (rules, is_alike) in [
            (r#"{"endpoint":"hook","suffix":".jpg"},{"endpoint":"other"}"#, true),
            (r#"{"endpoint":"hook","suffix":".png"}"#, false),
            (r#"{"endpoint":"hook","suffix":".jpg","disabled":true}"#, false),
        ] {
            assert_eq!(sends_alike(&old, &bucket(rules), EndpointKind::Webhook, "hook"), is_alike, "{rules}");
        }
    }
}
