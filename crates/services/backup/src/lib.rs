//! Backups of volumes, directories, buckets and the metadata to S3 buckets and directories. Guide:
//! `docs/guide/backups.md`. Format: `docs/formats/backup.md`.
//!
//! A backup is a manifest and a tree of immutable objects, most of which it shares with earlier backups of its volume.
//! The manifest is written last and deleted first. A cluster writes only below its own id.
//!
//! Start at [`requests`], which queues jobs; [`run`] is the part of an agent that does them.

mod access;
mod archive;
pub mod arrivals;
pub mod browse;
mod cache;
pub mod catalog;
mod changes;
mod checks;
pub mod configuration;
mod contents;
pub mod coverage;
mod cuts;
mod error;
mod file_parts;
pub mod format;
pub mod health;
mod keys;
mod later_names;
pub mod metadata;
pub mod metadata_duty;
pub mod metadata_file;
mod newest;
mod objects;
pub mod offline;
mod omissions;
pub mod owned;
pub mod policies;
pub mod policy_losses;
mod presence;
pub mod probes;
pub mod protection;
mod proxy;
mod receipts;
pub mod recovered;
mod repository;
pub mod requests;
mod scheduler;
pub mod site;
mod space;
mod storage;
mod survey;
pub mod targets;
mod tasks;
mod tree;
mod worker;

pub use scheduler::BackupPolicyStatus;
pub use storage::BucketPage;

pub(crate) use error::{Error, Result};

/// The prefix of the keys that alerts depend on.
pub const PREFIX: &str = "backup/";

/// Schedules and runs backup jobs for as long as it is polled. A cluster without backups causes it no work.
/// `config` is that of the client of `local`.
#[cairn_macros::boxed]
pub async fn run(local: cairn_admin::Local, config: cairn_client::ClientConfig) -> ! {
    tokio::select! {
        never = Box::pin(scheduler::run(&local)) => never,
        never = Box::pin(worker::run(&local, config)) => never,
        never = Box::pin(configuration::run(&local)) => never,
        never = Box::pin(probes::run(&local)) => never,
        never = Box::pin(survey::run(&local)) => never,
    }
}

fn store(local: &cairn_admin::Local) -> cairn_service::Store {
    cairn_service::Handle::attach(&local.client, &local.cluster).store()
}
