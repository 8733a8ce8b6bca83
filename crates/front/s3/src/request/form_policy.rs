//! The policy of a form, which says what the holder of its signature may upload.

use crate::attributes::millis;
use crate::call::header;
use crate::error::Result;
use cairn_objects::now_ms;
use hyper::HeaderMap;
use s3s::post_policy::{PostPolicy, PostPolicyCondition as Condition};
use std::ops::RangeInclusive;

/// Fields that need no condition.
const EXEMPT: [&str; 5] = ["awsaccesskeyid", "policy", "signature", "submit", "x-amz-signature"];
const EXEMPT_PREFIXES: [&str; 2] = ["x-amz-checksum-", "x-ignore-"];

/// Checks the fields against the form's policy, if it has one, and returns the sizes that its file may have.
pub fn check(fields: &HeaderMap, bucket: &str) -> Result<RangeInclusive<u64>> {
    let mut sizes = 0..=u64::MAX;
    let mut covered = EXEMPT.to_vec();
    let Some(text) = header(fields, "policy") else { return Ok(sizes) };
    let policy = PostPolicy::from_base64(text).map_err(|error| fail!(InvalidPolicyDocument, "{error}"))?;
    if millis(&policy.expiration) <= now_ms() {
        return Err(fail!(AccessDenied, "the policy of the form has expired"));
    }
    let value_of = |field: &str| if field == "bucket" { Some(bucket) } else { header(fields, field) };
    for condition in &policy.conditions {
        let (field, holds) = match condition {
            Condition::Eq { field, value } => (field, value_of(field) == Some(value)),
            Condition::StartsWith { field, prefix } => (field, value_of(field).unwrap_or_default().starts_with(prefix)),
            Condition::ContentLengthRange { min, max } => {
                sizes = *min.max(sizes.start())..=*max.min(sizes.end());
                continue;
            }
        };
        if !holds {
            return Err(fail!(AccessDenied, "the field {field} does not meet a condition of the form's policy"));
        }
        covered.push(field);
    }
    match fields
        .keys()
        .map(|name| name.as_str())
        .find(|name| !EXEMPT_PREFIXES.iter().any(|it| name.starts_with(it)) && !covered.contains(name))
    {
        Some(name) => Err(fail!(AccessDenied, "the policy of the form has no condition for the field {name}")),
        None => Ok(sizes),
    }
}
