//! Remembers the metadata servers whose disks have lost acknowledged writes.

use crate::state::Meta;
use crate::storage::keys;
use crate::tx::Tx;
use cairn_types::MdsId;
use cairn_wire::mds::Severity;
use serde::{Deserialize, Serialize};

/// What a metadata server found when it opened its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostWrites {
    /// The index of the last entry in the log.
    pub found_index: u64,
    /// The index of an entry that the server had acknowledged.
    pub acknowledged_index: u64,
}

/// The last loss of a server, and when it was recorded.
fn last(tx: &Tx, mds: MdsId) -> Option<(LostWrites, u64)> {
    tx.row(&keys::one(keys::LOST_WRITES, mds.0))
}

impl Meta {
    /// The last loss that is recorded for a metadata server.
    pub fn lost_writes(&self, mds: MdsId) -> Option<LostWrites> {
        last(&self.tx, mds).map(|(loss, _)| loss)
    }
}

/// A server repeats its report until it sees the record, so a repetition changes nothing.
pub(crate) fn record(tx: &mut Tx, mds: MdsId, loss: LostWrites) {
    let Some(member) = tx.globals.members.get(&mds) else { return };
    if last(tx, mds).is_some_and(|(known, _)| known == loss) {
        return;
    }
    let text = format!(
        "{mds} at {} has lost acknowledged writes: its log ended at entry {}, but it had entry {}; unless {} was \
         restored from an older copy, its disk ignores flushes",
        member.info.addr, loss.found_index, loss.acknowledged_index, member.info.repository
    );
    let row = (loss, tx.globals.wall_ns.as_nanos());
    tx.put_row(&keys::one(keys::LOST_WRITES, mds.0), &row);
    tx.event(Severity::Error, "MDS-1024", text);
}

/// The present members with a loss, and its time.
pub(crate) fn list(tx: &Tx) -> Vec<(MdsId, u64)> {
    tx.globals.members.keys().filter_map(|mds| Some((*mds, last(tx, *mds)?.1))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_row_is_read() {
        let row: (LostWrites, u64) = crate::storage::versioned::decode_row(&[1, 5, 6, 7]);
        assert_eq!(row, (LostWrites { found_index: 5, acknowledged_index: 6 }, 7));
    }
}
