//! Load balancing: moves replicas of the hottest chunks from a chunk server that is busy most of the time to idle
//! servers.
//!
//! Once a minute a busy server reports its hottest chunks and the share of its time that each takes. A replica moves as
//! in space balancing (`rebalance.rs`): one is added on the idle server, and once it is current, the one on the busy
//! server is removed. A move starts only if both servers will be less busy than the source was. So replicas never move
//! back, and a chunk that keeps a server busy on its own stays, because it would do the same elsewhere.

use crate::command::Answer;
use crate::handlers::RedundancyHandler;
use crate::nodes::servers;
use crate::redundancy::rebalance::{self, GAP, MovingReplica};
use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::record::{Balance, ChunkState, Inode, Standing};
use crate::volume::chunks;
use cairn_types::{ChunkId, CsId, InodeId, VolumeId};
use cairn_wire::mds::{MdsReply, Severity};

/// The utilization, in thousandths, at which a server is overloaded.
const BUSY_MIN: u16 = 500;

impl RedundancyHandler<'_> {
    /// A chunk server says how busy it is.
    pub(crate) fn cs_busy(&mut self, cs: CsId, busy: u16) -> Answer {
        servers::known_server(self.fleet, cs)?.busy = busy.min(1000);
        self.fleet.slots.take();
        self.tx.changed();
        self.tx.digest(&cairn_wire::encode(&(cs, busy)));
        Ok(MdsReply::Done)
    }

    /// A chunk server says which chunks keep it busy, the busiest first, with their share of its time in thousandths.
    pub(crate) fn cs_hot(&mut self, cs: CsId, chunks: &[(ChunkId, u16)]) -> Answer {
        servers::known_server(self.fleet, cs)?;
        let at_rest = self.tx.record::<Balance>(&[keys::BALANCE]).is_none() && self.tx.globals.counts.replicating == 0;
        if at_rest && rebalance::may_balance(self.tx, self.fleet) && self.tx.config(GAP) < 100 {
            let _ = chunks.iter().any(|&(chunk, share)| self.move_to_idle(cs, chunk, share));
        }
        Ok(MdsReply::Done)
    }

    /// Begins to move the replica of a chunk to a server that is less busy; false when there is none for it.
    fn move_to_idle(&mut self, source: CsId, chunk: ChunkId, share: u16) -> bool {
        let busy = self.fleet.servers[&source].busy;
        let Some(place) = self.tx.kv().get(&keys::copy(source, chunk)).filter(|_| busy >= BUSY_MIN) else {
            return false;
        };
        let (volume, index): (VolumeId, u64) = decode_record(&place);
        let Some(old) = chunks::chunk(self.tx, volume, index).filter(|known| known.id == chunk) else { return false };
        let whole = old.state == ChunkState::Healthy && old.queued.is_none() && old.stale.is_empty();
        let Some(inode) = self.tx.record::<Inode>(&keys::inode(InodeId(volume.0))).filter(|_| whole) else {
            return false;
        };
        let tier = self.fleet.servers[&source].tier;
        let is_idle =
            |busy_there: u16| u32::from(busy_there) + u32::from(share) <= u32::from(busy.saturating_sub(share));
        let others = self.fleet.servers.iter().filter(|(cs, server)| {
            **cs != source && server.tier == tier && server.standing() == Standing::Good && is_idle(server.busy)
        });
        let mut idle: Vec<(u64, CsId)> = others.map(|(cs, server)| (u64::from(server.busy), *cs)).collect();
        idle.sort();
        // Space stays balanced, too: what moved for load must not move back for space.
        let slack = rebalance::balance_slack(self.tx);
        let Some(target) = rebalance::choose_target(
            self.tx,
            self.sessions,
            self.fleet,
            MovingReplica { chunk: &old, source },
            &inode.policy,
            &idle,
            slack,
        ) else {
            return false;
        };
        self.add_replica(volume, index, &old, target);
        let from = busy / 10;
        let to = self.fleet.servers[&target].busy / 10;
        let text =
            format!("a replica of {chunk} is moving from {source}, busy {from} % of the time, to {target}, {to} %");
        self.tx.event(Severity::Info, "MDS-5043", text);
        true
    }
}
