//! What operators see: the event log and the cluster summary.

pub(crate) mod audit_log;
pub(crate) mod census;
mod changes;
pub(crate) mod events;
pub(crate) mod health_events;
pub(crate) mod risks;
pub(crate) mod stat;
