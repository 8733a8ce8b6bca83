//! Compares the replicas of a chunk server with the metadata. The comparison only reads. The server confirms what it
//! finds, and that is applied by a command of its own. See `docs/design/replica-reports.md`.

use crate::command::Answer;
use crate::state::{Meta, decode_record};
use crate::storage::keys;
use crate::storage::kv::{Kv, Pairs};
use crate::storage::record::{Chunk, Order, OrderKindRecord};
use cairn_stdx::{limit, planted};
use cairn_types::{ChunkId, CsId};
use cairn_wire::mds::replicas::{Digest, RANGE_REPLICAS_MAX, ReplicaReply};
use cairn_wire::mds::{ChunkReport, MdsError, MdsReply, ReplicaRole};

/// Replicas of the metadata that one list is compared with. A server that lost many lists far fewer than are expected.
fn expected_max() -> usize {
    limit!(2 * RANGE_REPLICAS_MAX, 4)
}

/// Replicas in one command: a whole list, and all that were expected.
const DIFFERENCES_MAX: usize = 3 * RANGE_REPLICAS_MAX;

/// A view of what the metadata expect on one chunk server.
pub struct Expected<'a, K> {
    meta: &'a Meta<K>,
    cs: CsId,
}

fn id_of(key: &[u8]) -> ChunkId {
    ChunkId(keys::number(key, 5))
}

impl<K: Kv> Expected<'_, K> {
    fn range(&self, after: ChunkId, upto: ChunkId, limit: usize) -> Pairs {
        let from = keys::copy(self.cs, ChunkId(after.0.saturating_add(1)));
        self.meta.kv.scan(&from, &[&keys::copy(self.cs, upto)[..], &[0]].concat(), limit)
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
            let chunk = self.meta.chunk(volume, index).expect("the index by server names chunks that exist");
            let differs = match listed.next_if(|report| report.chunk == id) {
                Some(report) => self.is_news(report, &chunk),
                None => self.is_loss(&chunk, self.meta.group_of(volume, &chunk).is_some()),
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
        let order: Option<Order> = self.meta.record(&keys::order(self.cs, report.chunk));
        let is_going = order.is_some_and(|it| it.kind == OrderKindRecord::Delete && it.version >= report.version);
        let is_unallocated = report.chunk.0 >= self.meta.globals.next_chunk;
        (is_unallocated || !(is_going || self.meta.on_hold())) && !planted!("comparison_overlooks_orphans")
    }

    fn is_news(&self, report: &ChunkReport, chunk: &Chunk) -> bool {
        let Some(replica) = chunk.replica(self.cs) else { return !chunk.used };
        let is_outdated = replica.role == ReplicaRole::Current && report.version < replica.since;
        !chunk.used || !chunk.holders.contains(&self.cs) || (is_outdated && !chunk.is_last_current(self.cs))
    }

    fn is_loss(&self, chunk: &Chunk, is_shard: bool) -> bool {
        let Some(replica) = chunk.replica(self.cs) else { return true };
        let was_there = replica.role == ReplicaRole::Current && chunk.holders.contains(&self.cs);
        let is_replaceable = !chunk.is_last_current(self.cs) || (is_shard && !self.meta.is_marked(chunk, self.cs));
        was_there && is_replaceable && !planted!("comparison_overlooks_losses")
    }
}

impl<K: Kv> Meta<K> {
    /// What is expected on a chunk server.
    ///
    /// # Errors
    /// When the server is unknown or was removed.
    pub fn expected(&self, cs: CsId) -> Result<Expected<'_, K>, MdsError> {
        match self.servers.get(&cs) {
            None => Err(MdsError::NotFound(cs.to_string())),
            Some(server) if server.dropped => Err(MdsError::Refused(format!("{cs} was removed from the cluster"))),
            Some(_) => Ok(Expected { meta: self, cs }),
        }
    }

    pub(crate) fn cs_differences(
        &mut self,
        cs: CsId,
        boot: u64,
        upto: ChunkId,
        present: &[ChunkReport],
        missing: &[ChunkId],
    ) -> Answer {
        self.expected(cs)?;
        if present.len() + missing.len() > DIFFERENCES_MAX {
            return Err(MdsError::Invalid(format!("a report has at most {DIFFERENCES_MAX} differences")));
        }
        if let Some(turned_away) = self.judge_start(cs, boot) {
            return Ok(turned_away);
        }
        let find = |meta: &Self, id| meta.place(cs, id).and_then(|at| Some((at, meta.chunk(at.0, at.1)?)));
        for report in present {
            match find(self, report.chunk) {
                Some((place, chunk)) => self.report_copy(cs, report, place, &chunk),
                None => self.report_orphan(cs, report),
            }
        }
        for id in missing {
            if let Some((place, chunk)) = find(self, *id) {
                self.report_missing(cs, place, &chunk);
            }
        }
        Ok(MdsReply::Replicas(ReplicaReply::Compared { upto }))
    }
}
