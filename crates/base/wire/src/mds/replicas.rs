//! How a chunk server compares its replicas with the metadata. Design: `docs/design/replica-reports.md`.

use super::ChunkReport;
use cairn_types::{ChunkId, CsId};
use serde::{Deserialize, Serialize};

/// Most replicas of a chunk server in one range.
pub const RANGE_REPLICAS_MAX: usize = 1024;

/// Stands for a set of chunk ids.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The number of ids.
    pub count: u32,
    /// The wrapping sum of their hashes.
    pub sum: u64,
}

impl FromIterator<ChunkId> for Digest {
    fn from_iter<I: IntoIterator<Item = ChunkId>>(ids: I) -> Self {
        // The finalizer of SplitMix64.
        let hash = |id: u64| {
            let id = (id ^ (id >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let id = (id ^ (id >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            id ^ (id >> 31)
        };
        let add = |Self { count, sum }, id: ChunkId| Self { count: count + 1, sum: sum.wrapping_add(hash(id.0)) };
        ids.into_iter().fold(Self::default(), add)
    }
}

/// Requests of a chunk server to the leader. A range holds the ids above `after`, up to and including `upto`. New
/// variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ReplicaRequest {
    /// Books the leader's time for a range with this many replicas, as a digest or `listed`. Answered by
    /// [`ReplicaReply::Booked`].
    Book { replicas: u32, listed: bool },
    /// The digest of the server's replicas in a range; answered by [`ReplicaReply::Compared`] or
    /// [`ReplicaReply::Differs`].
    Digest { cs: CsId, after: ChunkId, upto: ChunkId, digest: Digest },
    /// All its replicas in a range, ascending; answered by [`ReplicaReply::Compared`] or [`ReplicaReply::Suspects`].
    List { cs: CsId, after: ChunkId, upto: ChunkId, chunks: Vec<ChunkReport> },
    /// Replicas that the server has, and those that it lacks. The only one of these requests that enters the log.
    /// Answered by [`ReplicaReply::Compared`] with the same `upto`.
    Differences { cs: CsId, boot: u64, upto: ChunkId, present: Vec<ChunkReport>, missing: Vec<ChunkId> },
}

/// Replies to [`ReplicaRequest`]. New variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ReplicaReply {
    /// The range is to be sent after this time. A busy leader also answers a digest or a list so.
    Booked { wait_ms: u32 },
    /// The range is done up to this id, which may be before its end.
    Compared { upto: ChunkId },
    /// The metadata expect other replicas in the range: it is to be listed.
    Differs,
    /// Up to this id, the list differs in these chunks. The server is to look at them again, and to report them with
    /// [`ReplicaRequest::Differences`].
    Suspects { upto: ChunkId, chunks: Vec<ChunkId> },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(ids: &[u64]) -> Digest {
        ids.iter().copied().map(ChunkId).collect()
    }

    #[test]
    fn a_digest_tells_apart_sets_with_the_same_count_and_the_same_sum_of_ids() {
        assert_eq!(digest(&[1, 4]), digest(&[4, 1]));
        assert_ne!(digest(&[1, 4]), digest(&[2, 3]));
    }

    #[test]
    fn the_digest_is_the_same_in_every_release() {
        assert_eq!(digest(&[1]), Digest { count: 1, sum: 0x5692_161d_100b_05e5 });
    }
}
