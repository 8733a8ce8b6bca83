//! Layers that had not arrived whole. Rules: `docs/design/arrivals.md`, "Recovery".

use super::layers::Layers;
use super::{FoundHeader, Recovery};
use crate::layers::arrivals;
use crate::storage::keys;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE_U64, ChunkVersion, VolumeId};
use cairn_wire::layer_header::StripeHeader;
use cairn_wire::mds::arrivals::{ARRIVALS_LEVEL, Arrival, Plan, Progress};
use cairn_wire::mds::layers::LayerState;
use std::collections::BTreeMap;

/// The cursors of the data volumes whose newest header has one. Where replicas differ, the lowest is surely true.
pub(super) fn cursors(found: &[FoundHeader]) -> BTreeMap<VolumeId, u64> {
    let mut newest = BTreeMap::<VolumeId, ChunkVersion>::new();
    for header in found {
        newest
            .entry(header.data)
            .and_modify(|version| *version = header.version.max(*version))
            .or_insert(header.version);
    }
    let mut cursors = BTreeMap::<VolumeId, u64>::new();
    for header in found.iter().filter(|header| newest[&header.data] == header.version) {
        if let Some(StripeHeader::Arriving { cursor }) = header.stripe {
            let cursor = cursor / BLOCK_SIZE_U64 * BLOCK_SIZE_U64;
            cursors.entry(header.data).and_modify(|lowest| *lowest = cursor.min(*lowest)).or_insert(cursor);
        }
    }
    if planted!("recovery_ignores_the_cursor") { BTreeMap::new() } else { cursors }
}

impl Recovery<'_> {
    /// The state of a layer that is no head, by its header.
    pub(super) fn fixed_state(&self, data: VolumeId, span: u64) -> LayerState {
        self.cursors.get(&data).map_or(LayerState::Frozen, |cursor| LayerState::Arriving { cursor: span.min(*cursor) })
    }

    /// Gives each arriving layer its record. Only the old state can know its source.
    pub(super) fn restore_arrivals(&mut self, layers: &Layers) {
        let mut records = Vec::new();
        for id in layers.iter().filter(|(_, layer)| layer.state.cursor().is_some()).map(|(id, _)| *id) {
            let plan = self.meta.tx.row::<Arrival>(&arrivals::key(id)).map_or_else(Plan::default, |old| old.plan);
            let effect = if plan.source.is_empty() { "did not find its source" } else { "has interrupted it" };
            let error = Some(format!("the recovery of the metadata {effect}"));
            let created = self.options.wall_ns;
            records.push((
                id,
                Arrival { plan, filler: None, server: None, progress: Progress::default(), error, created },
            ));
        }
        self.clear(keys::ARRIVAL);
        for (id, record) in records {
            self.raise_to(ARRIVALS_LEVEL);
            self.meta.tx.put_row(&arrivals::key(id), &record);
        }
    }
}
