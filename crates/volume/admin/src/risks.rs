//! Risks that the counts of replicas do not show. A cluster whose upgrade is not finalized reports none.

use crate::{Error, Result};
use cairn_client::LocalClient;
use cairn_macros::boxed;
use cairn_types::{CsId, VolumeId};
use cairn_wire::mds::risks::{RiskReply, RiskRequest, Risks};
use cairn_wire::mds::{ClusterStat, MdsError, MdsReply, MdsRequest};
use std::collections::BTreeSet;

const NAMED_MAX: usize = 5;

async fn ask(client: &LocalClient, request: RiskRequest) -> Result<Option<RiskReply>> {
    match client.call(MdsRequest::Risk(request)).await {
        Ok(MdsReply::Risk(reply)) => Ok(Some(reply)),
        Ok(other) => Err(Error::unexpected(&other)),
        Err(MdsError::Refused(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The risks of the whole cluster.
#[boxed]
pub async fn status(client: &LocalClient) -> Result<Risks> {
    match ask(client, RiskRequest::Status).await? {
        Some(RiskReply::Status(risks)) => Ok(risks),
        Some(other) => Err(Error::unexpected(&MdsReply::Risk(other))),
        None => Ok(Risks::default()),
    }
}

/// The number of chunks of a data volume that have several replicas in one failure domain.
pub(crate) async fn colocated_chunks(client: &LocalClient, data: VolumeId) -> Result<u64> {
    match ask(client, RiskRequest::Colocated(data)).await? {
        Some(RiskReply::Colocated(count)) => Ok(count),
        Some(other) => Err(Error::unexpected(&MdsReply::Risk(other))),
        None => Ok(0),
    }
}

/// The first few volumes and files whose reads or writes would wait if these servers stopped together.
#[boxed]
pub async fn blocked_without(client: &LocalClient, stopped: &[CsId]) -> Result<Vec<String>> {
    let mut names = BTreeSet::new();
    for cs in stopped {
        let mut page = Some((VolumeId(0), 0));
        while let Some(from) = page.filter(|_| names.len() < NAMED_MAX) {
            page = match ask(client, RiskRequest::Outage { stopped: stopped.to_vec(), cs: *cs, from }).await? {
                Some(RiskReply::Outage { affected, next }) => {
                    names.extend(affected);
                    next
                }
                Some(other) => return Err(Error::unexpected(&MdsReply::Risk(other))),
                None => None,
            };
        }
    }
    Ok(names.into_iter().take(NAMED_MAX).collect())
}

/// Whether the cluster still needs the replicas on offline servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbsentReplicas {
    /// Other replicas have damaged blocks, which an absent one may have intact even if it is stale.
    MayBeLastIntact,
    /// Chunks lack replicas, or are still being counted.
    Missed,
    /// Every chunk is complete and intact without them.
    Replaced,
}

impl AbsentReplicas {
    pub fn of(stat: &ClusterStat) -> Self {
        let chunks = &stat.chunks;
        if stat.damaged > 0 {
            Self::MayBeLastIntact
        } else if stat.counting || chunks.degraded + chunks.urgent + chunks.blocked + chunks.offline > 0 {
            Self::Missed
        } else {
            Self::Replaced
        }
    }
}
