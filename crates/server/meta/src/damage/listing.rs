//! Lists what is lost: recorded blocks, chunks whose servers were all removed, and stripe groups without enough shards.

use super::losses;
use crate::command::Answer;
use crate::layers;
use crate::nodes::fleet::Fleet;
use crate::redundancy::repair;
use crate::redundancy::upkeep::Upkeep;
use crate::storage::keys;
use crate::storage::versioned::DataRole;
use crate::stripes;
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_stdx::{limit, planted};
use cairn_types::{BLOCK_SIZE_U64, InodeId, LayerId, VolumeId};
use cairn_wire::mds::damage::{DamageReply, Loss, LossCause, Place};
use cairn_wire::mds::layers::{INDEX_PAGE_SPAN, LAYER_HEADER_OFFSET};
use cairn_wire::mds::{InodeKind, MdsReply};
use std::collections::{BTreeMap, BTreeSet};

/// Layers above a lost one that are searched for clones.
const LAYERS_MAX: usize = 1024;
/// A page ends once it has this many ranges and clones.
const PAGE_ITEMS_MAX: usize = 16_384;

/// Lists one page of losses, starting at the chunk `from`.
pub(crate) fn list(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, from: Place) -> Answer {
    let page = limit!(1024, 2);
    let mut places = BTreeSet::new();
    let mut last = None::<Place>;
    let removed = fleet.servers.iter().filter(|(_, server)| server.dropped);
    let prefixes = removed.map(|(cs, _)| keys::server(keys::REPLICA, *cs).to_vec());
    for prefix in prefixes.chain([vec![keys::LOSS], vec![keys::UNHEALTHY]]) {
        let first = [&prefix[..], &from.0.0.to_be_bytes(), &from.1.to_be_bytes()].concat();
        let place = |key: &[u8]| (VolumeId(keys::number(key, prefix.len())), keys::number(key, prefix.len() + 8));
        let rows = tx.kv().scan(&first, &keys::after(&prefix), page);
        places.extend(rows.iter().map(|(key, _)| place(key)));
        last = last.into_iter().chain(rows.get(page - 1).map(|(key, _)| place(key))).min();
    }
    let mut last = last.into_iter().chain(places.iter().nth(page).copied()).min();
    let places = places.into_iter().take_while(move |place| last.is_none_or(|last| *place <= last));
    let mut losses = Vec::<Loss>::new();
    let mut known = BTreeMap::new();
    let mut count = 0;
    for mut loss in places.filter_map(|place| loss_at(tx, fleet, upkeep, place)) {
        if let Some(layer) = loss.layer {
            loss.clones = known.entry(layer).or_insert_with(|| clones(tx, layer, loss.owner)).clone();
        }
        count += loss.ranges.len() + loss.clones.len();
        losses.push(loss);
        if count >= PAGE_ITEMS_MAX {
            last = losses.last().map(|loss| loss.place);
            break;
        }
    }
    Ok(MdsReply::Damage(DamageReply::Lost { losses, next: last.map(|(volume, index)| (volume, index + 1)) }))
}

/// True when a part of the header or the whiteout bitmap of a layer is lost.
pub(crate) fn lacks_header(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, data: VolumeId) -> bool {
    let Some(inode) = tx.inode(InodeId(data.0)).ok().filter(|_| super::is_enabled(tx)) else { return false };
    let first = keys::chunk(data, LAYER_HEADER_OFFSET / inode.policy.chunk_size());
    let chunks = tx.kv().scan(&first, &keys::after(&keys::one(keys::CHUNK, data.0)), 64);
    chunks.iter().any(|(key, _)| loss_at(tx, fleet, upkeep, (data, keys::number(key, 9))).is_some())
}

/// True when a part of a small volume is lost.
pub(crate) fn has_loss(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, volume: VolumeId) -> bool {
    let chunks = || tx.kv().scan_prefix(&keys::one(keys::CHUNK, volume.0), usize::MAX);
    (tx.globals.counts.offline > 0 || upkeep.damage.has_losses())
        && chunks().iter().any(|(key, _)| loss_at(tx, fleet, upkeep, (volume, keys::number(key, 9))).is_some())
}

/// The other volumes that have a layer above this one.
fn clones(tx: &Tx, layer: LayerId, owner: VolumeId) -> Vec<VolumeId> {
    let mut above = layers::children(tx, layer, LAYERS_MAX);
    let mut at = 0;
    let mut found = BTreeSet::new();
    while let Some(&child) = above.get(at) {
        found.extend(layers::layer(tx, child).ok().map(|layer| layer.volume).filter(|volume| *volume != owner));
        above.extend(layers::children(tx, child, LAYERS_MAX.saturating_sub(above.len())));
        at += 1;
    }
    found.into_iter().collect()
}

/// The loss in one chunk. The caller adds the affected clones.
fn loss_at(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, place: Place) -> Option<Loss> {
    let (volume, index) = place;
    let inode = tx.inode(InodeId(volume.0)).ok().filter(|_| !chunks::dropping(tx, volume).contains(&index))?;
    let size = inode.policy.chunk_size();
    let mut older = None;
    let (cause, ranges) = match chunks::chunk(tx, volume, index) {
        _ if stripes::health::is_group_lost(tx, fleet, upkeep, place) => (LossCause::Shards, Vec::new()),
        Some(chunk) if stripes::health::group_of(tx, volume, &chunk).is_some() => return None,
        Some(chunk) if repair::is_declared_lost(fleet, &chunk) => {
            older = losses::older_replica(tx, fleet, upkeep, &chunk);
            (LossCause::Removed, vec![(index * size, size)])
        }
        chunk => {
            let chunk = chunk.filter(|chunk| losses::holds(fleet, upkeep, chunk))?;
            let lost = losses::of(tx, upkeep, place, chunk.id).filter(|_| !planted!("lost_blocks_are_not_named"))?;
            older = lost.older.filter(|cs| chunk.servers().any(|other| other == *cs));
            let bytes = |blocks: u32| u64::from(blocks) * BLOCK_SIZE_U64;
            let ranges = lost.runs.iter().map(|run| (index * size + bytes(run.0), bytes(run.1))).collect();
            (if lost.is_refilled { LossCause::Removed } else { LossCause::Damaged }, ranges)
        }
    };
    let mut owner = volume;
    let mut is_frozen = false;
    let layer = if let Some(DataRole::Layer(id)) = layers::role(tx, volume) { Some(id) } else { None };
    if let Some(id) = layer {
        let layer = layers::layer(tx, id).ok()?;
        owner = layer.volume;
        is_frozen = layer.state.is_fixed();
    }
    let is_volume = tx.inode(InodeId(owner.0)).is_ok_and(|owner| owner.kind == InodeKind::Volume);
    let name = if is_volume { layers::shown_name(tx, volume, &inode) } else { String::new() };
    let owner = crate::packs::pack_of_layer(tx, volume).unwrap_or(owner);
    let is_sealed = stripes::sealed(tx, volume).is_some();
    // Before its header, a sealed layer has only its index.
    let end = tx.inode(InodeId(owner.0)).map_or(0, |owner| owner.size);
    let indexed = |(offset, len): (u64, u64)| {
        if offset < LAYER_HEADER_OFFSET && is_sealed {
            let [start, len] = [offset, len].map(|bytes| bytes.saturating_mul(INDEX_PAGE_SPAN));
            let len = len.min(end.saturating_sub(start).max(INDEX_PAGE_SPAN * BLOCK_SIZE_U64));
            (start < LAYER_HEADER_OFFSET).then_some((start, len))
        } else {
            Some((offset, len))
        }
    };
    let ranges = ranges.into_iter().filter_map(indexed).collect();
    Some(Loss { place, owner, name, layer, is_sealed, is_frozen, clones: Vec::new(), ranges, cause, older })
}
