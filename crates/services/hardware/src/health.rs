//! The health of all drives of a cluster: each host stores its latest readings in the services' table.

use crate::smart::Reading;
use cairn_service::{Batch, Error, Record, Store};
use cairn_types::HostId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The key of a host's report is this prefix and its id.
pub const PREFIX: &str = "drives/";
/// Hosts report every 5 minutes.
const STALE_AFTER_SECONDS: u64 = 600;
/// Until then a warning stays, even if the host has stopped reporting.
const FORGOTTEN_AFTER_SECONDS: u64 = 86_400;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct HostDrives {
    host: String,
    /// Seconds since 1970.
    time: u64,
    drives: Vec<Reading>,
}

impl Record for HostDrives {}

/// A physical drive and its health.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct Drive {
    /// Name of its host.
    pub host: String,
    /// Id of its host.
    pub host_id: String,
    /// Its name on its host, such as `sda`.
    pub name: String,
    /// `ok`, `warning`, `unknown` (cannot be read) or `stale` (not reported for 10 minutes).
    pub health: &'static str,
    /// The signs of failure, or why the health is unknown.
    pub details: Vec<String>,
    /// Its model.
    pub model: String,
    /// Its serial number.
    pub serial: String,
    /// Its size in bytes.
    pub capacity: Option<u64>,
    /// Its temperature in degrees Celsius.
    pub temperature: Option<i64>,
    /// Percentage of an SSD's rated endurance that is used.
    pub wear_percent: Option<u64>,
    /// When it was read, in seconds since 1970.
    pub time: u64,
}

impl Drive {
    /// True when it shows signs of failure.
    pub fn has_warning(&self) -> bool {
        self.health == "warning"
    }
}

fn now() -> u64 {
    cairn_env_real::clock::wall_ns() / 1_000_000_000
}

/// Replaces the report of a host.
///
/// # Errors
/// Those of the store.
pub async fn report(store: &Store, id: HostId, host: String, drives: Vec<Reading>) -> Result<(), Error> {
    store.commit(Batch::new().put(format!("{PREFIX}{id}"), &HostDrives { host, time: now(), drives })).await.map(drop)
}

/// The drives that were reported within a day: those with a warning first, then by host.
///
/// # Errors
/// Those of the store. A cluster that is not finalized has no drives.
pub async fn list(store: &Store) -> Result<Vec<Drive>, Error> {
    let reports = match store.list::<HostDrives>(PREFIX).await {
        Err(Error::Cluster(cairn_export::Error::NeedsUpgrade)) => Vec::new(),
        listed => listed?,
    };
    let now = now();
    let mut all: Vec<Drive> = reports.iter().flat_map(|it| describe(&it.key[PREFIX.len()..], &it.value, now)).collect();
    all.sort_by_cached_key(|drive| (!drive.has_warning(), drive.host.clone(), drive.name.len(), drive.name.clone()));
    Ok(all)
}

fn describe(host_id: &str, report: &HostDrives, now: u64) -> Vec<Drive> {
    let age = now.saturating_sub(report.time);
    let drive = |reading: Reading| Drive {
        host: report.host.clone(),
        host_id: host_id.to_owned(),
        health: match () {
            () if !reading.warnings.is_empty() => "warning",
            () if age > STALE_AFTER_SECONDS => "stale",
            () if reading.error.is_some() => "unknown",
            () => "ok",
        },
        details: reading.warnings.into_iter().chain(reading.error).collect(),
        name: reading.name,
        model: reading.model,
        serial: reading.serial,
        capacity: reading.capacity,
        temperature: reading.temperature,
        wear_percent: reading.wear_percent,
        time: report.time,
    };
    report.drives.iter().filter(|_| age <= FORGOTTEN_AFTER_SECONDS).cloned().map(drive).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_report_is_read_and_ages() {
        let stored = r#"{"host":"node1","time":1000,"drives":[
            {"name":"sda","model":"M","serial":"S","capacity":4000,"temperature":31,"wear_percent":null,
             "warnings":["pending sectors: 8"],"error":null},
            {"name":"sdb"},{"name":"sdc","error":"off"}]}"#;
        let report: HostDrives = serde_json::from_str(stored).unwrap();
        let health = |now| describe("1", &report, now).iter().map(|drive| drive.health).collect::<Vec<_>>();
        assert_eq!(health(1600), ["warning", "ok", "unknown"]);
        assert_eq!(health(1601), ["warning", "stale", "stale"]);
        assert!(health(90_000).is_empty());
    }
}
