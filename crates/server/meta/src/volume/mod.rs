//! Volumes: the catalog, chunk maps and leases.

pub(crate) mod catalog;
pub(crate) mod chunks;
pub(crate) mod continuity;
pub(crate) mod details;
pub(crate) mod exclusion;
pub(crate) mod kinds;
pub(crate) mod leases;
pub(crate) mod locks;
pub(crate) mod minimum;
pub(crate) mod qos;
pub(crate) mod used;
