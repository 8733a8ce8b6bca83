//! Runs an operation of a service on a session of its own.

use crate::context::Context;
use anyhow::Result;
use cairn_bridge::Site;
use cairn_objects::catalog::Catalog;
use cairn_service::{Batch, Handle, Store};

/// Runs `work` with the records of peers and replication.
pub fn with_site<T>(context: &Context, work: impl AsyncFnOnce(&Site) -> cairn_admin::Result<T>) -> Result<T> {
    context.with_local(async |local| Ok(work(&Site::new(local)).await?))
}

/// Runs `work` with the services' table.
pub fn with_store<T>(context: &Context, work: impl AsyncFnOnce(&Store) -> cairn_admin::Result<T>) -> Result<T> {
    context.with_cluster(async |client, cluster| Ok(work(&Handle::attach(client, cluster).store()).await?))
}

/// Runs `work` on the catalog. What it changes is committed together with the audit event of this command.
pub fn with_catalog<T>(
    context: &Context,
    work: impl AsyncFnOnce(&Catalog) -> Result<T, cairn_service::Error>,
) -> Result<T> {
    with_catalog_as(context, crate::audit::own_event, work)
}

/// As [`with_catalog`], with another audit event.
pub fn with_catalog_as<T>(
    context: &Context,
    event: fn() -> Batch,
    work: impl AsyncFnOnce(&Catalog) -> Result<T, cairn_service::Error>,
) -> Result<T> {
    context.with_cluster(async |client, cluster| {
        let catalog = Catalog::new(Handle::attach(client, cluster)).audited(event());
        work(&catalog).await.map_err(|error| error.mds().cloned().map_or_else(|| error.into(), anyhow::Error::from))
    })
}
