//! Writes ascending bytes into a new volume, and leaves out the blocks that are all zeros.

use super::PIECE_SIZE;
use crate::transfer::{Piece, runs};
use crate::{Local, Result, volumes};
use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockError, BlockOp, BlockResult};
use cairn_export::Volume;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, VolumeId};
use futures::channel::oneshot;
use std::collections::VecDeque;

const WRITES_IN_FLIGHT_MAX: usize = 32;

/// A volume that held only zeros when it was opened. It grows as needed.
pub(super) struct Filler {
    local: Local,
    id: VolumeId,
    volume: Volume,
    /// The offset of `pending`, a multiple of the block size.
    offset: u64,
    pending: Vec<u8>,
    writes: VecDeque<oneshot::Receiver<BlockResult>>,
}

impl Filler {
    pub(super) async fn open(local: &Local, id: VolumeId) -> Result<Self> {
        let volume = volumes::open(local, id, false).await?;
        Ok(Self { local: local.clone(), id, volume, offset: 0, pending: Vec::new(), writes: VecDeque::new() })
    }

    /// Takes the next bytes. They need no alignment, and what is skipped stays zeros.
    pub(super) async fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        let end = self.offset + self.pending.len() as u64;
        assert!(offset >= end, "byte {offset} comes after byte {end}");
        if offset > end && offset >= end.next_multiple_of(BLOCK_SIZE_U64) {
            self.submit().await?;
            self.offset = offset - offset % BLOCK_SIZE_U64;
        }
        self.pending.resize((offset - self.offset) as usize, 0);
        self.pending.extend_from_slice(bytes);
        if self.pending.len() >= PIECE_SIZE {
            let whole = self.pending.len() / BLOCK_SIZE * BLOCK_SIZE;
            let rest = self.pending.split_off(whole);
            self.submit().await?;
            self.offset += whole as u64;
            self.pending.extend_from_slice(&rest);
        }
        Ok(())
    }

    /// Starts to write what is pending, padded to whole blocks.
    async fn submit(&mut self) -> Result<()> {
        let mut pending = std::mem::take(&mut self.pending);
        pending.resize(pending.len().next_multiple_of(BLOCK_SIZE), 0);
        self.grow_to(self.offset + pending.len() as u64).await?;
        for (offset, bytes) in (self.offset..).step_by(PIECE_SIZE).zip(pending.chunks(PIECE_SIZE)) {
            for piece in runs(offset, &Buf::copy_from(bytes)) {
                let Piece::Data(offset, data) = piece else { continue };
                let (sender, written) = oneshot::channel();
                let done = Box::new(move |result| drop(sender.send(result)));
                self.volume.submit(BlockOp::Write { offset, data, fua: false }, done);
                self.writes.push_back(written);
                self.drain(WRITES_IN_FLIGHT_MAX).await?;
            }
        }
        pending.clear();
        self.pending = pending;
        // A long run of zeros causes no I/O, so yield: this thread also renews the session.
        tokio::task::yield_now().await;
        Ok(())
    }

    async fn drain(&mut self, left: usize) -> Result<()> {
        while self.writes.len() > left {
            let written = self.writes.pop_front().expect("it is not empty");
            written.await.unwrap_or(Err(BlockError::Closed)).map_err(cairn_export::Error::Block)?;
        }
        Ok(())
    }

    /// Doubles the size, so that a long stream takes few commits.
    async fn grow_to(&mut self, end: u64) -> Result<()> {
        if end > self.volume.size() {
            self.drain(0).await?;
            self.volume.clone().close().await?;
            volumes::grow(&self.local.cluster, self.id, end.next_power_of_two()).await?;
            self.volume = volumes::open(&self.local, self.id, false).await?;
        }
        Ok(())
    }

    /// Makes everything durable, gives the volume `size` bytes in whole blocks, and closes it.
    pub(super) async fn finish(mut self, size: u64) -> Result<()> {
        let size = size.next_multiple_of(BLOCK_SIZE_U64);
        self.submit().await?;
        self.drain(0).await?;
        self.grow_to(size).await?;
        if size == self.volume.size() {
            return Ok(self.volume.close().await?);
        }
        let info = self.local.cluster.volume(&self.id.0.to_string()).await?;
        volumes::shrink(&self.local.cluster, &info, self.volume, size).await.map(drop)
    }
}
