//! Settings and tags of volumes and templates, as flags and as `key=value` words.

use crate::exit::usage;
use anyhow::Result;
use cairn_admin::settings::{BANDWIDTH_MIN, split_tag};
use cairn_command::lists;
use cairn_types::{FailureDomain, Redundancy, format_size};
use cairn_wire::mds::catalog::{Settings, VolumeChange};
use cairn_wire::mds::compression::Compression;
use cairn_wire::mds::projects::PROJECT_TAG;
use cairn_wire::mds::qos::{FAST_TIER, KEYS, Qos, Unit, unit_of};
use cairn_wire::mds::stripes::Encoding;
use clap::Args;

/// Flags for the settings of a new volume.
#[derive(Args, Debug)]
pub struct NewVolumeArgs {
    /// Number of replicas, optionally with the minimum needed for writes: 3 or 3:2.
    #[arg(long)]
    replicas: Option<Redundancy>,
    /// Erasure coding with M data and N parity shards, such as 3+2, in place of replicas. It needs M+N failure domains.
    #[arg(long, value_name = "M+N", conflicts_with = "replicas")]
    encoding: Option<Encoding>,
    /// Compresses data once it rests: zstd or none.
    #[arg(long, value_name = "METHOD")]
    compression: Option<Compression>,
    /// Failure domain that no two replicas share: disk, host, rack, row, room or site.
    #[arg(long, value_parser = failure_domain)]
    failure_domain: Option<FailureDomain>,
    /// Tier, 0 to 3.
    #[arg(long)]
    tier: Option<u8>,
    /// Chunk size, a power of two from 1M to 256M.
    #[arg(long, value_parser = crate::size)]
    chunk_size: Option<u64>,
    /// Most operations per second; 0 for no limit.
    #[arg(long, value_name = "N", value_parser = iops_limit, allow_hyphen_values = true)]
    iops_limit: Option<u64>,
    /// Most bytes read and written per second, such as 200M; 0 for no limit.
    #[arg(long, value_name = "SIZE", value_parser = bandwidth_limit, allow_hyphen_values = true)]
    bandwidth_limit: Option<u64>,
    /// A higher tier for one of the replicas, which then serves the reads.
    #[arg(long, value_name = "TIER")]
    fast_tier: Option<u8>,
    /// A further limit as `volume set` takes it, such as iops-per-gib=30, or fast-replicas=N; may be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = qos_word)]
    qos: Vec<String>,
    /// Template that supplies the settings not given here.
    #[arg(long, value_name = "NAME")]
    template: Option<String>,
    /// Tag of the volume; may be repeated.
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = lists::tag)]
    tag: Vec<String>,
    /// Project that the volume joins, whose default template and key it gets.
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
}

impl NewVolumeArgs {
    pub(super) fn change(&self) -> Result<VolumeChange> {
        let settings = Settings {
            redundancy: self.replicas,
            encoding: self.encoding,
            failure_domain: self.failure_domain,
            tier: self.tier,
            chunk_size: self.chunk_size,
            iops_limit: self.iops_limit,
            bandwidth_limit: self.bandwidth_limit,
        };
        lists::refuse_repeats(&self.tag.iter().map(|tag| format!("tag.{tag}")).collect::<Vec<_>>())?;
        let tags =
            self.tag.iter().map(|word| split_tag(word)).map(|(key, value)| (key, Some(value.unwrap_or_default())));
        let fast_tier = self.fast_tier.map(|tier| format!("{FAST_TIER}={tier}"));
        lists::refuse_repeats(fast_tier.iter().chain(&self.qos))?;
        let mut qos = Qos::default().with_compression(self.compression);
        if let Some(tier) = self.fast_tier {
            qos.set(FAST_TIER, tier.into());
        }
        for word in &self.qos {
            qos = qos_setting(word).expect("the flag's parser has checked it").or(qos);
        }
        let project = self.project.clone().map(|name| (PROJECT_TAG.to_owned(), Some(name)));
        let tags = tags.chain(qos.to_tags()).chain(project).collect();
        Ok(VolumeChange { template: self.template.clone(), settings, tags })
    }
}

fn failure_domain(text: &str) -> Result<FailureDomain, String> {
    text.trim().to_lowercase().parse()
}

fn iops_limit(text: &str) -> Result<u64, String> {
    crate::units::count(text).map_err(|error| error.to_string())
}

fn bandwidth_limit(text: &str) -> Result<u64, String> {
    match crate::units::rate(text).map_err(|error| error.to_string())? {
        1..BANDWIDTH_MIN => Err(format!("`{text}` is below 4K per second; give a unit, as in 200M")),
        bytes => Ok(bytes),
    }
}

fn qos_keys() -> String {
    KEYS.iter().map(|(key, _)| key.replace('_', "-")).collect::<Vec<_>>().join(", ")
}

fn qos_word(word: &str) -> Result<String> {
    qos_setting(word).map(|_| word.to_owned())
}

fn qos_setting(word: &str) -> Result<Qos> {
    let (typed, text) = word.split_once('=').ok_or_else(|| usage(format!("`{word}` is not key=value")))?;
    let key = typed.trim().trim_start_matches('/').to_lowercase().replace('-', "_");
    let value = match unit_of(&key) {
        None => return Err(usage(format!("there is no QoS setting `{typed}`; choose one of {}", qos_keys()))),
        Some(Unit::OperationsPerSecond) => iops_limit(text),
        Some(Unit::BytesPerSecond) => bandwidth_limit(text),
        Some(Unit::Seconds) => crate::units::seconds(text).map_err(|error| error.to_string()),
        Some(Unit::Compression) => text.parse::<Compression>().map(|it| it.is_on().into()),
        Some(Unit::Tier) if text.trim().eq_ignore_ascii_case("none") => Ok(0),
        Some(_) => text.trim().parse().map_err(|_| format!("`{text}` is not a whole number")),
    };
    let mut qos = Qos::default();
    qos.set(&key, value.map_err(|why| usage(format!("{typed}: {why}")))?);
    qos.check().map_err(|error| usage(error.to_string()))?;
    Ok(qos)
}

/// Parses words of the form `key=value`.
pub(crate) fn parse(words: &[String]) -> Result<VolumeChange> {
    let mut change = VolumeChange::default();
    lists::refuse_repeats(words)?;
    for word in words {
        let Some((typed, value)) = word.split_once('=') else {
            return Err(usage(format!("`{word}` is not key=value, as in replicas=3:2")));
        };
        let settings = &mut change.settings;
        let invalid = |why: String| usage(format!("{typed}: {why}"));
        if let Some(key) = typed.strip_prefix("tag.") {
            let (key, value) = split_tag(&lists::tag(&format!("{key}={value}"))?);
            change.tags.push((key, value.filter(|value| !value.is_empty())));
            continue;
        }
        match typed.trim().trim_start_matches('/').to_lowercase().replace('_', "-").as_str() {
            "replicas" => {
                settings.redundancy = Some(value.trim().parse().map_err(|error| invalid(format!("{error}")))?)
            }
            "failure-domain" => settings.failure_domain = Some(failure_domain(value).map_err(invalid)?),
            "tier" => settings.tier = Some(value.trim().parse().map_err(|_| invalid("tier is 0 to 3".into()))?),
            "chunk-size" => settings.chunk_size = Some(crate::size(value).map_err(|error| invalid(error.to_string()))?),
            "iops-limit" => settings.iops_limit = Some(iops_limit(value).map_err(invalid)?),
            "bandwidth-limit" => settings.bandwidth_limit = Some(bandwidth_limit(value).map_err(invalid)?),
            "template" => change.template = Some(value.trim().to_owned()),
            "encoding" => settings.encoding = Some(value.parse().map_err(|error| invalid(format!("{error}")))?),
            key if unit_of(&key.replace('-', "_")).is_some() => change.tags.extend(qos_setting(word)?.to_tags()),
            _ => {
                return Err(usage(format!(
                    "there is no attribute `{typed}`; choose one of replicas, failure-domain, tier, chunk-size, \
                     encoding, iops-limit, bandwidth-limit, template, tag.KEY, {}",
                    qos_keys()
                )));
            }
        }
    }
    Ok(change)
}

/// The settings that are present, as [`parse`] reads them.
pub(crate) fn words(settings: &Settings) -> Vec<(&'static str, String)> {
    let size = |bytes: u64| format_size(bytes).to_string().replace(' ', "");
    let all = [
        ("replicas", settings.redundancy.map(|redundancy| redundancy.to_string())),
        ("encoding", settings.encoding.map(|encoding| encoding.to_string())),
        ("failure-domain", settings.failure_domain.map(|domain| domain.to_string())),
        ("tier", settings.tier.map(|tier| tier.to_string())),
        ("chunk-size", settings.chunk_size.map(size)),
        ("iops-limit", settings.iops_limit.map(|iops| iops.to_string())),
        ("bandwidth-limit", settings.bandwidth_limit.map(size)),
    ];
    all.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_read_as_people_type_them() {
        for (text, iops) in [("500", 500), ("20k", 20_000), (" 20 K ", 20_000), ("0", 0), ("Unlimited", 0)] {
            assert_eq!(iops_limit(text), Ok(iops), "{text}");
        }
        for text in ["200M", "200MiB/s", "200 MB/s"] {
            assert_eq!(bandwidth_limit(text), Ok(200 << 20), "{text}");
        }
        assert!(iops_limit("-5").unwrap_err().contains("cannot be negative"));
        assert!(bandwidth_limit("-1M").unwrap_err().contains("cannot be negative"));
        assert!(bandwidth_limit("200").unwrap_err().contains("give a unit"));
    }

    #[test]
    fn qos_settings_are_read_in_their_units() {
        let words = ["Read_IOPS-limit=2k", "bandwidth-per-gib=1M", "fast-tier=none"].map(str::to_owned);
        let qos = Qos::of_change(&parse(&words).unwrap().tags).unwrap();
        let values = ["read_iops_limit", "bandwidth_per_gib", FAST_TIER].map(|key| qos.get(key));
        assert_eq!(values, [2000, 1 << 20, 0].map(Some));
        for word in ["fast-tier=4", "burst-bandwidth=200", "burst-seconds=-1", "burst", "tier=1"] {
            assert!(qos_word(word).is_err(), "{word}");
        }
    }

    #[test]
    fn an_empty_value_removes_a_tag() {
        let change = parse(&["tag.Owner=a=b".into(), "tag.old=".into(), "IOPS_limit=5".into()]).unwrap();
        assert_eq!(change.tags, [("Owner".into(), Some("a=b".into())), ("old".into(), None)]);
        assert_eq!(change.settings.iops_limit, Some(5));
    }
}
