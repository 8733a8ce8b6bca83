//! The space that a volume uses, and the sums by tag for billing.

use crate::Result;
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_types::{Duration, VolumeId};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::catalog::VolumeDetails;
use cairn_wire::mds::layers::{ChainOf, LayerInfo};
use futures::StreamExt;
use serde::Serialize;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

pub(crate) const COUNTS_IN_FLIGHT_MAX: usize = 8;
/// The time limit of a count for which a user waits.
const COUNT_TIME_MAX: Duration = Duration::from_secs(10);

/// The sums over the volumes that have one value of a tag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct TagUsage {
    /// The value of the tag; null for the volumes without the tag.
    pub value: Option<String>,
    /// Number of volumes.
    pub volumes: u64,
    /// The sum of their sizes in bytes.
    pub provisioned: u64,
    /// Bytes that were written to them and their snapshots, before redundancy.
    pub allocated: u64,
    /// The same with replicas and parity.
    pub allocated_raw: u64,
    /// Some volumes could not be counted within 10 seconds, so their chunks count in full.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub is_estimate: bool,
}

/// The details of these volumes, each with the bytes that it and its snapshots use at most, before replication. Only
/// chunk servers know the exact figure.
#[boxed]
pub async fn with_details(cluster: &Cluster, volumes: &[VolumeInfo]) -> Result<Vec<(VolumeDetails, u64)>> {
    Ok(cluster.details_and_use(&volumes.iter().map(|info| info.volume).collect::<Vec<_>>()).await?)
}

/// Asks the chunk servers what volumes hold. Shared data counts once: for the origin, or for one clone if that is gone.
#[derive(Default)]
pub(crate) struct Counter {
    /// By the data volume of a deleted origin's layer.
    pub payers: RefCell<BTreeMap<VolumeId, VolumeId>>,
}

impl Counter {
    /// The bytes of a volume and its snapshots, before and after redundancy.
    #[boxed]
    pub async fn count(&self, cluster: &Cluster, info: &VolumeInfo) -> Result<[u64; 2]> {
        let chain = cluster.chain(ChainOf::Volume(info.volume)).await?;
        let has = |data: &VolumeId| chain.layers.iter().any(|layer| layer.data == *data);
        self.payers.borrow_mut().retain(|data, payer| *payer != info.volume || has(data));
        let mut gone = BTreeSet::new();
        for origin in BTreeSet::from_iter(chain.layers.iter().map(|layer| layer.volume)) {
            if origin != info.volume && cluster.volume(&origin.0.to_string()).await.is_err_and(|it| it.is_not_found()) {
                gone.insert(origin);
            }
        }
        let pays = |layer: &LayerInfo| {
            gone.contains(&layer.volume)
                && *self.payers.borrow_mut().entry(layer.data).or_insert(info.volume) == info.volume
        };
        let held = cluster.held(info, pays).await?;
        Ok([held.data, held.current + held.past])
    }
}

/// False for a volume that need not be counted. An unwritten clone has a header, and may pay for a deleted origin.
pub(crate) fn may_hold_data(info: &VolumeInfo, at_most: u64) -> bool {
    at_most > 0 || info.chunks > 0
}

/// A volume, the bytes that it uses at most, and the value under which it is summed.
pub type Summand = (VolumeInfo, u64, Option<String>);

/// Sums volumes by their value of one tag. The result is sorted by value.
#[boxed]
pub async fn by_tag(cluster: &Cluster, volumes: &[Summand]) -> Vec<TagUsage> {
    let counter = Counter::default();
    let counted = RefCell::new(BTreeMap::new());
    let written = futures::stream::iter(volumes.iter().filter(|(info, at_most, _)| may_hold_data(info, *at_most)));
    let count = written.for_each_concurrent(COUNTS_IN_FLIGHT_MAX, async |(info, ..): &Summand| {
        let bytes = counter.count(cluster, info).await;
        counted.borrow_mut().extend(bytes.ok().map(|bytes| (info.volume, bytes)));
    });
    cluster.within(COUNT_TIME_MAX, count).await;
    let counted = counted.take();
    let mut sums = BTreeMap::new();
    for (info, at_most, value) in volumes {
        let sum = sums.entry(value).or_insert_with(|| TagUsage { value: value.clone(), ..TagUsage::default() });
        let estimate = [*at_most, at_most.saturating_mul(info.redundancy.replicas().into())];
        let [data, raw] = counted.get(&info.volume).copied().unwrap_or(estimate);
        sum.is_estimate |= *at_most > 0 && !counted.contains_key(&info.volume);
        sum.volumes += 1;
        sum.provisioned = sum.provisioned.saturating_add(info.size);
        sum.allocated = sum.allocated.saturating_add(data);
        sum.allocated_raw = sum.allocated_raw.saturating_add(raw);
    }
    sums.into_values().collect()
}

/// As [`by_tag`], for volumes whose details are not known yet.
#[boxed]
pub async fn sum(cluster: &Cluster, volumes: Vec<VolumeInfo>, tag: &str) -> Result<Vec<TagUsage>> {
    let described = with_details(cluster, &volumes).await?;
    let summand = |(info, (mut details, used)): (_, (VolumeDetails, _))| (info, used, details.tags.remove(tag));
    Ok(by_tag(cluster, &Vec::from_iter(volumes.into_iter().zip(described).map(summand))).await)
}
