//! One file for each noun. Start at [`Verb`].

pub mod agent;
mod alerts;
pub mod arrival;
pub mod attach;
pub mod attr;
pub mod auth;
pub mod backup;
pub mod backups;
pub mod client;
pub mod clock;
pub mod clone;
pub mod cluster;
pub mod clusters;
pub mod completion;
pub mod config;
pub mod cs;
pub mod cs_settings;
pub mod csi;
pub mod damage;
pub mod diagnose;
pub mod directory;
pub mod discover;
pub mod doctor;
pub mod drives;
mod events;
pub mod ha;
pub mod hardening;
pub mod hosts;
mod initiator;
pub mod inspect;
pub mod iscsi;
pub mod job;
pub mod join;
pub mod journal;
pub mod key;
pub mod kv;
pub mod license;
pub mod manage;
pub mod manual;
pub mod mds;
pub mod monitor;
pub mod mount;
pub mod msm;
pub mod nbd;
pub mod network;
pub mod nfs;
pub mod nfs_clients;
pub mod nodes;
pub mod nvme;
pub mod placement;
pub mod policy;
mod policy_schedule;
pub mod project;
pub mod recover;
pub mod removal;
mod root;
pub mod s3;
pub mod sim;
pub mod snapshot;
pub mod space;
mod stat;
pub mod template;
pub mod upgrade;
pub mod vhost;
pub mod volume;

pub use root::{Verb, run};

#[cfg(test)]
use cairn_hosts::fixtures;

/// Parses an id as a number, or in the form that messages print it, such as `CS#1025`.
fn id<T: std::str::FromStr>(text: &str, prefix: &str, of: &str) -> Result<T, String> {
    let text = text.trim().to_ascii_uppercase();
    let digits = text.strip_prefix(prefix).unwrap_or(&text);
    digits.parse().map_err(|_| format!("expected the id of a {of}, a number that `cairn stat` shows"))
}
