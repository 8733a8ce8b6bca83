//! The record of the snapshots that were taken while their guest was frozen. Format: `docs/formats/services.md`.

use crate::snapshot_protection::Protected;
use crate::snapshots::Snapshot;
use crate::{Error, Result};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_records::volumes::{FROZEN_SNAPSHOTS, frozen_snapshots_key};
use cairn_service::{Record, Store, table};
use cairn_types::{LayerId, VolumeId};
use cairn_wire::mds::layers::SnapshotInfo;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Default, Serialize, Deserialize)]
struct FrozenSnapshots {
    snapshots: Vec<LayerId>,
}

impl Record for FrozenSnapshots {}

/// Also forgets the volume's older snapshots that no longer exist.
pub(super) async fn mark_frozen(cluster: &Cluster, store: &Store, snapshot: &SnapshotInfo) -> Result<()> {
    let existing = cluster.snapshots(Some(snapshot.volume)).await?;
    let add = |old: Option<FrozenSnapshots>| {
        let mut snapshots = old.unwrap_or_default().snapshots;
        snapshots.retain(|layer| *layer > snapshot.layer || existing.iter().any(|other| other.layer == *layer));
        snapshots.push(snapshot.layer);
        Ok::<_, Error>(Some(FrozenSnapshots { snapshots }))
    };
    store.update(&frozen_snapshots_key(snapshot.volume), add).await.map(drop)
}

/// What the services' table says about snapshots.
#[derive(Default)]
pub struct SnapshotMarks {
    protected: Protected,
    frozen: BTreeSet<LayerId>,
}

impl SnapshotMarks {
    /// Reads the marks of one volume's snapshots, or of all.
    #[boxed]
    pub async fn read(cluster: &Cluster, volume: Option<VolumeId>) -> Result<Self> {
        let prefix = volume.map_or(FROZEN_SNAPSHOTS.to_owned(), frozen_snapshots_key);
        let mut frozen = BTreeSet::new();
        for (_, record) in table::list::<FrozenSnapshots>(cluster, &prefix).await? {
            frozen.extend(record.snapshots);
        }
        Ok(Self { protected: Protected::read(cluster, volume).await?, frozen })
    }

    /// The snapshot as users see it.
    pub fn describe(&self, snapshot: &SnapshotInfo) -> Snapshot {
        Snapshot { guest_frozen: self.frozen.contains(&snapshot.layer), ..self.protected.describe(snapshot) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_is_read_in_its_documented_form() {
        let record: FrozenSnapshots = serde_json::from_str(r#"{"snapshots":[7,9]}"#).unwrap();
        assert_eq!(record.snapshots, [LayerId(7), LayerId(9)]);
    }
}
