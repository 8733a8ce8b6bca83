//! Chains of layers, rebuilt from the headers in their data volumes and from the old state.
//!
//! Headers say which data volume holds which layer and what lies below it; they are newer than a backup. The old state
//! contributes names and the layers that were never written. Rules: `docs/design/layers.md`, "Recovery".

use super::{Claims, Listing, Place, Problem, Recovery};
use crate::directory_snapshots::{has_borrowers, original_of, stop_borrowing};
use crate::layers::{self, files};
use crate::since;
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::storage::versioned::{Layer, decode_row};
use crate::volume::details;
use cairn_types::{BLOCK_SIZE_U64, Epoch, InodeId, LayerId, VolumeId};
use cairn_wire::layer_header::{LayerHeader, StripeHeader};
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::layers::{LAYER_HEADER_OFFSET, LAYERED_SIZE_MAX, LayerState, SnapshotLabel};
use std::collections::{BTreeMap, BTreeSet};

pub(super) type Layers = BTreeMap<LayerId, Layer>;

/// A header block found in a chunk server's store.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct FoundHeader {
    /// The data volume it was in.
    pub data: VolumeId,
    /// The version of the replica it was read from.
    pub version: cairn_types::ChunkVersion,
    /// The header of a layer; absent for a shard.
    pub header: Option<LayerHeader>,
    /// The header of a shard, or of a layer that was written to replace another.
    pub stripe: Option<StripeHeader>,
}

/// The newest plausible header of each data volume.
pub(super) fn newest_headers(found: &[FoundHeader]) -> BTreeMap<VolumeId, LayerHeader> {
    let is_plausible = |found: &&FoundHeader| {
        let Some(LayerHeader { layer, volume, parent, size, span, .. }) = found.header else { return false };
        let has_size = size > 0 && size.is_multiple_of(BLOCK_SIZE_U64) && size <= span && span <= LAYERED_SIZE_MAX;
        has_size && volume.0 > 1 && layer.0.max(volume.0) < 1 << 62 && parent.is_none_or(|parent| parent < layer)
    };
    let mut found: Vec<&FoundHeader> = found.iter().filter(is_plausible).collect();
    found.sort_by_key(|found| found.version);
    found.into_iter().filter_map(|found| Some((found.data, found.header.clone()?))).collect()
}

impl Recovery<'_> {
    /// Drops the headers that cannot be of a layer in use, and sets the next ids above the others.
    pub(super) fn admit_headers(&mut self, places: &BTreeMap<Place, Claims<'_>>) {
        // A volume whose root was moved to another data volume is never plain again, whatever is left in its own.
        let roots = self.headers.iter().filter(|(data, header)| header.parent.is_none() && **data != header.volume);
        // A discarded draft can have left its header on a server that was down.
        let roots = roots.filter(|(data, _)| !self.stripes.lacks_shards(**data));
        let moved: BTreeSet<VolumeId> = roots.map(|(_, header)| header.volume).collect();
        // A root gets its header before any child does, and loses it when the volume becomes plain again.
        let is_plain = |volume: VolumeId| {
            let chunks = places.range((volume, 0)..=(volume, u64::MAX));
            let mut copies = chunks.flat_map(|(_, claims)| claims.values().flatten()).peekable();
            !moved.contains(&volume)
                && copies.peek().is_some()
                && !copies.any(|(_, copy)| is_header_chunk(copy.index, copy.block_count))
        };
        self.headers.retain(|_, header| !is_plain(header.volume));
        self.layered = self.headers.iter().flat_map(|(data, header)| [*data, header.volume]).collect();
        let highest = self
            .headers
            .values()
            .map(|header| header.layer.0.max(super::packs::number_of(header.volume.0)))
            .max()
            .unwrap_or(0);
        self.meta.tx.globals.next_inode = self.meta.tx.globals.next_inode.max(highest + 1);
        if !self.headers.is_empty() {
            self.meta.tx.globals.version = self.meta.tx.globals.version.max(since::SERVICES.0);
        }
    }

    /// A layer that was being created or freed can leave only its header chunk. That would become a file of 64 PiB.
    pub(super) fn drop_stray_headers(&mut self, places: &mut BTreeMap<Place, Claims<'_>>) {
        let mut strays = Vec::new();
        for (&(volume, index), claims) in places.iter() {
            let is_header = claims.values().flatten().all(|(_, copy)| is_header_chunk(index, copy.block_count));
            if !is_header || self.inodes.contains_key(&InodeId(volume.0)) || self.is_of_layer(volume) {
                continue;
            }
            if places.range((volume, 0)..=(volume, u64::MAX)).count() == 1 {
                strays.push((volume, index));
            }
        }
        for place in strays {
            places.remove(&place);
        }
    }

    /// True for a volume that has layers or stores one.
    pub(super) fn is_of_layer(&self, volume: VolumeId) -> bool {
        self.layered.contains(&volume)
            || self.stripes.has_shard(volume)
            || layers::role(&self.meta.tx, volume).is_some()
    }

    pub(super) fn rebuild_layers(&mut self, listings: &[Listing]) {
        let decode = |(key, value): &(Vec<u8>, Vec<u8>)| (LayerId(keys::number(key, 1)), decode_row::<Layer>(value));
        let old: Layers = self.scan(keys::LAYER).iter().map(decode).collect();
        let mut layers = self.layers_from_headers(listings, &old);
        let used: BTreeSet<VolumeId> = layers.values().map(|layer| layer.data).collect();
        let plain = self.plain_again(&old, &layers);
        self.borrow_changed_files(&old);
        for (id, layer) in old.iter().filter(|(_, layer)| !plain.contains(&layer.volume)) {
            let is_intact = layer.state != LayerState::Receiving && !self.gone.contains_key(&layer.data);
            let is_needed = layers.values().any(|other| other.parent == Some(*id));
            // A merge has made the file plain again, and its head was never written or is not freed yet.
            let is_own_root = |parent: &LayerId| old.get(parent).is_some_and(|root| root.data == layer.volume);
            let is_merged = layer.parent.is_some_and(|parent| is_own_root(&parent) && !layers.contains_key(&parent))
                && self.is_file(layer.volume)
                && self.chunks_of(layer.volume) > 0
                && (self.chunks_of(layer.data) == 0 || self.is_fully_seen(layer.volume));
            if !used.contains(&layer.data) && !is_merged && (is_intact || (is_needed && self.chunks_of(layer.data) > 0))
            {
                layers.entry(*id).or_insert_with(|| Layer { job: None, ..layer.clone() });
            }
        }
        self.drop_remnants(&mut layers);
        use keys::{CHILD, CUT, DATA_ROLE, JOB, LAYER, PIN, RECEIVE, SNAPSHOT, UNFINISHED_JOB, VOLUME_LAYER};
        for table in [
            CHILD,
            keys::CONTINUITY,
            CUT,
            DATA_ROLE,
            JOB,
            LAYER,
            keys::MOVE,
            PIN,
            RECEIVE,
            SNAPSHOT,
            UNFINISHED_JOB,
            VOLUME_LAYER,
        ] {
            self.clear(table);
        }
        for (key, _) in self.scan(keys::EXTRAS) {
            let volume = VolumeId(keys::number(&key, 1));
            self.meta.layers().change_extras(volume, |extras| (extras.head, extras.cut) = (None, None));
        }
        self.restore_arrivals(&layers);
        self.install(layers, &old, &plain);
        self.withdraw_loss_of_first_layers(&plain);
        self.note_lost_heads(&old, &plain);
        self.find_incomplete(&old);
        self.sort_missing_snapshots(&old);
        self.withdraw_loss_of_unused_data();
        self.cuts = self.first_cuts(&old);
        // A saved inode that has a head was preserved after the old state.
        for volume in self.heads.keys() {
            stop_borrowing(&mut self.meta.tx, InodeId(volume.0));
        }
    }

    /// False when a volume may have a header that was not read. The losses of other volumes say nothing about that.
    pub(super) fn is_fully_seen(&self, data: VolumeId) -> bool {
        !self.report.problems.iter().any(|problem| match problem {
            Problem::ServerNotGiven { .. } | Problem::NotBelieved { .. } => true,
            Problem::Lost { volume, .. }
            | Problem::Outdated { volume, .. }
            | Problem::Waits { volume, .. }
            | Problem::Odd { volume, whole: true, .. } => *volume == data,
            _ => false,
        })
    }

    /// Chunks of layers that no head reads do not count: they go with each snapshot that is deleted.
    fn find_incomplete(&mut self, old: &Layers) {
        let mut damaged: BTreeSet<VolumeId> = self.gone.keys().copied().collect();
        let mut found = BTreeSet::new();
        for problem in &self.report.problems {
            match problem {
                Problem::Lost { volume, .. }
                | Problem::Outdated { volume, .. }
                | Problem::Waits { volume, .. }
                | Problem::Odd { volume, whole: true, .. } => damaged.insert(*volume),
                Problem::LayerLost { volume, snapshot: None, .. }
                | Problem::GroupsLost { volume, snapshot: None, .. } => found.insert(*volume),
                _ => continue,
            };
        }
        found.extend(damaged.iter().filter(|volume| !self.heads.contains_key(*volume)));
        for (volume, top) in &self.heads {
            found.extend(
                layers::ancestry(&self.meta.tx, *top)
                    .any(|(_, layer)| damaged.contains(&layer.data))
                    .then_some(*volume),
            );
        }
        // A head whose chunks are all gone has left no layer.
        for (id, head) in
            old.iter().filter(|(_, layer)| layer.state == LayerState::Head && damaged.contains(&layer.data))
        {
            found.extend(self.heads.get(&head.volume).is_some_and(|top| top < id).then_some(head.volume));
        }
        self.report.incomplete = found;
    }

    /// Drops what is left of sealed layers that a rewrite has replaced: the servers delete their shards and their
    /// headers in any order. No head or snapshot reads them, so their missing shards are no loss.
    fn drop_remnants(&self, layers: &mut Layers) {
        let ancestry = |id: LayerId| {
            let ids = std::iter::successors(Some(id), |id| layers.get(id)?.parent);
            ids.take(layers.len())
        };
        let is_head = |layer: &Layer| layer.state == LayerState::Head;
        let listed = layers.iter().filter(|(_, layer)| is_head(layer) || layer.snapshot.is_some());
        let needed: BTreeSet<LayerId> = listed.flat_map(|(id, _)| ancestry(*id)).collect();
        // Without a newer head, the layer may be the top of its volume, and then its loss must be reported.
        let with_head: BTreeMap<VolumeId, LayerId> =
            layers.iter().filter(|(_, layer)| is_head(layer)).map(|(id, layer)| (layer.volume, *id)).collect();
        let is_broken = |id: LayerId| {
            !needed.contains(&id) && layers.get(&id).is_some_and(|layer| self.stripes.lost_groups(layer.data) > 0)
        };
        let is_remnant = |(id, layer): &(&LayerId, &Layer)| {
            with_head.get(&layer.volume).is_some_and(|head| head > *id) && ancestry(**id).any(is_broken)
        };
        let remnants: BTreeSet<LayerId> = layers.iter().filter(is_remnant).map(|(id, _)| *id).collect();
        layers.retain(|id, _| !remnants.contains(id));
    }

    pub(super) fn chunks_of(&self, data: VolumeId) -> u64 {
        self.inodes.get(&InodeId(data.0)).map_or(0, |inode| inode.chunks)
    }

    fn layers_from_headers(&self, listings: &[Listing], old: &Layers) -> Layers {
        let mut epochs: BTreeMap<VolumeId, Epoch> = BTreeMap::new();
        for (volume, epoch) in listings.iter().flat_map(|listing| &listing.epochs) {
            epochs.entry(*volume).and_modify(|known| *known = *epoch.max(known)).or_insert(*epoch);
        }
        let mut layers = Layers::new();
        // Of the data volumes that claim one layer, the first one met is taken. That is the newest complete rewrite,
        // else the one with the lowest parent, which has absorbed the others and need not be the oldest. One that a
        // merge has copied, and an incomplete rewrite, come last.
        let merged: BTreeSet<VolumeId> =
            self.headers.values().filter_map(|header| Some(header.merged_from?.0)).collect();
        let mut claims: Vec<_> = self.headers.iter().collect();
        claims.sort_by_key(|(data, header)| match self.stripes.is_complete(**data) {
            Some(false) => (3, None, !data.0),
            _ if merged.contains(*data) => (2, None, data.0),
            Some(true) => (0, None, !data.0),
            None => (1, header.parent, data.0),
        });
        for (data, header) in claims {
            // A file that was removed while it was open can hold a layer of its clones and snapshots.
            let is_shared =
                has_borrowers(&self.meta.tx, InodeId(data.0)) || layers::role(&self.meta.tx, *data).is_some();
            let is_kept = |inode: &Inode| inode.nlink > 0 || is_shared;
            let is_there = self.inodes.get(&InodeId(data.0)).is_some_and(|inode| is_kept(inode) && inode.chunks > 0);
            let LayerHeader { layer: mut id, volume, parent, marker, size, span, .. } = *header;
            let state = if header.is_head { LayerState::Head } else { self.fixed_state(*data, span) };
            let snapshot = header.snapshot.clone();
            let mut layer = Layer { data: *data, volume, marker, parent, state, size, span, snapshot, job: None };
            match header.merged_from {
                Some((child, epoch, own)) if own < id && epochs.get(&child).is_some_and(|found| *found > epoch) => {
                    id = own;
                    layer.state = LayerState::Frozen;
                    layer.snapshot = None;
                }
                _ => {}
            }
            // Renaming and deleting do not rewrite the header.
            // A holder that stopped during a cut has left it the header of a head.
            let is_outdated = layer.snapshot.is_some() || (header.is_head && header.merged_from.is_none());
            let is_cut = |known: &&Layer| known.state == LayerState::Closing || known.state.is_fixed();
            if let Some(known) = old.get(&id).filter(is_cut).filter(|_| is_outdated) {
                layer.snapshot = known.snapshot.clone();
            }
            if header.is_head && *data == volume && is_there {
                // A plain volume keeps the header of a cut that was aborted, and may have grown since.
                let found = self.inodes[&InodeId(data.0)].size.min(LAYERED_SIZE_MAX);
                layer.size = size.max(found);
                layer.span = span.max(found);
            }
            if is_there {
                layers.entry(id).or_insert(layer);
            }
        }
        layers
    }

    /// Makes the layers a tree with one head for each volume, and writes it.
    fn install(&mut self, mut layers: Layers, old: &Layers, plain: &BTreeSet<VolumeId>) {
        let file_markers = self.file_markers(&layers, old);
        self.name_new_files(&mut layers, &file_markers);
        let parents: BTreeSet<LayerId> = layers.values().filter_map(|layer| layer.parent).collect();
        let mut heads: BTreeMap<VolumeId, LayerId> = BTreeMap::new();
        let mut below_heads = BTreeSet::new();
        for (id, layer) in layers.iter_mut().rev() {
            let was_open = matches!(layer.state, LayerState::Head | LayerState::Closing);
            let is_head = layer.state == LayerState::Head && !parents.contains(id);
            // The next holder of the head reconciles what was being written here.
            let is_closing = was_open && below_heads.contains(&(*id, layer.volume));
            // It was cut under a name that neither its header nor the old state has.
            let lost_name =
                layer.state == LayerState::Head && old.get(id).is_none_or(|old| old.state == LayerState::Head);
            if layer.state.cursor().is_none() {
                layer.state = if is_closing { LayerState::Closing } else { LayerState::Frozen };
            }
            if is_head && *heads.entry(layer.volume).or_insert(*id) == *id {
                layer.state = LayerState::Head;
                below_heads.extend(layer.parent.map(|parent| (parent, layer.volume)));
            } else if self.is_layer_of_file(layer, &file_markers) {
                // The layers of files have no names.
            } else if layer.snapshot.is_none() && (lost_name || !parents.contains(id)) && self.chunks_of(layer.data) > 0
            {
                // Nothing is thrown away.
                let name = format!("recovered-{}", id.0);
                let created_ns = self.options.wall_ns.as_nanos();
                layer.snapshot = Some(SnapshotLabel { name, id: details::global_id(&self.meta.tx, id.0), created_ns });
            }
        }
        let mut newest: BTreeMap<VolumeId, LayerId> = BTreeMap::new();
        for (id, layer) in layers.iter_mut().rev() {
            if let Some(label) = &mut layer.snapshot
                && self.meta.tx.row::<LayerId>(&keys::snapshot(layer.volume, &label.name)).is_some()
            {
                label.name = format!("recovered-{}", id.0);
            }
            if layer.state == LayerState::Head || layer.snapshot.is_some() || self.is_file(layer.volume) {
                newest.entry(layer.volume).or_insert(*id);
            }
            self.meta.layers().set_layer(*id, Some(layer));
        }
        for (volume, id) in &newest {
            let id = heads.get(volume).unwrap_or(id);
            if self.is_file(*volume) {
                self.restore_file(*volume, *id, old)
            } else {
                self.restore_volume(*volume, &layers[id])
            }
        }
        self.keep_encrypted(old, &newest);
        let is_listed = |layer: &&Layer| layer.state == LayerState::Head || layer.snapshot.is_some();
        for (id, layer) in layers.iter().filter(|(_, layer)| is_listed(layer)) {
            let missing = layers::ancestry(&self.meta.tx, *id).last().and_then(|(_, root)| root.parent);
            // Its snapshot was deleted since. Chunks that are lost instead are reported by themselves.
            if original_of(&self.meta.tx, InodeId(layer.volume.0)).is_some() {
                self.report.unreadable_in_snapshots += u64::from(missing.is_some());
                continue;
            }
            let snapshot = layer.snapshot.as_ref().map(|label| label.name.clone());
            self.report.problems.extend(missing.map(|missing| Problem::LayerLost {
                volume: layer.volume,
                snapshot,
                missing,
            }));
        }
        self.install_groups();
        self.retire_volumes(old, &newest, plain);
        self.heads =
            newest.into_iter().map(|(volume, id)| (volume, heads.get(&volume).copied().unwrap_or(id))).collect();
    }

    /// Makes sure that a volume with layers has its inode and a name.
    fn restore_volume(&mut self, volume: VolumeId, top: &Layer) {
        let policy = self.inodes[&InodeId(top.data.0)].policy;
        let fresh = || Inode::new(InodeKind::Volume, 0o600, 0, 0, policy, self.options.wall_ns);
        let mut inode = self.inodes.remove(&InodeId(volume.0)).unwrap_or_else(fresh);
        inode.size = top.size;
        if inode.is_hidden() {
            let name = self.name_volume(volume, &mut inode);
            let redundancy = policy.redundancy();
            let size = top.size;
            let chunks = 0;
            self.report.nameless.push(super::RecoveredVolume {
                volume,
                name,
                block_volume: true,
                redundancy,
                size,
                chunks,
            });
        }
        self.inodes.insert(InodeId(volume.0), inode);
    }

    /// Gives the layers that are newer than the backup the tiers of their hybrid volume.
    pub(super) fn restore_fast_replicas(&mut self) {
        for volume in self.heads.keys() {
            let tiers = self.inodes.get(&InodeId(volume.0)).map(|inode| inode.policy.tiers);
            let Some(tiers) = tiers.filter(|tiers| tiers.fast().is_some()) else { continue };
            for (_, layer) in layers::layers_of(&self.meta.tx, *volume) {
                if let Some(data) = self.inodes.get_mut(&InodeId(layer.data.0)) {
                    data.policy.tiers = tiers;
                }
            }
        }
    }

    /// Frees the data volumes that hold no layer. A volume of the old state that has none left is reported as gone.
    fn retire_volumes(&mut self, old: &Layers, alive: &BTreeMap<VolumeId, LayerId>, plain: &BTreeSet<VolumeId>) {
        let heads = old.values().filter(|layer| layer.state == LayerState::Head).map(|layer| layer.volume);
        let heads = heads.filter(|volume| !plain.contains(volume));
        for volume in heads.chain(self.headers.keys().copied()).filter(|volume| !alive.contains_key(volume)) {
            let is_root = layers::role(&self.meta.tx, volume).is_some();
            let inode = self.inodes.get_mut(&InodeId(volume.0)).filter(|inode| !inode.is_hidden() && inode.nlink > 0);
            // With chunks and no layer it has become a plain volume again.
            if let Some(inode) = inode.filter(|inode| inode.kind == InodeKind::Volume && (is_root || inode.chunks == 0))
            {
                self.report.gone.push((volume, String::from_utf8_lossy(&inode.text).into_owned(), inode.chunks));
                self.meta.tx.delete(&keys::bytes(keys::NAME, &inode.text));
                self.meta.layers().change_extras(volume, |extras| *extras = Default::default());
                self.meta.tx.globals.volumes -= 1;
                inode.text.clear();
            }
        }
        self.grown.retain(|volume, _| !alive.contains_key(volume) && !self.inodes[&InodeId(volume.0)].is_hidden());
        for (id, inode) in self.inodes.iter_mut().filter(|(_, inode)| inode.is_hidden()) {
            if layers::role(&self.meta.tx, VolumeId(id.0)).is_none() {
                inode.nlink = 0;
            }
        }
    }

    /// Runs when the inodes are written: makes the heads that are missing, and drops or merges the unnamed layers.
    pub(super) fn finish_layers(&mut self) {
        let heads = std::mem::take(&mut self.heads);
        for (&volume, &id) in &heads {
            if !layers::layer(&self.meta.tx, id).is_ok_and(|layer| layer.state == LayerState::Head) {
                self.meta.layers().new_head(volume, id);
            }
        }
        self.preserve_cut_files();
        for file in heads.into_keys() {
            if let Ok(inode) = files::file_inode(&self.meta.tx, file) {
                self.meta.namespace().free_if_orphan(InodeId(file.0), inode);
            }
        }
        for (key, _) in self.scan(keys::LAYER) {
            self.meta.layers().reconsider(Some(LayerId(keys::number(&key, 1))), false);
        }
    }
}

/// True for the index of a chunk that holds a layer's header or whiteouts.
pub fn is_header_chunk(index: u64, block_count: u32) -> bool {
    index.checked_mul(u64::from(block_count) * BLOCK_SIZE_U64) == Some(LAYER_HEADER_OFFSET)
}
