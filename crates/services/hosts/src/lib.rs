//! The hosts of a cluster. Design: `docs/design/hosts.md`. Records and files: `docs/formats/hosts.md`.
//!
//! - [`units`], [`mounts`], [`network`] and [`disks`] look at this host. Only [`units`] runs `systemctl`.
//! - [`inventory`] lists the hosts of the cluster, and [`removal`] checks that one can leave.
//! - [`services`] keeps which services run where, and the [`agent`] of each host makes it so.
//! - [`tasks`] asks other hosts to do something once; [`upgrade`], [`power`] and [`disk_tasks`] are built on it.
//! - [`drives`] finds the unused drives of this host, and [`report`] collects the support bundle.
//!
//! Nothing here prints or asks. A host acts only on units of the cluster that gave the order.

pub mod agent;
pub mod disk_tasks;
pub mod disks;
pub mod drives;
pub mod inventory;
pub mod mounts;
pub mod network;
pub mod power;
pub mod removal;
pub mod report;
pub mod services;
pub mod tasks;
pub mod units;
pub mod upgrade;

pub use cairn_admin::{Error, Result};

use cairn_service::{Handle, Local, Store};

/// The services' table, for work on the client's thread.
pub fn store(local: &Local) -> Store {
    Handle::attach(&local.client, &local.cluster).store()
}

/// A failure of this host.
fn failed(text: impl ToString) -> Error {
    cairn_export::Error::Failed(text.to_string()).into()
}

fn write_file(path: &std::path::Path, text: &str, mode: u32) -> Result<()> {
    cairn_env_real::replace_file(path, text.as_bytes(), mode)
        .map_err(|error| failed(format!("write {}: {error}", path.display())))
}

/// Runs work that blocks on another thread, so that the session goes on.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(failed)?
}
