//! The space that a block volume uses, as far as the metadata know it.

use crate::state::Meta;
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::record::Inode;
use crate::stripes::pruning;
use cairn_types::VolumeId;
use cairn_wire::mds::layers::LAYER_HEADER_OFFSET;

/// The header and the whiteout bitmap of the largest layer, in the smallest chunks.
const HEADER_CHUNKS_MAX: usize = 2049;

/// Bytes that a volume and its snapshots use at most, before replication and parity. A chunk of data counts in full.
/// Headers, whiteout bitmaps and the indexes of sealed layers do not count. It is zero for a volume that is gone.
pub(super) fn bytes<K: Kv>(meta: &Meta<K>, volume: VolumeId) -> u64 {
    let Ok(inode) = meta.block_volume(volume) else { return 0 };
    if meta.head(volume).is_none() {
        return of_data(meta, volume, &inode).min(inode.size);
    }
    let layers = meta.layers_of(volume).map(|(_, layer)| match meta.sealed(layer.data) {
        Some(sealed) => pruning::counted(meta, layer.data, &sealed).data_size(),
        None => of_data(meta, layer.data, &meta.data_inode(layer.data)).min(layer.span),
    });
    layers.fold(0, u64::saturating_add)
}

/// A plain volume has a header too while its first snapshot is taken.
fn of_data<K: Kv>(meta: &Meta<K>, data: VolumeId, inode: &Inode) -> u64 {
    if inode.chunks == 0 {
        return 0;
    }
    let first = keys::chunk(data, LAYER_HEADER_OFFSET / inode.policy.chunk_size());
    let headers = meta.kv.scan(&first, &keys::after(&keys::one(keys::CHUNK, data.0)), HEADER_CHUNKS_MAX).len();
    inode.chunks.saturating_sub(headers as u64).saturating_mul(inode.policy.chunk_size())
}
