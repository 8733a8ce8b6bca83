//! Bucket policies: parsed, and then evaluated.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use cairn_objects::policy::{Policy, Question, Waived};

pub const TARGET: Target = Target {
    name: "s3_policy",
    covers: "bucket policies, their wildcards, networks and numbers",
    entry: "cairn_objects::policy::Policy::parse",
    shape: Shape::Text,
    bound: Bound { base: 64 << 10, factor: 512, why: "a tree of JSON values; a policy has at most 20 KiB" },
    run,
    seal: unsealed,
    seeds,
};

fn run(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let Ok(policy) = measured(bytes.len(), || Policy::parse(&text)) else { return };
    for value in [None, Some("10.1.2.3"), Some("::1"), Some("1e9"), Some("é*")] {
        let value_of = |_: &str| value.map(str::to_owned);
        policy.decide(&Question {
            user: None,
            action: "GetObject",
            resource: "b/é/key",
            value_of: &value_of,
            waived: Waived::Nothing,
        });
    }
}

fn seeds() -> Seeds {
    let policy = r#"{"Version": "2012-10-17", "Statement": [
        {"Effect": "Allow", "Principal": "*", "Action": "s3:Get*", "Resource": "arn:aws:s3:::b/?/*",
         "Condition": {"NumericLessThan": {"s3:max-keys": 10}, "StringLikeIfExists": {"s3:prefix": ["a*b"]}}},
        {"Effect": "Deny", "Principal": {"AWS": ["*"]}, "NotAction": "s3:Put*", "NotResource": "arn:aws:s3:::b/open",
         "Condition": {"NotIpAddress": {"aws:SourceIp": ["10.1.0.0/16", "fe80::/10"]}}}]}"#;
    vec![seed("conditions", policy.into())]
}
