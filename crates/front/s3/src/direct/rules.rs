//! Lifecycle rules as flat JSON. They hold everything that a gateway accepts, so editing one loses nothing.

use super::{DirectError, Result};
use crate::attributes::{millis, timestamp};
use crate::lifecycle::Filter;
use s3s::dto::*;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The start of 31 December 9999, in Unix time.
const DATE_MAX: u64 = 253_402_214_400;

/// A lifecycle rule. It needs at least one action.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = S3LifecycleRule)]
pub struct Rule {
    /// Its name. The default is a random one.
    pub id: Option<String>,
    /// It is not applied.
    pub disabled: bool,
    /// It applies to keys that start with this.
    pub prefix: String,
    /// It applies to objects with all of these tags.
    pub tags: Vec<RuleTag>,
    /// It applies to objects with more bytes.
    pub larger_than: Option<i64>,
    /// It applies to objects with fewer bytes.
    pub smaller_than: Option<i64>,
    /// Expires objects so many days after they were written.
    pub expire_days: Option<i32>,
    /// Expires objects from this midnight UTC on, in Unix seconds.
    pub expire_date: Option<u64>,
    /// Removes delete markers that hide no version.
    pub expire_delete_markers: bool,
    /// Deletes versions so many days after they were replaced.
    pub noncurrent_days: Option<i32>,
    /// Keeps so many of those versions nevertheless.
    pub keep_noncurrent: Option<i32>,
    /// Aborts multipart uploads so many days after they began.
    pub abort_upload_days: Option<i32>,
}

/// A tag of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = S3Tag)]
pub struct RuleTag {
    /// Its key.
    pub key: String,
    /// Its value.
    pub value: String,
}

impl Rule {
    pub(super) fn from_s3(rule: &LifecycleRule) -> Self {
        let filter = Filter::of(rule);
        let expiration = rule.expiration.clone().unwrap_or_default();
        let noncurrent = rule.noncurrent_version_expiration.clone().unwrap_or_default();
        let tag =
            |it: &Tag| RuleTag { key: it.key.clone().unwrap_or_default(), value: it.value.clone().unwrap_or_default() };
        Self {
            id: rule.id.clone(),
            disabled: rule.status.as_str() != ExpirationStatus::ENABLED,
            prefix: filter.prefix.to_owned(),
            tags: filter.tags.into_iter().map(tag).collect(),
            larger_than: filter.larger_than,
            smaller_than: filter.smaller_than,
            expire_days: expiration.days,
            expire_date: expiration.date.map(|date| millis(&date) / 1000),
            expire_delete_markers: expiration.expired_object_delete_marker == Some(true),
            noncurrent_days: noncurrent.noncurrent_days,
            keep_noncurrent: noncurrent.newer_noncurrent_versions,
            abort_upload_days: rule.abort_incomplete_multipart_upload.as_ref().and_then(|it| it.days_after_initiation),
        }
    }

    fn filter(&self) -> LifecycleRuleFilter {
        let prefix = Some(self.prefix.clone());
        if self.tags.is_empty() && self.larger_than.or(self.smaller_than).is_none() {
            return LifecycleRuleFilter { prefix, ..Default::default() };
        }
        let tags = self.tags.iter().map(|it| Tag { key: Some(it.key.clone()), value: Some(it.value.clone()) });
        let and = LifecycleRuleAndOperator {
            object_size_greater_than: self.larger_than,
            object_size_less_than: self.smaller_than,
            prefix,
            tags: Some(tags.collect()),
        };
        LifecycleRuleFilter { and: Some(and), ..Default::default() }
    }

    pub(super) fn to_s3(&self) -> Result<LifecycleRule> {
        let numbers = [self.larger_than, self.smaller_than, self.keep_noncurrent.map(i64::from)];
        if numbers.into_iter().flatten().any(i64::is_negative) || self.expire_date > Some(DATE_MAX) {
            return Err(DirectError::Invalid("a rule has a negative number, or a date after the year 9999".to_owned()));
        }
        let expiration = LifecycleExpiration {
            date: self.expire_date.map(|seconds| timestamp(seconds * 1000)),
            days: self.expire_days,
            expired_object_delete_marker: self.expire_delete_markers.then_some(true),
        };
        let noncurrent = NoncurrentVersionExpiration {
            newer_noncurrent_versions: self.keep_noncurrent,
            noncurrent_days: self.noncurrent_days,
        };
        let abort = |days| AbortIncompleteMultipartUpload { days_after_initiation: Some(days) };
        let status = if self.disabled { ExpirationStatus::DISABLED } else { ExpirationStatus::ENABLED };
        Ok(LifecycleRule {
            abort_incomplete_multipart_upload: self.abort_upload_days.map(abort),
            expiration: Some(expiration).filter(|it| *it != Default::default()),
            filter: Some(self.filter()),
            id: self.id.clone(),
            noncurrent_version_expiration: Some(noncurrent).filter(|it| *it != Default::default()),
            noncurrent_version_transitions: None,
            prefix: None,
            status: ExpirationStatus::from_static(status),
            transitions: None,
        })
    }
}
