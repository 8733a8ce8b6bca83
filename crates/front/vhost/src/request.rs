//! From the buffers of a virtio-blk request to an operation, and back (virtio 1.2, section 5.2.6).
//!
//! Buffers may be divided anywhere, so fields are read by their offset in the whole request.

use crate::dirty_log::DirtyLog;
use crate::disk::{SECTOR_SIZE, TRANSFER_MAX, ZERO_SECTORS_MAX};
use crate::error::{Error, Result, require};
use crate::memory::{self, Memory};
use crate::ring::{Chain, Segment, Segments};
use cairn_env::Bufs;
use cairn_env::block::BlockOp;
use cairn_env::{Buf, BufMut};
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_ID_BYTES, VIRTIO_BLK_S_IOERR, VIRTIO_BLK_S_OK, VIRTIO_BLK_S_UNSUPP, VIRTIO_BLK_T_DISCARD,
    VIRTIO_BLK_T_FLUSH, VIRTIO_BLK_T_GET_ID, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT, VIRTIO_BLK_T_WRITE_ZEROES,
    VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP,
};

const HEADER_SIZE: u64 = 16;
/// The size of `struct virtio_blk_discard_write_zeroes`.
const RANGE_SIZE: u64 = 16;

/// What a request asks for.
#[derive(Debug)]
pub(crate) enum Command {
    Device(BlockOp),
    Serial,
    Unsupported,
}

/// How a request ended.
pub(crate) enum Outcome {
    Done(Bufs),
    Failed,
    Unsupported,
}

/// Where the outcome of a request goes.
pub(crate) struct Response {
    memory: Memory,
    data: Segments,
    status: u64,
}

fn total(segments: &[Segment]) -> u64 {
    segments.iter().map(|segment| u64::from(segment.len)).sum()
}

/// Fills `out` from the segments, beginning at byte `skip` of them.
fn gather(memory: &Memory, segments: &[Segment], mut skip: u64, mut out: &mut [u8]) -> Result<()> {
    for segment in segments {
        if out.is_empty() {
            break;
        }
        let skipped = skip.min(segment.len.into());
        skip -= skipped;
        let count = out.len().min((u64::from(segment.len) - skipped) as usize);
        if count > 0 {
            let (part, rest) = std::mem::take(&mut out).split_at_mut(count);
            memory::read(memory, segment.address + skipped, part)?;
            out = rest;
        }
    }
    require(out.is_empty(), "a request is too short")
}

/// Two little-endian words at byte `skip` of the segments.
fn words(memory: &Memory, segments: &[Segment], skip: u64) -> Result<[u64; 2]> {
    if let (0, [Segment { address, len: 16.. }, ..]) = (skip, segments) {
        return Ok(memory::read_value::<[u64; 2]>(memory, *address)?.map(u64::from_le));
    }
    let mut words = [[0; 8]; 2];
    gather(memory, segments, skip, words.as_flattened_mut())?;
    Ok(words.map(u64::from_le_bytes))
}

fn offset_of(sector: u64) -> Result<u64> {
    // With room for the length, whose sum with the offset must not overflow.
    require(sector < 1 << 54, "a sector number is too large")?;
    Ok(sector * SECTOR_SIZE)
}

fn transfer_len(len: u64) -> Result<u32> {
    require(len <= TRANSFER_MAX && len.is_multiple_of(SECTOR_SIZE), "a transfer has an invalid length")?;
    Ok(len as u32)
}

impl Response {
    /// Takes the writable buffers of the chain. Their last byte is for the status.
    pub fn new(memory: Memory, chain: &mut Chain) -> Result<Self> {
        let last = chain.writable.pop().ok_or(Error::Protocol("a request has no room for its status"))?;
        if last.len > 1 {
            chain.writable.push(Segment { len: last.len - 1, ..last });
        }
        Ok(Self { memory, data: std::mem::take(&mut chain.writable), status: last.address + u64::from(last.len - 1) })
    }

    /// Decodes the request. With `fua`, changes are durable when they complete.
    pub fn command(&self, readable: &[Segment], fua: bool) -> Result<Command> {
        let [kind, sector] = words(&self.memory, readable, 0)?;
        let payload_size = total(readable) - HEADER_SIZE;
        Ok(Command::Device(match kind as u32 {
            VIRTIO_BLK_T_IN => BlockOp::Read { offset: offset_of(sector)?, len: transfer_len(total(&self.data))? },
            VIRTIO_BLK_T_OUT => {
                // The guest may change its pages at any time. The checksum and all replicas must see the same bytes.
                let mut data = BufMut::recycled(transfer_len(payload_size)? as usize);
                gather(&self.memory, readable, HEADER_SIZE, &mut data)?;
                BlockOp::Write { offset: offset_of(sector)?, data: data.freeze(), fua }
            }
            VIRTIO_BLK_T_FLUSH => BlockOp::Flush,
            VIRTIO_BLK_T_GET_ID => return Ok(Command::Serial),
            kind @ (VIRTIO_BLK_T_DISCARD | VIRTIO_BLK_T_WRITE_ZEROES) => {
                let [sector, rest] = words(&self.memory, readable, HEADER_SIZE)?;
                let sectors = rest as u32;
                let flags = (rest >> 32) as u32;
                let known_flags = if kind == VIRTIO_BLK_T_DISCARD { 0 } else { VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP };
                if payload_size != RANGE_SIZE || flags & !known_flags != 0 {
                    return Ok(Command::Unsupported);
                }
                require(sectors <= ZERO_SECTORS_MAX, "a range is too long")?;
                let offset = offset_of(sector)?;
                let len = u64::from(sectors) * SECTOR_SIZE;
                match kind {
                    VIRTIO_BLK_T_DISCARD => BlockOp::Discard { offset, len },
                    _ => BlockOp::WriteZeroes { offset, len, fua },
                }
            }
            _ => return Ok(Command::Unsupported),
        }))
    }

    /// The outcome of [`Command::Serial`].
    pub fn serial(&self, serial: &str) -> Outcome {
        let mut bytes = serial.as_bytes().to_vec();
        bytes.resize(total(&self.data).min(VIRTIO_BLK_ID_BYTES.into()) as usize, 0);
        Outcome::Done([Buf::copy_from(&bytes)].into())
    }

    /// Writes the data and the status to the guest, and returns how many bytes that were.
    pub fn write(&self, outcome: &Outcome, log: &DirtyLog) -> Result<u32> {
        let (status, written) = match outcome {
            Outcome::Done(pieces) => {
                self.scatter(pieces, log).map_or((VIRTIO_BLK_S_IOERR, 0), |n| (VIRTIO_BLK_S_OK, n))
            }
            Outcome::Failed => (VIRTIO_BLK_S_IOERR, 0),
            Outcome::Unsupported => (VIRTIO_BLK_S_UNSUPP, 0),
        };
        memory::write(&self.memory, self.status, &[status as u8])?;
        log.mark(self.status, 1)?;
        Ok(written + 1)
    }

    fn scatter(&self, pieces: &[Buf], log: &DirtyLog) -> Result<u32> {
        let mut segments = self.data.iter();
        let mut room = Segment { address: 0, len: 0 };
        let mut written = 0;
        for piece in pieces {
            let mut rest: &[u8] = piece;
            while !rest.is_empty() {
                if room.len == 0 {
                    room = *segments.next().ok_or(Error::Protocol("a request has no room for its data"))?;
                }
                let (part, after) = rest.split_at(rest.len().min(room.len as usize));
                let copied = memory::write(&self.memory, room.address, part)?;
                log.mark(room.address, copied as u64)?;
                require(copied == part.len(), "a buffer is outside the shared memory")?;
                let count = part.len() as u32;
                room = Segment { address: room.address + u64::from(count), len: room.len - count };
                rest = after;
                written += count;
            }
        }
        Ok(written)
    }
}
