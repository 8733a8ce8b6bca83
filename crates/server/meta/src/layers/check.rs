//! The layer tables checked against each other, for [`crate::Meta::check`].

use crate::layers::{self, arrivals, files, receive};
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::storage::versioned::{Layer, decode_row};
use crate::tx::Tx;
use cairn_types::{InodeId, LayerId, VolumeId};
use cairn_wire::mds::layers::LayerState;
use std::collections::BTreeMap;

pub(crate) fn check_layers(tx: &Tx, inodes: &BTreeMap<InodeId, Inode>) {
    let table = |table: u8| tx.kv().scan_table(table, usize::MAX);
    let mut layers = 0;
    let mut children = 0;
    let mut snapshots = 0;
    for (key, value) in table(keys::LAYER) {
        let id = LayerId(keys::number(&key, 1));
        let layer = decode_row::<Layer>(&value);
        layers += 1;
        children += usize::from(layer.parent.is_some());
        snapshots += usize::from(layer.snapshot.is_some());
        let data = &inodes[&InodeId(layer.data.0)];
        assert!(data.nlink > 0 || !data.is_hidden(), "I13: the data of {id} are being freed");
        assert!(layer.size <= layer.span, "{id} is larger than its span");
        let has_children = !layers::children(tx, id, 1).is_empty();
        match layer.state {
            LayerState::Head => assert_eq!(layers::extras(tx, layer.volume).head, Some(id), "{id} is a stray head"),
            LayerState::Receiving => assert!(receive::receiver(tx, id).is_some(), "nobody receives {id}"),
            _ => assert!(
                has_children || layer.snapshot.is_some() || files::pinned_size(tx, id).is_some(),
                "nothing needs {id}"
            ),
        }
        assert_eq!(layer.state.cursor().is_some(), arrivals::is_arriving(tx, id), "the arrival of {id}");
        let is_writable = matches!(layer.state, LayerState::Head | LayerState::Receiving);
        assert!(!(is_writable && has_children), "I13: {id} is writable and has children");
    }
    let counted = [keys::VOLUME_LAYER, keys::CHILD, keys::SNAPSHOT].map(|index| table(index).len());
    assert_eq!(counted, [layers, children, snapshots], "indexes of layers");
    for (key, _) in table(keys::ARRIVAL) {
        assert!(layers::layer(tx, LayerId(keys::number(&key, 1))).is_ok(), "an arrival has no layer");
    }
    for (id, _) in inodes.iter().filter(|(_, inode)| inode.is_hidden() && inode.nlink > 0) {
        let is_archive = crate::archive::load(tx).is_some_and(|archive| archive.volume == Some(VolumeId(id.0)));
        assert!(layers::role(tx, VolumeId(id.0)).is_some() || is_archive, "{id} is a data volume without a use");
    }
}
