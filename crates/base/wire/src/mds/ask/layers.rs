//! Requests about layers: snapshots, clones and erasure coding.

use super::Page;
use crate::mds::layers::{
    self, ChainOf, CutStatus, LayerInfo, LayerReply, LayerRequest, LiveMerge, LongChain, Marker, SnapshotInfo,
};
use crate::mds::qos::Qos;
use crate::mds::{ChunkEntry, MdsReply, MdsRequest};
use cairn_types::{Epoch, LayerId, VolumeId};

pub struct Chain(pub ChainOf);

impl From<Chain> for MdsRequest {
    fn from(request: Chain) -> Self {
        Self::Layer(LayerRequest::Chain(request.0))
    }
}

reply!(Chain => (layers::Chain, Qos) {
    MdsReply::Layer(LayerReply::Chain(chain)) if !chain.layers.is_empty() => (*chain, Qos::default()),
    MdsReply::Layer(LayerReply::ChainWithQos(chain, qos)) if !chain.layers.is_empty() => (*chain, qos),
    MdsReply::Layer(LayerReply::ChainOverPlain { chain, qos, plain_from, marker }) if !chain.layers.is_empty() => {
        (chain.over_plain(plain_from, marker), qos)
    },
});

requests! {
    LayerRequest => MdsRequest::Layer;
    Children { layer: LayerId, after: LayerId } -> Vec<LayerInfo> { MdsReply::Layer(LayerReply::Layers(page)) => page }
    Map { data: VolumeId, epoch: Epoch, index: u64, limit: u32 } -> Option<Vec<ChunkEntry>> {
        MdsReply::Layer(LayerReply::Map(entries)) => entries
    }
    SnapshotGet { volume: VolumeId, name: String } -> SnapshotInfo {
        MdsReply::Layer(LayerReply::Snapshots(mut found, _)) if !found.is_empty() => found.swap_remove(0)
    }
    SnapshotList { volume: Option<VolumeId>, after: Option<(VolumeId, String)>, limit: u32 } -> Page<SnapshotInfo> {
        MdsReply::Layer(LayerReply::Snapshots(items, is_last)) => Page { items, is_last }
    }
    /// The reply is the id of the cut, or none during another.
    CutBegin { members: Vec<(VolumeId, Option<String>)>, marker: Marker } -> Option<u64> {
        MdsReply::Layer(LayerReply::CutBegun(cut)) => Some(cut),
        MdsReply::Layer(LayerReply::Busy) => None,
    }
    CutPoll { cut: u64 } -> CutStatus { MdsReply::Layer(LayerReply::Cut(status)) => status }
    CutReady { volume: VolumeId, next: VolumeId, epoch: Epoch } -> CutStatus {
        MdsReply::Layer(LayerReply::Cut(status)) => status
    }
    Flatten { volume: VolumeId } -> Vec<u64> { MdsReply::Layer(LayerReply::Jobs(jobs)) => jobs }
    ReceiveBegin { base: Option<LayerId>, size: u64, marker: Marker } -> LayerInfo {
        MdsReply::Layer(LayerReply::Layers(mut made)) if !made.is_empty() => made.swap_remove(0)
    }
    BeginWrites { volume: VolumeId, resumes: Option<u64> } -> layers::Continuity {
        MdsReply::Layer(LayerReply::Continuity(continuity)) => continuity
    }
    Continuity { volume: VolumeId } -> layers::Continuity {
        MdsReply::Layer(LayerReply::Continuity(continuity)) => continuity
    }
    LiveMergeGet { volume: VolumeId } -> LiveMerge { MdsReply::Layer(LayerReply::LiveMerge(state)) => state }
    LongChains -> Vec<LongChain> { MdsReply::Layer(LayerReply::LongChains(chains)) => chains }
}

pub mod arrivals {
    use super::{LayerId, LayerInfo, LayerReply, LayerRequest, Marker, MdsReply, MdsRequest, VolumeId};
    use crate::mds::arrivals::{self, ArrivalInfo, ArrivalRequest, Plan, Progress, Server};
    use cairn_types::Epoch;

    fn wrap(request: ArrivalRequest) -> MdsRequest {
        MdsRequest::Layer(LayerRequest::Arrival(request))
    }

    requests! {
        ArrivalRequest => wrap;
        Begin {
            volume: VolumeId, base: Option<LayerId>, size: u64, marker: Marker, snapshot: Option<String>, plan: Plan
        } -> LayerInfo {
            MdsReply::Layer(LayerReply::Layers(mut made)) if !made.is_empty() => made.swap_remove(0)
        }
        List { after: LayerId } -> Vec<ArrivalInfo> { MdsReply::Layer(LayerReply::Arrivals(page)) => page }
        Route { layer: LayerId } -> Option<arrivals::Route> { MdsReply::Layer(LayerReply::Route(route)) => route }
        Claim { layer: LayerId, plan: Plan } -> () { MdsReply::Done => () }
        Report {
            layer: LayerId, epoch: Epoch, cursor: u64, server: Option<Server>, progress: Progress, error: Option<String>
        } -> () { MdsReply::Done => () }
        Release { layer: LayerId, error: Option<String> } -> () { MdsReply::Done => () }
        Finish { layer: LayerId, epoch: Epoch } -> () { MdsReply::Done => () }
        Direct { layer: LayerId, plan: Plan } -> () { MdsReply::Done => () }
    }
}

pub mod files {
    use super::{LayerReply, LayerRequest, MdsReply, MdsRequest, VolumeId};
    use crate::mds::Attr;
    use crate::mds::file_layers::{CloneBasis, FileLayerRequest, FileLayers};
    use cairn_types::InodeId;

    fn wrap(request: FileLayerRequest) -> MdsRequest {
        MdsRequest::Layer(LayerRequest::File(request))
    }

    requests! {
        FileLayerRequest => wrap;
        Get { file: VolumeId } -> FileLayers { MdsReply::Layer(LayerReply::File(layers)) => layers }
        Reserve { file: VolumeId, end: u64 } -> FileLayers { MdsReply::Layer(LayerReply::File(layers)) => layers }
        HasAppends { file: VolumeId } -> bool { MdsReply::Layer(LayerReply::HasAppends(has_appends)) => has_appends }
        /// The reply is none if the basis does not hold.
        Clone { source: InodeId, parent: InodeId, name: Vec<u8>, basis: CloneBasis } -> Option<Attr> {
            MdsReply::Attr(attr) => Some(attr),
            MdsReply::Layer(LayerReply::Busy) => None,
        }
    }
}

pub mod stripes {
    use super::{Epoch, LayerId, MdsReply, MdsRequest, VolumeId};
    use crate::mds::compression::CompressedBytes;
    use crate::mds::stripes::{
        SealEffort, SealPlan, SealedForm, SealedInfo, ShardEntry, StripeCounts, StripeReply, StripeRequest,
    };

    /// See [`StripeReply::Shards`].
    pub struct Shards {
        pub group: u64,
        pub shards: Vec<(u8, VolumeId)>,
        pub sealed: SealedInfo,
        pub chunk_size: u64,
    }

    requests! {
        StripeRequest => MdsRequest::Stripe;
        Counts -> StripeCounts { MdsReply::Stripe(StripeReply::Counts(counts)) => counts }
        Compressed { volume: Option<VolumeId> } -> CompressedBytes {
            MdsReply::Stripe(StripeReply::Compressed(bytes)) => bytes
        }
        Group { data: VolumeId, group: u64 } -> Option<Vec<Option<ShardEntry>>> {
            MdsReply::Stripe(StripeReply::Group(shards)) => shards
        }
        /// The reply is a page, and where the next begins.
        Volumes { after: VolumeId } -> (Vec<VolumeId>, Option<VolumeId>) {
            MdsReply::Stripe(StripeReply::Volumes(page, next)) => (page, next)
        }
        Plan { volume: VolumeId } -> SealPlan { MdsReply::Stripe(StripeReply::Plan(plan)) => plan }
        Seal { volume: VolumeId, effort: SealEffort } -> u64 { MdsReply::Stripe(StripeReply::Job(job)) => job }
        DraftBegin { job: u64, sources: Vec<(LayerId, VolumeId, Epoch)> } -> (VolumeId, Option<SealedForm>) {
            MdsReply::Stripe(StripeReply::Draft(data, form)) => (data, form)
        }
        DraftGroup { data: VolumeId } -> Shards {
            MdsReply::Stripe(StripeReply::Shards { group, shards, sealed, chunk_size }) => {
                Shards { group, shards, sealed, chunk_size }
            }
        }
        RepairBegin { job: u64, group: u64 } -> Shards {
            MdsReply::Stripe(StripeReply::Shards { group, shards, sealed, chunk_size }) => {
                Shards { group, shards, sealed, chunk_size }
            }
        }
    }
}
