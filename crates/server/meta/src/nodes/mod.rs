//! Cluster membership: metadata servers, chunk servers and client sessions.

pub(crate) mod comparison;
pub(crate) mod fleet;
pub(crate) mod legacy_wording;
pub(crate) mod lineage;
pub(crate) mod lost_writes;
pub(crate) mod mds_health;
pub(crate) mod members;
pub(crate) mod removal;
mod replies;
pub(crate) mod servers;
pub(crate) mod sessions;
pub(crate) mod topology;
