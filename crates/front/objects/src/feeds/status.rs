//! How far the feeds are, as the owners of the shards last published it.

use super::{EndpointKind, rules_of};
use crate::catalog::Catalog;
use cairn_macros::boxed;
use cairn_service::{Error, Record, Store};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The prefix of the records.
pub const PROGRESS: &str = "s3/feeds/";

/// What one feed has yet to send, in one shard or in all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    pub bucket: String,
    pub endpoint: String,
    pub pending: u64,
    /// The time of the oldest change that is not sent.
    pub oldest_ms: Option<u64>,
    pub is_comparing: bool,
    /// Its log is full. A replication then compares both buckets, and a webhook stops the changes of its bucket.
    pub is_overrun: bool,
    pub refused: u64,
    /// One of the refused keys, with the reason.
    pub refusal: Option<String>,
    pub error: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// Of the rules that the shard follows.
    pub digest: u64,
    pub backlog: Backlog,
}

impl Record for Progress {}

/// The replication of a bucket, or its events for one webhook.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3Feed)]
pub struct FeedInfo {
    /// The name of the bucket.
    pub bucket: String,
    /// The name of the endpoint.
    pub endpoint: String,
    /// What the endpoint receives.
    pub kind: EndpointKind,
    /// Its rules, in words.
    pub rules: Vec<String>,
    /// `current`, `sending`, `comparing` (the existing objects), `failing` or `disabled`.
    pub state: &'static str,
    /// The changes that wait.
    pub pending: u64,
    /// The age of the oldest of them.
    pub lag_seconds: u64,
    /// The objects that could not be sent. They are tried again.
    pub refused: u64,
    /// Why it does not advance, or one refused key with the reason.
    pub error: Option<String>,
}

pub(super) fn progress_of(shard: u16) -> String {
    format!("{PROGRESS}{shard}/")
}

pub(super) fn progress_key(shard: u16, bucket: u64, endpoint: &str) -> String {
    format!("{}{bucket:016x}/{endpoint}", progress_of(shard))
}

impl Backlog {
    pub fn lag_seconds(&self, now_ms: u64) -> u64 {
        self.oldest_ms.map_or(0, |oldest| now_ms.saturating_sub(oldest) / 1000)
    }

    fn add(&mut self, other: Self) {
        self.pending += other.pending;
        self.oldest_ms = self.oldest_ms.into_iter().chain(other.oldest_ms).min();
        self.is_comparing |= other.is_comparing;
        self.is_overrun |= other.is_overrun;
        self.refused += other.refused;
        self.refusal = self.refusal.take().or(other.refusal);
        self.error = self.error.take().or(other.error);
    }
}

/// The sum of each feed, with the number of shards that have reported it.
async fn sums(store: &Store) -> Result<BTreeMap<(String, String), (Backlog, usize)>, Error> {
    let mut all = BTreeMap::new();
    for stored in store.list::<Progress>(PROGRESS).await? {
        let backlog = stored.value.backlog;
        let empty =
            Backlog { bucket: backlog.bucket.clone(), endpoint: backlog.endpoint.clone(), ..Backlog::default() };
        let (sum, count) = all.entry((backlog.bucket.clone(), backlog.endpoint.clone())).or_insert((empty, 0));
        sum.add(backlog);
        *count += 1;
    }
    Ok(all)
}

/// The backlog of each feed. It reads no secret.
#[boxed]
pub async fn backlogs(store: &Store) -> Result<Vec<Backlog>, Error> {
    Ok(sums(store).await?.into_values().map(|(sum, _)| sum).collect())
}

fn describe(rule: &super::Rule) -> String {
    let mut words = vec![format!("keys {}*{}", rule.prefix, rule.suffix)];
    words.extend(rule.tags.iter().map(|(key, value)| format!("tag {key}={value}")));
    words.extend(rule.events.iter().cloned());
    words.extend(rule.deletes.then(|| "with deletions".to_owned()));
    words.extend(rule.disabled.then(|| "disabled".to_owned()));
    words.join(", ")
}

impl Catalog {
    /// All feeds, by bucket.
    #[boxed]
    pub async fn list_feeds(&self) -> Result<Vec<FeedInfo>, Error> {
        let buckets = self.refresh().await?.buckets().await?;
        let shard_count = self.layout().await?.map_or(0, |layout| layout.indexes.len());
        let mut sums = sums(&self.handle.store()).await?;
        let mut all = Vec::new();
        for (bucket, kind) in buckets.iter().flat_map(|it| [(it, EndpointKind::Bucket), (it, EndpointKind::Webhook)]) {
            let mut by_endpoint = BTreeMap::<String, Vec<super::Rule>>::new();
            for rule in rules_of(bucket, kind) {
                by_endpoint.entry(rule.endpoint.clone()).or_default().push(rule);
            }
            for (endpoint, rules) in by_endpoint {
                let (backlog, count) = sums.remove(&(bucket.name.clone(), endpoint.clone())).unwrap_or_default();
                let state = match () {
                    () if rules.iter().all(|rule| rule.disabled) => "disabled",
                    () if backlog.error.is_some() || backlog.refused > 0 => "failing",
                    () if backlog.is_comparing => "comparing",
                    () if backlog.pending > 0 || count < shard_count => "sending",
                    () => "current",
                };
                all.push(FeedInfo {
                    bucket: bucket.name.clone(),
                    endpoint,
                    kind,
                    rules: rules.iter().map(describe).collect(),
                    state,
                    pending: backlog.pending,
                    lag_seconds: backlog.lag_seconds(crate::clock::present_ms()),
                    refused: backlog.refused,
                    error: backlog.error.or(backlog.refusal),
                });
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Endpoint, Rule, Stamp};
    use super::*;

    fn keeps<T: Serialize + serde::de::DeserializeOwned>(json: &str) {
        assert_eq!(serde_json::to_string(&serde_json::from_str::<T>(json).unwrap()).unwrap(), json);
    }

    #[test]
    fn records_have_their_documented_form() {
        keeps::<Endpoint>(concat!(
            r#"{"name":"dr","kind":"bucket","url":"https://s3.example.com/b","users":["02"],"region":null,"#,
            r#""access_key":"A","secret":"S","ca_certificate":null,"virtual_host":false}"#
        ));
        keeps::<Rule>(concat!(
            r#"{"id":"1","endpoint":"dr","arn":"","disabled":false,"priority":null,"prefix":"a/","suffix":"","#,
            r#""tags":[["k","v"]],"deletes":false,"events":[]}"#
        ));
        keeps::<Progress>(concat!(
            r#"{"digest":7,"backlog":{"bucket":"b","endpoint":"dr","pending":2,"oldest_ms":1,"is_comparing":false,"#,
            r#""is_overrun":false,"refused":0,"refusal":null,"error":null}}"#
        ));
        let stamp = b"0000000000000003-0000000000000009-e3069283";
        assert_eq!(Stamp::parse("123456789", stamp), Some(Stamp { bucket: 3, sequence: 9 }));
        assert_eq!(Stamp::parse("a copy", stamp), None);
    }
}
