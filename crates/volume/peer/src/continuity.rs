//! What a holder remembers of its volume, to tell later whether anybody else has written to it. Design:
//! `docs/design/access.md`.

use crate::Site;
use cairn_admin::Result;
use cairn_types::{ClusterId, VolumeId};
use cairn_wire::mds::layers::Continuity;
use serde::{Deserialize, Serialize};

/// The state of a volume under a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Baseline {
    /// Its continuity in the cluster that has its data.
    Recorded(ClusterId, Continuity),
    /// Before that cluster is upgraded: the data volume of the head, and the epoch of the lease.
    Epoch(ClusterId, u64, u64),
}

impl Baseline {
    /// Whether nobody else has written between this and `now`; none if the two cannot tell.
    pub fn is_continued_by(self, now: Self, read_only: bool) -> Option<bool> {
        match (self, now) {
            (Self::Recorded(there, old), Self::Recorded(here, new)) if there == here => {
                Some(if read_only { old.content == new.content } else { old.writer == new.writer })
            }
            // Every lease uses up an epoch, also one that only takes a snapshot.
            (Self::Epoch(there, old, before), Self::Epoch(here, new, epoch)) if (there, old) == (here, new) => {
                (before..=before + 1).contains(&epoch).then_some(true)
            }
            _ => None,
        }
    }
}

impl Site {
    /// The continuity of a volume of this cluster; none before the cluster is upgraded.
    pub async fn baseline(&self, volume: VolumeId) -> Result<Option<Baseline>> {
        Ok(self.cluster.continuity(volume).await?.map(|continuity| Baseline::Recorded(self.id(), continuity)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resumed_writer_ends_the_continuity_of_readers_only() {
        let (here, there) = (ClusterId([1; 16]), ClusterId([2; 16]));
        let at = |cluster, writer, content| Baseline::Recorded(cluster, Continuity { writer, content });
        let both = |now| [false, true].map(|read_only| at(here, 5, 5).is_continued_by(now, read_only));
        assert_eq!(both(at(here, 5, 5)), [Some(true); 2]);
        assert_eq!(both(at(here, 5, 9)), [Some(true), Some(false)]);
        assert_eq!(both(at(here, 9, 9)), [Some(false); 2]);
        assert_eq!(both(at(there, 5, 5)), [None; 2]);
        let after =
            |data, epoch| Baseline::Epoch(here, 7, 3).is_continued_by(Baseline::Epoch(here, data, epoch), false);
        assert_eq!([after(7, 4), after(7, 5), after(8, 4)], [Some(true), None, None]);
    }
}
