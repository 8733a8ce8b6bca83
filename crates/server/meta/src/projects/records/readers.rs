//! The records that keep snapshots from their policies while a limited host reads them. Format:
//! `docs/formats/services.md`.

use super::super::caller::Caller;
use super::EMPTY;
use crate::{directory_snapshots, layers, since};
use cairn_types::LayerId;
use cairn_wire::envelope;
use cairn_wire::mds::directory_snapshots::SnapshotId;
use cairn_wire::mds::projects::Right;
use cairn_wire::mds::services::Write;
use serde::Deserialize;

pub(super) const PREFIX: &str = "snapshot-readers/";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MountReads {
    snapshots: Vec<u64>,
}

/// A host keeps only snapshots that it may read. `rest` follows the prefix in the key.
pub(super) fn allows_write(caller: &Caller<'_>, rest: &str, write: &Write) -> bool {
    let tx = caller.tx();
    if tx.level() < since::SNAPSHOT_READERS {
        return false;
    }
    let Write::Put { value, .. } = write else { return true };
    let Some((subject, _)) = rest.split_once('/') else { return false };
    let reads_layer = |id| layers::layer(tx, LayerId(id)).is_ok_and(|layer| caller.may(layer.volume, Right::Read));
    let root = |id| directory_snapshots::root_of(tx, SnapshotId(id));
    let reads_directory = |id| root(id).is_some_and(|root| caller.may_file(root, Right::Read));
    match subject.split_once('-') {
        Some(("layer", id)) => value == EMPTY && id.parse().is_ok_and(reads_layer),
        Some(("directory", id)) => value == EMPTY && id.parse().is_ok_and(reads_directory),
        // A mount still names a snapshot for a while after it was deleted.
        None if subject == "mounts" => envelope::decode(value, 1).is_ok_and(|reads: MountReads| {
            let was_deleted = |id| root(id).is_none() && id < tx.globals.next_inode;
            reads.snapshots.into_iter().all(|id| reads_directory(id) || was_deleted(id))
        }),
        _ => false,
    }
}
