//! The chunk server's side of the comparison of its replicas with the metadata, one range of ids after the other.
//!
//! A round of digests finds replicas that are lost or orphaned. A round of lists also finds those that are outdated or
//! were never reported. A round continues where it was after a reconnect. See `docs/design/replica-reports.md`.

use cairn_stdx::limit;
use cairn_types::{ChunkId, CsId, Duration, Instant};
use cairn_wire::mds::ChunkReport;
use cairn_wire::mds::replicas::{RANGE_REPLICAS_MAX, ReplicaReply, ReplicaRequest};
use std::collections::{BTreeSet, VecDeque};

const END: ChunkId = ChunkId(u64::MAX);

fn digests_every() -> Duration {
    Duration::from_secs(limit!(3600, 15))
}

fn lists_every() -> Duration {
    Duration::from_secs(limit!(86_400, 45))
}

fn range_replicas() -> usize {
    limit!(RANGE_REPLICAS_MAX, 3)
}

#[derive(Debug)]
struct Round {
    /// The replicas above `after`, ascending.
    ids: VecDeque<ChunkId>,
    after: ChunkId,
    is_of_lists: bool,
    /// The next range is to be listed.
    listed: bool,
    /// When the leader accepts the next range; none until a time is booked.
    booked: Option<Instant>,
    /// The end of the compared range, and the chunks in it that differ from the leader's view.
    suspects: Option<(ChunkId, Vec<ChunkId>)>,
}

/// Both kinds of round are due at the start, the digests first.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    digests_at: Instant,
    lists_at: Instant,
    /// A round of digests began while lists were due. Rounds that outlast their period must not starve those.
    lists_have_waited: bool,
    round: Option<Round>,
}

impl Comparison {
    pub(super) fn digests_soon(&mut self) {
        self.digests_at = Instant(0);
    }

    pub(super) fn lists_soon(&mut self) {
        self.lists_at = Instant(0);
    }

    pub(super) fn abandon(&mut self) {
        self.round = None;
    }

    /// Adds a new replica to the running round, which would otherwise find a difference.
    pub(super) fn add(&mut self, chunk: ChunkId) {
        if let Some(round) = self.round.as_mut().filter(|round| chunk > round.after)
            && let Err(at) = round.ids.binary_search(&chunk)
        {
            round.ids.insert(at, chunk);
        }
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.round.as_ref()?.booked
    }

    /// Begins a round over `all` replicas, if one is due and none is in progress.
    pub(super) fn begin_if_due(&mut self, now: Instant, all: impl FnOnce() -> Vec<ChunkId>) {
        if self.round.is_some() || now < self.digests_at.min(self.lists_at) {
            return;
        }
        let is_of_lists = now < self.digests_at || (self.lists_have_waited && self.digests_at > Instant(0));
        self.lists_have_waited = !is_of_lists && now >= self.lists_at;
        if is_of_lists {
            self.lists_at = now + lists_every()
        } else {
            self.digests_at = now + digests_every()
        }
        let mut ids = all();
        ids.sort_unstable();
        self.round = Some(Round {
            ids: ids.into(),
            after: ChunkId(0),
            is_of_lists,
            listed: is_of_lists,
            booked: None,
            suspects: None,
        });
    }

    /// What to ask next. `report` knows each replica as it is now. A range with `unreported` replicas is listed.
    pub(super) fn request(
        &mut self,
        now: Instant,
        cs: CsId,
        boot: u64,
        unreported: &BTreeSet<ChunkId>,
        report: impl Fn(ChunkId) -> Option<ChunkReport>,
    ) -> Option<ReplicaRequest> {
        let round = self.round.as_mut().filter(|round| round.booked.is_none_or(|at| now >= at))?;
        if let Some((upto, suspects)) = round.suspects.take() {
            let present = suspects.iter().filter_map(|chunk| report(*chunk)).collect();
            let missing = suspects.into_iter().filter(|chunk| report(*chunk).is_none()).collect();
            return Some(ReplicaRequest::Differences { cs, boot, upto, present, missing });
        }
        let count = round.ids.len().min(range_replicas());
        let after = round.after;
        let upto = if count == round.ids.len() { END } else { round.ids[count - 1] };
        if round.booked.take().is_none() {
            round.listed |= round.ids.range(..count).any(|chunk| unreported.contains(chunk));
            return Some(ReplicaRequest::Book { replicas: count as u32, listed: round.listed });
        }
        let chunks = round.ids.range(..count).filter_map(|chunk| report(*chunk));
        Some(if round.listed {
            ReplicaRequest::List { cs, after, upto, chunks: chunks.collect() }
        } else {
            ReplicaRequest::Digest { cs, after, upto, digest: chunks.map(|report| report.chunk).collect() }
        })
    }

    pub(super) fn answered(&mut self, now: Instant, reply: &ReplicaReply) {
        let Some(round) = &mut self.round else { return };
        match *reply {
            ReplicaReply::Booked { wait_ms } => round.booked = Some(now + Duration::from_millis(wait_ms.into())),
            ReplicaReply::Differs => round.listed = true,
            ReplicaReply::Suspects { upto, ref chunks } => round.suspects = Some((upto, chunks.clone())),
            ReplicaReply::Compared { upto: END } => self.round = None,
            ReplicaReply::Compared { upto } => {
                round.ids.drain(..round.ids.partition_point(|chunk| *chunk <= upto));
                round.after = upto;
                round.listed = round.is_of_lists;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::ChunkVersion;

    const NOW: Instant = Instant(1);

    fn request(comparison: &mut Comparison, now: Instant) -> Option<ReplicaRequest> {
        comparison.begin_if_due(now, || (1..=1500).rev().map(|id| ChunkId(2 * id)).collect());
        let report = |chunk| Some(ChunkReport { chunk, version: ChunkVersion(1) });
        comparison.request(now, CsId(1), 7, &BTreeSet::new(), report)
    }

    /// Books the next range, and returns it: whether it is listed, its bounds, and the replicas in it.
    fn range(comparison: &mut Comparison) -> (bool, u64, ChunkId, usize) {
        assert!(matches!(request(comparison, NOW), Some(ReplicaRequest::Book { .. })));
        comparison.answered(NOW, &ReplicaReply::Booked { wait_ms: 0 });
        match request(comparison, NOW) {
            Some(ReplicaRequest::Digest { after, upto, digest, .. }) => (false, after.0, upto, digest.count as usize),
            Some(ReplicaRequest::List { after, upto, chunks, .. }) => (true, after.0, upto, chunks.len()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_range_that_differs_is_listed_and_an_unanswered_one_is_repeated() {
        let mut comparison = Comparison::default();
        assert_eq!(range(&mut comparison), (false, 0, ChunkId(2048), 1024));
        comparison.answered(NOW, &ReplicaReply::Differs);
        for _ in 0..2 {
            assert_eq!(range(&mut comparison), (true, 0, ChunkId(2048), 1024));
        }
        comparison.answered(NOW, &ReplicaReply::Compared { upto: ChunkId(2001) });
        comparison.add(ChunkId(1999));
        comparison.add(ChunkId(2003));
        assert_eq!(range(&mut comparison), (false, 2001, END, 501));
    }

    #[test]
    fn a_start_is_followed_by_digests_then_by_lists_and_then_by_an_hour_of_silence() {
        let mut comparison = Comparison::default();
        for listed in [false, true] {
            assert_eq!(range(&mut comparison).0, listed);
            comparison.answered(NOW, &ReplicaReply::Compared { upto: END });
        }
        assert_eq!(request(&mut comparison, NOW + Duration::from_secs(3599)), None);
        let next = request(&mut comparison, NOW + Duration::from_secs(3600));
        assert_eq!(next, Some(ReplicaRequest::Book { replicas: 1024, listed: false }));
    }

    #[test]
    fn lists_follow_a_round_of_digests_that_outlasts_its_period() {
        let mut comparison = Comparison::default();
        let late = NOW + Duration::from_secs(2 * 3600);
        assert!(!range(&mut comparison).0);
        comparison.answered(late, &ReplicaReply::Compared { upto: END });
        assert_eq!(request(&mut comparison, late), Some(ReplicaRequest::Book { replicas: 1024, listed: true }));
    }

    #[test]
    fn a_replica_that_was_made_after_the_list_is_not_reported_as_missing() {
        let mut comparison = Comparison::default();
        let made = ChunkId(3);
        let lost = ChunkId(5);
        let upto = ChunkId(9);
        range(&mut comparison);
        comparison.answered(NOW, &ReplicaReply::Suspects { upto, chunks: vec![made, lost] });
        let report = ChunkReport { chunk: made, version: ChunkVersion(1) };
        let told = comparison.request(NOW, CsId(1), 7, &BTreeSet::new(), |chunk| (chunk == made).then_some(report));
        let present = vec![report];
        let missing = vec![lost];
        assert_eq!(told, Some(ReplicaRequest::Differences { cs: CsId(1), boot: 7, upto, present, missing }));
    }

    #[test]
    fn nothing_is_sent_before_the_time_that_the_leader_has_set() {
        let mut comparison = Comparison::default();
        request(&mut comparison, NOW);
        comparison.answered(NOW, &ReplicaReply::Booked { wait_ms: 5000 });
        let booked = NOW + Duration::from_secs(5);
        assert_eq!((request(&mut comparison, NOW), comparison.wake_at()), (None, Some(booked)));
        assert!(matches!(request(&mut comparison, booked), Some(ReplicaRequest::Digest { .. })));
    }
}
