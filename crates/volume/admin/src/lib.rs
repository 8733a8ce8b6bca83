//! Administrative operations that the command line and the REST API share. Design: `docs/design/management.md`.
//!
//! Each operation is a typed function that applies its own guards, prints nothing and asks nothing. Its result
//! serializes to the JSON that users see. Operations that take a [`Local`] run on the client's thread; those that take
//! a [`cairn_service::Store`] run anywhere. All fail with [`Error`].

pub mod access;
pub mod arrivals;
pub mod attachments;
pub mod attributes;
pub mod audit;
pub mod backup_jobs;
pub mod billing;
pub mod clients;
pub mod clocks;
pub mod cluster;
pub mod config;
pub mod damage;
pub mod dependents;
pub mod destruction;
pub mod directories;
pub mod directory_snapshots;
pub mod duties;
pub mod events;
pub mod file_clones;
pub mod files;
pub mod freeze;
pub mod hardening;
pub mod health;
pub mod images;
pub mod inheritance;
pub mod invitations;
pub mod jobs;
pub mod key_rule;
pub mod keys;
pub mod kv;
pub mod license;
pub mod log_archive;
pub mod metadata_servers;
pub mod network;
pub mod nodes;
pub mod outbound;
pub mod placement;
pub mod plans;
pub mod projects;
pub mod protection;
pub mod qos;
pub mod quotas;
pub mod recovered;
pub mod risks;
pub mod rollback;
pub mod secrets;
pub mod servers;
pub mod settings;
pub mod snapshot_protection;
pub mod snapshot_readers;
pub mod snapshots;
pub mod space;
pub mod syslog;
pub mod templates;
pub mod transfer;
pub mod trash;
pub mod upgrade;
pub mod usage;
pub mod volumes;

pub use cairn_records::{locks, sectors};
pub use cairn_service::operation::{Error, Result, Split};
use cairn_service::table;
pub use cairn_service::{Code, Local};
