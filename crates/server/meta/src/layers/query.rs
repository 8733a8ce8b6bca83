//! Queries about layers and snapshots.

use super::reply;
use crate::command::Answer;
use crate::layers::{self, arrivals, cut, files};
use crate::nodes::fleet::Fleet;
use crate::nodes::sessions::Sessions;
use crate::storage::keys;
use crate::storage::versioned::{Layer, decode_row};
use crate::stripes;
use crate::tx::Tx;
use crate::volume::{catalog, chunks, leases, qos};
use cairn_types::{Epoch, LayerId, VolumeId};
use cairn_wire::mds::arrivals::ArrivalRequest;
use cairn_wire::mds::file_layers::FileLayerRequest;
use cairn_wire::mds::layers::{Chain, ChainOf, LayerInfo, LayerReply, LayerRequest, LayerState, SnapshotInfo};
use cairn_wire::mds::{InodeKind, LIST_MAX, MdsError, MdsReply};

/// Children in one answer.
const CHILDREN_MAX: usize = 256;
/// Snapshots in one answer: with the longest names they still fit a frame.
const SNAPSHOTS_MAX: usize = LIST_MAX / 2;

pub(crate) fn layer_query(tx: &Tx, sessions: &Sessions, fleet: &Fleet, request: &LayerRequest) -> Answer {
    match request {
        LayerRequest::Chain(of) => {
            let chain = Box::new(chain(tx, sessions, fleet, *of)?);
            let qos = match of {
                ChainOf::Volume(volume) => qos::limits(tx, &layers::extras(tx, *volume)),
                ChainOf::Layer(_) => Default::default(),
            };
            reply(match plain_origin(tx, &chain) {
                Some((plain_from, marker)) => LayerReply::ChainOverPlain { chain, qos, plain_from, marker },
                None if qos.is_empty() => LayerReply::Chain(chain),
                None => LayerReply::ChainWithQos(chain, qos),
            })
        }
        LayerRequest::Children { layer, after } => {
            let ids = tx.index_of(keys::CHILD, layer.0, after.0, CHILDREN_MAX).into_iter().map(LayerId);
            let infos = ids.map(|id| Ok(layer_info(tx, sessions, id, layers::layer(tx, id)?)));
            reply(LayerReply::Layers(infos.collect::<Result<_, MdsError>>()?))
        }
        LayerRequest::Map { data, epoch, index, limit } => frozen_map(tx, fleet, *data, *epoch, *index, *limit),
        LayerRequest::SnapshotGet { volume, name } => {
            crate::safeguards::refuse_if_trashed(tx, *volume)?;
            let missing = || MdsError::NotFound(format!("snapshot `{}`", full_name(tx, *volume, name)));
            let id: LayerId = tx.row(&keys::snapshot(*volume, name)).ok_or_else(missing)?;
            reply(LayerReply::Snapshots(vec![snapshot_info(tx, id)], true))
        }
        LayerRequest::SnapshotList { volume, after, limit } => snapshot_list(tx, *volume, after.as_ref(), *limit),
        LayerRequest::File(FileLayerRequest::Get { file }) => files::file_layers(tx, *file),
        LayerRequest::File(FileLayerRequest::HasAppends { file }) => super::tails::has_appends(tx, *file),
        LayerRequest::Continuity { volume } => crate::volume::continuity::read(tx, *volume),
        LayerRequest::LongChains => reply(LayerReply::LongChains(super::long_chains::list(tx))),
        LayerRequest::LiveMergeGet { volume } => {
            reply(LayerReply::LiveMerge(super::live_merge::state(tx, sessions, *volume)))
        }
        LayerRequest::Arrival(ArrivalRequest::List { after }) => {
            reply(LayerReply::Arrivals(arrivals::list(tx, sessions, *after)?))
        }
        LayerRequest::Arrival(ArrivalRequest::Route { layer }) => {
            reply(LayerReply::Route(arrivals::route(tx, sessions, *layer)))
        }
        other => Err(MdsError::Invalid(format!("not a query: {other:?}"))),
    }
}

pub(super) fn full_name(tx: &Tx, volume: VolumeId, name: &str) -> String {
    let inode = catalog::block_volume(tx, volume);
    let volume = inode.map_or(volume.to_string(), |inode| String::from_utf8_lossy(&inode.text).into_owned());
    format!("{volume}@{}", crate::state::truncated(name))
}

pub(super) fn layer_info(tx: &Tx, sessions: &Sessions, id: LayerId, layer: Layer) -> LayerInfo {
    let lease = layers::data_inode(tx, sessions, layer.data).lease;
    let Layer { data, volume, parent, state, size, span, snapshot, .. } = layer;
    let epoch = lease.epoch;
    let held = !lease.is_free();
    let clean = !lease.unclean;
    let sealed = stripes::sealed(tx, data).map(|sealed| sealed.info);
    LayerInfo {
        layer: id,
        data,
        epoch,
        held,
        clean,
        volume,
        parent,
        state,
        size,
        span,
        snapshot,
        sealed,
        plain_origin: None,
    }
}

/// The one layer of a plain volume.
fn implicit_layer(tx: &Tx, sessions: &Sessions, volume: VolumeId, size: u64) -> LayerInfo {
    let data = volume;
    let state = LayerState::Head;
    let marker = [0; 32];
    let layer = Layer { data, volume, marker, parent: None, state, size, span: size, snapshot: None, job: None };
    layer_info(tx, sessions, LayerId(0), layer)
}

fn chain(tx: &Tx, sessions: &Sessions, fleet: &Fleet, of: ChainOf) -> Result<Chain, MdsError> {
    let (top, limits, cut, encoding) = match of {
        ChainOf::Layer(id) => (id, Default::default(), None, None),
        ChainOf::Volume(volume) => {
            let inode = files::layer_owner(tx, volume)?;
            let extras = layers::extras(tx, volume);
            let limits = extras.limits;
            let cut = cut::pending_cut(tx, volume);
            let encoding = extras.encoding;
            let Some(head) = extras.head else {
                let size = if inode.kind == InodeKind::File {
                    files::plain_file_end(tx, fleet, volume, &inode)?
                } else {
                    inode.size
                };
                let layers = vec![implicit_layer(tx, sessions, volume, size)];
                let chunk_size = inode.policy.chunk_size();
                return Ok(Chain { layers, marker: None, chunk_size, limits, cut, encoding });
            };
            (head, limits, cut, encoding)
        }
    };
    let first = layers::layer(tx, top)?;
    let layers: Vec<LayerInfo> =
        layers::ancestry(tx, top).map(|(id, layer)| layer_info(tx, sessions, id, layer)).collect();
    if let Some(missing) = layers.last().and_then(|last| last.parent) {
        return Err(MdsError::Refused(format!(
            "{} is lost: its ancestor {missing} was not found when the metadata were recovered",
            layers::layer_name(tx, &first)
        )));
    }
    let chunk_size = layers::data_inode(tx, sessions, first.data).policy.chunk_size();
    Ok(Chain { layers, marker: Some(first.marker), chunk_size, limits, cut, encoding })
}

/// The position and the marker of the first plain layer below an encrypted clone.
fn plain_origin(tx: &Tx, chain: &Chain) -> Option<(u32, cairn_wire::mds::layers::Marker)> {
    let own = chain.marker.filter(|own| cairn_wire::mds::encryption::Encryption::of_marker(own).is_some())?;
    // The marker changes only where a clone begins.
    let origins = (1..).zip(chain.layers.array_windows()).filter(|(_, [child, parent])| child.volume != parent.volume);
    let mut markers = origins.filter_map(|(at, [_, parent])| Some((at, layers::layer(tx, parent.layer).ok()?.marker)));
    markers.find(|(_, marker)| *marker != own)
}

fn frozen_map(tx: &Tx, fleet: &Fleet, data: VolumeId, epoch: Epoch, index: u64, limit: u32) -> Answer {
    if !leases::volume_inode(tx, data)
        .is_ok_and(|inode| (inode.nlink > 0 || inode.kind == InodeKind::File) && inode.lease.epoch == epoch)
    {
        return reply(LayerReply::Map(None));
    }
    match chunks::chunk_map(tx, fleet, data, index, limit)? {
        MdsReply::Chunks(entries) => reply(LayerReply::Map(Some(entries))),
        other => unreachable!("a chunk map is answered by {other:?}"),
    }
}

/// The nearest snapshot at or below a layer.
pub(crate) fn nearest_snapshot(tx: &Tx, from: Option<LayerId>) -> Option<(LayerId, Layer)> {
    layers::ancestry(tx, from?).find(|(_, layer)| layer.snapshot.is_some())
}

fn snapshot_info(tx: &Tx, id: LayerId) -> SnapshotInfo {
    let layer = layers::layer(tx, id).expect("a snapshot name leads to a layer");
    let volume = catalog::block_volume(tx, layer.volume).expect("a volume with snapshots cannot be deleted");
    SnapshotInfo {
        layer: id,
        volume: layer.volume,
        volume_name: String::from_utf8_lossy(&volume.text).into_owned(),
        size: layer.size,
        parent: nearest_snapshot(tx, layer.parent).map(|(id, _)| id),
        frozen: layer.state.is_fixed(),
        label: layer.snapshot.expect("a snapshot name leads to a named layer"),
    }
}

fn snapshot_list(tx: &Tx, volume: Option<VolumeId>, after: Option<&(VolumeId, String)>, limit: u32) -> Answer {
    let limit = (limit as usize).clamp(1, SNAPSHOTS_MAX);
    let prefix = volume.map_or(vec![keys::SNAPSHOT], |volume| keys::snapshot(volume, ""));
    let next = after.map(|(volume, name)| [keys::snapshot(*volume, name), vec![0]].concat());
    let from = next.unwrap_or_default().max(prefix.clone());
    let to = keys::after(&prefix);
    let rows = if from < to { tx.kv().scan(&from, &to, limit + 1) } else { Vec::new() };
    let infos = rows.iter().take(limit).map(|(_, value)| snapshot_info(tx, decode_row(value)));
    reply(LayerReply::Snapshots(infos.collect(), rows.len() <= limit))
}
