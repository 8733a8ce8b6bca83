//! Notes what each command changes, for the change feed. The notes are not part of the state.

use crate::layers;
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::storage::versioned::DataRole;
use crate::tx::Tx;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::compression::COMPRESSED_FILE_SIZE_MIN;
use cairn_wire::mds::services::Change;
use std::collections::BTreeSet;

impl Meta {
    /// What the last command changed.
    pub fn take_changes(&mut self) -> BTreeSet<Change> {
        let mut changes = std::mem::take(&mut self.tx.changes);
        // Only now is it known which of them have an encoding.
        changes.retain(|change| {
            if let Change::Encoded(volume) = change {
                layers::extras(&self.tx, *volume).encoding.is_some() && !layers::files::is_small_file(&self.tx, *volume)
            } else {
                true
            }
        });
        changes
    }
}

impl Tx {
    pub(crate) fn note(&mut self, change: Change) {
        if let Change::Volume(volume) | Change::Snapshots(volume) = change {
            self.changes.insert(Change::Encoded(volume));
        }
        // Files and directories have extras and layers too.
        if let Change::Volume(volume) = &change
            && self
                .record::<Inode>(&keys::inode(InodeId(volume.0)))
                .is_some_and(|inode| inode.kind != InodeKind::Volume)
        {
            return;
        }
        self.changes.insert(change);
    }

    /// A row was written or deleted.
    pub(crate) fn note_row(&mut self, key: &[u8]) {
        let change = match key[0] {
            keys::EXTRAS => Change::Volume(VolumeId(keys::number(key, 1))),
            keys::JOB | keys::MOVE if keys::number(key, 1) != 0 => Change::Job(keys::number(key, 1)),
            keys::TEMPLATE => Change::Templates,
            keys::SERVICE => Change::Key(String::from_utf8_lossy(&key[1..]).into_owned()),
            _ => return,
        };
        self.note(change);
    }

    /// An inode was written. A change to the data volume of a layer is a change to the layer's volume.
    pub(crate) fn note_inode(&mut self, id: InodeId, inode: &Inode) {
        if inode.kind == InodeKind::File && inode.size >= COMPRESSED_FILE_SIZE_MIN {
            self.changes.insert(Change::Encoded(VolumeId(id.0)));
        }
        if inode.kind != InodeKind::Volume {
            return;
        }
        if !inode.is_hidden() {
            self.note(Change::Volume(VolumeId(id.0)));
        } else if let Some(DataRole::Layer(layer)) = layers::role(self, VolumeId(id.0))
            && let Ok(layer) = layers::layer(self, layer)
        {
            self.note(Change::Volume(layer.volume));
        }
    }
}
