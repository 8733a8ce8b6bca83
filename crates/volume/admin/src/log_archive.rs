//! The state of the archive from which the metadata can be recovered. Guide: `docs/guide/disaster.md`.

use crate::Result;
use cairn_client::LocalClient;
use cairn_macros::boxed;
use cairn_types::Duration;
use cairn_wire::mds::archive::{ArchiveStatus, LAG_MAX};
use cairn_wire::mds::{MdsError, ask};
use serde::Serialize;
use utoipa::ToSchema;

/// Whether a recovery would find the metadata in the log archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = LogArchiveState)]
pub enum State {
    /// It has every change that is older than 10 seconds.
    Current,
    /// It lacks an older change.
    Behind,
    /// No agent has written it yet.
    Missing,
    /// The parameter `mds.log_archive` is 0.
    Off,
    /// The cluster has no chunk server, or its upgrade is not finalized.
    #[default]
    Unavailable,
}

/// The archive of the metadata log on the chunk servers.
#[derive(Clone, Copy, Debug, Default, Serialize, ToSchema)]
pub struct LogArchive {
    /// Its state.
    pub state: State,
    /// For how long a change has waited to be archived. Zero if the archive has all.
    pub lag_seconds: f64,
    /// The number of its replicas.
    pub replicas: u8,
}

impl From<ArchiveStatus> for LogArchive {
    fn from(status: ArchiveStatus) -> Self {
        let lag = Duration::from_millis(status.lag_ms);
        let state = match status {
            ArchiveStatus { is_enabled: false, .. } => return Self { state: State::Off, ..Self::default() },
            ArchiveStatus { replicas: 0, .. } => return Self::default(),
            ArchiveStatus { volume: None, .. } => State::Missing,
            _ if lag >= LAG_MAX => State::Behind,
            ArchiveStatus { is_reported: false, .. } => State::Missing,
            _ => State::Current,
        };
        Self { state, lag_seconds: lag.as_secs_f64(), replicas: status.replicas }
    }
}

/// Asks the leader of the metadata servers.
#[boxed]
pub async fn status(client: &LocalClient) -> Result<LogArchive> {
    match client.ask(ask::archive::Status).await {
        // The cluster's level is too low.
        Err(MdsError::Refused(_)) => Ok(LogArchive::default()),
        status => Ok(status?.into()),
    }
}
