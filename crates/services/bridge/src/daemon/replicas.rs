//! Keeps the records of replicas true: after a recovery of the metadata, and when their recovery points are deleted.

use super::Bridge;
use crate::net::message::Label;
use crate::site::optional;
use crate::tracked::{self, Role, Tracked};
use cairn_admin::transfer::{changed_size, differs, progress_key};
use cairn_admin::{Result, locks};
use cairn_service::Batch;
use cairn_wire::mds::Severity;
use cairn_wire::mds::layers::ChainOf;

impl Bridge {
    /// Keeps what a replica has beyond its snapshots, before that is replaced, and returns the name of the snapshot. A
    /// replica has such data if it was the primary at a time that its metadata has forgotten.
    pub(super) async fn keep_own_writes(&self, replica: &Tracked) -> Result<Option<String>> {
        let site = &self.site;
        let id = replica.id();
        // A part of a transfer is worth nothing.
        if !replica.is_recovered && site.store.get::<locks::Mark>(&progress_key(id)).await?.is_some() {
            return Ok(None);
        }
        locks::enter(&site.store, id).await?;
        site.cluster.settle(id).await?;
        let has_data = match site.cluster.details(&[id]).await?.remove(0).parent {
            Some(parent) => differs(&site.cluster, ChainOf::Layer(parent), ChainOf::Volume(id)).await?,
            None => changed_size(&site.cluster, None, ChainOf::Volume(id)).await? > 0,
        };
        if !has_data {
            return Ok(None);
        }
        let name = site.keep_as_diverged(&[id]).await?;
        let text =
            format!("replica {} had data beyond its recovery points, which the snapshot {name} keeps", replica.name);
        site.store.commit(Batch::new().delete(progress_key(id)).event(Severity::Warning, "BRG-2004", text)).await?;
        Ok(Some(name))
    }

    /// Lets each replica name a recovery point that still exists.
    pub(super) async fn check_points(&self) -> Result<()> {
        let site = &self.site;
        for mut replica in tracked::all(&site.store).await? {
            let (Role::Replica { .. }, Some(named)) = (&replica.role, replica.newest.clone()) else { continue };
            let Some(mut points) = optional(site.snapshots(replica.id()).await)? else { continue };
            if points.iter().any(|it| it.label.id.to_string() == named.id) {
                continue;
            }
            // Whoever has a claim is about to write the record.
            let Some(_claim) = self.claims.try_take(replica.id()) else { continue };
            points.retain(|it| !it.label.name.starts_with("diverged-"));
            replica.newest = points.last().map(|it| Label::from(&it.label));
            match site.store.commit(replica.write(Batch::new())).await {
                Ok(_) | Err(cairn_service::Error::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}
