//! Runs an operation of a service on a session of its own.

use crate::context::Context;
use anyhow::Result;
use cairn_bridge::Site;
use cairn_objects::catalog::Catalog;
use cairn_service::{Batch, Handle, Store};
use cairn_wire::mds::Severity;

/// Runs `work` with the records of peers and replication.
pub fn with_site<T>(context: &Context, work: impl AsyncFnOnce(&Site) -> cairn_admin::Result<T>) -> Result<T> {
    context.with_local(async |local| Ok(work(&Site::new(local)).await?))
}

/// Runs `work` with the services' table.
pub fn with_store<T>(context: &Context, work: impl AsyncFnOnce(&Store) -> cairn_admin::Result<T>) -> Result<T> {
    context.with_cluster(async |client, cluster| Ok(work(&Handle::attach(client, cluster).store()).await?))
}

/// Runs `work` on the catalog. What it changes is recorded in the event log as `command`.
pub fn with_catalog<T>(
    context: &Context,
    command: &str,
    work: impl AsyncFnOnce(&Catalog) -> Result<T, cairn_service::Error>,
) -> Result<T> {
    context.with_cluster(async |client, cluster| {
        let catalog = Catalog::new(Handle::attach(client, cluster)).audited(audited(command));
        work(&catalog).await.map_err(|error| error.mds().cloned().map_or_else(|| error.into(), anyhow::Error::from))
    })
}

/// A batch with the audit event of a command.
pub fn audited(command: &str) -> Batch {
    let uid = nix::unistd::getuid();
    let login = nix::unistd::User::from_uid(uid).ok().flatten().map_or(uid.to_string(), |user| user.name);
    let text = format!("cli:{login} on {}: cairn {command}", cairn_client::cluster::host_name());
    Batch::new().event(Severity::Info, cairn_admin::events::AUDIT_DONE, text)
}
