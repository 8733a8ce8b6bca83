//! The stops, starts, rolling upgrades and changes of address that the API has asked for. Format:
//! `docs/formats/hosts.md`.

use cairn_service::Record;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The prefix of [`Operation::key`].
pub const RUNS: &str = "hosts/maintenance/runs/";
/// The key of [`Running`].
pub const RUNNING: &str = "hosts/maintenance/running";

/// A sequence that outlasts the management service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = MaintenanceOperation)]
pub enum Operation {
    /// `cairn cluster stop`.
    Stop,
    /// `cairn cluster start`.
    Start,
    /// `cairn upgrade --rolling`.
    Upgrade,
    /// `cairn node address`, for one host.
    Address,
}

impl Operation {
    pub const ALL: [Self; 4] = [Self::Stop, Self::Start, Self::Upgrade, Self::Address];

    /// Its name in keys and in the list of jobs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Start => "start",
            Self::Upgrade => "upgrade",
            Self::Address => "address",
        }
    }

    /// The key of its last [`Run`].
    pub fn key(self) -> String {
        format!("{RUNS}{}", self.name())
    }

    /// Its name in a sentence.
    pub fn title(self) -> &'static str {
        match self {
            Self::Stop => "the stop of the cluster",
            Self::Start => "the start of the cluster",
            Self::Upgrade => "the rolling upgrade",
            Self::Address => "the change of address",
        }
    }
}

/// How far a run has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = MaintenanceState)]
pub enum State {
    /// Its helper is at work.
    Running,
    /// It is complete. After a stop, all hosts have agreed to stop their servers.
    Succeeded,
    /// It has ended with an error.
    Failed,
    /// Its helper has gone without an outcome.
    Interrupted,
}

/// A stop, a start, a rolling upgrade or a change of address that the API has asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MaintenanceRun)]
pub struct Run {
    /// Tells it from earlier runs.
    pub id: String,
    /// What it does.
    pub operation: Operation,
    /// How far it has come.
    pub state: State,
    /// The name of the host that runs it.
    pub host: String,
    /// When it began, in nanoseconds since 1970.
    pub started_ns: u64,
    /// When it succeeded or failed.
    pub ended_ns: Option<u64>,
    /// The last 200 lines that the command would have printed.
    pub log: Vec<String>,
    /// Why it has failed.
    pub error: Option<String>,
}

impl Record for Run {}

impl Run {
    /// Marks the run `id` as interrupted if it is still running. Call this on a record that was read again after its
    /// [`Running`] was found missing, because the run may have ended normally in between.
    #[must_use]
    pub fn without_helper(self, id: &str) -> Self {
        if self.state == State::Running && self.id == id { Self { state: State::Interrupted, ..self } } else { self }
    }
}

/// The ephemeral record of the helper that runs a sequence.
#[derive(Debug, Serialize, Deserialize)]
pub struct Running {
    /// The id of its [`Run`].
    pub id: String,
}

impl Record for Running {}
