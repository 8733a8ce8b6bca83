//! The answer to "has anyone written since I held it?". Design: `docs/design/access.md`.

use crate::command::Answer;
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::kv::Kv;
use cairn_stdx::planted;
use cairn_types::{ClientId, Level, VolumeId};
use cairn_wire::mds::layers::{Continuity, LayerReply};
use cairn_wire::mds::{MdsError, MdsReply};

fn key(volume: VolumeId) -> [u8; 9] {
    keys::one(keys::CONTINUITY, volume.0)
}

fn of<K: Kv>(meta: &Meta<K>, volume: VolumeId) -> Continuity {
    meta.row(&key(volume)).unwrap_or_default()
}

/// The answer to the query.
pub(crate) fn read<K: Kv>(meta: &Meta<K>, volume: VolumeId) -> Answer {
    meta.block_volume(volume)?;
    Ok(MdsReply::Layer(LayerReply::Continuity(of(meta, volume))))
}

/// Notes that the content of a volume may change. No earlier holder can resume after it.
pub(crate) fn raise<K: Kv>(meta: &mut Meta<K>, volume: VolumeId) {
    if meta.level() >= Level::CONTINUITY && meta.block_volume(volume).is_ok() {
        let index = meta.globals.applied;
        meta.put_row(&key(volume), &Continuity { writer: index, content: index });
    }
}

/// See [`cairn_wire::mds::layers::LayerRequest::BeginWrites`].
pub(crate) fn begin_writes<K: Kv>(
    meta: &mut Meta<K>,
    client: ClientId,
    volume: VolumeId,
    resumes: Option<u64>,
) -> Answer {
    meta.block_volume(volume)?;
    let (lease, known) = (meta.data_inode(meta.head_data(volume)).lease, of(meta, volume));
    if lease.exclusive != Some(client) {
        return Err(MdsError::StaleEpoch { volume, current: lease.epoch });
    }
    match resumes {
        None if planted!("continuity_ignores_a_new_writer") => {}
        None => raise(meta, volume),
        Some(writer) if writer == known.writer => {
            meta.put_row(&key(volume), &Continuity { writer, content: meta.globals.applied });
        }
        Some(_) => {}
    }
    read(meta, volume)
}

/// Removes the row of a volume that is deleted.
pub(crate) fn forget<K: Kv>(meta: &mut Meta<K>, volume: VolumeId) {
    if meta.kv.get(&key(volume)).is_some() {
        meta.delete(&key(volume));
    }
}
