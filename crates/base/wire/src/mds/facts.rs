//! The fields of the events that programs act on. The text of an event is for people.

use super::CsState;
use cairn_types::{CsId, MdsId};
use serde::{Deserialize, Serialize};

/// What an event says, stored beside it from [`cairn_types::Level::FACTS`] on. New variants go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventFact {
    /// MDS-4010 and MON-4013: a chunk server changed its state.
    CsState {
        /// The server.
        cs: CsId,
        /// Its new state.
        state: CsState,
        /// Its next changes between active and inactive are not logged.
        is_flapping: bool,
    },
    /// MDS-4004: a process of a chunk server was rejected.
    CsRejected {
        /// The server.
        cs: CsId,
    },
    /// JRN-1032 to JRN-1035 and MON-1039: a metadata server fell behind, stopped or came back. The code says which.
    MdsLag {
        /// The server.
        mds: MdsId,
    },
}
