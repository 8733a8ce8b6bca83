//! Requests about erasure coding.

use crate::{Cluster, Error};
use cairn_macros::boxed;
use cairn_types::VolumeId;
use cairn_wire::mds::stripes::{SealEffort, SealPlan, ShardEntry, StripeCounts, StripeReply, StripeRequest};
use cairn_wire::mds::{MdsReply, MdsRequest};

/// Every function fails with [`Error::Mds`] when the metadata servers refuse.
impl Cluster {
    /// Sends a request that is answered by a [`StripeReply`].
    pub(crate) async fn stripe_call(&self, request: StripeRequest) -> Result<StripeReply, Error> {
        match self.call(MdsRequest::Stripe(request)).await? {
            MdsReply::Stripe(reply) => Ok(reply),
            other => Err(Error::unexpected(&other)),
        }
    }

    /// Queues the sealing job of a volume, unless it has one, and returns its id.
    #[boxed]
    pub async fn seal(&self, volume: VolumeId, effort: SealEffort) -> Result<u64, Error> {
        match self.stripe_call(StripeRequest::Seal { volume, effort }).await? {
            StripeReply::Job(job) => Ok(job),
            other => Err(Error::unexpected_stripe(other)),
        }
    }

    /// The frozen layers of a volume, and the form that it wants for them.
    #[boxed]
    pub async fn seal_plan(&self, volume: VolumeId) -> Result<SealPlan, Error> {
        match self.stripe_call(StripeRequest::Plan { volume }).await? {
            StripeReply::Plan(plan) => Ok(plan),
            other => Err(Error::unexpected_stripe(other)),
        }
    }

    /// Sums over all sealed layers; zeros in a cluster that is not upgraded.
    #[boxed]
    pub async fn stripe_counts(&self) -> Result<StripeCounts, Error> {
        match self.stripe_call(StripeRequest::Counts).await {
            Ok(StripeReply::Counts(counts)) => Ok(counts),
            Ok(other) => Err(Error::unexpected_stripe(other)),
            Err(Error::NeedsUpgrade) => Ok(StripeCounts::default()),
            Err(error) => Err(error),
        }
    }

    /// The shards of a group of the sealed layer with this data volume; [`Error::Stale`] if the layer was replaced.
    #[boxed]
    pub async fn stripe_group(&self, data: VolumeId, group: u64) -> Result<Vec<Option<ShardEntry>>, Error> {
        match self.stripe_call(StripeRequest::Group { data, group }).await? {
            StripeReply::Group(shards) => shards.ok_or(Error::Stale),
            other => Err(Error::unexpected_stripe(other)),
        }
    }

    /// The volumes that have an encoding, ascending.
    pub(crate) async fn encoded_volumes(&self) -> Result<Vec<VolumeId>, Error> {
        let mut all = Vec::new();
        let mut next = Some(VolumeId(0));
        while let Some(after) = next {
            match self.stripe_call(StripeRequest::Volumes { after }).await? {
                StripeReply::Volumes(page, rest) => {
                    all = [all, page].concat();
                    next = rest;
                }
                other => return Err(Error::unexpected_stripe(other)),
            }
        }
        Ok(all)
    }
}
