//! The volumes and files whose chains come near [`cairn_wire::mds::layers::CHAIN_DEPTH_MAX`].
//!
//! A chain grows only by a new head, so it is marked then. Merges shorten it, so a query counts it again.

use crate::layers::{self, files};
use crate::since;
use crate::storage::keys;
use crate::storage::versioned::Layer;
use crate::tx::Tx;
use cairn_types::VolumeId;
use cairn_wire::mds::layers::{CHAIN_DEPTH_LONG, LongChain};

/// Chains in one answer, and the layers that are read for it.
const LISTED_MAX: usize = 8;
const LAYERS_MAX: usize = 32_768;

fn key(volume: VolumeId) -> [u8; 9] {
    keys::one(keys::LONG_CHAIN, volume.0)
}

pub(super) fn note_new_head(tx: &mut Tx, head: &Layer) {
    if tx.level() < since::JOB_LOCKS {
        return;
    }
    let depth = 1 + head.parent.map_or(0, |parent| layers::ancestry(tx, parent).count());
    if depth >= CHAIN_DEPTH_LONG {
        tx.put(&key(head.volume), Vec::new());
    } else {
        forget(tx, head.volume);
    }
}

/// Marks the block volumes whose chains have grown long at an earlier level. A full one never gets another head.
pub(crate) fn adopt(tx: &mut Tx) {
    for (_, volume) in tx.kv().scan_table(keys::NAME, usize::MAX) {
        if let Some((_, head)) = layers::head(tx, crate::state::decode_record(&volume)) {
            note_new_head(tx, &head);
        }
    }
}

pub(super) fn forget(tx: &mut Tx, volume: VolumeId) {
    if tx.kv().contains(&key(volume)) {
        tx.delete(&key(volume));
    }
}

pub(super) fn list(tx: &Tx) -> Vec<LongChain> {
    let mut chains = Vec::new();
    let mut layer_count = 0;
    for (key, _) in tx.kv().scan_table(keys::LONG_CHAIN, LAYERS_MAX) {
        let volume = VolumeId(keys::number(&key, 1));
        let depth = layers::extras(tx, volume).head.map_or(0, |head| layers::ancestry(tx, head).count());
        if depth >= CHAIN_DEPTH_LONG {
            chains.push(LongChain { volume, name: files::owner_name(tx, volume), depth: depth as u32 });
        }
        layer_count += depth;
        if layer_count >= LAYERS_MAX {
            break;
        }
    }
    chains.sort_by_key(|chain| std::cmp::Reverse(chain.depth));
    chains.truncate(LISTED_MAX);
    chains
}
