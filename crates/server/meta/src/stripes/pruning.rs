//! Pruning: a sealing job frees the hidden blocks of the layers in a run, without a draft. The metadata servers only
//! grant its leases and keep the sums. Design: `docs/design/space.md`.

use crate::command::Answer;
use crate::config;
use crate::jobs;
use crate::layers::{self, changed};
use crate::nodes::sessions::Sessions;
use crate::redundancy::reserve;
use crate::storage::keys;
use crate::storage::versioned::{DataRole, Layer, Sealed};
use crate::stripes::{self, compression, sealing};
use crate::tx::Tx;
use cairn_types::{ClientId, LayerId, VolumeId};
use cairn_wire::mds::MdsReply;
use cairn_wire::mds::jobs::JobKind;
use cairn_wire::mds::stripes::SealedInfo;

/// True when `client` runs the sealing job of the volume whose run has this frozen layer.
pub(crate) fn may_write(tx: &Tx, sessions: &Sessions, client: ClientId, id: LayerId, layer: &Layer) -> bool {
    let is_its_job =
        |kind| matches!(kind, JobKind::Seal { volume, .. } if volume == sealing::reading_volume(tx, id, layer));
    reserve::is_enabled(tx)
        && !config::on_hold(tx)
        && jobs::running_jobs(tx, sessions)
            .filter(|job| job.info.owner == Some(client) && is_its_job(job.info.kind))
            .any(|job| jobs::locks::is_run_free(tx, sessions, job.info.id, id, layer))
}

/// The same for the shards of a sealed layer, which nobody may read by itself.
pub(crate) fn may_prune(tx: &Tx, sessions: &Sessions, client: ClientId, data: VolumeId) -> bool {
    let Some(DataRole::Layer(id)) = layers::role(tx, data) else { return false };
    layers::layer(tx, id).is_ok_and(|layer| {
        sealing::sole_reader(tx, id, &layer).is_some() && may_write(tx, sessions, client, id, &layer)
    })
}

/// What a sealed layer counts as in sums: the blocks that it still stores, and the groups that they would fill.
pub(crate) fn counted(tx: &Tx, data: VolumeId, sealed: &Sealed) -> SealedInfo {
    let Some(blocks) = tx.row(&keys::one(keys::PRUNED, data.0)) else { return sealed.info };
    let info = SealedInfo { blocks, ..sealed.info };
    let group_size = u64::from(info.form.encoding.data) << sealed.chunk_shift;
    SealedInfo { groups: info.data_size().div_ceil(group_size), ..info }
}

/// Records how many blocks a sealed layer still stores after pruning.
pub(super) fn note(tx: &mut Tx, sessions: &Sessions, client: ClientId, data: VolumeId, blocks: u64) -> Answer {
    let sealed = stripes::sealed(tx, data).filter(|_| may_prune(tx, sessions, client, data)).ok_or_else(changed)?;
    let before = counted(tx, data, &sealed);
    if blocks < before.blocks {
        let compressed = compression::of_layer(tx, data);
        tx.put_row(&keys::one(keys::PRUNED, data.0), &blocks);
        compression::recount(tx, data, compressed);
        let after = counted(tx, data, &sealed);
        stripes::change_stripe_counts(tx, |counts| {
            counts.data_size -= before.data_size() - after.data_size();
            counts.raw_size -= before.raw_size() - after.raw_size();
        });
    }
    Ok(MdsReply::Done)
}

/// The record of a sealed layer has been removed.
pub(super) fn forget(tx: &mut Tx, data: VolumeId) {
    if tx.kv().contains(&keys::one(keys::PRUNED, data.0)) {
        tx.delete(&keys::one(keys::PRUNED, data.0));
    }
}
