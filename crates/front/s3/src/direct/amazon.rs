//! Lifecycle rules in the JSON of `aws s3api put-bucket-lifecycle-configuration`.
//!
//! An unknown field is refused: a rule whose filter were skipped would delete every object.

use super::{DirectError, Result, Rule, RuleTag};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// A lifecycle configuration as Amazon's tools write it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct AmazonLifecycle {
    rules: Vec<AmazonRule>,
    /// Amazon adds it to each answer. It concerns only transitions.
    #[serde(rename = "TransitionDefaultMinimumObjectSize")]
    _minimum_size: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct AmazonRule {
    #[serde(rename = "ID")]
    id: Option<String>,
    status: Status,
    prefix: Option<String>,
    filter: Option<Filter>,
    expiration: Option<Expiration>,
    noncurrent_version_expiration: Option<NoncurrentExpiration>,
    abort_incomplete_multipart_upload: Option<Abort>,
    #[serde(default)]
    transitions: Vec<IgnoredAny>,
    #[serde(default)]
    noncurrent_version_transitions: Vec<IgnoredAny>,
}

#[derive(PartialEq, Deserialize)]
enum Status {
    Enabled,
    Disabled,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Filter {
    prefix: Option<String>,
    tag: Option<Tag>,
    object_size_greater_than: Option<i64>,
    object_size_less_than: Option<i64>,
    and: Option<And>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct And {
    prefix: Option<String>,
    #[serde(default)]
    tags: Vec<Tag>,
    object_size_greater_than: Option<i64>,
    object_size_less_than: Option<i64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Tag {
    key: String,
    value: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Expiration {
    days: Option<i32>,
    date: Option<String>,
    expired_object_delete_marker: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct NoncurrentExpiration {
    noncurrent_days: i32,
    newer_noncurrent_versions: Option<i32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Abort {
    days_after_initiation: i32,
}

impl AmazonLifecycle {
    /// The same rules.
    ///
    /// # Errors
    /// [`DirectError::Invalid`] for a transition, a malformed date, or a condition that a rule has twice.
    pub fn into_rules(self) -> Result<Vec<Rule>> {
        self.rules.into_iter().map(AmazonRule::into_rule).collect()
    }
}

impl AmazonRule {
    fn into_rule(self) -> Result<Rule> {
        if !self.transitions.is_empty() || !self.noncurrent_version_transitions.is_empty() {
            return Err(DirectError::Invalid("transitions are not supported: there is one storage class".to_owned()));
        }
        let filter = self.filter.unwrap_or_default();
        let expiration = self.expiration.unwrap_or_default();
        let and = filter.and.unwrap_or_default();
        let noncurrent = self.noncurrent_version_expiration;
        let tags = filter.tag.into_iter().chain(and.tags).map(|Tag { key, value }| RuleTag { key, value });
        Ok(Rule {
            id: self.id,
            disabled: self.status == Status::Disabled,
            prefix: only(only(self.prefix, filter.prefix)?, and.prefix)?.unwrap_or_default(),
            tags: tags.collect(),
            larger_than: only(filter.object_size_greater_than, and.object_size_greater_than)?,
            smaller_than: only(filter.object_size_less_than, and.object_size_less_than)?,
            expire_days: expiration.days,
            expire_date: expiration.date.as_deref().map(seconds).transpose()?,
            expire_delete_markers: expiration.expired_object_delete_marker == Some(true),
            noncurrent_days: noncurrent.as_ref().map(|it| it.noncurrent_days),
            keep_noncurrent: noncurrent.and_then(|it| it.newer_noncurrent_versions),
            abort_upload_days: self.abort_incomplete_multipart_upload.map(|it| it.days_after_initiation),
        })
    }
}

fn only<T>(one: Option<T>, other: Option<T>) -> Result<Option<T>> {
    if one.is_some() && other.is_some() {
        return Err(DirectError::Invalid("a rule has at most one prefix, and each limit of the size once".to_owned()));
    }
    Ok(one.or(other))
}

/// A date in ISO 8601. Without a time it is midnight, and without an offset it is in UTC.
fn seconds(date: &str) -> Result<u64> {
    let seconds = cairn_types::Timestamp::parse(date).map(|time| time.as_secs());
    seconds.ok_or_else(|| DirectError::Invalid("write the date of a rule as in 2031-01-31T00:00:00Z".to_owned()))
}
