//! What bridges and front ends say to the other side of a mirror.

use crate::net::message::{Description, Request};
use crate::recovery::LastTest;
use cairn_mirror::DirtyMap;
use cairn_records::mirrors::Pair;
use serde::{Deserialize, Serialize};

/// A request about one mirror.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MirrorRequest {
    pub global_id: String,
    /// The id of the pair.
    pub pair: String,
    /// The sender's generation. The side that is behind adopts the other's.
    pub generation: u64,
    pub action: Action,
    /// The ids of the other pairs that switch over together with this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub with: Vec<String>,
    /// With [`Action::Revoke`]: the sender is a recovered primary, and asks for [`MirrorReply::Rejoined`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rejoins: bool,
    /// With [`Action::Inspect`]: a primary that has no sector size yet takes this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<String>,
}

/// Addresses requests to the other side of a mirror.
pub trait PairRequests: Sized {
    /// A request for this pair together with others.
    fn request_with(&self, action: Action, others: &[Self]) -> Request;

    /// A request for this pair alone.
    fn request(&self, action: Action) -> Request {
        self.request_with(action, &[])
    }
}

impl PairRequests for Pair {
    fn request_with(&self, action: Action, others: &[Self]) -> Request {
        let with = others.iter().map(|other| other.id.clone()).collect();
        let global_id = self.global_id.clone();
        let pair = self.id.clone();
        let generation = self.side.generation;
        Request::Mirror(MirrorRequest { global_id, pair, generation, action, with, rejoins: false, sector_size: None })
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Creates the secondary. `identity` is the global id of its LUNs.
    Create { volume: Box<Description>, identity: String },
    /// Only exchanges the generations.
    Compare,
    /// The link then carries block operations.
    Link(Hello),
    /// Asks the primary to hand over.
    Switch,
    /// Ends the mirror on the secondary.
    End,
    /// Tells the secondary what the primary is like.
    Describe { volume: Box<Description>, unmirrored: Vec<String>, is_stalled: bool, verify_every_seconds: u64 },
    /// Has the other bridge describe the primaries that have changed, and say whether its cluster can write.
    Inspect,
    /// The secondary gives up this round, so that its primary can go on without the witness.
    Revoke(u64),
}

/// What the holder of the primary says when it connects.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Hello {
    /// Rises with each holder.
    pub term: u64,
    pub size: u64,
    /// Regions will be copied, so the secondary keeps a snapshot.
    pub has_dirty: bool,
    /// An operator has promoted the primary, so it may lack writes that the secondary has.
    pub is_forced: bool,
    /// The primary waits for its round to be revoked.
    pub is_leaving: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MirrorReply {
    Generation(u64),
    /// The secondary's own dirty regions, and the witness that it has enabled.
    Linked {
        dirty: DirtyMap,
        witness: Option<String>,
        /// Always true. Release 0.6.0 requires the field.
        #[serde(default)]
        has_checksums: bool,
        /// It awaits the rest of its first copy.
        #[serde(default)]
        is_partial: bool,
    },
    Inspected {
        is_stalled: bool,
        /// Of a primary: the round in which it still acknowledges no write that the secondary lacks.
        #[serde(default)]
        round: Option<u64>,
        #[serde(default)]
        last_test: Option<LastTest>,
        /// Of a primary: it serves nothing until the other side, the witness or an operator lets it.
        #[serde(default)]
        is_blocked: bool,
        /// Of a secondary with a complete first copy: its size in bytes.
        #[serde(default)]
        size: Option<u64>,
        /// Its sector size, if it has one.
        #[serde(default)]
        sector_size: Option<String>,
    },
    /// The secondary has moved to this generation, in which its recovered primary goes on.
    Rejoined(u64),
}
