//! What operators see: the event log and the cluster summary.

mod changes;
pub(crate) mod events;
pub(crate) mod health_events;
pub(crate) mod stat;
