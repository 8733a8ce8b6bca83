//! Lifecycle rules: expiry of objects, old versions and delete markers, and abort of stale uploads. Each gateway
//! applies them to its own shards. Every deletion is conditional, so a concurrent write is never lost to one.

use crate::attributes::{DAY_MS, format_time, millis};
use crate::call::set;
use crate::documents;
use crate::error::Result;
use cairn_objects::catalog::Bucket;
use cairn_objects::model::{Condition, Grantee, Object, Which};
use cairn_objects::{After, Entry, Error, Kind, Listing, Objects, clock};
use cairn_service::{Backoff, Duty};
use hyper::HeaderMap;
use s3s::dto::{BucketLifecycleConfiguration, LifecycleRule, Tag, TimestampFormat};
use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const RULES_MAX: usize = 1000;
/// Counting what new rules would delete ends here.
const COUNTED_MAX: u64 = 10_000;
/// The end of the last year that a date can be written for.
const DATE_MS_MAX: u64 = 253_402_300_799_000;
const PASSES_PER_DAY: u32 = 24;
/// The first pause after a pass has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// A pass reads every key. After so long it counts as stalled, and goes on.
const PASS_TIME_MAX: Duration = Duration::from_secs(86_400);

/// The objects that a rule is about.
pub struct Filter<'a> {
    pub prefix: &'a str,
    pub tags: Vec<&'a Tag>,
    pub larger_than: Option<i64>,
    pub smaller_than: Option<i64>,
}

impl<'a> Filter<'a> {
    pub fn of(rule: &'a LifecycleRule) -> Self {
        let filter = rule.filter.as_ref();
        let and = rule.filter.as_ref().and_then(|it| it.and.as_ref());
        let prefix = rule.prefix.as_deref().or(filter.and_then(|it| it.prefix.as_deref()));
        Self {
            prefix: prefix.or(and.and_then(|it| it.prefix.as_deref())).unwrap_or_default(),
            tags: filter
                .and_then(|it| it.tag.as_ref())
                .into_iter()
                .chain(and.and_then(|it| it.tags.as_ref()).into_iter().flatten())
                .collect(),
            larger_than: filter
                .and_then(|it| it.object_size_greater_than)
                .max(and.and_then(|it| it.object_size_greater_than)),
            smaller_than: filter
                .and_then(|it| it.object_size_less_than)
                .into_iter()
                .chain(and.and_then(|it| it.object_size_less_than))
                .min(),
        }
    }

    fn selects(&self, key: &str, object: &Object) -> bool {
        let has = |tag: &&Tag| {
            let wanted = (tag.key.clone().unwrap_or_default(), tag.value.clone().unwrap_or_default());
            object.attributes.tags.contains(&wanted)
        };
        key.starts_with(self.prefix)
            && self.tags.iter().all(has)
            && self.larger_than.is_none_or(|size| object.size.cast_signed() > size)
            && self.smaller_than.is_none_or(|size| object.size.cast_signed() < size)
    }
}

/// Checks rules, and gives an id to those without one.
pub fn validate(rules: &mut [LifecycleRule]) -> Result {
    if rules.is_empty() || rules.len() > RULES_MAX {
        return Err(fail!(MalformedXML, "a lifecycle configuration has 1 to {RULES_MAX} rules"));
    }
    let mut ids = BTreeSet::new();
    for rule in rules {
        let id = rule.id.get_or_insert_with(|| crate::digests::hex(&cairn_env_real::random_bytes::<12>()));
        if id.len() > 255 || !ids.insert(id.clone()) {
            return Err(fail!(InvalidArgument, "the id of a rule is unique and has at most 255 characters"));
        }
        let prefixes = [&rule.prefix, &rule.filter.as_ref().and_then(|it| it.prefix.clone())];
        let and_prefix = rule.filter.as_ref().and_then(|it| it.and.as_ref()?.prefix.as_ref());
        if !["Enabled", "Disabled"].contains(&rule.status.as_str())
            || prefixes.into_iter().flatten().chain(and_prefix).count() > 1
        {
            return Err(fail!(MalformedXML, "a rule has at most one prefix, and the status Enabled or Disabled"));
        }
        if rule.transitions.is_some() || rule.noncurrent_version_transitions.is_some() {
            return Err(fail!(InvalidStorageClass, "transitions are not supported: there is one storage class"));
        }
        let days = [
            rule.expiration.as_ref().map(|it| it.days.unwrap_or(1)),
            rule.noncurrent_version_expiration.as_ref().map(|it| it.noncurrent_days.unwrap_or(0)),
            rule.abort_incomplete_multipart_upload.as_ref().map(|it| it.days_after_initiation.unwrap_or(0)),
        ];
        if days.iter().flatten().min().is_none_or(|days| *days < 1) {
            return Err(fail!(InvalidArgument, "a rule needs an action, and its number of days must be positive"));
        }
        if rule.expiration.as_ref().is_some_and(|it| {
            it.date.as_ref().is_some_and(|date| !millis(date).is_multiple_of(DAY_MS) || it.days.is_some())
        }) {
            return Err(fail!(InvalidArgument, "an expiration has either days or a date at midnight UTC"));
        }
    }
    Ok(())
}

/// The enabled rules of a bucket.
struct Rules {
    rules: Vec<LifecycleRule>,
    day_ms: u64,
}

impl Rules {
    fn of(bucket: &Bucket, day_ms: u64) -> Result<Self> {
        let mut rules = documents::get::<BucketLifecycleConfiguration>(bucket)?.map(|it| it.rules).unwrap_or_default();
        rules.retain(|rule| rule.status.as_str() == "Enabled");
        Ok(Self { rules, day_ms })
    }

    fn selecting<'a>(&'a self, key: &'a str, object: &'a Object) -> impl Iterator<Item = &'a LifecycleRule> {
        self.rules.iter().filter(move |rule| Filter::of(rule).selects(key, object))
    }

    /// Adds `days` to the time `ms`, and rounds up to midnight UTC.
    fn after(&self, ms: u64, days: i32) -> u64 {
        (ms + u64::from(days.unsigned_abs()) * self.day_ms).next_multiple_of(self.day_ms)
    }

    /// When the latest version of a key expires, and by which rule.
    fn expiry<'a>(&'a self, key: &'a str, object: &'a Object) -> Option<(u64, &'a str)> {
        let time = |rule: &'a LifecycleRule| {
            let expiration = rule.expiration.as_ref()?;
            let time =
                expiration.date.as_ref().map(millis).or(expiration.days.map(|it| self.after(object.modified_ms, it)));
            Some((time?, rule.id.as_deref().unwrap_or_default()))
        };
        self.selecting(key, object).filter_map(time).min()
    }

    fn is_due(&self, key: &str, object: &Object, role: Role, now: u64) -> bool {
        let is_over = |since, days: Option<i32>| days.is_some_and(|days| self.after(since, days) <= now);
        let mut rules = self.selecting(key, object);
        match role {
            Role::Latest => self.expiry(key, object).is_some_and(|(time, _)| time <= now),
            Role::LoneMarker => rules
                .filter_map(|rule| rule.expiration.as_ref())
                .any(|it| it.expired_object_delete_marker == Some(true) || is_over(object.modified_ms, it.days)),
            Role::Noncurrent { since_ms, newer } => rules
                .filter_map(|rule| rule.noncurrent_version_expiration.as_ref())
                .any(|it| is_over(since_ms, it.noncurrent_days) && newer >= it.newer_noncurrent_versions.unwrap_or(0)),
            Role::Upload => rules.any(|rule| {
                is_over(
                    object.modified_ms,
                    rule.abort_incomplete_multipart_upload.as_ref().and_then(|it| it.days_after_initiation),
                )
            }),
        }
    }
}

/// Which actions of a rule apply to an entry.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    Latest,
    /// A delete marker that is the only version of its key.
    LoneMarker,
    /// It was replaced at `since_ms`, and `newer` noncurrent versions are newer.
    Noncurrent {
        since_ms: u64,
        newer: i32,
    },
    Upload,
}

/// The header `x-amz-expiration` of the latest version of a key.
pub fn expiration_header(bucket: &Bucket, key: &str, object: &Object) -> Option<String> {
    let rules = Rules::of(bucket, DAY_MS).ok()?;
    let (time, id) = rules.expiry(key, object).filter(|(time, _)| *time < DATE_MS_MAX)?;
    Some(format!("expiry-date=\"{}\", rule-id=\"{id}\"", format_time(time, TimestampFormat::HttpDate)))
}

/// Sets the headers that say when a rule aborts an upload.
pub fn announce_abort(reply: &mut HeaderMap, bucket: &Bucket, key: &str, initiated_ms: u64) {
    let Ok(rules) = Rules::of(bucket, DAY_MS) else { return };
    // A pass sees an upload without a size or tags.
    let upload = Object::default();
    let aborts = rules.selecting(key, &upload).filter_map(|rule| {
        let days = rule.abort_incomplete_multipart_upload.as_ref()?.days_after_initiation?;
        Some((rules.after(initiated_ms, days), rule.id.as_deref().unwrap_or_default()))
    });
    if let Some((time, id)) = aborts.min().filter(|(time, _)| *time < DATE_MS_MAX) {
        set(reply, "x-amz-abort-date", format_time(time, TimestampFormat::HttpDate));
        set(reply, "x-amz-abort-rule-id", id);
    }
}

struct Pass<'a> {
    objects: &'a Objects,
    bucket: &'a Bucket,
    rules: Rules,
    purpose: Purpose<'a>,
}

#[derive(Clone, Copy)]
enum Purpose<'a> {
    /// Deletes what is due in a shard.
    Expire { shard: u16 },
    /// Counts what is due in all shards, and is not under the `old` rules.
    Count { old: &'a Rules, count: &'a AtomicU64 },
}

impl Pass<'_> {
    async fn apply(&self, key: &str, listed: &Object, role: Role) -> std::result::Result<(), Error> {
        let objects = self.objects;
        let bucket = self.bucket;
        let version = if listed.is_null { Which::Null } else { Which::Id(listed.sequence) };
        let mut object = listed.clone();
        if role != Role::Upload && self.rules.rules.iter().any(|rule| !Filter::of(rule).tags.is_empty()) {
            object.attributes.tags = objects.get(bucket, key, version, false).await?.object.attributes.tags;
        }
        if let Purpose::Count { old, count } = self.purpose {
            let now = clock::present_ms();
            let is_new = self.rules.is_due(key, &object, role, now) && !old.is_due(key, &object, role, now);
            count.fetch_add(u64::from(is_new && !object.is_delete_marker), Relaxed);
            return Ok(());
        }
        if !clock::expiry_ms().is_ok_and(|now| self.rules.is_due(key, &object, role, now)) {
            return Ok(());
        }
        if role == Role::Upload {
            return objects.abort(bucket, key, object.sequence).await;
        }
        if objects.awaits_replication(bucket, key, &object).await? {
            return Ok(());
        }
        let condition = Condition {
            unchanged: Some((object.sequence, object.revision)),
            is_noncurrent: matches!(role, Role::Noncurrent { .. }),
            ..Condition::default()
        };
        let which = if role == Role::Latest { Which::Latest } else { version };
        objects.delete(bucket, key, which, Grantee::BucketOwner, condition, false).await.map(drop)
    }

    async fn run(&self, kind: Kind) -> Result {
        let mut listing = Listing { kind, prefix: String::new(), delimiter: String::new(), after: None, limit: 1000 };
        // The previous entry's key and modification time, and the count of that key's noncurrent versions so far.
        let mut previous_entry: Option<(String, u64, i32)> = None;
        loop {
            // The rules or the versioning state may have changed during a long pass.
            let present = self.objects.catalog().refresh().await?.bucket(&self.bucket.name).await?;
            if matches!(self.purpose, Purpose::Expire { .. }) && present.as_deref() != Some(self.bucket) {
                return Ok(());
            }
            let page = match self.purpose {
                Purpose::Expire { shard } => self.objects.list_shards(self.bucket, &listing, &[shard]).await?,
                Purpose::Count { count, .. } if count.load(Relaxed) >= COUNTED_MAX => return Ok(()),
                Purpose::Count { .. } => self.objects.list(self.bucket, &listing).await?,
            };
            // The last entry of a full page is only looked at, and starts the next page.
            let count = page.entries.len() - usize::from(page.is_truncated);
            for (n, Entry { key, object, is_latest }) in page.entries[..count].iter().enumerate() {
                let Some(object) = object else { continue };
                let is_oldest = page.entries.get(n + 1).is_none_or(|next| next.key != *key);
                let role = match previous_entry.take().filter(|(previous, ..)| previous == key) {
                    _ if kind == Kind::Uploads => Some(Role::Upload),
                    _ if *is_latest && object.is_delete_marker => is_oldest.then_some(Role::LoneMarker),
                    _ if *is_latest => Some(Role::Latest),
                    previous => previous.map(|(_, since_ms, newer)| Role::Noncurrent { since_ms, newer }),
                };
                let noncurrent_count = if let Some(Role::Noncurrent { newer, .. }) = role { newer + 1 } else { 0 };
                previous_entry = Some((key.clone(), object.modified_ms, noncurrent_count));
                listing.after = Some(After { key: key.clone(), sequence: Some(object.sequence) });
                let Some(role) = role else { continue };
                match self.apply(key, object, role).await {
                    Err(Error::PreconditionFailed | Error::Locked | Error::NoSuchVersion | Error::NoSuchUpload) => {}
                    outcome => outcome?,
                }
            }
            if !page.is_truncated {
                return Ok(());
            }
        }
    }
}

/// The objects and versions that `rules` would delete at once, and those of the bucket do not.
pub async fn newly_due(objects: &Objects, bucket: &Bucket, mut rules: Vec<LifecycleRule>) -> Result<Option<String>> {
    validate(&mut rules)?;
    let old = Rules::of(bucket, DAY_MS)?;
    rules.retain(|rule| {
        let deletes = rule.expiration.is_some() || rule.noncurrent_version_expiration.is_some();
        deletes && rule.status.as_str() == "Enabled"
    });
    if rules.is_empty() {
        return Ok(None);
    }
    if !objects.find_gateway().await? {
        let is_used = objects.catalog().usage().await?.get(&bucket.id).is_some_and(|usage| usage.objects > 0);
        return Ok(is_used.then(|| "the objects that are past them, which only a gateway can count".to_owned()));
    }
    let count = AtomicU64::new(0);
    let purpose = Purpose::Count { old: &old, count: &count };
    Pass { objects, bucket, rules: Rules { rules, day_ms: DAY_MS }, purpose }.run(Kind::Versions).await?;
    let count = count.into_inner();
    let or_more = if count >= COUNTED_MAX { " or more" } else { "" };
    Ok((count > 0).then(|| format!("{count}{or_more} object(s) or version(s) that are past them already")))
}

async fn apply_to_bucket(objects: &Objects, bucket: &Bucket, day_ms: u64) -> Result {
    for shard in objects.own_shards().await? {
        let pass = Pass { objects, bucket, rules: Rules::of(bucket, day_ms)?, purpose: Purpose::Expire { shard } };
        pass.run(Kind::Versions).await?;
        pass.run(Kind::Uploads).await?;
    }
    Ok(())
}

/// Applies the rules of every bucket. A failure in one bucket does not stop the others.
async fn apply_to_all(objects: &Objects, day: Duration) -> std::result::Result<(), String> {
    clock::refresh(objects.catalog().handle()).await.map_err(|error| error.to_string())?;
    if let Err(hold) = clock::expiry_ms() {
        tracing::info!("the lifecycle rules wait, because {hold}");
        return Ok(());
    }
    let buckets = async { objects.catalog().refresh().await?.buckets().await }.await;
    let buckets = buckets.map_err(|error| error.to_string())?;
    let mut failures = Vec::new();
    for bucket in buckets.iter().filter(|bucket| documents::has::<BucketLifecycleConfiguration>(bucket)) {
        let outcome = apply_to_bucket(objects, bucket, day.as_millis() as u64).await;
        failures.extend(outcome.err().map(|error| format!("bucket {}: {}", bucket.name, error.0)));
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
}

/// Applies the rules of all buckets periodically.
pub async fn run(objects: Objects, day: Duration) {
    let period = day / PASSES_PER_DAY;
    let duty = Duty::new("s3-lifecycle", "could not apply the lifecycle rules", Backoff::new(RETRY_PAUSE, period));
    let duty = duty.with_step_limit(PASS_TIME_MAX);
    let mut pause = period;
    loop {
        tokio::time::sleep(pause).await;
        let _step = duty.begin_step();
        pause = match apply_to_all(&objects, day).await {
            Ok(()) => {
                duty.note_success("");
                period
            }
            Err(error) => duty.note_failure("", &error),
        };
    }
}
