//! Tells the cluster that the disk of this server has lost acknowledged writes.

use crate::core::MdsCore;
use crate::group::send_report;
use cairn_meta::{Command, LostWrites};
use cairn_types::{MdsId, NodeId};
use cairn_wire::mds::risks::LEVEL;
use cairn_wire::{Effects, LinkId, Now};

/// The source of the report in which a follower tells the leader.
pub(crate) const REPORT: &str = "lost-writes";

impl MdsCore {
    /// Reports what this process has found, until the replicated state has it.
    pub(crate) fn report_lost_writes(&mut self, now: Now, effects: &mut Effects) {
        let own = self.config.id;
        let Some(loss) = self.lost_writes.filter(|loss| self.is_unrecorded(own, *loss)) else { return };
        if self.leading {
            self.propose_own(&Command::MdsLostWrites { mds: own, loss, wall_ns: now.wall_ns });
        } else if let Some(link) = self.consensus.status().leader.and_then(|leader| self.group.link(leader)) {
            send_report(link, REPORT, cairn_wire::encode(&loss), effects);
        }
    }

    pub(crate) fn lost_writes_reported(&mut self, now: Now, link: LinkId, body: &[u8]) {
        if let Some(NodeId::Mds(mds)) = self.calls.peer(link)
            && let Ok(loss) = cairn_wire::decode(REPORT, body)
            && self.leading
            && self.is_unrecorded(mds, loss)
        {
            self.propose_own(&Command::MdsLostWrites { mds, loss, wall_ns: now.wall_ns });
        }
    }

    fn is_unrecorded(&self, mds: MdsId, loss: LostWrites) -> bool {
        self.meta.level() >= LEVEL && self.meta.lost_writes(mds) != Some(loss)
    }
}
