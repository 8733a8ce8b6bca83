//! The rules that say which changes of a bucket go to which endpoint. They are documents of the bucket, in JSON.

use super::status::{Progress, progress_key};
use super::{ChangeKind, EndpointKind};
use crate::catalog::{BUCKETS, Bucket, Catalog, View};
use crate::encryption::{Envelope, KeySource};
use crate::model::Object;
use crate::node::PATIENCE;
use crate::shard::log::Subscription;
use cairn_macros::boxed;
use cairn_service::Error;
use cairn_stdx::checksum::{crc32c, crc64};
use cairn_wire::mds::MdsError;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use utoipa::ToSchema;

/// The names of the two documents.
pub const REPLICATION: &str = "replication";
pub const NOTIFICATION: &str = "notification";
const RULES_MAX: usize = 100;
/// Endpoints of each kind for one bucket.
const FEEDS_MAX: usize = 8;
/// The metadata servers hold all documents, so they must stay small.
const DOCUMENT_SIZE_MAX: usize = 32 << 10;
const POLL_PAUSE: Duration = Duration::from_millis(100);

/// The events that a rule can name.
const EVENTS: [(&str, &[ChangeKind]); 11] = {
    use ChangeKind::*;
    [
        ("s3:ObjectCreated:*", &[Put, Posted, Copied, Completed]),
        ("s3:ObjectCreated:Put", &[Put]),
        ("s3:ObjectCreated:Post", &[Posted]),
        ("s3:ObjectCreated:Copy", &[Copied]),
        ("s3:ObjectCreated:CompleteMultipartUpload", &[Completed]),
        ("s3:ObjectRemoved:*", &[Deleted, VersionDeleted, Marker]),
        ("s3:ObjectRemoved:Delete", &[Deleted, VersionDeleted]),
        ("s3:ObjectRemoved:DeleteMarkerCreated", &[Marker]),
        ("s3:ObjectTagging:*", &[Tagged, Untagged]),
        ("s3:ObjectTagging:Put", &[Tagged]),
        ("s3:ObjectTagging:Delete", &[Untagged]),
    ]
};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rule {
    pub id: String,
    pub endpoint: String,
    /// The role of a replication, or the ARN of a queue or topic, as the client wrote it.
    pub arn: String,
    pub disabled: bool,
    pub priority: Option<i32>,
    pub prefix: String,
    pub suffix: String,
    pub tags: Vec<(String, String)>,
    /// Replication also deletes.
    pub deletes: bool,
    pub events: Vec<String>,
}

/// What a feed sends.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = S3FeedSettings)]
pub struct FeedChange {
    /// Only keys that start with this.
    pub prefix: Option<String>,
    /// For a webhook: only keys that end with this.
    pub suffix: Option<String>,
    /// For a bucket: deleting an object also deletes it at the destination.
    pub deletes: Option<bool>,
    /// For a webhook: Amazon's names of events. Default: `s3:ObjectCreated:*` and `s3:ObjectRemoved:*`.
    pub events: Option<Vec<String>>,
}

impl Rule {
    pub fn has_key(&self, key: &str) -> bool {
        !self.disabled && key.starts_with(&self.prefix) && key.ends_with(&self.suffix)
    }

    /// A replica is not sent on, so that two buckets cannot feed each other for ever.
    pub fn replicates(&self, key: &str, object: &Object) -> bool {
        let has_customer_key =
            matches!(Envelope::of(&object.attributes), Ok(Some(it)) if it.source == KeySource::Customer);
        self.has_key(key)
            && self.tags.iter().all(|tag| object.attributes.tags.contains(tag))
            && Stamp::of(key, object).is_none()
            && !has_customer_key
    }

    pub fn announces(&self, key: &str, kind: ChangeKind) -> bool {
        let is_named = |name: &str| self.events.iter().any(|event| event == name);
        self.has_key(key) && EVENTS.iter().any(|(name, kinds)| kinds.contains(&kind) && is_named(name))
    }

    fn check(&self, kind: EndpointKind) -> Result<(), MdsError> {
        let unknown = self.events.iter().find(|event| EVENTS.iter().all(|(name, _)| name != event));
        let fault = match kind {
            EndpointKind::Bucket if !self.events.is_empty() || !self.suffix.is_empty() => {
                "events and a suffix are for webhooks".to_owned()
            }
            EndpointKind::Bucket if self.deletes && !self.tags.is_empty() => {
                "a rule that filters by tags cannot replicate deletions".to_owned()
            }
            EndpointKind::Webhook if self.deletes => "only a replication sends deletions; name events".to_owned(),
            EndpointKind::Webhook if self.events.is_empty() || unknown.is_some() => {
                format!("a rule has one or more of these events: {}", EVENTS.map(|(name, _)| name).join(", "))
            }
            _ => return Ok(()),
        };
        Err(MdsError::Invalid(fault))
    }
}

/// Names the source of a replica. It holds a checksum of the key, so that a copy under another key is no replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    pub bucket: u64,
    pub sequence: u64,
}

impl Stamp {
    pub const HEADER: &str = "x-amz-meta-cairn-source";
    /// Has the id of the source. It is not stored, so unlike the stamp it does not return with a copy of the replica.
    pub const SENDER_HEADER: &str = "x-cairn-feed";

    pub fn text(self, key: &str) -> String {
        format!("{:016x}-{:016x}-{:08x}", self.bucket, self.sequence, crc32c(key.as_bytes()))
    }

    pub fn parse(key: &str, text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let mut numbers = text.split('-').map(|digits| u64::from_str_radix(digits, 16).ok());
        Some(Self { bucket: numbers.next()??, sequence: numbers.next()?? }).filter(|stamp| stamp.text(key) == text)
    }

    pub fn of(key: &str, object: &Object) -> Option<Self> {
        Self::parse(key, object.attributes.property(Self::HEADER)?)
    }
}

fn document_name(kind: EndpointKind) -> &'static str {
    if kind == EndpointKind::Bucket { REPLICATION } else { NOTIFICATION }
}

pub fn rules_of(bucket: &Bucket, kind: EndpointKind) -> Vec<Rule> {
    bucket.documents.get(document_name(kind)).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// The consumers that the log of a bucket must have.
pub(super) fn subscriptions(bucket: &Bucket) -> Vec<Subscription> {
    let mut all = Vec::new();
    for kind in [EndpointKind::Bucket, EndpointKind::Webhook] {
        let mut digests = BTreeMap::<String, u64>::new();
        for rule in rules_of(bucket, kind).into_iter().filter(|rule| !rule.disabled) {
            let digest = digests.entry(rule.endpoint.clone()).or_default();
            // The id tells a feed from one that was deleted a moment before, and went to another URL.
            *digest = crc64(&crate::index::encode(&(*digest, &rule.id, &rule.prefix, &rule.tags, rule.deletes)));
        }
        let is_replication = kind == EndpointKind::Bucket;
        let subscribe = |(endpoint, digest)| Subscription { bucket: bucket.id, endpoint, digest, is_replication };
        all.extend(digests.into_iter().map(subscribe));
    }
    all
}

fn document(rules: &mut [Rule], kind: EndpointKind) -> Result<String, MdsError> {
    let mut ids = BTreeSet::new();
    for rule in rules.iter_mut() {
        rule.check(kind)?;
        if rule.id.is_empty() {
            rule.id = format!("{:016x}", crate::random_u64());
        }
        if rule.id.len() > 255 || !ids.insert(rule.id.clone()) {
            return Err(MdsError::Invalid("the id of a rule is unique and has at most 255 characters".into()));
        }
    }
    let text = serde_json::to_string(rules).expect("rules are JSON");
    let endpoints: BTreeSet<&str> = rules.iter().map(|rule| rule.endpoint.as_str()).collect();
    if rules.len() > RULES_MAX || endpoints.len() > FEEDS_MAX || text.len() > DOCUMENT_SIZE_MAX {
        let limits = format!("{RULES_MAX} rules, {FEEDS_MAX} endpoints and {DOCUMENT_SIZE_MAX} bytes");
        return Err(MdsError::Invalid(format!("a configuration has at most {limits}")));
    }
    Ok(text)
}

/// One answer for a missing and a forbidden endpoint, so that users learn no names.
async fn check_allowed(view: &View, bucket: &Bucket, kind: EndpointKind, name: &str) -> Result<(), Error> {
    if view.endpoint(name).await?.is_some_and(|it| it.kind == kind && it.users.contains(&bucket.owner)) {
        return Ok(());
    }
    let name = name.escape_debug();
    let advice = "an operator allows that with `cairn s3 endpoint`";
    Err(MdsError::Invalid(format!("the owner of the bucket may use no such endpoint as `{name}`; {advice}")).into())
}

impl Catalog {
    /// Replaces the rules of one kind: all, or those for the endpoint `only`. When it returns, every shard logs for
    /// them.
    #[boxed]
    pub async fn set_rules(
        &self,
        bucket: &Bucket,
        kind: EndpointKind,
        only: Option<&str>,
        rules: &[Rule],
    ) -> Result<(), Error> {
        let plan = move |view: Arc<View>| async move {
            // The caller has checked its permission for this owner.
            let old = view.bucket(&bucket.name).await?.filter(|it| it.id == bucket.id && it.owner == bucket.owner);
            let old = old.ok_or_else(|| MdsError::NotFound(format!("bucket `{}`", bucket.name)))?;
            let mut all = rules_of(&old, kind);
            all.retain(|rule| only.is_some_and(|name| rule.endpoint != name));
            all.extend_from_slice(rules);
            let text = document(&mut all, kind)?;
            for rule in rules {
                check_allowed(&view, &old, kind, &rule.endpoint).await?;
            }
            let mut new = Bucket::clone(&old);
            new.documents.remove(document_name(kind));
            new.documents.extend((!all.is_empty()).then(|| (document_name(kind).to_owned(), text)));
            let batch = self.audit.clone().put(format!("{BUCKETS}{}", new.name), &new);
            Ok::<_, Error>(((new != *old).then_some(batch), ()))
        };
        self.change(plan).await?;
        let begun = Instant::now();
        while !rules.is_empty() && !self.is_followed(&bucket.name).await? {
            if begun.elapsed() > PATIENCE {
                let text = "the rules are stored, but a shard does not follow them yet; see `cairn s3 status`";
                return Err(cairn_export::Error::Failed(text.to_owned()).into());
            }
            sleep(POLL_PAUSE).await;
        }
        Ok(())
    }

    /// A shard that is opened later reads the rules before it serves.
    async fn is_followed(&self, name: &str) -> Result<bool, Error> {
        let bucket = self.refresh().await?.bucket(name).await?;
        let Some((bucket, layout)) = bucket.zip(self.layout().await?) else { return Ok(true) };
        for wanted in subscriptions(&bucket) {
            for shard in 0..layout.map().count {
                let key = progress_key(shard, bucket.id, &wanted.endpoint);
                if self.handle.store().get::<Progress>(&key).await?.is_none_or(|it| it.value.digest != wanted.digest) {
                    return Ok(self.gateways().await?.is_empty());
                }
            }
        }
        Ok(true)
    }

    /// Gives a bucket one rule for an endpoint in place of those that it has for it, or none.
    #[boxed]
    pub async fn set_feed(&self, bucket: &str, endpoint: &str, change: Option<FeedChange>) -> Result<(), Error> {
        let view = self.refresh().await?;
        let found = view.bucket(bucket).await?.ok_or_else(|| MdsError::NotFound(format!("bucket `{bucket}`")))?;
        let kind = view.existing_endpoint(endpoint).await?.kind;
        let old = rules_of(&found, kind).into_iter().find(|rule| rule.endpoint == endpoint);
        let Some(FeedChange { prefix, suffix, deletes, events }) = change else {
            if old.is_none() {
                return Err(MdsError::NotFound(format!("a feed from `{bucket}` to `{endpoint}`")).into());
            }
            return self.set_rules(&found, kind, Some(endpoint), &[]).await;
        };
        let mut events = events.unwrap_or_default();
        if kind == EndpointKind::Webhook && events.is_empty() {
            events = vec!["s3:ObjectCreated:*".to_owned(), "s3:ObjectRemoved:*".to_owned()];
        }
        let rule = Rule {
            id: old.map(|rule| rule.id).unwrap_or_default(),
            endpoint: endpoint.to_owned(),
            arn: kind.arn(endpoint),
            prefix: prefix.unwrap_or_default(),
            suffix: suffix.unwrap_or_default(),
            deletes: deletes.unwrap_or(false),
            events,
            ..Rule::default()
        };
        self.set_rules(&found, kind, Some(endpoint), &[rule]).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feed_that_is_created_again_has_another_digest() {
        let digest = |id: &str| {
            let mut rules = [Rule { id: id.into(), endpoint: "dr".into(), ..Rule::default() }];
            let text = document(&mut rules, EndpointKind::Bucket).unwrap();
            let bucket = Bucket { documents: [(REPLICATION.to_owned(), text)].into(), ..Bucket::default() };
            subscriptions(&bucket)[0].digest
        };
        assert_ne!(digest(""), digest(""));
        assert_eq!(digest("kept"), digest("kept"));
    }
}
