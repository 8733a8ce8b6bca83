//! The log of the changes of a bucket that has feeds, and its consumers. Design: `docs/design/s3-feeds.md`.
//!
//! An entry is added in the transaction of its change, and a write reads nothing here but the next number. Whatever is
//! to be sent passes through the log, also an existing or a refused object, so a key has one request in flight.

#[cfg(test)]
mod tests;

use super::versions::{find, next_sequence};
use crate::feeds::Backlog;
use crate::index::Index;
use crate::keys::{self, CHANGES, CONSUMERS, DOUBTED, HEADS, REFUSED, VERSIONS};
use crate::model::{Object, Which};
use crate::protocol::{LogRequest, Reply};
use crate::shard_map::Share;
use crate::{Error, clock};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Changes that a consumer has in memory.
pub const BATCH_MAX: usize = 256;
/// Changes that one shard keeps for a replication.
pub(super) const BEHIND_MAX: u64 = 1 << 20;
/// It keeps so many times more for a webhook, because no comparison can make up for an event.
const WEBHOOK_RATIO: u64 = 16;
/// Refused keys that one shard lists for a consumer. A comparison finds the others.
const REFUSED_MAX: u64 = 100_000;
/// Rows that one transaction removes for a bucket.
const TRIMMED_MAX: u64 = 4096;
/// A request that may be under way has arrived by then, or never will.
const DOUBT_MS: u64 = 600_000;
/// The pause between two rounds through the refused keys, and what each key adds to it.
const RETRY_MS: u64 = 10_000;
const RETRY_MS_PER_KEY: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3ChangeKind")]
pub enum ChangeKind {
    Put,
    /// A multipart upload was completed.
    Completed,
    /// An object was deleted in a bucket without versioning.
    Deleted,
    /// A delete marker was added.
    Marker,
    VersionDeleted,
    Tagged,
    Untagged,
    /// Nothing has changed, but a replica may differ.
    Compare,
    Copied,
    /// A form was uploaded.
    Posted,
}

impl ChangeKind {
    /// True if it has added a version with content.
    pub fn is_creation(self) -> bool {
        matches!(self, Self::Put | Self::Completed | Self::Copied | Self::Posted)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Change")]
pub struct Change {
    pub kind: ChangeKind,
    pub key: String,
    pub time_ms: u64,
    /// These describe the version that was added, changed or deleted.
    pub sequence: u64,
    pub is_null: bool,
    pub size: u64,
    pub etag: String,
}

/// A consumer that the rules of a bucket ask for.
#[derive(Clone, Debug)]
pub struct Subscription {
    pub bucket: u64,
    pub endpoint: String,
    /// Changes when the rules select other objects.
    pub digest: u64,
    pub is_replication: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Log")]
pub struct Log {
    /// The number of the oldest entry.
    first: u64,
    consumers: Vec<Consumer>,
    /// The ids of removed consumers whose rows are left.
    retired: Vec<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Consumer")]
struct Consumer {
    id: u64,
    endpoint: String,
    digest: u64,
    is_replication: bool,
    /// The number of the first entry that is not confirmed.
    cursor: u64,
    /// A batch was taken and not confirmed.
    is_taken: bool,
    /// It starts when the consumer in this shard has reached this number.
    parent: Option<(u16, u64)>,
    /// The index key at which the scan of the existing objects goes on.
    scan: Option<Vec<u8>>,
    /// The number after the last entry that the scan has added.
    scanned: u64,
    /// The key after which the listing of the destination goes on.
    sweep: Option<String>,
    refused: u64,
    /// A refused key did not fit the list.
    has_unlisted: bool,
    /// When and where the round through the refused keys goes on.
    retry_ms: u64,
    retry_from: Vec<u8>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename = "S3Batch")]
pub struct Batch {
    /// The number of the first change. The others follow without gaps.
    pub first: u64,
    pub changes: Vec<Change>,
    /// The keys among them that a split has given to another shard.
    pub moved: Vec<String>,
    /// Asks for the keys of the destination after this one.
    pub sweep: Option<String>,
}

/// Confirms a [`Batch`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename = "S3Receipt")]
pub struct Receipt {
    /// The number after its last change.
    pub end: u64,
    /// The keys that were replicated, or the reason for which they were not.
    pub outcomes: Vec<(String, Option<String>)>,
    /// The keys for which a request may still arrive.
    pub doubted: Vec<String>,
    pub swept: Option<Swept>,
}

/// A page of the listing of a destination.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename = "S3Swept")]
pub struct Swept {
    pub keys: Vec<String>,
    pub is_truncated: bool,
}

/// The worst comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename = "S3ReplicationState")]
pub enum ReplicationState {
    Completed,
    Pending,
    Failed,
}

/// How far a consumer is.
pub struct Standing {
    pub bucket: u64,
    pub digest: u64,
    pub is_due: bool,
    pub backlog: Backlog,
}

fn entry_key(bucket: u64, number: u64) -> Vec<u8> {
    [&keys::numbered(CHANGES, bucket)[..], &number.to_be_bytes()].concat()
}

/// The number of the next entry. Only a bucket with a log has one.
fn head(index: &Index, bucket: u64) -> Result<Option<u64>, Error> {
    index.get(&keys::numbered(HEADS, bucket))
}

/// Logs a change of `object`, if the bucket has a log.
pub fn append(index: &mut Index, bucket: u64, key: &str, kind: ChangeKind, object: &Object) -> Result<(), Error> {
    let Some(number) = head(index, bucket)? else { return Ok(()) };
    if kind != ChangeKind::Compare && index.full_logs.contains(&bucket) {
        return Err(Error::LogFull);
    }
    let is_new = kind.is_creation() || kind == ChangeKind::Marker;
    let change = Change {
        kind,
        key: key.to_owned(),
        time_ms: if is_new { object.modified_ms } else { clock::creation_ms() },
        sequence: object.sequence,
        is_null: object.is_null,
        size: object.size,
        etag: object.etag.clone(),
    };
    index.put(entry_key(bucket, number), &change);
    index.put(keys::numbered(HEADS, bucket), &(number + 1));
    Ok(())
}

/// As [`append`] for a version from a backup, which counts as a change only if it is the latest.
pub fn append_imported(index: &mut Index, bucket: u64, key: &str, object: &Object) -> Result<(), Error> {
    if head(index, bucket)?.is_none() || find(index, bucket, key, Which::Latest)?.as_ref() != Some(object) {
        return Ok(());
    }
    let kind = if object.is_delete_marker { ChangeKind::Marker } else { ChangeKind::Put };
    append(index, bucket, key, kind, &Object { modified_ms: clock::creation_ms(), ..object.clone() })
}

pub fn compare_later(index: &mut Index, bucket: u64, key: &str) -> Result<(), Error> {
    append(index, bucket, key, ChangeKind::Compare, &Object::default())
}

/// Gives the logs these consumers and no others, and drops some of the entries that all have passed.
pub fn follow(
    index: &mut Index,
    wanted: &[Subscription],
    now_ms: u64,
    behind_max: u64,
) -> Result<Vec<Standing>, Error> {
    let mut buckets = BTreeMap::<u64, Vec<&Subscription>>::new();
    wanted.iter().for_each(|it| buckets.entry(it.bucket).or_default().push(it));
    for (key, ()) in index.first::<()>(&[HEADS], usize::MAX)? {
        buckets.entry(keys::number_of(&key)?).or_default();
    }
    let mut standings = Vec::new();
    let mut full_logs = BTreeSet::new();
    for (bucket, wanted) in buckets {
        let key = keys::numbered(CONSUMERS, bucket);
        let old = index.get::<Log>(&key)?;
        let next = match head(index, bucket)? {
            Some(next) => next,
            None => {
                // It follows the clock, so the numbers of a new log exceed those of an earlier one.
                let first = next_sequence(index)?;
                index.put(keys::numbered(HEADS, bucket), &first);
                first
            }
        };
        let mut log = old.clone().unwrap_or(Log { first: next, ..Log::default() });
        log.subscribe(index, &wanted, next)?;
        log.consumers.iter_mut().for_each(|consumer| consumer.limit(next, behind_max));
        log.trim(index, bucket, next)?;
        for consumer in &log.consumers {
            let mut standing = consumer.standing(index, bucket, next, now_ms)?;
            if next - consumer.cursor >= behind_max * WEBHOOK_RATIO {
                standing.backlog.is_overrun = true;
                full_logs.insert(bucket);
            }
            standings.push(standing);
        }
        if log.consumers.is_empty() && log.retired.is_empty() && log.first == next {
            index.delete(key);
            index.delete(keys::numbered(HEADS, bucket));
        } else if old.as_ref() != Some(&log) {
            index.put(key, &log);
        }
    }
    index.full_logs = full_logs;
    Ok(standings)
}

pub fn apply(index: &mut Index, bucket: u64, endpoint: &str, request: LogRequest, now_ms: u64) -> Result<Reply, Error> {
    let key = keys::numbered(CONSUMERS, bucket);
    let mut log = index.get::<Log>(&key)?.unwrap_or_default();
    let Some(consumer) = log.consumers.iter_mut().find(|it| it.endpoint == endpoint) else { return Ok(Reply::Done) };
    let old = consumer.clone();
    let reply = match request {
        LogRequest::HasPassed(number) if consumer.parent.is_none() && consumer.cursor >= number => Reply::Done,
        LogRequest::HasPassed(number) => Reply::Waits(0, number),
        LogRequest::Take { is_released } => match consumer.parent.filter(|_| !is_released) {
            Some((parent, number)) => Reply::Waits(parent, number),
            None => Reply::Changes(Box::new(consumer.take(index, bucket, now_ms)?)),
        },
        LogRequest::Pass(receipt) => consumer.pass(index, bucket, *receipt, now_ms).map(|()| Reply::Done)?,
    };
    if *consumer != old {
        index.put(key, &log);
    }
    Ok(reply)
}

/// How far the consumers for `endpoints` are with the version of a key that was written at `modified_ms`.
pub fn state(
    index: &Index,
    bucket: u64,
    key: &str,
    endpoints: &[String],
    modified_ms: u64,
) -> Result<ReplicationState, Error> {
    let log = index.get::<Log>(&keys::numbered(CONSUMERS, bucket))?.unwrap_or_default();
    let mut worst = ReplicationState::Completed;
    for endpoint in endpoints {
        let state = match log.consumers.iter().find(|it| it.endpoint == *endpoint) {
            Some(it) if index.get::<()>(&it.refusal_key(key))?.is_some() => ReplicationState::Failed,
            Some(it) if !it.is_comparing() && it.parent.is_none() && !it.has_unlisted => {
                let oldest = index.get::<Change>(&entry_key(bucket, it.cursor))?;
                let is_sent = oldest.is_none_or(|oldest| modified_ms < oldest.time_ms);
                if is_sent { ReplicationState::Completed } else { ReplicationState::Pending }
            }
            _ => ReplicationState::Pending,
        };
        worst = worst.max(state);
    }
    Ok(worst)
}

/// The logs with which a shard that is split off begins: empty, and waiting for those of `parent`.
pub fn bequeath(index: &Index, parent: u16) -> Result<Vec<(u64, Log)>, Error> {
    let mut all = Vec::new();
    for (key, log) in index.first::<Log>(&[CONSUMERS], usize::MAX)? {
        let bucket = keys::number_of(&key)?;
        let next = head(index, bucket)?.ok_or_else(|| Error::Damaged("a log has no head".into()))?;
        let inherit = |it: Consumer| Consumer {
            cursor: next,
            is_taken: false,
            parent: Some((parent, next)),
            refused: 0,
            retry_from: Vec::new(),
            ..it
        };
        let consumers = log.consumers.into_iter().map(inherit).collect();
        all.push((bucket, Log { first: next, consumers, retired: Vec::new() }));
    }
    Ok(all)
}

/// Replaces what an earlier attempt at the split has left.
pub fn inherit(child: &mut Index, logs: Vec<(u64, Log)>) -> Result<(), Error> {
    for table in [HEADS, CONSUMERS] {
        child.first::<()>(&[table], usize::MAX)?.into_iter().for_each(|(key, ())| child.delete(key));
    }
    for (bucket, log) in logs {
        child.put(keys::numbered(HEADS, bucket), &log.first);
        child.put(keys::numbered(CONSUMERS, bucket), &log);
    }
    Ok(())
}

impl Log {
    fn subscribe(&mut self, index: &mut Index, wanted: &[&Subscription], next: u64) -> Result<(), Error> {
        let mut old = std::mem::take(&mut self.consumers);
        for Subscription { endpoint, digest, is_replication, .. } in wanted {
            let known = old.iter().position(|it| it.endpoint == *endpoint && it.is_replication == *is_replication);
            let mut consumer = match known {
                Some(at) => old.remove(at),
                None => Consumer {
                    id: next_sequence(index)?,
                    endpoint: endpoint.clone(),
                    is_replication: *is_replication,
                    cursor: next,
                    ..Consumer::default()
                },
            };
            if *is_replication && (known.is_none() || consumer.digest != *digest) {
                consumer.scan = Some(Vec::new());
            }
            self.consumers.push(Consumer { digest: *digest, ..consumer });
        }
        self.retired.extend(old.iter().map(|consumer| consumer.id));
        Ok(())
    }

    fn trim(&mut self, index: &mut Index, bucket: u64, next: u64) -> Result<(), Error> {
        let passed = self.consumers.iter().map(|consumer| consumer.cursor).min().unwrap_or(next);
        assert!(self.first <= passed, "no consumer is behind the start of its log");
        let end = passed.min(self.first + TRIMMED_MAX);
        (self.first..end).for_each(|number| index.delete(entry_key(bucket, number)));
        self.first = end;
        if let Some(id) = self.retired.last() {
            let mut rows = index.first::<()>(&keys::numbered(REFUSED, *id), TRIMMED_MAX as usize)?;
            rows.extend(index.first::<()>(&keys::numbered(DOUBTED, *id), TRIMMED_MAX as usize)?);
            if rows.is_empty() {
                self.retired.pop();
            }
            rows.into_iter().for_each(|(key, ())| index.delete(key));
        }
        Ok(())
    }
}

impl Consumer {
    fn is_comparing(&self) -> bool {
        self.scan.is_some() || self.sweep.is_some() || self.cursor < self.scanned
    }

    fn refusal_key(&self, key: &str) -> Vec<u8> {
        [&keys::numbered(REFUSED, self.id), key.as_bytes()].concat()
    }

    fn compare_both(&mut self) {
        self.scan = Some(Vec::new());
        self.sweep = Some(String::new());
    }

    /// Drops what a replication is too far behind for, because a comparison makes up for it.
    fn limit(&mut self, next: u64, behind_max: u64) {
        if self.is_replication && next - self.cursor > behind_max {
            self.cursor = next;
            self.compare_both();
        }
    }

    /// The rows of the doubted keys whose time has come.
    fn due_doubts(&self, index: &Index, now_ms: u64, limit: usize) -> Result<Vec<(Vec<u8>, String)>, Error> {
        let prefix = keys::numbered(DOUBTED, self.id);
        let end = [&prefix[..], &(now_ms + 1).to_be_bytes()].concat();
        let mut rows = index.first::<String>(&prefix, limit)?;
        rows.retain(|(position, _)| *position < end);
        Ok(rows)
    }

    fn doubt(&self, index: &mut Index, key: &str, now_ms: u64) {
        let due = (now_ms + DOUBT_MS).to_be_bytes();
        index.put([&keys::numbered(DOUBTED, self.id)[..], &due, key.as_bytes()].concat(), &key);
    }

    fn is_retry_due(&self, now_ms: u64) -> bool {
        (self.refused > 0 || self.has_unlisted) && self.retry_ms <= now_ms
    }

    fn standing(&self, index: &Index, bucket: u64, next: u64, now_ms: u64) -> Result<Standing, Error> {
        let example = index.first::<(String, String)>(&keys::numbered(REFUSED, self.id), 1)?.pop();
        let backlog = Backlog {
            endpoint: self.endpoint.clone(),
            pending: next - self.cursor,
            oldest_ms: index.get::<Change>(&entry_key(bucket, self.cursor))?.map(|change| change.time_ms),
            is_comparing: self.is_comparing(),
            is_overrun: self.sweep.is_some(),
            refused: self.refused,
            refusal: example.map(|(_, (key, why))| format!("{}: {why}", key.escape_debug())),
            ..Backlog::default()
        };
        let is_due = backlog.pending > 0
            || backlog.is_comparing
            || self.parent.is_some()
            || self.is_retry_due(now_ms)
            || !self.due_doubts(index, now_ms, 1)?.is_empty();
        Ok(Standing { bucket, digest: self.digest, is_due, backlog })
    }

    fn take(&mut self, index: &mut Index, bucket: u64, now_ms: u64) -> Result<Batch, Error> {
        self.parent = None;
        let share = index.get::<Share>(keys::SHARE)?;
        let has_room = index.get::<()>(&entry_key(bucket, self.cursor + BATCH_MAX as u64))?.is_none();
        if has_room {
            self.add_existing(index, bucket, share)?;
            self.add_retries(index, bucket, now_ms)?;
        }
        let prefix = keys::numbered(CHANGES, bucket);
        let entries = index.scan::<Change>(&prefix, &entry_key(bucket, self.cursor))?.take(BATCH_MAX);
        let changes = entries.map(|entry| Ok(entry?.1)).collect::<Result<Vec<Change>, Error>>()?;
        let is_repeated = std::mem::replace(&mut self.is_taken, !changes.is_empty());
        if is_repeated && self.is_replication {
            changes.iter().for_each(|change| self.doubt(index, &change.key, now_ms));
        }
        let is_moved = |change: &&Change| share.is_some_and(|share| !share.has(bucket, &change.key));
        Ok(Batch {
            first: self.cursor,
            moved: changes.iter().filter(is_moved).map(|change| change.key.clone()).collect(),
            changes,
            sweep: self.sweep.clone().filter(|_| has_room && self.scan.is_none()),
        })
    }

    fn add_existing(&mut self, index: &mut Index, bucket: u64, share: Option<Share>) -> Result<(), Error> {
        let Some(from) = self.scan.take() else { return Ok(()) };
        let prefix = keys::numbered(VERSIONS, bucket);
        let positions = index.scan::<()>(&prefix, &from)?.take(BATCH_MAX);
        let mut names = positions.map(|entry| keys::key_of(&entry?.0)).collect::<Result<Vec<String>, Error>>()?;
        self.scan = names.get(BATCH_MAX - 1).map(|last| keys::after_name(VERSIONS, bucket, last));
        names.dedup();
        for key in names.iter().filter(|key| share.is_none_or(|share| share.has(bucket, key))) {
            compare_later(index, bucket, key)?;
        }
        self.scanned = head(index, bucket)?.unwrap_or(0);
        Ok(())
    }

    fn add_retries(&mut self, index: &mut Index, bucket: u64, now_ms: u64) -> Result<(), Error> {
        for (position, key) in self.due_doubts(index, now_ms, BATCH_MAX)? {
            index.delete(position);
            compare_later(index, bucket, &key)?;
        }
        if !self.is_retry_due(now_ms) {
            return Ok(());
        }
        let prefix = keys::numbered(REFUSED, self.id);
        let rows = index.scan::<(String, String)>(&prefix, &self.retry_from)?.take(BATCH_MAX);
        let rows = rows.collect::<Result<Vec<_>, Error>>()?;
        rows.iter().try_for_each(|(_, (key, _))| compare_later(index, bucket, key))?;
        self.retry_from = rows.get(BATCH_MAX - 1).map(|(last, _)| [last, &[0][..]].concat()).unwrap_or_default();
        if self.retry_from.is_empty() {
            self.retry_ms = now_ms + RETRY_MS + self.refused * RETRY_MS_PER_KEY;
            if !self.is_comparing() && std::mem::take(&mut self.has_unlisted) {
                self.compare_both();
            }
        }
        Ok(())
    }

    fn pass(&mut self, index: &mut Index, bucket: u64, receipt: Receipt, now_ms: u64) -> Result<(), Error> {
        if head(index, bucket)? < Some(receipt.end) {
            return Err(Error::Conflict);
        }
        self.cursor = self.cursor.max(receipt.end);
        self.is_taken = false;
        receipt.doubted.iter().for_each(|key| self.doubt(index, key, now_ms));
        for (key, refusal) in receipt.outcomes {
            self.note_outcome(index, key, refusal, now_ms)?;
        }
        // After another overrun, the sweep starts again when the new scan has ended.
        let Some(Swept { keys: listed, is_truncated }) = receipt.swept.filter(|_| self.scan.is_none()) else {
            return Ok(());
        };
        let share = index.get::<Share>(keys::SHARE)?;
        for key in listed.iter().filter(|key| share.is_none_or(|share| share.has(bucket, key))) {
            if find(index, bucket, key, Which::Latest)?.is_none() {
                compare_later(index, bucket, key)?;
            }
        }
        self.sweep = listed.last().filter(|_| is_truncated).cloned();
        Ok(())
    }

    fn note_outcome(&mut self, index: &mut Index, key: String, why: Option<String>, now_ms: u64) -> Result<(), Error> {
        let position = self.refusal_key(&key);
        let is_listed = self.refused > 0 && index.get::<()>(&position)?.is_some();
        match why {
            Some(_) if !is_listed && self.refused >= REFUSED_MAX => self.has_unlisted = true,
            Some(why) => {
                if self.refused == 0 {
                    self.retry_ms = now_ms + RETRY_MS;
                }
                self.refused += u64::from(!is_listed);
                index.put(position, &(key, why));
            }
            None if is_listed => {
                self.refused -= 1;
                index.delete(position);
            }
            None => {}
        }
        Ok(())
    }
}
