//! What the table of chunk servers reports to the core.

use cairn_types::{CsId, Duration};

/// A change in the state of a server, which every volume receives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ServerEvent {
    /// The link broke: reads go elsewhere at once.
    Lost(u32),
    /// The link is up, with this boot id. Requests are resent after the volumes have checked it for a restart.
    Up(u32, u64),
    /// The link has been down, or the server has not answered, for too long.
    Unreachable(u32),
    /// The metadata servers list it as down, and the first attempt to reach it has failed.
    Down(u32),
    /// Its log position is to be reported. With a boot id, the metadata servers also verify that process.
    Heard(u32, Option<u64>),
    /// It was removed from the cluster, and never returns with its data.
    Removed(u32),
}

/// A request that a slow server has held up.
pub(crate) struct HeldUp {
    /// For a write, the key of the volume and the index of the chunk.
    pub write: Option<(u64, u64)>,
    pub cs: CsId,
    pub lag: Duration,
}
