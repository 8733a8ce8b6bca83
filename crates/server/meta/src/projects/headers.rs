//! The headers of layers that a limited host writes. A recovery builds chains from them, so they name nothing foreign.
//!
//! A chunk server takes such a header only with a pass for its ids. A write may be sent again when a cut or a merge has
//! ended some of them, so ids that are gone are allowed. A backup may still have those, and is checked against.

use super::caller::{Caller, project_of, writer_of};
use super::leases;
use crate::layers;
use crate::storage::keys;
use crate::storage::versioned::{Cut, DataRole, decode_row};
use crate::tx::Tx;
use cairn_types::{InodeId, LayerId, VolumeId};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::projects::Right;
use cairn_wire::pass::Claim;

/// True for the claim of a header that the holder of its data volume may write.
pub(super) fn allows(caller: &Caller<'_>, claim: Claim) -> bool {
    let Claim::Header { volume: data, owner, layer, parent, merged_data, merged_layer, .. } = claim else {
        return false;
    };
    let tx = caller.tx();
    let stored = match layers::role(tx, data) {
        Some(DataRole::Layer(id)) => layers::layer(tx, id).ok().map(|layer| (id, layer)),
        _ => None,
    };
    let is_owner =
        leases::owner_of(tx, data) == Some(owner) || stored.as_ref().is_some_and(|(_, own)| own.volume == owner);
    // A merge gives a data volume the layer above its own.
    let is_stored_here =
        |id: LayerId| stored.as_ref().is_some_and(|(own, _)| *own == id || layers::children(tx, *own, 2) == [id]);
    let may_be = |id: LayerId| is_stored_here(id) || is_nobody_elses(caller, id);
    let may_build_on = match layers::layer(tx, parent) {
        Ok(below) if below.state.is_fixed() => caller.reads_layer(parent),
        Ok(below) => caller.may_open(below.volume, Right::Use),
        Err(_) => is_nobody_elses(caller, parent),
    };
    let may_merge =
        writer_of(tx, merged_data) == writer_of(tx, data) || is_nobody_elses(caller, LayerId(merged_data.0));
    is_owner && may_be(layer) && may_be(merged_layer) && may_build_on && may_merge
}

/// True for a number that no layer has, and that no foreign layer or data volume has or will get.
fn is_nobody_elses(caller: &Caller<'_>, id: LayerId) -> bool {
    let tx = caller.tx();
    if id.0 >= tx.globals.next_inode || layers::layer(tx, id).is_ok() {
        return false;
    }
    for (_, row) in tx.kv().scan_table(keys::CUT, usize::MAX) {
        let cut: Cut = decode_row(&row);
        if let Some(member) = cut.members.iter().find(|member| member.layer == id || member.next.0 == id.0) {
            return caller.may_open(member.volume, Right::Use);
        }
    }
    !tx.inode(InodeId(id.0)).is_ok_and(|inode| inode.nlink > 0) || caller.reads_data(VolumeId(id.0))
}

/// False when the old state shows that the header of a project's volume or file names a layer that was not its own.
pub(crate) fn agrees_with(old: &Tx, header: &LayerHeader) -> bool {
    let Some(project) = project_of(old, header.volume) else { return true };
    // A saved inode is built on the layers of its original.
    let original = crate::directory_snapshots::original_of(old, InodeId(header.volume.0));
    let family = [header.volume].into_iter().chain(original.map(|(_, file)| VolumeId::of_inode(file)));
    let is_ancestor = |id: LayerId| {
        let mut own = family.clone().flat_map(|volume| layers::layers_of(old, volume));
        own.any(|(top, _)| layers::ancestry(old, top).any(|(below, _)| below == id))
    };
    let is_foreign = |id: LayerId| {
        layers::layer(old, id)
            .is_ok_and(|layer| project_of(old, layer.volume).as_ref() != Some(&project) && !is_ancestor(id))
    };
    let merged_into = header.merged_from.map(|(_, _, layer)| layer);
    ![Some(header.layer), header.parent, merged_into].into_iter().flatten().any(is_foreign)
}
