//! Encrypted files that have no layers yet, and so can be packed. They are called *bare*.
//!
//! A bare file is empty or packed (P7). It keeps the id of its key as a directory does, and gets layers when its holder
//! first needs a volume.

use super::ENABLED;
use crate::state::Meta;
use crate::storage::kv::Kv;
use cairn_types::{InodeId, Level, VolumeId};
use cairn_wire::mds::encryption::{KEY_TAG, KeyId};

/// True when new encrypted files start bare.
pub(crate) fn may_be_bare<K: Kv>(meta: &Meta<K>) -> bool {
    meta.level() >= Level::PACKS && meta.config(ENABLED) != 0
}

pub(crate) fn is_bare<K: Kv>(meta: &Meta<K>, file: InodeId) -> bool {
    let extras = meta.extras(VolumeId::of_inode(file));
    extras.head.is_none() && extras.tags.contains_key(KEY_TAG) && meta.is_file(file)
}

/// Gives a file its key, and drops its head if it has one. That head must have no parent and no holder.
pub(crate) fn make_bare<K: Kv>(meta: &mut Meta<K>, file: InodeId, key: KeyId) {
    let head = meta.extras(VolumeId::of_inode(file)).head;
    meta.change_extras(VolumeId::of_inode(file), |extras| {
        extras.tags.insert(KEY_TAG.to_owned(), key.to_string());
        extras.head = None;
    });
    head.into_iter().for_each(|head| _ = meta.drop_layer(head));
}
