//! The space that a block volume uses, as far as the metadata know it.

use crate::layers;
use crate::nodes::sessions::Sessions;
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::storage::versioned::Layer;
use crate::stripes::{self, pruning};
use crate::tx::Tx;
use crate::volume::catalog;
use cairn_types::VolumeId;
use cairn_wire::mds::layers::LAYER_HEADER_OFFSET;

/// The header and the whiteout bitmap of the largest layer, in the smallest chunks.
const HEADER_CHUNKS_MAX: usize = 2049;

/// Bytes that a volume and its snapshots use at most, before replication and parity. A chunk of data counts in full.
/// Headers, whiteout bitmaps and the indexes of sealed layers do not count. It is zero for a volume that is gone.
pub(super) fn bytes(tx: &Tx, sessions: &Sessions, volume: VolumeId) -> u64 {
    let Ok(inode) = catalog::block_volume(tx, volume) else { return 0 };
    if layers::head(tx, volume).is_none() {
        return of_data(tx, volume, &inode).min(inode.size);
    }
    layers::layers_of(tx, volume).map(|(_, layer)| of_layer(tx, sessions, &layer)).fold(0, u64::saturating_add)
}

pub(crate) fn of_layer(tx: &Tx, sessions: &Sessions, layer: &Layer) -> u64 {
    match stripes::sealed(tx, layer.data) {
        Some(sealed) => pruning::counted(tx, layer.data, &sealed).data_size(),
        None => of_data(tx, layer.data, &layers::data_inode(tx, sessions, layer.data)).min(layer.span),
    }
}

/// A plain volume has a header too while its first snapshot is taken.
fn of_data(tx: &Tx, data: VolumeId, inode: &Inode) -> u64 {
    if inode.chunks == 0 {
        return 0;
    }
    let first = keys::chunk(data, LAYER_HEADER_OFFSET / inode.policy.chunk_size());
    let headers = tx.kv().scan(&first, &keys::after(&keys::one(keys::CHUNK, data.0)), HEADER_CHUNKS_MAX).len();
    inode.chunks.saturating_sub(headers as u64).saturating_mul(inode.policy.chunk_size())
}
