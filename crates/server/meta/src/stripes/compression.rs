//! Who may be compressed, and the sums of compressed layers. Design: `docs/design/compression.md`.

use super::pruning;
use crate::storage::keys;
use crate::tx::Tx;
use crate::{layers, since, stripes};
use cairn_types::VolumeId;
use cairn_wire::mds::MdsError;
use cairn_wire::mds::compression::{CompressedBytes, Compression};

/// Refuses the attribute below its level, so that old logs replay as they were applied.
pub(crate) fn check_level(tx: &Tx) -> Result<(), MdsError> {
    if tx.level() < since::COMPRESSION {
        return Err(MdsError::Refused("compression needs `cairn upgrade --finalize`".into()));
    }
    Ok(())
}

/// Encrypted data is never compressed. Asking for that is refused, and a default is passed over.
pub(crate) fn choose(
    asked: Option<Compression>,
    default: Compression,
    is_encrypted: bool,
) -> Result<Compression, MdsError> {
    match asked {
        _ if !is_encrypted => Ok(asked.unwrap_or(default)),
        Some(Compression::Zstd) => {
            Err(MdsError::Refused("encrypted data cannot be compressed, because it is sealed as ciphertext".into()))
        }
        _ => Ok(Compression::None),
    }
}

fn key(data: VolumeId) -> [u8; 9] {
    keys::one(keys::COMPRESSED, data.0)
}

/// Comes before the record that gives the layer its blocks.
pub(crate) fn note_plain_blocks(tx: &mut Tx, data: VolumeId, plain_blocks: u64) {
    tx.put_row(&key(data), &plain_blocks);
}

/// The record of a sealed layer has been removed.
pub(super) fn forget(tx: &mut Tx, data: VolumeId) {
    if tx.kv().contains(&key(data)) {
        tx.delete(&key(data));
    }
}

/// What is left of a pruned layer counts with the ratio of the whole.
pub(super) fn of_layer(tx: &Tx, data: VolumeId) -> CompressedBytes {
    let sealed = stripes::sealed(tx, data).filter(|sealed| sealed.info.form.encoding.compression.is_on());
    let Some(sealed) = sealed else { return CompressedBytes::default() };
    let after = pruning::counted(tx, data, &sealed).data_size();
    let plain_blocks: u64 = tx.row(&key(data)).unwrap_or(sealed.info.blocks);
    let before = u128::from(after) * u128::from(plain_blocks) / u128::from(sealed.info.blocks.max(1));
    CompressedBytes { before: before as u64, after }
}

pub(super) fn sum(layers: impl Iterator<Item = CompressedBytes>) -> CompressedBytes {
    layers.fold(CompressedBytes::default(), |sum, layer| CompressedBytes {
        before: sum.before + layer.before,
        after: sum.after + layer.after,
    })
}

pub(super) fn of_volume(tx: &Tx, volume: VolumeId) -> CompressedBytes {
    sum(layers::layers_of(tx, volume).map(|(_, layer)| of_layer(tx, layer.data)))
}

pub(super) fn of_cluster(tx: &Tx) -> CompressedBytes {
    tx.row(&key(VolumeId(0))).unwrap_or_default()
}

/// Follows a change to the records of a layer that counted as `old`.
pub(super) fn recount(tx: &mut Tx, data: VolumeId, old: CompressedBytes) {
    let new = of_layer(tx, data);
    if new != old {
        let all = of_cluster(tx);
        let all =
            CompressedBytes { before: all.before - old.before + new.before, after: all.after - old.after + new.after };
        tx.put_row(&key(VolumeId(0)), &all);
    }
}
