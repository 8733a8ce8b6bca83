//! Settings and tags, as volumes and templates take them.

use crate::{Error, Result};

/// Lowest bandwidth limit, in bytes per second. A smaller number most likely lacks its unit.
pub const BANDWIDTH_MIN: u64 = 4096;

/// Declares a request body that has the settings of a volume as optional fields, after its own.
macro_rules! with_settings {
    ($(#[$($meta:tt)*])* $name:ident { $($own:tt)* }) => {
        $(#[$($meta)*])*
        #[derive(Clone, Debug, serde::Deserialize, utoipa::ToSchema)]
        #[serde(deny_unknown_fields)]
        pub struct $name {
            $($own)*
            /// Number of replicas, optionally with the minimum needed for writes: `3` or `3:2`.
            #[schema(example = "3:2")]
            pub replicas: Option<String>,
            /// An erasure coding scheme `M+N`, in place of `replicas`. Setting either removes the other.
            #[schema(example = json!(null))]
            pub encoding: Option<String>,
            /// `zstd` compresses data once it rests, and `none` does not.
            #[schema(example = json!(null))]
            pub compression: Option<String>,
            /// `disk`, `host`, `rack`, `row`, `room` or `site`.
            #[schema(example = "host")]
            pub failure_domain: Option<String>,
            /// Tier, 0 to 3.
            #[schema(maximum = 3)]
            pub tier: Option<u8>,
            /// Chunk size in bytes, a power of two from 1 MiB to 256 MiB.
            pub chunk_size: Option<u64>,
            /// Most operations per second; 0 for no limit.
            pub iops_limit: Option<u64>,
            /// Most bytes read and written per second, at least 4096; 0 for no limit.
            pub bandwidth_limit: Option<u64>,
            /// Further settings; 0 removes one. For a hybrid volume: `fast_tier` and `fast_replicas`. Limits:
            /// `iops_per_gib` and `bandwidth_per_gib`; those two, `iops_limit` and `bandwidth_limit` after `read_` or
            /// `write_`; `burst_iops`, `burst_bandwidth` and `burst_seconds`.
            #[serde(default)]
            #[schema(value_type = std::collections::BTreeMap<String, u64>, example = json!({}))]
            pub qos: $crate::qos::Qos,
        }

        impl $name {
            /// The settings that are given.
            pub fn settings(&self) -> $crate::Result<cairn_wire::mds::catalog::Settings> {
                Ok(cairn_wire::mds::catalog::Settings {
                    redundancy: $crate::settings::parse("replicas", self.replicas.as_deref())?,
                    failure_domain: $crate::settings::parse("failure_domain", self.failure_domain.as_deref())?,
                    encoding: $crate::settings::parse("encoding", self.encoding.as_deref())?,
                    tier: self.tier,
                    chunk_size: self.chunk_size,
                    iops_limit: self.iops_limit,
                    bandwidth_limit: $crate::settings::check_bandwidth(self.bandwidth_limit)?,
                })
            }

            /// The further settings that are given, with the compression.
            pub fn qos(&self) -> $crate::Result<$crate::qos::Qos> {
                let compression = $crate::settings::parse("compression", self.compression.as_deref())?;
                Ok(self.qos.clone().with_compression(compression))
            }
        }
    };
}
pub(crate) use with_settings;

/// Parses a setting that may be absent. `key` names it in the error.
pub fn parse<T: std::str::FromStr<Err: std::fmt::Display>>(key: &str, text: Option<&str>) -> Result<Option<T>> {
    text.map(|text| text.parse().map_err(|error| Error::Invalid(format!("{key}: {error}")))).transpose()
}

pub(crate) fn check_bandwidth(limit: Option<u64>) -> Result<Option<u64>> {
    match limit {
        Some(1..BANDWIDTH_MIN) => {
            Err(Error::Invalid(format!("bandwidth_limit is at least {BANDWIDTH_MIN} bytes per second, or 0 for none")))
        }
        _ => Ok(limit),
    }
}

/// Splits `KEY[=VALUE]` at the first equals sign.
pub fn split_tag(word: &str) -> (String, Option<String>) {
    word.split_once('=').map_or((word.to_owned(), None), |(key, value)| (key.to_owned(), Some(value.to_owned())))
}

/// True when `tag` finds each of the keys, with its value where one is given.
pub fn has_tags<'a>(wanted: &[(String, Option<String>)], tag: impl Fn(&str) -> Option<&'a str>) -> bool {
    wanted.iter().all(|(key, value)| tag(key).is_some_and(|found| value.as_deref().is_none_or(|value| value == found)))
}
