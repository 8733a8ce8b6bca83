//! The four regions of the archive's volume. Each is written out before it is used, because a full cluster accepts
//! only overwrites.

use crate::frame::FILLER;
use cairn_client::{LocalClient, LocalVolume};
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply};
use cairn_service::Error;
use cairn_stdx::planted;
use cairn_types::format_size;
use cairn_wire::mds::archive::{CHUNK_SIZE, VOLUME_SIZE};
use cairn_wire::mds::ask;
use std::cell::Cell;

const REGION_SIZE: u64 = VOLUME_SIZE / 4;
/// The size of one read, or of one write of filler.
const PIECE: u64 = 1 << 20;

/// One of the two halves of the log, or of the two slots for bases.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Region {
    Half(usize),
    Slot(usize),
}

impl Region {
    const ALL: [Self; 4] = [Self::Half(0), Self::Half(1), Self::Slot(0), Self::Slot(1)];

    fn number(self) -> usize {
        match self {
            Self::Half(half) => half,
            Self::Slot(slot) => 2 + slot,
        }
    }

    fn start(self) -> u64 {
        self.number() as u64 * REGION_SIZE
    }
}

pub(crate) fn failed(error: impl std::fmt::Display) -> Error {
    cairn_export::Error::Failed(error.to_string()).into()
}

/// The first offset from `end` on at which a frame of this size lies within one chunk.
pub(crate) fn place(end: u64, size: usize) -> u64 {
    if end % CHUNK_SIZE + size as u64 > CHUNK_SIZE { end.next_multiple_of(CHUNK_SIZE) } else { end }
}

/// The open volume. Dropping it gives the lease back.
pub(crate) struct Space {
    volume: LocalVolume,
    /// The bytes that are written out, by region.
    prepared: [Cell<u64>; 4],
}

impl Space {
    pub async fn open(volume: LocalVolume) -> Result<Self, Error> {
        let space = Self { volume, prepared: Default::default() };
        for region in Region::ALL {
            space.prepared[region.number()].set(space.measure(region).await?);
        }
        Ok(space)
    }

    /// The length of the data at the start of a region.
    async fn measure(&self, region: Region) -> Result<u64, Error> {
        let mut size = 0;
        while size < REGION_SIZE {
            let extents = BlockOp::Extents { offset: region.start() + size, len: CHUNK_SIZE.min(REGION_SIZE - size) };
            let BlockReply::Extents(extents) = self.run(extents).await? else { break };
            let data: u64 = extents.iter().take_while(|extent| extent.data).map(|extent| extent.len).sum();
            if data == 0 {
                break;
            }
            size += data;
        }
        Ok(size)
    }

    async fn run(&self, op: BlockOp) -> Result<BlockReply, Error> {
        self.volume.run(op).await.map_err(failed)
    }

    pub fn prepared(&self, region: Region) -> u64 {
        self.prepared[region.number()].get()
    }

    /// Writes a region out to `size` bytes, unless that would take the last space of the cluster.
    pub async fn prepare(&self, client: &LocalClient, region: Region, size: u64) -> Result<(), Error> {
        let size = size.next_multiple_of(cairn_types::BLOCK_SIZE_U64);
        let from = self.prepared(region);
        if size <= from {
            return Ok(());
        }
        if size > REGION_SIZE {
            return Err(failed(format!("the metadata is larger than {}", format_size(REGION_SIZE / 5 * 4))));
        }
        // A write that waits for space would raise the alarms that are meant for users' data.
        if client.ask(ask::archive::Status).await?.free < 2 * (size - from) {
            return Err(failed(format!("the cluster has no space for {} more", format_size(size - from))));
        }
        let filler = Buf::copy_from(&vec![FILLER; (size - from).min(PIECE) as usize]);
        for offset in (from..size).step_by(PIECE as usize).filter(|_| !planted!("archive_is_sparse")) {
            let data = filler.slice(0, (size - offset).min(PIECE) as usize);
            self.run(BlockOp::Write { offset: region.start() + offset, data, fua: false }).await?;
        }
        self.flush().await?;
        self.prepared[region.number()].set(size);
        Ok(())
    }

    /// Reads up to `len` bytes of what is written out.
    pub async fn read(&self, region: Region, offset: u64, len: u64) -> Result<Vec<u8>, Error> {
        let end = self.prepared(region).min(offset + len);
        let mut bytes = Vec::new();
        for offset in (offset..end).step_by(PIECE as usize) {
            let read = BlockOp::Read { offset: region.start() + offset, len: (end - offset).min(PIECE) as u32 };
            if let BlockReply::Data(pieces) = self.run(read).await? {
                pieces.iter().for_each(|piece| bytes.extend_from_slice(piece));
            }
        }
        Ok(bytes)
    }

    pub async fn write(&self, region: Region, offset: u64, frame: &[u8], fua: bool) -> Result<(), Error> {
        assert!(offset + frame.len() as u64 <= self.prepared(region), "{region:?} is not written out so far");
        self.run(BlockOp::Write { offset: region.start() + offset, data: Buf::copy_from(frame), fua }).await.map(drop)
    }

    pub async fn flush(&self) -> Result<(), Error> {
        self.run(BlockOp::Flush).await.map(drop)
    }
}

impl Drop for Space {
    fn drop(&mut self) {
        self.volume.clone().release_with(|| ());
    }
}
