//! The bytes a chunk server keeps with each replica in the store's `tag`: what state the replica is in, and a map
//! fragment from which the metadata can be found again when every metadata server is lost (I21).
//!
//! Layout, version 1, little-endian:
//!
//! | bytes | field |
//! |---|---|
//! | 0 | layout version, 1 |
//! | 1 | state: 0 whole, 1 rebuilding, 2 rebuilt |
//! | 2 | number of replicas |
//! | 3 | number of suspects |
//! | 4..12 | rebuilding: base version + 1; rebuilt: first lost block + 1; 0 for none |
//! | 12..20 | joined version (rebuilding and rebuilt) |
//! | 20..28 | version of the chunk with these replicas |
//! | then 16 each | replica: server u32, role u8 (0 current, 1 rebuilding), 3 zero bytes, since u64 |
//! | then 8 each | suspect run: first block u32, number of blocks u32 |

use crate::blocks::widen_runs;
use cairn_types::{ChunkVersion, CsId};
use cairn_wire::mds::{Replica, ReplicaRole};
use std::ops::RangeInclusive;

const TAG_VERSION: u8 = 1;
/// Versions that are read. The lower bound never moves.
const TAG_VERSIONS_READ: RangeInclusive<u8> = 1..=TAG_VERSION;
/// Fixed bytes before the lists.
const FIXED_BYTES: usize = 28;
/// Bytes of one replica.
const REPLICA_BYTES: usize = 16;
/// Bytes of one suspect run.
const SUSPECT_BYTES: usize = 8;
/// Most replicas kept; the redundancy scheme has no more.
pub const TAG_REPLICAS_MAX: usize = 15;
/// Most suspect runs a tag has room for; of more, the smallest gaps are closed.
pub const TAG_SUSPECTS_MAX: usize = 30;
pub const TAG_MAX: usize = FIXED_BYTES + TAG_REPLICAS_MAX * REPLICA_BYTES + TAG_SUSPECTS_MAX * SUSPECT_BYTES;
const _: () = assert!(TAG_MAX <= 512, "the store keeps tags of 512 bytes at most");

const STATE_WHOLE: u8 = 0;
const STATE_REBUILDING: u8 = 1;
const STATE_REBUILT: u8 = 2;
const ROLE_CURRENT: u8 = 0;
const ROLE_REBUILDING: u8 = 1;

/// What a replica may be used for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// Complete at its version.
    Whole,
    /// Being rebuilt: takes writes of its version, serves nothing, is no source. Survives restarts.
    Rebuilding {
        /// The version at which the replica was whole; none when it began empty.
        base: Option<ChunkVersion>,
        /// The version with which this server joined the replica set: names the rebuild. Client writes taken since
        /// then are good only as long as the server stayed in the set.
        joined: ChunkVersion,
    },
    /// Complete since the rebuild that began with `joined`, so that a repeated order is answered at once.
    Rebuilt {
        joined: ChunkVersion,
        /// The first block that no source could supply; there may be others.
        lost: Option<u32>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkTag {
    pub state: CopyState,
    /// The chunk version to which `replicas` applies. The replica may have another: the tag is written before the
    /// version changes, and a holder creates replicas without a set.
    pub set_version: ChunkVersion,
    /// Replica set as this server last heard of it; empty when it never did.
    pub replicas: Vec<Replica>,
    /// Sorted, disjoint runs with writes that other replicas may lack. The next rebuild fetches them regardless of
    /// their version.
    pub suspects: Vec<(u32, u32)>,
}

/// A tag that this version cannot read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the tag of the replica is not readable ({0})")]
pub struct TagError(&'static str);

impl ChunkTag {
    /// The tag of a replica made by a lease holder.
    pub fn whole() -> Self {
        Self { state: CopyState::Whole, set_version: ChunkVersion(0), replicas: Vec::new(), suspects: Vec::new() }
    }

    pub fn encode(&self) -> Vec<u8> {
        let (state, base, joined) = match &self.state {
            CopyState::Whole => (STATE_WHOLE, 0, 0),
            CopyState::Rebuilding { base, joined } => {
                (STATE_REBUILDING, base.map_or(0, |version| version.0 + 1), joined.0)
            }
            CopyState::Rebuilt { joined, lost } => {
                (STATE_REBUILT, lost.map_or(0, |block| u64::from(block) + 1), joined.0)
            }
        };
        let replicas = &self.replicas[..self.replicas.len().min(TAG_REPLICAS_MAX)];
        let suspects = widen_runs(&self.suspects, TAG_SUSPECTS_MAX);
        let mut out = Vec::with_capacity(FIXED_BYTES + replicas.len() * REPLICA_BYTES + suspects.len() * SUSPECT_BYTES);
        out.extend_from_slice(&[TAG_VERSION, state, replicas.len() as u8, suspects.len() as u8]);
        out.extend_from_slice(&u64::to_le_bytes(base));
        out.extend_from_slice(&u64::to_le_bytes(joined));
        out.extend_from_slice(&u64::to_le_bytes(self.set_version.0));
        for replica in replicas {
            out.extend_from_slice(&replica.cs.0.to_le_bytes());
            out.extend_from_slice(&[u8::from(replica.role == ReplicaRole::Rebuilding), 0, 0, 0]);
            out.extend_from_slice(&replica.since.0.to_le_bytes());
        }
        for (first, count) in suspects {
            out.extend_from_slice(&first.to_le_bytes());
            out.extend_from_slice(&count.to_le_bytes());
        }
        out
    }

    /// True when these bytes are the tag of a replica that is being rebuilt.
    pub(crate) fn is_rebuilding(bytes: &[u8]) -> bool {
        bytes.get(1) == Some(&STATE_REBUILDING)
    }

    /// Reads a tag; no bytes at all mean a whole replica.
    ///
    /// # Errors
    /// [`TagError`] when the bytes are no tag of a known version.
    pub fn decode(bytes: &[u8]) -> Result<Self, TagError> {
        if bytes.is_empty() {
            return Ok(Self::whole());
        }
        let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let half = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
        if bytes.len() < FIXED_BYTES || !TAG_VERSIONS_READ.contains(&bytes[0]) {
            return Err(TagError("unknown layout version"));
        }
        let replica_count = usize::from(bytes[2]);
        let suspect_count = usize::from(bytes[3]);
        if replica_count > TAG_REPLICAS_MAX || suspect_count > TAG_SUSPECTS_MAX {
            return Err(TagError("a list longer than its maximum"));
        }
        if bytes.len() != FIXED_BYTES + replica_count * REPLICA_BYTES + suspect_count * SUSPECT_BYTES {
            return Err(TagError("length"));
        }
        let mut replicas = Vec::with_capacity(replica_count);
        for at in (0..replica_count).map(|i| FIXED_BYTES + i * REPLICA_BYTES) {
            let role = match bytes[at + 4] {
                ROLE_CURRENT => ReplicaRole::Current,
                ROLE_REBUILDING => ReplicaRole::Rebuilding,
                _ => return Err(TagError("role")),
            };
            replicas.push(Replica { cs: CsId(half(at)), role, since: ChunkVersion(word(at + 8)) });
        }
        let suspects_at = FIXED_BYTES + replica_count * REPLICA_BYTES;
        let suspects: Vec<(u32, u32)> =
            (0..suspect_count).map(|i| suspects_at + i * SUSPECT_BYTES).map(|at| (half(at), half(at + 4))).collect();
        let base = word(4);
        let joined = ChunkVersion(word(12));
        let state = match bytes[1] {
            STATE_WHOLE => CopyState::Whole,
            STATE_REBUILDING => CopyState::Rebuilding { base: base.checked_sub(1).map(ChunkVersion), joined },
            STATE_REBUILT => {
                let lost = base.checked_sub(1).map(u32::try_from).transpose();
                CopyState::Rebuilt { joined, lost: lost.map_err(|_| TagError("lost block"))? }
            }
            _ => return Err(TagError("state")),
        };
        Ok(Self { state, set_version: ChunkVersion(word(20)), replicas, suspects })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn tags_survive_the_trip() {
        let replica = Replica { cs: CsId(1025), role: ReplicaRole::Rebuilding, since: ChunkVersion(7) };
        for state in [
            CopyState::Whole,
            CopyState::Rebuilding { base: None, joined: ChunkVersion(3) },
            CopyState::Rebuilding { base: Some(ChunkVersion(0)), joined: ChunkVersion(3) },
            CopyState::Rebuilt { joined: ChunkVersion(9), lost: None },
            CopyState::Rebuilt { joined: ChunkVersion(9), lost: Some(0) },
        ] {
            for suspects in [vec![], vec![(1, 2), (9, 1)]] {
                let set_version = ChunkVersion(8);
                let tag = ChunkTag { state: state.clone(), set_version, replicas: vec![replica; 3], suspects };
                assert_eq!(ChunkTag::decode(&tag.encode()), Ok(tag));
            }
        }
        assert_eq!(ChunkTag::decode(&[]), Ok(ChunkTag::whole()));
        let largest = ChunkTag {
            set_version: ChunkVersion(7),
            replicas: vec![replica; TAG_REPLICAS_MAX + 1],
            suspects: (0..100).map(|run| (run * 9, 1)).collect(),
            ..ChunkTag::whole()
        };
        assert_eq!(largest.encode().len(), TAG_MAX);
    }

    proptest! {
        #[test]
        fn no_bytes_panic_the_decoder(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
            let _ = ChunkTag::decode(&bytes);
        }
    }
}
