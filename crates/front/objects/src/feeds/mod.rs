//! A *feed* sends the changes of a bucket to an *endpoint*: objects to another S3 service, or events to a webhook.
//! Design: `docs/design/s3-feeds.md`.
//!
//! This module has the records and the calls to the log of a shard. `cairn-feeds` does the sending.

mod endpoints;
pub(crate) mod keeper;
mod rules;
mod status;

pub use crate::shard::log::{BATCH_MAX, Batch, Change, ChangeKind, Receipt, ReplicationState, Swept};
pub use cairn_records::s3::ENDPOINTS;
pub use endpoints::{Endpoint, EndpointChange, EndpointInfo, EndpointKind};
pub use keeper::{FeedId, Work};
pub use rules::{FeedChange, NOTIFICATION, REPLICATION, Rule, Stamp, rules_of};
pub use status::{Backlog, FeedInfo, PROGRESS, backlogs};

use crate::catalog::Bucket;
use crate::model::Object;
use crate::protocol::{KeyRequest, LogRequest, Reply, Request};
use crate::{Error, Objects, lock};
use tokio::sync::watch;

impl Objects {
    /// The feeds of the shards that are open at this gateway.
    pub fn feeds(&self) -> watch::Receiver<Vec<Work>> {
        self.0.board.work.subscribe()
    }

    /// Sets or clears the reason for which a feed does not advance.
    pub fn note_feed_error(&self, feed: &FeedId, error: Option<String>) {
        let mut errors = lock(&self.0.board.errors);
        match error {
            Some(error) => errors.insert(feed.clone(), error),
            None => errors.remove(feed),
        };
    }

    async fn ask_log(&self, shard: u16, feed: &FeedId, request: LogRequest) -> Result<Reply, Error> {
        self.ask(shard, Request::Log { bucket: feed.bucket, endpoint: feed.endpoint.clone(), request }).await
    }

    /// The next changes to send. They are returned again until [`Objects::pass_changes`] confirms them. There are none
    /// while the shard from which this one was split has older ones.
    pub async fn take_changes(&self, feed: &FeedId) -> Result<Option<Batch>, Error> {
        let mut reply = self.ask_log(feed.shard, feed, LogRequest::Take { is_released: false }).await?;
        if let Reply::Waits(parent, number) = reply {
            reply = self.ask_log(parent, feed, LogRequest::HasPassed(number)).await?;
            if matches!(reply, Reply::Done) {
                reply = self.ask_log(feed.shard, feed, LogRequest::Take { is_released: true }).await?;
            }
        }
        Ok(if let Reply::Changes(batch) = reply { Some(*batch) } else { None })
    }

    pub async fn pass_changes(&self, feed: &FeedId, receipt: Receipt) -> Result<(), Error> {
        self.ask_log(feed.shard, feed, LogRequest::Pass(Box::new(receipt))).await.map(drop)
    }

    /// Has the shard of a key compare it with its replicas.
    pub async fn compare_later(&self, bucket: &Bucket, key: &str) -> Result<(), Error> {
        self.on_key(bucket, key, KeyRequest::Compare, None).await.map(drop)
    }

    async fn state_at(
        &self,
        bucket: &Bucket,
        key: &str,
        object: &Object,
        rules: Vec<Rule>,
    ) -> Result<Option<ReplicationState>, Error> {
        if rules.is_empty() {
            return Ok(None);
        }
        let endpoints = rules.into_iter().map(|rule| rule.endpoint).collect();
        let request = KeyRequest::ReplicationState { endpoints, modified_ms: object.modified_ms };
        match self.on_key(bucket, key, request, None).await? {
            Reply::ReplicationState(state) => Ok(Some(state)),
            _ => Err(Error::unexpected_reply()),
        }
    }

    /// The value of `x-amz-replication-status`, if a version has one.
    pub async fn replication_status(
        &self,
        bucket: &Bucket,
        key: &str,
        object: &Object,
    ) -> Result<Option<&'static str>, Error> {
        if Stamp::of(key, object).is_some() {
            return Ok(Some("REPLICA"));
        }
        let mut rules = rules_of(bucket, EndpointKind::Bucket);
        rules.retain(|rule| rule.replicates(key, object));
        Ok(self.state_at(bucket, key, object, rules).await?.map(|state| match state {
            ReplicationState::Completed => "COMPLETED",
            ReplicationState::Pending => "PENDING",
            ReplicationState::Failed => "FAILED",
        }))
    }

    /// True if a destination may still lack this version, which may come from a listing.
    pub async fn awaits_replication(&self, bucket: &Bucket, key: &str, object: &Object) -> Result<bool, Error> {
        let mut rules = rules_of(bucket, EndpointKind::Bucket);
        rules.retain(|rule| rule.has_key(key));
        Ok(self.state_at(bucket, key, object, rules).await?.is_some_and(|it| it != ReplicationState::Completed))
    }
}
