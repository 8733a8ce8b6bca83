//! Admission of reads of frozen layers, which carry no lease (`docs/design/layers.md`, "Reading without a lease").

use super::CsCore;
use super::data::is_incomplete;
use cairn_stdx::planted;
use cairn_types::{ChunkId, ChunkVersion, Epoch, VolumeId};
use cairn_wire::cs::CsError;
use std::ops::RangeInclusive;

impl CsCore {
    /// Refuses a reader whose view of the layer is older than a writer that fenced this server. It is checked again
    /// when the store has answered, because a write may overtake a read.
    pub(super) fn judge_frozen_epoch(&self, volume: VolumeId, epoch: Epoch) -> Result<(), CsError> {
        let fence = self.volumes.get(&volume).map(|state| state.floor).or_else(|| self.store.fence(volume));
        match fence {
            Some(current) if current > epoch && !planted!("frozen_read_ignores_fence") => {
                Err(CsError::StaleEpoch { volume, current })
            }
            _ => Ok(()),
        }
    }

    /// A complete replica serves at any version since it joined the set: without a holder nobody may have raised it.
    /// Returns that version.
    pub(super) fn judge_frozen(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        chunk: ChunkId,
        versions: RangeInclusive<ChunkVersion>,
    ) -> Result<ChunkVersion, CsError> {
        self.judge_frozen_epoch(volume, epoch)?;
        let info = self.store.chunk(chunk).ok_or(CsError::NoSuchChunk(chunk))?;
        if info.volume != volume || !versions.contains(&info.version) || is_incomplete(self, chunk, info) {
            return Err(CsError::VersionMismatch { chunk, current: info.version });
        }
        Ok(info.version)
    }
}
