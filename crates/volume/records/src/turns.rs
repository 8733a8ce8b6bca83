//! Whose turn it is to write to a migratable volume. Design: `docs/design/guests.md`, "Turns".

use crate::recovery::Baseline;
use crate::volumes::ticket_key;
use cairn_service::Record;
use cairn_types::{Instant, VolumeId};
use serde::{Deserialize, Serialize};

/// The latest turn. A *user* is one host's use of the volume for one guest, and has a random id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// Random, so that no turn gets the id of another after a recovery of the metadata.
    pub id: u64,
    /// None if the last writer was a client that takes no turns.
    pub writer: Option<u64>,
    /// The user that has held the lease last, and the continuity that it had.
    pub holder: u64,
    pub baseline: Option<Baseline>,
    pub visit: Option<Visit>,
}

impl Record for Turn {}

/// A user has begun to read while it was not the writer, as a guest does that boots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Visit {
    pub id: u64,
    pub user: u64,
}

/// What a user has last seen of the turns. It is stored for the next server of the same guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    pub user: u64,
    /// None for a guest that has had the volume to itself.
    pub turn: Option<u64>,
    pub visit: Option<u64>,
    /// None while another host may be writing, which no later state can rule out.
    pub baseline: Option<Baseline>,
    /// Another host was writing when the server stopped. The next server has until then, as a session would.
    pub expires_ns: Option<Instant>,
}

impl Watch {
    /// For a guest whose volume was not migratable so far.
    pub fn of_sole_user(baseline: Baseline) -> Self {
        Self { user: random_id(), turn: None, visit: None, baseline: Some(baseline), expires_ns: None }
    }
}

/// The id of a new turn or user.
pub fn random_id() -> u64 {
    u64::from_le_bytes(cairn_env_real::random_bytes())
}

/// The key of a volume's [`Turn`].
pub fn turn_key(volume: VolumeId) -> String {
    format!("{}/turn", ticket_key(volume))
}

/// The ephemeral key that exists while the writer of the latest turn may write.
pub fn writing_key(volume: VolumeId) -> String {
    format!("{}/writing", turn_key(volume))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_and_a_watch_are_read_and_written_in_their_documented_form() {
        let turn =
            serde_json::json!({"id": 5, "writer": 9, "holder": 8, "baseline": null, "visit": {"id": 6, "user": 8}});
        assert_eq!(serde_json::json!(Turn::deserialize(&turn).unwrap()), turn);
        let watch = serde_json::json!({"user": 9, "turn": 5, "visit": 6, "baseline": null, "expires_ns": 77});
        assert_eq!(serde_json::json!(Watch::deserialize(&watch).unwrap()), watch);
        assert_eq!(writing_key(VolumeId(7)), "migrations/7/turn/writing");
    }
}
