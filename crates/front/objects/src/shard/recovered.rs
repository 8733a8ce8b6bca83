//! Takes back the segments and buckets that a backup of the metadata lacked. The index is newer, and knows their ids.

use super::Shard;
use super::segments::SEGMENT_SIZE;
use crate::catalog::{BUCKETS, Bucket, Catalog, Purge, View, purges_of, volume_tags};
use crate::model::{Grant, Grantee, Permission, Usage, Versioning};
use crate::{Error, keys};
use cairn_export::Cluster;
use cairn_service::Batch;
use cairn_types::VolumeId;
use cairn_wire::mds::catalog::{CatalogRequest, VolumeChange};
use cairn_wire::mds::{MdsRequest, VolumeInfo};
use std::sync::Arc;

/// The start of the names that a recovery gives. No user has it as an id.
const RECOVERED: &str = "recovered";

async fn find(cluster: &Cluster, name: &str) -> Result<Option<VolumeInfo>, Error> {
    match cluster.volume(name).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => Ok(Some(found?)),
    }
}

impl Shard {
    /// The newest segment is the last to get its name, so one look tells whether any lacks it.
    pub(super) async fn name_recovered_segments(&self) -> Result<(), Error> {
        let cluster = &self.local.cluster;
        let volumes = &self.contents.segments.volumes;
        let known = self.contents.index.run(|index| index.first::<u64>(&[keys::VOLUMES], usize::MAX)).await?;
        let Some((newest, _)) = known.last() else { return Ok(()) };
        if find(cluster, &volumes.name(keys::number_of(newest)?)).await?.is_some() {
            return Ok(());
        }
        for (key, id) in known {
            take_back(cluster, VolumeId(id), volumes.name(keys::number_of(&key)?), SEGMENT_SIZE).await?;
        }
        Ok(())
    }

    /// Makes a bucket without an owner for objects that are in none. It must not run beside a purge.
    pub(super) async fn name_recovered_buckets(&self, catalog: &Catalog) -> Result<(), Error> {
        let usage = self.contents.index.run(|index| index.first::<Usage>(&[keys::USAGE], usize::MAX)).await?;
        let filled = usage.iter().filter(|(_, usage)| usage.objects > 0);
        let ids = filled.map(|(key, _)| keys::number_of(key)).collect::<Result<Vec<u64>, Error>>()?;
        let known = catalog.refresh().await?.buckets().await?;
        for id in ids.into_iter().filter(|id| known.iter().all(|bucket| bucket.id != *id)) {
            let plan = async |view: Arc<View>| {
                let purges = catalog.handle().store().list::<Purge>(&purges_of(self.number)).await?;
                let bucket = ownerless(id);
                let is_lost = view.buckets().await?.iter().all(|it| it.id != id && it.name != bucket.name)
                    && purges.iter().all(|purge| purge.value.bucket != id);
                Ok::<_, Error>((is_lost.then(|| Batch::new().put(format!("{BUCKETS}{}", bucket.name), &bucket)), ()))
            };
            catalog.change(plan).await?;
        }
        Ok(())
    }
}

impl Bucket {
    /// True for a bucket that was made for objects whose own bucket a recovery of the metadata has lost.
    pub fn is_recovered(&self) -> bool {
        self.name == ownerless(self.id).name
    }
}

/// Gives a volume of the store its name and size back, if a recovery has found it without them.
pub(super) async fn take_back(cluster: &Cluster, id: VolumeId, name: String, size: u64) -> Result<(), Error> {
    let found = find(cluster, &id.0.to_string()).await?;
    let Some(VolumeInfo { volume, .. }) = found.filter(|it| it.name.starts_with(RECOVERED)) else { return Ok(()) };
    let change = VolumeChange { tags: volume_tags(), ..VolumeChange::default() };
    cluster.call(MdsRequest::Catalog(CatalogRequest::Change { volume, change })).await?;
    cluster.call(MdsRequest::VolumeResize { volume, size, shrink: false }).await?;
    cluster.call(MdsRequest::VolumeRename { volume, name }).await?;
    Ok(())
}

/// It has versioning, because its objects may have versions.
fn ownerless(id: u64) -> Bucket {
    let bucket = Bucket {
        id,
        name: format!("{RECOVERED}-{id:016x}"),
        owner: RECOVERED.to_owned(),
        created_ms: crate::now_ms(),
        epoch: 1,
        versioning: Versioning::Enabled,
        grants: vec![Grant { grantee: Grantee::BucketOwner, permission: Permission::FullControl }],
        ..Bucket::default()
    };
    bucket.with_public_access_blocked()
}
