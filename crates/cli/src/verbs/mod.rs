//! One file per group of verbs.

pub mod attr;
pub mod auth;
pub mod backup;
pub mod cluster;
pub mod cs;
pub mod doctor;
#[cfg(test)]
mod fixtures;
pub mod kv;
pub mod manual;
pub mod mds;
pub mod mount;
pub mod nbd;
pub mod placement;
mod preflight;
pub mod recover;
pub mod removal;
pub mod sim;
pub mod upgrade;
pub mod volume;
mod waits;
