//! The report of a client that shut down with unfinished work: unreleased leases, unflushed writes and unanswered
//! operations. No other component can report these.

use crate::volume::Volume;
use cairn_types::{ClientId, VolumeId, format_size};
use cairn_wire::mds::MdsError;

/// Volumes named one by one in the log; the others are counted.
const NAMED_MAX: usize = 16;

/// A volume that could not be brought to rest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeftVolume {
    /// The volume.
    pub volume: VolumeId,
    /// Writes that were acknowledged and are not known to be durable on all their servers.
    pub unflushed: u64,
    /// And their bytes.
    pub unflushed_bytes: u64,
    /// Operations that were never answered.
    pub unanswered: usize,
}

/// See the module.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Left {
    /// Volumes whose lease was not given back.
    pub volumes: Vec<LeftVolume>,
    /// Volumes that lost their lease, or a chunk that was given up, before all that was acknowledged was flushed, and
    /// which were not flushed since.
    pub lost: Vec<VolumeId>,
    /// The session that an operator revoked, if that was the end of it.
    pub revoked: Option<ClientId>,
}

/// Why the end of a client is a failure.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CloseError {
    /// Acknowledged writes were not flushed in time.
    #[error(
        "acknowledged writes to {volumes} volumes could not be flushed before exit; they are safe unless all servers \
         that received them lost power or were declared lost"
    )]
    Unflushed {
        /// How many volumes.
        volumes: usize,
    },
    /// Nobody can say what was flushed.
    #[error("the client was aborted; its unflushed writes are safe unless all servers that received them lost power")]
    BrokeOff,
    /// An operator revoked the client before.
    #[error("{0}")]
    Revoked(#[source] MdsError),
}

impl Left {
    pub(crate) fn of<'a>(volumes: impl Iterator<Item = &'a Volume>) -> Self {
        // Of a dead one everybody has been told; one still being opened has nothing.
        let ours = volumes.filter(|volume| volume.death().is_none() && !volume.is_acquiring());
        let left = ours.map(|volume| {
            let ((unflushed, unflushed_bytes), unanswered) = volume.left();
            LeftVolume { volume: volume.id, unflushed, unflushed_bytes, unanswered }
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

    /// Whether it was a good end.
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
