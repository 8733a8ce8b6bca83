//! The records of a ledger, and their arithmetic.
//!
//! Each month has a meter of the seconds that samples have covered. A line accrues its sizes while that meter runs, so
//! it is written only when they change.

use super::Month;
use cairn_service::operation::Result;
use cairn_service::{Record, Store};
use cairn_types::{Timestamp, hex};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::time::Duration;

/// The time between two samples that are further apart is not billed.
pub const GAP_MAX: Duration = Duration::from_secs(1800);
/// Three years and the current month.
const MONTHS_MAX: usize = 37;
/// Beyond this many lines the oldest months expire early.
const LINES_MAX: u64 = 1_500_000;
/// Finished months that stay whatever their size.
const MONTHS_MIN: u32 = 2;
/// Records that are read at a time.
pub const PAGE_SIZE: u32 = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ledger {
    Volumes,
    S3,
    /// The files, objects and backups of each project.
    Projects,
}

impl Ledger {
    pub fn name(self) -> &'static str {
        match self {
            Self::Volumes => "volumes",
            Self::S3 => "s3",
            Self::Projects => "projects",
        }
    }

    pub fn head_key(self) -> String {
        format!("usage/heads/{}", self.name())
    }

    /// The keys below it sort by month.
    pub fn prefix(self) -> String {
        format!("usage/{}/", self.name())
    }

    pub fn lines_prefix(self, month: Month) -> String {
        format!("{}{month}/lines/", self.prefix())
    }

    /// The head and its revision, which is zero before the first sample.
    pub async fn head(self, store: &Store) -> Result<(Head, u64)> {
        let stored = store.get::<Head>(&self.head_key()).await?;
        Ok(stored.map(|stored| (stored.value, stored.revision)).unwrap_or_default())
    }
}

/// Every change of a ledger's lines rewrites this record, on the condition that nobody else has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Head {
    pub sampled_ns: Timestamp,
    /// Earlier months have expired.
    pub kept_from: Month,
    /// Sorted by their month.
    pub meters: Vec<Meter>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Meter {
    pub month: Month,
    pub seconds: u64,
    pub lines: u64,
}

impl Record for Head {}

impl Head {
    pub fn seconds(&self, month: Month) -> u64 {
        self.meters.iter().find(|meter| meter.month == month).map_or(0, |meter| meter.seconds)
    }

    pub fn meter_mut(&mut self, month: Month) -> &mut Meter {
        let index = self.meters.partition_point(|meter| meter.month < month);
        if self.meters.get(index).is_none_or(|meter| meter.month != month) {
            self.meters.insert(index, Meter { month, seconds: 0, lines: 0 });
        }
        &mut self.meters[index]
    }

    /// Runs the meters up to a sample at `now`. A step of the clock, in either direction, adds nothing.
    pub fn advance(&mut self, now: Timestamp) {
        if now.abs_diff(self.sampled_ns) > GAP_MAX {
            self.sampled_ns = now;
        }
        while self.sampled_ns < now {
            let month = Month::of(self.sampled_ns);
            let until = now.min(month.end());
            let elapsed = until.as_secs() - self.sampled_ns.as_secs();
            let meter = self.meter_mut(month);
            meter.seconds = (meter.seconds + elapsed).min(month.length().as_secs());
            self.sampled_ns = until;
        }
    }

    /// The seconds of a month that have passed and will never be billed.
    pub fn unsampled_seconds(&self, month: Month, now: Timestamp) -> u64 {
        let passed = self.settled_until(now).saturating_since(month.start()).min(month.length());
        passed.as_secs().saturating_sub(self.seconds(month))
    }

    /// No later sample adds to the time before this.
    pub fn settled_until(&self, now: Timestamp) -> Timestamp {
        if now.abs_diff(self.sampled_ns) > GAP_MAX { now } else { self.sampled_ns }
    }

    /// Gives up the oldest month if the ledger is too large. It counts months, so a wrong date expires none.
    pub fn expire_oldest(&mut self) -> Option<Month> {
        let lines: u64 = self.meters.iter().map(|meter| meter.lines).sum();
        let needed = self.meters.get(MONTHS_MIN as usize + 1)?.month;
        let is_too_large = self.meters.len() > MONTHS_MAX || lines > LINES_MAX;
        if !is_too_large || needed > Month::of(self.sampled_ns) {
            return None;
        }
        let oldest = self.meters.remove(0).month;
        self.kept_from = oldest.plus(1);
        Some(oldest)
    }
}

/// Bytes that are provisioned, stored, and stored with redundancy.
pub type Sizes = [u64; 3];

/// What a line bills: a volume on one tier with one set of tags, or a bucket with one owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Item {
    pub id: String,
    pub name: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<(String, String)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<u8>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub in_trash: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user_id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// The project as [`Item::account_of`] names it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub account: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
}

impl Item {
    /// Tells a project from a later one of the same name.
    pub fn account_of(project: &str, id: &str) -> String {
        format!("{project}@{id}")
    }

    pub fn project(&self) -> Option<&str> {
        Some(self.account.split_once('@')?.0)
    }

    /// The end of its key. Names are not part of it, so a renamed item keeps its line. The lines of one project follow
    /// each other.
    pub fn key(&self) -> String {
        let mut hash = Sha256::new();
        hash.update([self.tier.unwrap_or(u8::MAX), self.in_trash.into()]);
        for text in self.tags.iter().flat_map(|(key, value)| [key, value]).chain([&self.user_id]).chain(&self.template)
        {
            hash.update(text);
            hash.update([0]);
        }
        let key = format!("{}/{}", self.id, hex::encode(&hash.finalize()[..8]));
        if self.account.is_empty() { key } else { format!("{}/{key}", self.account) }
    }

    pub fn tag(&self, key: &str) -> Option<&str> {
        self.tags.iter().find(|(other, _)| other == key).map(|(_, value)| value.as_str())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Line {
    pub item: Item,
    /// None while the item does not exist.
    pub sizes: Option<Sizes>,
    /// The reading of the month's meter up to which `byte_seconds` is summed.
    pub since: u64,
    /// Floating point, because 7 TiB for a month would overflow 64 bits.
    pub byte_seconds: [f64; 3],
}

impl Record for Line {}

impl Line {
    /// Sums up to a reading of the meter. Doing so twice adds nothing.
    pub fn accrue(&mut self, reading: u64) {
        let elapsed = reading.saturating_sub(self.since);
        for (sum, size) in self.byte_seconds.iter_mut().zip(self.sizes.unwrap_or_default()) {
            *sum += size as f64 * elapsed as f64;
        }
        self.since += elapsed;
    }
}
