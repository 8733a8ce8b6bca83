//! Sums the lines and the traffic of a month.

use super::ledger::{Line, PAGE_SIZE};
use super::traffic::{self, Counter, Traffic};
use super::{Item, Ledger, Month};
use crate::access::Scope;
use crate::{Error, Result};
use cairn_macros::boxed;
use cairn_service::{Handle, Store, Stored};
use cairn_types::Timestamp;
use cairn_wire::mds::plans::{TERMS, Terms};
use cairn_wire::mds::projects::PROJECT_TAG;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use utoipa::ToSchema;

pub(super) const HOUR_SECONDS: f64 = 3600.0;
/// By this time after a month the gateways have added its traffic, also those whose clocks are a little behind.
const TRAFFIC_DELAY_MAX: Duration = Duration::from_secs(300);

/// What the rows of a report stand for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grouping {
    Volume,
    Tag,
    Tier,
    User,
    Bucket,
    Project,
    Template,
}

impl Grouping {
    fn parse(text: Option<&str>, has_tag: bool) -> Result<Self> {
        let invalid = |text: &str| Err(Error::Invalid(text.to_owned()));
        match text {
            None | Some("tag") if has_tag => Ok(Self::Tag),
            None | Some("volume") => Ok(Self::Volume),
            Some("tag") => invalid("usage by tag needs the key of a tag"),
            Some("tier" | "user" | "bucket" | "project" | "template") if has_tag => {
                invalid("a tag applies only to usage by volume or by tag")
            }
            Some("project") => Ok(Self::Project),
            Some("template") => Ok(Self::Template),
            Some("tier") => Ok(Self::Tier),
            Some("user") => Ok(Self::User),
            Some("bucket") => Ok(Self::Bucket),
            Some(_) => invalid("usage is summed by `volume`, `tag`, `tier`, `project`, `template`, `user` or `bucket`"),
        }
    }

    pub(super) fn ledger(self) -> Ledger {
        if matches!(self, Self::User | Self::Bucket) { Ledger::S3 } else { Ledger::Volumes }
    }
}

/// A report, as a user has asked for it.
#[derive(Clone, Copy, Debug)]
pub struct UsageRequest<'a> {
    pub month: &'a str,
    pub by: Option<&'a str>,
    pub tag: Option<&'a str>,
    /// The ids of the S3 users of the caller's project, if it is limited to one.
    pub s3_users: Option<&'a [String]>,
}

/// The usage of one calendar month in UTC.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MonthlyUsage {
    /// The month, as `YYYY-MM`.
    pub month: String,
    /// The month is over, and all its samples are in.
    pub is_final: bool,
    /// The time that the byte-hours cover.
    pub sampled_hours: f64,
    /// The time that has passed without samples. The byte-hours leave it out.
    pub unsampled_hours: f64,
    /// The number of rows, including those that a limit has cut off.
    pub total: usize,
    pub rows: Vec<UsageRow>,
    #[serde(skip)]
    pub(super) grouping: Grouping,
    #[serde(skip)]
    pub(super) has_tag: bool,
}

/// One row of a month's usage. A field that does not apply is null, false or zero.
#[derive(Clone, Debug, Default, PartialEq, Serialize, ToSchema)]
pub struct UsageRow {
    /// The id of the volume or bucket. A later one of the same name has another.
    pub id: Option<String>,
    /// Its last name in the month.
    pub name: Option<String>,
    /// The id of the S3 user.
    pub user_id: Option<String>,
    /// The name of the S3 user.
    pub user: Option<String>,
    /// The value of the requested tag.
    pub tag_value: Option<String>,
    /// The name of the project.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Its id. A later project of the same name has another, and one from before release 0.6.0 has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project_id: Option<String>,
    /// What the project has stored: `volumes`, `files`, `objects` or `backups`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// The template of the volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    pub tier: Option<u8>,
    /// The row is for time in the trash.
    pub in_trash: bool,
    /// The sizes of volumes over time.
    pub provisioned_byte_hours: f64,
    /// The bytes of volumes and their snapshots, or of objects, over time. They count as written, before compression.
    pub stored_byte_hours: f64,
    /// The same for volumes after compression, with their replicas and parity.
    pub raw_byte_hours: f64,
    /// The stored bytes at the last sample of the month.
    pub stored_bytes: u64,
    /// GET and HEAD requests, including listings.
    pub read_requests: u64,
    /// PUT and POST requests.
    pub write_requests: u64,
    pub delete_requests: u64,
    /// Requests that a limit of the user has refused.
    pub throttled_requests: u64,
    /// Bytes in the bodies of requests.
    pub received_bytes: u64,
    /// Bytes in the bodies of responses.
    pub sent_bytes: u64,
}

impl MonthlyUsage {
    /// What a reader must know before billing from it.
    pub fn warning(&self) -> Option<String> {
        let Self { unsampled_hours, month, .. } = self;
        (*unsampled_hours > 0.0)
            .then(|| format!("{unsampled_hours:.2} hours of {month} have no samples; the byte-hours leave them out"))
    }
}

pub(super) struct Sums<'a> {
    grouping: Grouping,
    tag: Option<&'a str>,
    /// Each with the reading of the meter at which its name was seen.
    rows: BTreeMap<String, (UsageRow, u64)>,
}

impl<'a> Sums<'a> {
    pub fn new(grouping: Grouping, tag: Option<&'a str>) -> Self {
        Self { grouping, tag, rows: BTreeMap::new() }
    }

    fn row(&mut self, item: Item, seen_at: u64) -> &mut UsageRow {
        let non_empty = |text: String| (!text.is_empty()).then_some(text);
        let tag_value = self.tag.and_then(|key| item.tag(key)).map(str::to_owned);
        let Item { id, name, tier, in_trash, user_id, user, account, template, .. } = item;
        let account = account.split_once('@').filter(|_| self.grouping == Grouping::Project);
        let (project, project_id) = account.map(|(name, id)| (name.to_owned(), id.to_owned())).unzip();
        // Only volumes have a tier.
        let kind = account.map(|_| if tier.is_some() { "volumes".to_owned() } else { name.clone() });
        let template = template.filter(|_| matches!(self.grouping, Grouping::Project | Grouping::Template));
        let id = non_empty(id).filter(|_| matches!(self.grouping, Grouping::Volume | Grouping::Bucket));
        let key = format!("{id:?} {user_id} {tag_value:?} {account:?} {kind:?} {template:?} {tier:?} {in_trash}");
        let new = UsageRow { id, user_id: non_empty(user_id), tag_value, tier, in_trash, ..UsageRow::default() };
        let new = UsageRow { project, project_id: project_id.and_then(non_empty), kind, template, ..new };
        let (row, named_at) = self.rows.entry(key).or_insert((new, 0));
        if row.id.is_some() && seen_at >= *named_at {
            row.name = Some(name);
            *named_at = seen_at;
        }
        row.user = row.user.take().or(non_empty(user));
        row
    }

    pub fn add_line(&mut self, mut line: Line, reading: u64) {
        let seen_at = if line.sizes.is_some() { u64::MAX } else { line.since };
        line.accrue(reading);
        let [provisioned, stored, raw] = line.byte_seconds.map(|sum| (sum / HOUR_SECONDS).round());
        let [_, stored_bytes, _] = line.sizes.unwrap_or_default();
        let row = self.row(line.item, seen_at);
        row.provisioned_byte_hours += provisioned;
        row.stored_byte_hours += stored;
        row.raw_byte_hours += raw;
        row.stored_bytes = row.stored_bytes.saturating_add(stored_bytes);
    }

    fn add_traffic(&mut self, traffic: Traffic) {
        let counts = traffic.counts;
        let row = self.row(traffic.item, 0);
        row.read_requests += counts[Counter::Reads as usize];
        row.write_requests += counts[Counter::Writes as usize];
        row.delete_requests += counts[Counter::Deletes as usize];
        row.throttled_requests += counts[Counter::Throttled as usize];
        row.received_bytes += counts[Counter::ReceivedBytes as usize];
        row.sent_bytes += counts[Counter::SentBytes as usize];
    }

    pub fn into_rows(self) -> Vec<UsageRow> {
        let mut rows: Vec<UsageRow> = self.rows.into_values().map(|(row, _)| row).collect();
        rows.sort_by(|one, other| (&one.name, &one.user).cmp(&(&other.name, &other.user)));
        rows
    }
}

/// The usage of a month. A limited caller gets the time in which volumes had its tag, or were in its project.
#[boxed]
pub async fn report(handle: &Handle, scope: &Scope, request: UsageRequest<'_>) -> Result<MonthlyUsage> {
    let grouping = Grouping::parse(request.by, request.tag.is_some())?;
    let ledger = grouping.ledger();
    if ledger == Ledger::S3 && scope.is_limited() && request.s3_users.is_none() {
        return Err(Error::Forbidden("a token that is limited to a tag cannot read the usage of S3".to_owned()));
    }
    let now = Timestamp::from_nanos(handle.clock().await?.status().believed_ns);
    let month = Month::parse(request.month, now)?;
    if month > Month::of(now) {
        return Err(Error::Invalid(format!("the month {month} has not begun")));
    }
    let store = handle.store();
    let (head, _) = ledger.head(&store).await?;
    let reading = head.seconds(month);
    let mut sums = Sums::new(grouping, request.tag);
    let mut account = String::new();
    if let Some(name) = scope.project().filter(|_| ledger != Ledger::S3) {
        let terms = store.get::<Terms>(&format!("{TERMS}{name}")).await?.map(|stored| stored.value);
        account = Item::account_of(name, &terms.unwrap_or_default().id);
    }
    let is_visible = |item: &Item| match ledger {
        Ledger::S3 => request.s3_users.is_none_or(|users| users.contains(&item.user_id)),
        _ => scope.allows(|key| item.tag(key)) && (account.is_empty() || item.account == account),
    };
    for source in [ledger].into_iter().chain((grouping == Grouping::Project).then_some(Ledger::Projects)) {
        let reading = if source == ledger { reading } else { source.head(&store).await?.0.seconds(month) };
        // Release 0.5.0 kept the lines of its projects among the others.
        let own = if account.is_empty() || account.ends_with('@') { String::new() } else { format!("{account}/") };
        for_each_line(&store, &format!("{}{own}", source.lines_prefix(month)), |line| {
            if is_visible(&line.item) && (grouping != Grouping::Project || line.item.tag(PROJECT_TAG).is_some()) {
                sums.add_line(line, reading);
            }
        })
        .await?;
    }
    if ledger == Ledger::S3 {
        let all = store.list::<Traffic>(&traffic::prefix(month)).await?.into_iter().map(|stored| stored.value);
        all.filter(|traffic| is_visible(&traffic.item)).for_each(|traffic| sums.add_traffic(traffic));
    }
    // Read again, because the month may have begun to expire meanwhile.
    let kept_from = ledger.head(&store).await?.0.kept_from;
    if month < kept_from {
        return Err(Error::NotFound(format!("the usage of {month} has expired; the oldest month is {kept_from}")));
    }
    let rows = sums.into_rows();
    Ok(MonthlyUsage {
        month: month.to_string(),
        is_final: head.settled_until(now) >= month.end() + TRAFFIC_DELAY_MAX,
        sampled_hours: reading as f64 / HOUR_SECONDS,
        unsampled_hours: head.unsampled_seconds(month, now) as f64 / HOUR_SECONDS,
        total: rows.len(),
        rows,
        grouping,
        has_tag: request.tag.is_some(),
    })
}

/// Passes the lines with this prefix on, a page at a time.
pub async fn for_each_line(store: &Store, prefix: &str, mut take: impl FnMut(Line)) -> Result<()> {
    let mut next = Some(String::new());
    while let Some(after) = next {
        let (page, is_last) = store.page::<Line>(prefix, &after, PAGE_SIZE).await?;
        next = page.last().filter(|_| !is_last).map(|last| last.key.clone());
        for Stored { value: mut line, .. } in page {
            if let Some(name) = line.item.tag(PROJECT_TAG).filter(|_| line.item.account.is_empty()) {
                line.item.account = Item::account_of(name, "");
            }
            take(line);
        }
    }
    Ok(())
}

/// When a ledger got its last sample, if ever.
#[boxed]
pub async fn last_sample(store: &Store, ledger: Ledger) -> Result<Option<Timestamp>> {
    let (head, revision) = ledger.head(store).await?;
    Ok((revision != 0).then_some(head.sampled_ns))
}
