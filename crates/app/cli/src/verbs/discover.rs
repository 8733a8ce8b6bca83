//! `cairn discover`, and the announcement of a metadata server.

use crate::report::Report;
use anyhow::{Result, anyhow, bail};
use cairn_client::cluster;
use cairn_discovery::{Announcement, Method, Settings};
use cairn_types::Timestamp;
use serde_json::json;
use std::collections::BTreeSet;
use std::net::SocketAddr;

const ZEROCONF_WARNING: &str =
    "warning: zeroconf is on; any host on this network can answer it, so use DNS in production";

pub fn run() -> Result<Report> {
    let root = cluster::config_dir();
    let settings = Settings::load(&root)?;
    if settings.methods.is_empty() {
        bail!("discovery is off; enable it in {}, and unset CAIRN_DISCOVERY", root.join("discovery.conf").display());
    }
    let mut names = BTreeSet::new();
    let mut methods = Vec::new();
    for method in &settings.methods {
        let label = match method {
            Method::Dns => "DNS TXT records",
            Method::ZoneTransfer => "DNS zone transfer",
            Method::Zeroconf => {
                eprintln!("{ZEROCONF_WARNING}");
                "zeroconf"
            }
        };
        let found = cairn_discovery::cluster_names(&settings, *method);
        let error = found.as_ref().err().map(ToString::to_string);
        let verdict = error.as_ref().map_or("OK".to_owned(), |error| format!("FAIL ({error})"));
        eprintln!("{} Discovering using {label}: {verdict}", timestamp(cairn_env_real::clock::wall()));
        let found = found.unwrap_or_default();
        methods.push(json!({"method": method.name(), "clusters": found, "error": error}));
        names.extend(found);
    }
    let check = if names.is_empty() { Err(anyhow!("no cluster was found")) } else { Ok(()) };
    let value = json!({"clusters": names, "methods": methods});
    Ok(Report::new(value, move |_| names.iter().for_each(|name| println!("{name}"))).checked(check))
}

/// `dd-mm-yy hh:mm:ss.mmm` in UTC.
fn timestamp(time: Timestamp) -> String {
    let text = super::cluster::utc(time);
    format!("{}-{}-{} {}.{:03}", &text[8..10], &text[5..7], &text[2..4], &text[11..], time.as_millis() % 1000)
}

/// Announces a metadata server if zeroconf is on. The server runs even if that fails.
pub(super) fn announce(cluster: &str, addr: SocketAddr) -> Option<Announcement> {
    let instance = u64::from_le_bytes(cairn_env_real::random_bytes());
    let start = || anyhow::Ok(Announcement::start(&Settings::load(&cluster::config_dir())?, cluster, instance, addr)?);
    let started = start().inspect_err(|error| eprintln!("warning: this server is not announced: {error:#}"));
    started.ok().flatten().inspect(|_| eprintln!("{ZEROCONF_WARNING}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_timestamp_has_the_day_first() {
        assert_eq!(super::timestamp(super::Timestamp::from_nanos(1_709_210_096_007_000_000)), "29-02-24 12:34:56.007");
    }
}
