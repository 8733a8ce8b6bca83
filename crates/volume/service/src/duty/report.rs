//! The record in which a process tells the state of its duties. Format: `docs/formats/services.md`.

use super::{Backoff, Duty, statuses};
use crate::{Batch, Error, Record, Store};
use cairn_env_real::{clock, runtime};
use cairn_macros::boxed;
use cairn_types::{Instant, Timestamp};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The key of a [`Report`] is this prefix and a random name.
pub const PREFIX: &str = "duties/";
const PERIOD: Duration = Duration::from_secs(5);
/// Lets the other duties of a starting process register first.
const FIRST_DELAY: Duration = Duration::from_millis(500);
/// Counts and errors are stored at most this often, unless a state changes too.
const DETAILS_PERIOD: Duration = Duration::from_secs(60);

/// How a duty is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DutyState {
    /// Its last step has succeeded, or it has had nothing to do.
    Ok,
    /// It waits for the metadata servers or a peer.
    Waiting,
    /// Its last step has failed.
    Failing,
    /// A step has passed its time limit, and still runs.
    Stalled,
    /// A state that a later release has added.
    #[serde(other)]
    Unknown,
}

impl DutyState {
    /// The word that operators see.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Waiting => "waiting",
            Self::Failing => "failing",
            Self::Stalled => "stalled",
            Self::Unknown => "unknown",
        }
    }
}

/// The state of one duty at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DutyStatus {
    pub name: String,
    pub state: DutyState,
    /// Since when it has been failing or stalled.
    pub since_ns: Option<Timestamp>,
    /// Why it waits, fails or has stalled.
    pub reason: Option<String>,
    /// Failed steps since the duty started.
    pub failures_total: u64,
    /// The error of the last of them.
    pub last_error: Option<String>,
    /// When that one failed.
    pub last_error_ns: Option<Timestamp>,
}

/// The duties of one process. The record is ephemeral.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The kind of process, such as `agent`.
    pub service: String,
    /// The name of its host.
    pub host: String,
    /// Its duties, by name.
    pub duties: Vec<DutyStatus>,
}

impl Record for Report {}

/// Keeps the [`Report`] of this process current for as long as it is polled. It writes nothing while nothing changes.
#[boxed]
pub async fn publish(store: Store, service: &'static str) -> ! {
    let key = format!("{PREFIX}{}", cairn_types::hex::encode(&cairn_env_real::random_bytes::<8>()));
    let duty = Duty::new("status", "could not store the state of the duties", Backoff::fixed(PERIOD));
    let mut publisher = Publisher { store, key, service, written: clock::monotonic(), stalled: Vec::new() };
    runtime::sleep(FIRST_DELAY).await;
    loop {
        let outcome = duty.step(publisher.update()).await;
        duty.note("", &outcome);
        runtime::sleep(PERIOD).await;
    }
}

struct Publisher {
    store: Store,
    key: String,
    service: &'static str,
    written: Instant,
    /// The duties whose stall was logged.
    stalled: Vec<String>,
}

impl Publisher {
    async fn update(&mut self) -> Result<(), Error> {
        self.log_stalls();
        // The record ends with a session, so it is read each time.
        let stored = self.store.get::<Report>(&self.key).await?.map(|stored| stored.value);
        let service = self.service.to_owned();
        let host = cairn_client::cluster::host_name();
        let report = Report { service, host, duties: statuses() };
        if stored.is_none_or(|stored| report.replaces(&stored, runtime::since(self.written))) {
            self.store.commit(Batch::new().put_ephemeral(&self.key, &report)).await?;
            self.written = clock::monotonic();
        }
        Ok(())
    }

    fn log_stalls(&mut self) {
        let before = std::mem::take(&mut self.stalled);
        for duty in statuses().into_iter().filter(|duty| duty.state == DutyState::Stalled) {
            if !before.contains(&duty.name) {
                tracing::warn!("the duty {} has stalled: {}", duty.name, duty.reason.unwrap_or_default());
            }
            self.stalled.push(duty.name);
        }
    }
}

impl Report {
    /// True when this is worth a commit in place of a report that was stored `age` ago.
    pub(super) fn replaces(&self, stored: &Self, age: Duration) -> bool {
        let states = |report: &Self| Vec::from_iter(report.duties.iter().map(|duty| (duty.name.clone(), duty.state)));
        // The metadata servers put the key of a client host before its name.
        let has_changed = self.duties != stored.duties || !stored.host.ends_with(&self.host);
        has_changed && (age >= DETAILS_PERIOD || states(self) != states(stored))
    }
}
