//! The background work of the agents, the gateways and the other services, as they report it.

use crate::{Result, table};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_service::duty::{DutyState, DutyStatus, PREFIX, Report};
use cairn_types::Timestamp;
use serde::Serialize;
use utoipa::ToSchema;

/// One piece of background work in one process. Times are in nanoseconds since 1970.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct Duty {
    /// The name of the host.
    pub host: String,
    /// `agent`, `mgmt`, `bridge`, `csi`, `s3`, `iscsi`, `nvme`, `nfs` or `nbd`.
    pub service: String,
    /// The client id of the process.
    pub client: u64,
    /// What it does, such as `trash`.
    pub name: String,
    /// `ok`, `waiting`, `failing` or `stalled`.
    pub state: &'static str,
    /// Since when it has been failing or stalled.
    pub since_ns: Option<u64>,
    /// Why it waits, fails or has stalled.
    pub reason: Option<String>,
    /// Failed steps since it started.
    pub failures_total: u64,
    /// The error of the last of them.
    pub last_error: Option<String>,
    /// When that one failed.
    pub last_error_ns: Option<u64>,
}

impl Duty {
    /// True when it is failing or stalled.
    pub fn is_failing(&self) -> bool {
        [DutyState::Failing, DutyState::Stalled].iter().any(|state| state.name() == self.state)
    }
}

/// The duties of all running processes, by host, service, process and name.
#[boxed]
pub async fn list(cluster: &Cluster) -> Result<Vec<Duty>> {
    let mut all = Vec::new();
    for entry in table::all(cluster, PREFIX).await? {
        let client = entry.owner.map_or(0, |owner| owner.0);
        let (_, Report { service, host, duties }) = table::decode(entry)?;
        for DutyStatus { name, state, since_ns, reason, failures_total, last_error, last_error_ns } in duties {
            let host = host.clone();
            let service = service.clone();
            let state = state.name();
            all.push(Duty {
                host,
                service,
                client,
                name,
                state,
                since_ns: since_ns.map(Timestamp::as_nanos),
                reason,
                failures_total,
                last_error,
                last_error_ns: last_error_ns.map(Timestamp::as_nanos),
            });
        }
    }
    all.sort_by(|a, b| (&a.host, &a.service, a.client, &a.name).cmp(&(&b.host, &b.service, b.client, &b.name)));
    Ok(all)
}
