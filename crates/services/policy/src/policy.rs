//! Policies as records, and which of them apply to a volume. Format: `docs/formats/bridge.md`.

use crate::calendar::{Calendar, DAY_SECONDS, Period};
use crate::directories::{self, PolicyDirectoryStatus};
use crate::{Retention, stamp, time_of};
use cairn_admin::locks::Mark;
use cairn_admin::settings::{has_tags, split_tag};
use cairn_admin::{Error, Result};
use cairn_macros::boxed;
pub use cairn_records::peers::peer_name_key;
use cairn_service::{Batch, Record, Store, Stored};
use cairn_types::{NameRule, Timestamp};
use cairn_wire::mds::catalog::VolumeDetails;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The prefix of all keys of this crate.
pub const PREFIX: &str = "policy/";
/// The prefix of the policies' keys.
pub const RULES_PREFIX: &str = "policy/rule/";
const STATUS_PREFIX: &str = "policy/status/";
const NAME_SIZE_MAX: usize = 64;
const EVERY_SECONDS: std::ops::RangeInclusive<u64> = 10..=366 * 86_400;
/// Leaves space in a chain of 1,000 layers for other snapshots.
const KEPT_MAX: u32 = 500;
const SELECTORS_MAX: usize = 64;

/// When volumes and directories get snapshots, and how long those are kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// Its name.
    pub name: String,
    /// Seconds between snapshots. The default is the shortest period of `keep`.
    pub every_seconds: Option<u64>,
    /// The time of day at which it runs, as `HH:MM`. Shorter intervals count from it. The default is `00:00`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "02:30")]
    pub at: Option<String>,
    /// The IANA time zone of `at`, and of the periods that `keep` counts. The default is UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "Europe/Berlin")]
    pub time_zone: Option<String>,
    /// The snapshots to keep.
    pub keep: Retention,
    /// It applies to volumes with any of these tags, each `KEY` or `KEY=VALUE`.
    #[serde(default)]
    pub tags: Vec<String>,
    /// It applies to volumes of these templates.
    #[serde(default)]
    pub templates: Vec<String>,
    /// It applies to all volumes. Where a policy that names a volume copies to the same place, that one makes the
    /// copies.
    #[serde(default)]
    pub default: bool,
    /// It applies to these directories, each by its path from the root of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<String>,
    /// Where its snapshots are copied.
    pub copy: Option<PolicyCopy>,
    /// Freezes the file systems of each running guest while its snapshot is taken.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub freeze: bool,
}

impl Record for Policy {}

/// A second place for the snapshots of a policy. Give either `tier` or `peer`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PolicyCopy {
    /// A tier of this cluster, 0 to 3.
    pub tier: Option<u8>,
    /// The name of a peer.
    pub peer: Option<String>,
    /// The snapshots to keep there.
    pub keep: Retention,
}

impl PolicyCopy {
    /// As in `peer dr` or `tier 2`.
    pub(crate) fn place(&self) -> String {
        match &self.peer {
            Some(peer) => format!("peer {peer}"),
            None => format!("tier {}", self.tier.unwrap_or_default()),
        }
    }
}

/// The last run of a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PolicyStatus {
    /// When it began, in nanoseconds since 1970.
    pub run_ns: u64,
    /// Number of volumes to which the policy applied.
    pub volumes: u64,
    /// The first failure, for a volume or a directory.
    pub error: Option<String>,
}

impl Record for PolicyStatus {}

/// A policy and its last run.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct PolicyInfo {
    /// The policy.
    pub policy: Policy,
    /// Absent until it has run with its present settings.
    pub status: Option<PolicyStatus>,
    /// The last run for each of its directories that has had one with the present settings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<PolicyDirectoryStatus>,
    /// When it is due next, in nanoseconds since 1970.
    pub next_run_ns: u64,
    /// In the response to a change: how many existing snapshots it deletes, without the copies in a peer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expired: Option<u64>,
}

impl PolicyInfo {
    /// A policy as it is listed.
    pub fn new(policy: Policy, status: Option<PolicyStatus>) -> Self {
        Self { next_run_ns: policy.next_run_ns().as_nanos(), policy, status, directories: Vec::new(), expired: None }
    }

    /// Makes the failure of a directory that of the policy, as alerts and metrics read it.
    fn with_failed_directory(mut self) -> Self {
        if let Some(failed) = self.directories.iter().find(|it| it.error.is_some()) {
            let status = self.status.get_or_insert(PolicyStatus { run_ns: failed.run_ns, volumes: 0, error: None });
            status.error = status.error.take().or_else(|| failed.error.clone());
        }
        self
    }
}

pub(crate) fn key(name: &str) -> String {
    format!("{RULES_PREFIX}{name}")
}

pub(crate) fn status_key(name: &str) -> String {
    format!("{STATUS_PREFIX}{name}")
}

/// Why a policy, or one of its settings, is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PolicyError(pub(crate) String);

impl From<PolicyError> for Error {
    fn from(error: PolicyError) -> Self {
        Self::Invalid(error.0)
    }
}

/// Refuses a name that could not be part of a key or of the name of a snapshot. `what` is the kind of thing.
pub fn check_name(what: &str, name: &str) -> Result<(), PolicyError> {
    NameRule::new(NAME_SIZE_MAX, "._-").check(what, name).map_err(PolicyError)
}

impl Policy {
    fn period(&self) -> Period {
        self.every_seconds.map(Period::Seconds).or(self.keep.finest()).unwrap_or(Period::Month)
    }

    /// The longest time between two snapshots in seconds, apart from a change of the clock.
    pub fn period_seconds(&self) -> u64 {
        self.period().seconds()
    }

    fn bounds(&self, time: Timestamp) -> std::ops::Range<i64> {
        Calendar::stored(self.at.as_deref(), self.time_zone.as_deref()).period(self.period(), time)
    }

    /// The start of the period that holds a time, in seconds since 1970. A run is due once in each.
    pub fn period_of(&self, time: Timestamp) -> i64 {
        self.bounds(time).start
    }

    /// When the next period begins.
    pub fn next_run_ns(&self) -> Timestamp {
        Timestamp::from_secs(self.bounds(cairn_env_real::clock::wall()).end.cast_unsigned())
    }

    /// The name of a snapshot that it takes at this time.
    pub(crate) fn snapshot_name(&self, time: Timestamp) -> String {
        format!("auto-{}-{}", self.name, stamp(time))
    }

    /// True when its snapshot of this name belongs to the present period. The name has the time of the clock that
    /// decides that.
    pub(crate) fn is_current(&self, snapshot: &str, now: Timestamp) -> bool {
        time_of(snapshot).is_some_and(|time| self.period_of(time) == self.period_of(now))
    }

    /// The policy as it is stored: with each directory once, and without needless slashes.
    pub fn normalized(self) -> Result<Self> {
        Ok(Self { directories: directories::normalize(&self.directories)?, ..self })
    }

    /// Says why it cannot work, if so.
    pub fn check(&self) -> Result<(), PolicyError> {
        self.check_for("snapshots")?;
        directories::check(self)
    }

    /// As [`Policy::check`], for a schedule of other things. `kept` names them, as in `backups`.
    pub fn check_for(&self, kept: &str) -> Result<(), PolicyError> {
        check_name("policy", &self.name)?;
        Calendar::parse(self.at.as_deref(), self.time_zone.as_deref())?;
        let mut retentions = [&self.keep].into_iter().chain(self.copy.as_ref().map(|copy| &copy.keep));
        if retentions.any(|keep| !(1..=KEPT_MAX).contains(&keep.total())) {
            return Err(PolicyError(format!("a policy keeps 1 to {KEPT_MAX} {kept} in each place")));
        }
        let is_regular = |every: u64| DAY_SECONDS.is_multiple_of(every) || every.is_multiple_of(DAY_SECONDS);
        match self.every_seconds {
            Some(every) if !EVERY_SECONDS.contains(&every) => {
                return Err(PolicyError("the interval is 10 s to a year".into()));
            }
            Some(every) if self.at.is_some() && !is_regular(every) => {
                return Err(PolicyError(
                    "with a time of day, the interval must divide a day or be a number of days".into(),
                ));
            }
            None if self.keep.finest().is_none() => {
                return Err(PolicyError(format!("a policy that keeps only the last {kept} needs an interval")));
            }
            _ => {}
        }
        if self.tags.len() + self.templates.len() > SELECTORS_MAX {
            return Err(PolicyError(format!("a policy names at most {SELECTORS_MAX} tags and templates")));
        }
        for tag in &self.tags {
            cairn_admin::access::Scope::parse(Some(tag)).map_err(|error| PolicyError(error.to_string()))?;
        }
        match &self.copy {
            Some(copy) if copy.tier.is_some() == copy.peer.is_some() => {
                Err(PolicyError("copy to either a tier or a peer".into()))
            }
            Some(PolicyCopy { tier: Some(4..), .. }) => Err(PolicyError("a tier is 0 to 3".into())),
            _ => Ok(()),
        }
    }

    fn names_tag(&self, volume: &VolumeDetails) -> bool {
        self.tags.iter().any(|tag| has_tags(&[split_tag(tag)], |key| volume.tags.get(key).map(String::as_str)))
    }

    fn names_template(&self, volume: &VolumeDetails) -> bool {
        volume.template.as_ref().is_some_and(|template| self.templates.contains(template))
    }

    /// False if it applies to the volume at most as the default.
    pub(crate) fn names(&self, volume: &VolumeDetails) -> bool {
        self.names_tag(volume) || self.names_template(volume)
    }
}

/// The policies that apply to a volume: those that name a tag, then those that name its template, then the default.
pub fn applying<'a>(policies: &'a [PolicyInfo], volume: &VolumeDetails) -> Vec<&'a Policy> {
    let all = policies.iter().map(|info| &info.policy);
    let mut selecting = Vec::from_iter(all.filter(|policy| policy.default || policy.names(volume)));
    selecting.sort_by_key(|policy| (!policy.names_tag(volume), !policy.names(volume), policy.name.clone()));
    selecting
}

/// The policy whose snapshots of a volume go to a peer. A place takes the copies of one policy only.
pub fn sender_to<'a>(policies: &'a [PolicyInfo], volume: &VolumeDetails, peer: &str) -> Option<&'a Policy> {
    let sends = |policy: &&Policy| policy.copy.as_ref().is_some_and(|copy| copy.peer.as_deref() == Some(peer));
    applying(policies, volume).into_iter().find(sends)
}

/// The first two of these policies that copy to the same place, of which `name` is one. The first makes the copies.
pub(crate) fn rivals<'a>(applying: &[&'a Policy], name: &str) -> Option<(&'a Policy, &'a Policy)> {
    let own = *applying.iter().find(|policy| policy.name == name)?;
    let place = own.copy.as_ref()?.place();
    let mut sharing = applying.iter().filter(|policy| policy.copy.as_ref().is_some_and(|copy| copy.place() == place));
    let first = *sharing.next()?;
    Some((first, if first.name == name { *sharing.next()? } else { own }))
}

/// All policies, by name.
#[boxed]
pub async fn list(store: &Store) -> Result<Vec<PolicyInfo>> {
    Ok(list_stored(store).await?.into_iter().map(PolicyInfo::with_failed_directory).collect())
}

/// As [`list`], but `status` is only about the volumes.
pub(crate) async fn list_stored(store: &Store) -> Result<Vec<PolicyInfo>> {
    let policies = store.list::<Policy>(RULES_PREFIX).await?;
    let statuses = if policies.is_empty() { Vec::new() } else { store.list::<PolicyStatus>(STATUS_PREFIX).await? };
    let status = |name: &str| statuses.iter().find(|it| it.key == status_key(name)).map(|it| it.value.clone());
    let mut runs = BTreeMap::new();
    if policies.iter().any(|it| !it.value.directories.is_empty()) {
        let stored = store.list::<PolicyDirectoryStatus>(directories::STATUS_PREFIX).await?;
        runs.extend(stored.into_iter().map(|it| (it.key, it.value)));
    }
    let info = |policy: Policy| {
        let directories = directory_keys(&policy).filter_map(|key| runs.remove(&key)).collect();
        let status = status(&policy.name);
        PolicyInfo { directories, ..PolicyInfo::new(policy, status) }
    };
    Ok(policies.into_iter().map(|it| it.value).map(info).collect())
}

fn directory_keys(policy: &Policy) -> impl Iterator<Item = String> {
    (0..policy.directories.len()).map(|position| directories::status_key(&policy.name, position))
}

/// A batch that deletes what is stored about the runs of a policy.
fn forget_runs(policy: &Policy) -> Batch {
    directory_keys(policy).fold(Batch::new().delete(status_key(&policy.name)), Batch::delete)
}

pub(crate) fn missing(name: &str) -> Error {
    Error::NotFound(format!("there is no policy `{name}`"))
}

#[boxed]
pub async fn get(store: &Store, name: &str) -> Result<PolicyInfo> {
    list(store).await?.into_iter().find(|it| it.policy.name == name).ok_or_else(|| missing(name))
}

async fn write(store: &Store, policy: Policy, old: Option<&Stored<Policy>>) -> Result<PolicyInfo> {
    policy.check()?;
    let policy = policy.normalized()?;
    let revision = old.map_or(0, |old| old.revision);
    let mut batch = forget_runs(old.map_or(&policy, |old| &old.value)).expect(key(&policy.name), revision);
    if let Some(peer) = policy.copy.as_ref().and_then(|copy| copy.peer.as_ref()) {
        let known = store.get::<Mark>(&peer_name_key(peer)).await?;
        let known = known.ok_or_else(|| Error::NotFound(format!("there is no peer `{peer}`")))?;
        batch = batch.expect(known.key, known.revision);
    }
    let is_other_default = |it: &PolicyInfo| policy.default && it.policy.default && it.policy.name != policy.name;
    if let Some(other) = list(store).await?.into_iter().find(is_other_default) {
        return Err(Error::Refused(format!("policy `{}` is the default already", other.policy.name)));
    }
    store.commit(batch.put(key(&policy.name), &policy)).await?;
    Ok(PolicyInfo::new(policy, None))
}

#[boxed]
pub async fn create(store: &Store, policy: Policy) -> Result<PolicyInfo> {
    policy.check()?;
    if store.get::<Policy>(&key(&policy.name)).await?.is_some() {
        return Err(Error::Exists(format!("policy `{}` exists already", policy.name)));
    }
    write(store, policy, None).await
}

/// Changes a policy. It keeps its name.
pub async fn update(store: &Store, name: &str, change: impl FnOnce(Policy) -> Result<Policy>) -> Result<PolicyInfo> {
    let old = store.get::<Policy>(&key(name)).await?.ok_or_else(|| missing(name))?;
    let new = change(old.value.clone())?;
    if new.name != name {
        return Err(Error::Invalid("a policy cannot be renamed, because its snapshots carry its name".to_owned()));
    }
    write(store, new, Some(&old)).await
}

/// Deletes a policy. Its snapshots and their copies stay.
#[boxed]
pub async fn delete(store: &Store, name: &str) -> Result<()> {
    let old = store.get::<Policy>(&key(name)).await?.ok_or_else(|| missing(name))?;
    store.commit(forget_runs(&old.value).delete(key(name))).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = r#"{"name":"gold","every_seconds":900,"keep":{"last":4,"hourly":0,"daily":7,"weekly":0,"monthly":0},"tags":["class=gold"],"templates":[],"default":false,"copy":{"tier":null,"peer":"dr","keep":{"last":0,"hourly":0,"daily":30,"weekly":0,"monthly":0}}}"#;

    fn gold() -> Policy {
        serde_json::from_str(STORED).unwrap()
    }

    #[test]
    fn stored_records_are_read() {
        assert_eq!(serde_json::to_string(&gold()).unwrap(), STORED);
        let status: PolicyStatus = serde_json::from_str(r#"{"run_ns":5,"volumes":2,"error":null}"#).unwrap();
        assert_eq!(status, PolicyStatus { run_ns: 5, volumes: 2, error: None });
    }

    #[test]
    fn a_stored_policy_with_a_time_of_day_is_read() {
        let page = std::fs::read_to_string("../../../docs/formats/bridge.md").unwrap();
        let stored = page.lines().find_map(|line| line.strip_prefix("policy/rule/nightly ")).unwrap();
        let policy: Policy = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&policy).unwrap(), stored);
        // At noon on 1 January 2026, the last run was at 01:30 UTC.
        assert_eq!(policy.period_of(Timestamp::from_secs(1_767_268_800)), 1_767_231_000);
    }

    #[test]
    fn a_directory_that_fails_makes_its_policy_fail() {
        let listed = |volumes: Option<Option<&str>>, errors: [Option<&str>; 2]| {
            let run = |error: Option<&str>| PolicyDirectoryStatus {
                path: "/a".into(),
                run_ns: 9,
                error: error.map(str::to_owned),
            };
            let status = volumes.map(|error| PolicyStatus { run_ns: 5, volumes: 2, error: error.map(str::to_owned) });
            let info = PolicyInfo { directories: errors.map(run).into(), ..PolicyInfo::new(gold(), status) };
            info.with_failed_directory().status.map(|status| (status.run_ns, status.error))
        };
        assert_eq!(listed(Some(None), [None, None]), Some((5, None)));
        assert_eq!(listed(Some(None), [None, Some("gone")]), Some((5, Some("gone".into()))));
        assert_eq!(listed(Some(Some("held")), [Some("gone"), None]), Some((5, Some("held".into()))));
        assert_eq!(listed(None, [Some("gone"), None]), Some((9, Some("gone".into()))));
        assert_eq!(listed(None, [None, None]), None);
    }

    #[test]
    fn all_policies_that_select_a_volume_apply_and_the_default_comes_last() {
        let plain = |name: &str| Policy { name: name.into(), ..Policy::default() };
        let policies = [Policy { default: true, ..plain("a") }, Policy { templates: vec!["t".into()], ..plain("b") }];
        let all = policies.into_iter().chain([gold()]).map(|policy| PolicyInfo::new(policy, None));
        let all: Vec<_> = all.collect();
        let chosen = |class: &str, template: &str| {
            let tags = [("class".into(), class.into())].into();
            let template = Some(template.into());
            let volume = VolumeDetails { tags, template, ..VolumeDetails::default() };
            Vec::from_iter(applying(&all, &volume).iter().map(|policy| policy.name.as_str())).join(" ")
        };
        assert_eq!([chosen("gold", "t"), chosen("tin", "t"), chosen("tin", "u")], ["gold b a", "b a", "a"]);
        assert!(applying(&all[1..], &VolumeDetails::default()).is_empty());
    }

    #[test]
    fn each_place_takes_the_copies_of_the_first_policy_that_names_it() {
        let copying = |name: &str, peer: Option<&str>| {
            let copy = peer.map(|peer| PolicyCopy { peer: Some(peer.into()), ..PolicyCopy::default() });
            PolicyInfo::new(Policy { name: name.into(), copy, ..gold() }, None)
        };
        let all = [copying("a", None), copying("b", Some("dr")), copying("c", Some("far")), copying("d", Some("dr"))];
        let volume = VolumeDetails { tags: [("class".into(), "gold".into())].into(), ..VolumeDetails::default() };
        let sender = |peer| sender_to(&all, &volume, peer).map(|policy| policy.name.as_str());
        assert_eq!(["dr", "far", "other"].map(sender), [Some("b"), Some("c"), None]);
        let pair = |name| rivals(&applying(&all, &volume), name).map(|(first, second)| (&*first.name, &*second.name));
        assert_eq!(["a", "b", "c", "d"].map(pair), [None, Some(("b", "d")), None, Some(("b", "d"))]);
    }

    #[test]
    fn a_policy_that_cannot_work_is_refused_with_the_reason() {
        let last = Retention { last: 1, ..Retention::default() };
        for (policy, reason) in [
            (Policy { name: "a/b".into(), ..gold() }, "the name"),
            (Policy { every_seconds: Some(9), ..gold() }, "10 s"),
            (Policy { every_seconds: Some(5 * 3600), at: Some("02:30".into()), ..gold() }, "divide a day"),
            (Policy { at: Some("25:00".into()), ..gold() }, "HH:MM"),
            (Policy { time_zone: Some("Berlin".into()), ..gold() }, "no time zone `Berlin`"),
            (Policy { every_seconds: None, keep: last, ..gold() }, "needs an interval"),
            (Policy { keep: Retention::default(), ..gold() }, "keeps 1 to"),
            (Policy { tags: vec!["a b".into()], ..gold() }, "a tag is"),
            (Policy { copy: Some(PolicyCopy { keep: last, ..PolicyCopy::default() }), ..gold() }, "either"),
        ] {
            assert!(policy.check().unwrap_err().to_string().contains(reason), "{reason}");
        }
    }
}
