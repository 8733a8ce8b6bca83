//! The ballast: a plain volume that fills the chunk servers to their last block, and gives some space back in turns.

use super::{CHUNK_SECTORS, SECTOR, SECTORS, Task};
use crate::checkers::shadow::Invariant;
use crate::world::SECOND;
use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockError, BlockOp};
use cairn_layers::{Error, Volume};
use cairn_types::{BLOCK_SIZE_U64, Redundancy, VolumeId};
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::{MdsError, MdsRequest, VolumeOptions};

pub(crate) const BALLAST: &str = "ballast";
/// The client that writes it. Its writes fail rather than wait.
pub(crate) const BALLAST_CLIENT: usize = 1;
const CHUNK: u64 = (CHUNK_SECTORS * SECTOR) as u64;
/// The choice that makes [`Task::write`] discard.
const DISCARD: u64 = 99;
/// Refused writes of one size after which the next smaller size is tried.
const REFUSALS_MAX: usize = 3;

impl Task {
    pub(super) async fn keep_full(self, volume: VolumeId) {
        while self.pause(6 * SECOND).await {
            if let Err(error) = self.fill_and_trim(volume).await {
                self.log(&format!("the ballast failed: {error}"));
            }
        }
        let delete = async || match self.cluster.call_when_released(MdsRequest::VolumeDelete { volume }).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        };
        self.persist("the deletion of the ballast", delete).await;
        self.state().ballast = None;
    }

    /// I16: with every chunk server full, a part of each volume can be discarded.
    pub(super) async fn discard_at_the_brim(&self, size: u64) -> Result<(), Error> {
        let redundancy = Redundancy::new(3, 2).ok();
        let chunk_size = Some(CHUNK);
        let options = VolumeOptions { redundancy, failure_domain: None, tier: None, chunk_size };
        match self.cluster.call(MdsRequest::VolumeCreate { name: BALLAST.to_owned(), size, options }).await {
            Err(Error::Mds(MdsError::Exists(_))) => {}
            created => drop(created?),
        }
        let id = self.cluster.volume(BALLAST).await?.volume;
        let ballast = self.cluster.open(ChainOf::Volume(id), false).await?;
        let mut filled = vec![0; (size / CHUNK) as usize];
        for (piece, end) in
            [(BLOCK_SIZE_U64, BLOCK_SIZE_U64), (CHUNK / 2, CHUNK), (8 * BLOCK_SIZE_U64, CHUNK), (BLOCK_SIZE_U64, CHUNK)]
        {
            fill(&ballast, &mut filled, piece, end).await?;
        }
        ballast.close().await?;
        let volumes = self.state().live_volumes();
        for index in volumes {
            let session = self.open(index, false).await?;
            let start = self.below(SECTORS as u64) as usize;
            match self.write(&session, start..SECTORS.min(start + 600), DISCARD).await {
                Err(error @ Error::Block(BlockError::NoSpace)) => {
                    self.state().fail(Invariant::I16, format!("a discard of v{index} in a full cluster: {error}"));
                }
                outcome => outcome?,
            }
            self.close(session).await?;
        }
        self.cluster.call_when_released(MdsRequest::VolumeDelete { volume: id }).await.map(drop)
    }

    async fn fill_and_trim(&self, id: VolumeId) -> Result<(), Error> {
        let volume = self.cluster.open(ChainOf::Volume(id), false).await?;
        // Chunks are placed only while there is room for a whole one, so all are begun before any is filled.
        let mut filled = vec![0; (volume.size() / CHUNK) as usize];
        fill(&volume, &mut filled, BLOCK_SIZE_U64, BLOCK_SIZE_U64).await?;
        loop {
            for piece in [CHUNK / 2, 8 * BLOCK_SIZE_U64] {
                fill(&volume, &mut filled, piece, CHUNK).await?;
            }
            self.log("the ballast is full");
            self.pause(8 * SECOND).await;
            for _ in 0..=self.below(8) {
                let chunk = self.below(filled.len() as u64);
                volume
                    .run(BlockOp::Discard { offset: chunk * CHUNK + BLOCK_SIZE_U64, len: CHUNK - BLOCK_SIZE_U64 })
                    .await?;
                filled[chunk as usize] = filled[chunk as usize].min(BLOCK_SIZE_U64);
            }
            self.log("the ballast is trimmed");
            if !self.pause(8 * SECOND).await {
                return volume.close().await;
            }
        }
    }
}

/// Extends the written part of each chunk up to `end`, until several writes were refused.
async fn fill(volume: &Volume, filled: &mut [u64], piece: u64, end: u64) -> Result<(), Error> {
    let bytes = Buf::copy_from(&vec![0x5a; piece as usize]);
    let mut refusals = 0;
    for (chunk, filled) in (0u64..).zip(filled) {
        while *filled < end && refusals < REFUSALS_MAX {
            let data = bytes.slice(0, piece.min(end - *filled) as usize);
            match volume.run(BlockOp::Write { offset: chunk * CHUNK + *filled, data, fua: false }).await {
                Ok(_) => *filled = end.min(*filled + piece),
                Err(Error::Block(BlockError::NoSpace)) => {
                    refusals += 1;
                    break;
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}
