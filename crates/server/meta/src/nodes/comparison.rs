//! Compares the replicas of a chunk server with the metadata. The comparison only reads. The server confirms what it
//! finds, and that is applied by a command of its own. See `docs/design/replica-reports.md`.

use crate::command::Answer;
use crate::config;
use crate::handlers::NodeHandler;
use crate::nodes::fleet::Fleet;
use crate::redundancy::damaged;
use crate::state::{Meta, decode_record};
use crate::storage::keys;
use crate::storage::kv::Pairs;
use crate::storage::record::{Chunk, Order, OrderKindRecord};
use crate::stripes;
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_stdx::{limit, planted};
use cairn_types::{ChunkId, CsId, VolumeId};
use cairn_wire::mds::replicas::{Digest, RANGE_REPLICAS_MAX, ReplicaReply};
use cairn_wire::mds::{ChunkReport, MdsError, MdsReply, ReplicaRole};

/// Replicas of the metadata that one list is compared with. A server that lost many lists far fewer than are expected.
fn expected_max() -> usize {
    limit!(2 * RANGE_REPLICAS_MAX, 4)
}

/// Replicas in one command: a whole list, and all that were expected.
const DIFFERENCES_MAX: usize = 3 * RANGE_REPLICAS_MAX;

/// A view of what the metadata expect on one chunk server.
pub struct Expected<'a> {
    meta: &'a Meta,
    cs: CsId,
}

fn id_of(key: &[u8]) -> ChunkId {
    ChunkId(keys::number(key, 5))
}

impl Expected<'_> {
    fn range(&self, after: ChunkId, upto: ChunkId, limit: usize) -> Pairs {
        let from = keys::copy(self.cs, ChunkId(after.0.saturating_add(1)));
        self.meta.tx.kv().scan(&from, &[&keys::copy(self.cs, upto)[..], &[0]].concat(), limit)
    }

    /// True when the ids in a range have this digest. It reads only the index by server.
    pub fn has_digest(&self, after: ChunkId, upto: ChunkId, digest: Digest) -> bool {
        let limit = (digest.count as usize).min(RANGE_REPLICAS_MAX) + 1;
        let own: Digest = self.range(after, upto, limit).iter().map(|(key, _)| id_of(key)).collect();
        let is_equal = own == digest || (planted!("digest_compares_counts_only") && own.count == digest.count);
        is_equal && own.count as usize <= RANGE_REPLICAS_MAX
    }

    /// Compares all replicas that the server has in a range, or in its beginning. It reads the record of each chunk.
    ///
    /// # Errors
    /// [`MdsError::Invalid`] for a list that is too long, out of order, or not within the range.
    pub fn compare(&self, after: ChunkId, upto: ChunkId, chunks: &[ChunkReport]) -> Result<ReplicaReply, MdsError> {
        let is_within = |report: &ChunkReport| after < report.chunk && report.chunk <= upto;
        let is_ascending = chunks.is_sorted_by(|left, right| left.chunk < right.chunk);
        if chunks.len() > RANGE_REPLICAS_MAX || !is_ascending || !chunks.iter().all(is_within) {
            let text =
                format!("a list of replicas is ascending, within its range, and has at most {RANGE_REPLICAS_MAX}");
            return Err(MdsError::Invalid(text));
        }
        let expected = self.range(after, upto, expected_max());
        let upto = expected.get(expected_max() - 1).map_or(upto, |(key, _)| id_of(key));
        let mut suspects = Vec::new();
        let mut listed = chunks.iter().take_while(|report| report.chunk <= upto).peekable();
        for (key, place) in &expected {
            let id = id_of(key);
            while let Some(orphan) = listed.next_if(|report| report.chunk < id) {
                suspects.extend(self.is_new_orphan(orphan).then_some(orphan.chunk));
            }
            let (volume, index) = decode_record(place);
            let chunk =
                chunks::chunk(&self.meta.tx, volume, index).expect("the index by server names chunks that exist");
            let differs = match listed.next_if(|report| report.chunk == id) {
                Some(report) => self.is_news(report, &chunk),
                None => self.is_loss(&chunk, stripes::health::group_of(&self.meta.tx, volume, &chunk).is_some()),
            };
            suspects.extend(differs.then_some(id));
        }
        suspects.extend(listed.filter(|orphan| self.is_new_orphan(orphan)).map(|orphan| orphan.chunk));
        Ok(if suspects.is_empty() {
            ReplicaReply::Compared { upto }
        } else {
            ReplicaReply::Suspects { upto, chunks: suspects }
        })
    }

    fn is_new_orphan(&self, report: &ChunkReport) -> bool {
        let order: Option<Order> = self.meta.tx.record(&keys::order(self.cs, report.chunk));
        let is_being_deleted =
            order.is_some_and(|order| order.kind == OrderKindRecord::Delete && order.version >= report.version);
        let is_unallocated = report.chunk.0 >= self.meta.tx.globals.next_chunk;
        (is_unallocated || !(is_being_deleted || config::on_hold(&self.meta.tx)))
            && !planted!("comparison_overlooks_orphans")
    }

    fn is_news(&self, report: &ChunkReport, chunk: &Chunk) -> bool {
        let Some(replica) = chunk.replica(self.cs) else { return !chunk.used };
        let is_outdated = replica.role == ReplicaRole::Current && report.version < replica.since;
        !chunk.used || !chunk.holders.contains(&self.cs) || (is_outdated && !chunk.is_last_current(self.cs))
    }

    fn is_loss(&self, chunk: &Chunk, is_shard: bool) -> bool {
        let Some(replica) = chunk.replica(self.cs) else { return true };
        let was_there = replica.role == ReplicaRole::Current && chunk.holders.contains(&self.cs);
        let is_replaceable =
            !chunk.is_last_current(self.cs) || (is_shard && !damaged::is_marked(&self.meta.upkeep, chunk, self.cs));
        was_there && is_replaceable && !planted!("comparison_overlooks_losses")
    }
}

impl Meta {
    /// What is expected on a chunk server.
    ///
    /// # Errors
    /// When the server is unknown or was removed.
    pub fn expected(&self, cs: CsId) -> Result<Expected<'_>, MdsError> {
        check_known(&self.fleet, cs)?;
        Ok(Expected { meta: self, cs })
    }
}

impl NodeHandler<'_> {
    pub(crate) fn cs_differences(
        &mut self,
        cs: CsId,
        boot: u64,
        upto: ChunkId,
        present: &[ChunkReport],
        missing: &[ChunkId],
    ) -> Answer {
        check_known(self.fleet, cs)?;
        if present.len() + missing.len() > DIFFERENCES_MAX {
            return Err(MdsError::Invalid(format!("a report has at most {DIFFERENCES_MAX} differences")));
        }
        if let Some(turned_away) = self.reject_if_superseded(cs, boot) {
            return Ok(turned_away);
        }
        for report in present {
            match find_replica(self.tx, cs, report.chunk) {
                Some((place, chunk)) => self.report_replica(cs, report, place, &chunk),
                None => self.report_orphan(cs, report),
            }
        }
        for id in missing {
            if let Some((place, chunk)) = find_replica(self.tx, cs, *id) {
                self.report_missing(cs, place, &chunk);
            }
        }
        Ok(MdsReply::Replicas(ReplicaReply::Compared { upto }))
    }
}

fn check_known(fleet: &Fleet, cs: CsId) -> Result<(), MdsError> {
    match fleet.servers.get(&cs) {
        None => Err(MdsError::NotFound(cs.to_string())),
        Some(server) if server.dropped => Err(MdsError::Refused(format!("{cs} was removed from the cluster"))),
        Some(_) => Ok(()),
    }
}

fn find_replica(tx: &Tx, cs: CsId, id: ChunkId) -> Option<((VolumeId, u64), Chunk)> {
    chunks::place(tx, cs, id).and_then(|at| Some((at, chunks::chunk(tx, at.0, at.1)?)))
}
