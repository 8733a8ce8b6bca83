//! Reads the chunk maps and stripe groups of volumes from the metadata servers. No chunk server is asked.

use super::{Census, VolumeHealth};
use crate::{Local, Result, risks};
use cairn_client::LocalClient;
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_types::{CsId, VolumeId};
use cairn_wire::mds::ask;
use cairn_wire::mds::layers::{ChainOf, LayerInfo};
use cairn_wire::mds::stripes::SealedInfo;
use cairn_wire::mds::{ClusterHealth, ClusterStat, LIST_MAX, VolumeInfo};
use futures::{Stream, StreamExt};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

/// Chunks of one volume that are examined: 64 TiB at the default chunk size.
const CHUNKS_MAX: u64 = 1 << 20;
/// Stripe groups of one layer that are examined. Each takes a request.
const GROUPS_MAX: u64 = 20_000;
const VOLUMES_IN_FLIGHT_MAX: usize = 16;
const GROUPS_IN_FLIGHT_MAX: usize = 8;
const SHARED_LAYERS_MAX: usize = 4096;

/// Determines the health of volumes from one snapshot of the chunk servers' states.
pub struct Survey<'a> {
    client: &'a LocalClient,
    cluster: &'a Cluster,
    serving: BTreeSet<CsId>,
    /// Whether any chunk of the cluster has several replicas in one failure domain, once that is known.
    has_colocated: Cell<Option<bool>>,
    /// The layers that clones read from their origins, by data volume. Many clones share them.
    shared: RefCell<BTreeMap<VolumeId, Census>>,
}

impl<'a> Survey<'a> {
    /// `stat` says which chunk servers answer.
    pub fn new(local: &'a Local, stat: &ClusterStat) -> Self {
        let serving = stat.cs.iter().filter(|cs| cs.state.serves()).map(|cs| cs.cs).collect();
        let has_colocated = Cell::new((stat.health == ClusterHealth::Healthy).then_some(false));
        Self { client: &local.client, cluster: &local.cluster, serving, has_colocated, shared: RefCell::default() }
    }

    /// Counts what a volume and its snapshots read, also from the origin of a clone.
    #[boxed]
    pub async fn census(&self, info: &VolumeInfo) -> Result<Census> {
        let mut census = Census::default();
        let own = Some(info.redundancy.replicas());
        for layer in self.layers(info.volume).await? {
            if layer.volume == info.volume {
                self.add_layer(&mut census, &layer, own).await?;
            } else {
                census.merge(&self.shared_layer(&layer).await?);
            }
        }
        Ok(census)
    }

    /// The census of each volume, in the order given.
    pub fn censuses(&self, volumes: Vec<VolumeId>) -> impl Stream<Item = (VolumeId, Result<Census>)> {
        futures::stream::iter(volumes).map(|volume| self.census_by_id(volume)).buffered(VOLUMES_IN_FLIGHT_MAX)
    }

    /// Reports the health of each volume as soon as it is known, so the caller may stop waiting at any time.
    pub async fn report_health(&self, volumes: Vec<VolumeId>, mut report: impl FnMut(VolumeId, VolumeHealth)) {
        if volumes.is_empty() {
            return;
        }
        let Ok(losses) = crate::damage::known_losses(self.client).await else { return };
        let damaged: BTreeSet<VolumeId> =
            losses.into_iter().flat_map(|loss| loss.clones.into_iter().chain([loss.owner])).collect();
        let (damaged, volumes): (Vec<_>, Vec<_>) = volumes.into_iter().partition(|volume| damaged.contains(volume));
        for volume in damaged {
            report(volume, VolumeHealth::Damaged);
        }
        let censuses = futures::stream::iter(volumes).map(|volume| self.census_by_id(volume));
        let mut censuses = censuses.buffer_unordered(VOLUMES_IN_FLIGHT_MAX);
        while let Some((volume, census)) = censuses.next().await {
            let census = census.inspect_err(|error| tracing::info!("could not examine {volume}: {error}"));
            report(volume, census.map_or(VolumeHealth::Unknown, |census| census.health));
        }
    }

    async fn census_by_id(&self, volume: VolumeId) -> (VolumeId, Result<Census>) {
        let census = async { self.census(&self.cluster.volume(&volume.0.to_string()).await?).await };
        (volume, census.await)
    }

    /// The layers below the head, and below the snapshots that a rollback has left on other branches.
    async fn layers(&self, volume: VolumeId) -> Result<Vec<LayerInfo>> {
        let chain = self.cluster.chain(ChainOf::Volume(volume)).await?;
        let snapshots = if chain.marker.is_some() { self.cluster.snapshots(Some(volume)).await? } else { Vec::new() };
        let mut layers: BTreeMap<_, _> = chain.layers.into_iter().map(|layer| (layer.layer, layer)).collect();
        for snapshot in snapshots.iter().rev() {
            if layers.contains_key(&snapshot.layer) {
                continue;
            }
            match self.cluster.chain(ChainOf::Layer(snapshot.layer)).await {
                Ok(branch) => layers.extend(branch.layers.into_iter().map(|layer| (layer.layer, layer))),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(layers.into_values().collect())
    }

    async fn shared_layer(&self, layer: &LayerInfo) -> Result<Census> {
        let known = self.shared.borrow().get(&layer.data).cloned();
        if let Some(census) = known {
            return Ok(census);
        }
        let replicas = match self.cluster.volume(&layer.volume.0.to_string()).await {
            Ok(origin) => Some(origin.redundancy.replicas()),
            Err(error) if error.is_not_found() => None,
            Err(error) => return Err(error.into()),
        };
        let mut census = Census::default();
        self.add_layer(&mut census, layer, replicas).await?;
        let mut shared = self.shared.borrow_mut();
        if shared.len() < SHARED_LAYERS_MAX {
            shared.insert(layer.data, census.clone());
        }
        Ok(census)
    }

    async fn add_layer(&self, census: &mut Census, layer: &LayerInfo, replicas: Option<u8>) -> Result<()> {
        if layer.state.cursor().is_some() {
            let route = self.cluster.ask(ask::layers::arrivals::Route { layer: layer.layer }).await?;
            let is_stranded = route.is_some_and(|route| route.server.is_none());
            census.health =
                census.health.max(if is_stranded { VolumeHealth::Stranded } else { VolumeHealth::Arriving });
        }
        let replicas = layer.sealed.map(|sealed| sealed.form.encoding.redundancy().replicas()).or(replicas);
        let unhealthy_before = census.unhealthy;
        self.add_chunks(census, layer.data, replicas).await?;
        if let colocated @ 1.. = self.colocated_chunks(layer.data).await? {
            census.health = census.health.max(VolumeHealth::Degraded);
            // Some of them may also lack a replica.
            census.unhealthy = census.unhealthy.max(unhealthy_before + colocated);
        }
        let Some(sealed) = layer.sealed else { return Ok(()) };
        self.add_groups(census, layer.data, sealed).await
    }

    async fn colocated_chunks(&self, data: VolumeId) -> Result<u64> {
        if self.has_colocated.get().is_none() {
            self.has_colocated.set(Some(risks::status(self.client).await?.colocated_chunks > 0));
        }
        if self.has_colocated.get() == Some(true) { risks::colocated_chunks(self.client, data).await } else { Ok(0) }
    }

    /// `replicas` is not known for the data of a deleted origin. There, only a replica that is down counts as missing.
    async fn add_chunks(&self, census: &mut Census, volume: VolumeId, replicas: Option<u8>) -> Result<()> {
        let mut index = 0;
        while census.total < CHUNKS_MAX {
            let entries = match self.cluster.ask(ask::ChunkMap { volume, index, limit: LIST_MAX as u32 }).await {
                Ok(entries) => entries,
                // A job has replaced the layer.
                Err(error) if error.is_not_found() => break,
                Err(error) => return Err(error.into()),
            };
            let Some(last) = entries.last() else { return Ok(()) };
            index = last.index + 1;
            for entry in &entries {
                census.add_chunk(entry, replicas.map_or(entry.replicas.len(), usize::from), &self.serving);
            }
            if entries.len() < LIST_MAX {
                return Ok(());
            }
        }
        census.mark_partial();
        Ok(())
    }

    async fn add_groups(&self, census: &mut Census, data: VolumeId, sealed: SealedInfo) -> Result<()> {
        let numbers = futures::stream::iter(0..sealed.groups.min(GROUPS_MAX));
        let mut groups = numbers.map(|group| self.cluster.stripe_group(data, group)).buffered(GROUPS_IN_FLIGHT_MAX);
        let mut counted = 0;
        while let Some(shards) = groups.next().await {
            match shards {
                // A job has replaced the layer.
                Err(cairn_export::Error::Stale) => break,
                shards => census.add_group(&shards?, sealed.form.encoding.data.into()),
            }
            counted += 1;
        }
        if counted < sealed.groups {
            census.mark_partial();
        }
        Ok(())
    }
}
