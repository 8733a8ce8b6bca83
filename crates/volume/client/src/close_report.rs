//! The report of a client that shut down with unfinished work: unreleased leases, unflushed writes and unanswered
//! operations. No other component can report these.

use crate::volume::Volume;
use cairn_types::{ClientId, VolumeId, format_size};
use cairn_wire::mds::MdsError;

/// Volumes named one by one in the log; the others are counted.
const NAMED_MAX: usize = 16;

/// A volume that still had work outstanding when the client shut down.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeftVolume {
    /// The id of the data volume that the lease covered.
    pub volume: VolumeId,
    /// Writes that were acknowledged and are not known to be durable on all their servers.
    pub unflushed: u64,
    /// The total size of the unflushed writes.
    pub unflushed_bytes: u64,
    /// Operations that were never answered.
    pub unanswered: usize,
}

/// The work that was unfinished when a client shut down.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Left {
    /// Volumes whose lease was not given back.
    pub volumes: Vec<LeftVolume>,
    /// Volumes with unflushed writes that may be lost, because their lease or one of their chunks was lost. No flush
    /// has reported that yet.
    pub lost: Vec<VolumeId>,
    /// The session, if an operator revoked it.
    pub revoked: Option<ClientId>,
}

/// Why a client did not shut down cleanly.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CloseError {
    /// Acknowledged writes were not flushed in time.
    #[error(
        "acknowledged writes to {volumes} volumes could not be flushed before exit; they are safe unless all servers \
         that received them lost power or were declared lost"
    )]
    Unflushed {
        /// The number of volumes with unflushed writes.
        volumes: usize,
    },
    /// The shutdown was interrupted, so it is unknown what was flushed.
    #[error("the client was aborted; its unflushed writes are safe unless all servers that received them lost power")]
    BrokeOff,
    /// An operator revoked the client before.
    #[error("{0}")]
    Revoked(#[source] MdsError),
}

impl Left {
    pub(crate) fn of<'a>(volumes: impl Iterator<Item = &'a Volume>) -> Self {
        // A dead volume has already failed its operations, and one without a lease has none.
        let ours = volumes.filter(|volume| volume.lease.death().is_none() && !volume.lease.is_acquiring());
        let left = ours.map(|volume| {
            let ((unflushed, unflushed_bytes), unanswered) = volume.left();
            LeftVolume { volume: volume.lease.id(), unflushed, unflushed_bytes, unanswered }
        });
        Self { volumes: left.collect(), ..Self::default() }
    }

    /// Lines for the log; none when nothing was left.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let has_news = |volume: &&LeftVolume| volume.unflushed > 0 || volume.unanswered > 0;
        let named = self.volumes.iter().filter(has_news);
        for LeftVolume { volume, unflushed, unflushed_bytes, unanswered } in named.clone().take(NAMED_MAX) {
            lines.push(format!(
                "{volume} is left with {unflushed} acknowledged writes ({}) that could not be flushed, and with \
                 {unanswered} unanswered requests that may or may not take effect",
                format_size(*unflushed_bytes)
            ));
        }
        let more = named.count().saturating_sub(NAMED_MAX);
        if more > 0 {
            lines.push(format!("{more} more volumes are affected"));
        }
        if !self.volumes.is_empty() {
            lines.push(format!(
                "the leases of {} volumes could not be released in time: the metadata servers, or chunk servers that \
                 hold their chunks, are unreachable; the leases will expire, and the next client to open a volume \
                 sees the data that its servers have",
                self.volumes.len()
            ));
        }
        if !self.lost.is_empty() {
            lines.push(format!(
                "{} volumes with unflushed writes lost their lease or had a chunk declared lost, and no flush has \
                 reported that yet",
                self.lost.len()
            ));
        }
        lines
    }

    /// Checks that the shutdown was clean.
    ///
    /// # Errors
    /// [`CloseError::Unflushed`] when something acknowledged was not flushed, [`CloseError::Revoked`].
    pub fn check(&self) -> Result<(), CloseError> {
        if let Some(client) = self.revoked {
            return Err(CloseError::Revoked(MdsError::SessionRevoked(client)));
        }
        let volumes = self.volumes.iter().filter(|volume| volume.unflushed > 0).count() + self.lost.len();
        if volumes == 0 { Ok(()) } else { Err(CloseError::Unflushed { volumes }) }
    }
}
