//! A block device as front ends see it: what NBD, FUSE, iSCSI and the benchmark drive, and what a client volume offers.
//!
//! Offsets and lengths are bytes, aligned to nothing: the volume reads, merges and writes whole blocks by itself.
//! Operations complete in any order; overlapping operations in flight are ordered as submitted.

use crate::{Buf, Bufs};
use std::cell::Cell;

/// One operation on a block device.
#[derive(Clone, Debug)]
pub enum BlockOp {
    /// Reads `len` bytes at `offset`.
    Read {
        /// Bytes from the start of the device.
        offset: u64,
        /// The length of the range in bytes.
        len: u32,
    },
    /// Writes `data` at `offset`.
    Write {
        /// Bytes from the start of the device.
        offset: u64,
        /// The bytes; need not be aligned, whole aligned blocks travel without a copy.
        data: Buf,
        /// Durable on every replica before the answer (force unit access).
        fua: bool,
    },
    /// Makes every write answered before this was submitted durable on every replica.
    Flush,
    /// Gives up a range: it reads as zeros afterwards and its space returns. Partial blocks at the ends are zeroed.
    Discard {
        /// Bytes from the start of the device.
        offset: u64,
        /// The length of the range in bytes.
        len: u64,
    },
    /// Makes a range read as zeros.
    WriteZeroes {
        /// Bytes from the start of the device.
        offset: u64,
        /// The length of the range in bytes.
        len: u64,
        /// Durable before the answer.
        fua: bool,
    },
    /// Makes the end of a file read as zeros: behind the range nothing was written, nor is anything being written. The
    /// device may zero what lies there as well.
    ZeroRest {
        /// Bytes from the start of the device.
        offset: u64,
        /// The length of the range in bytes.
        len: u64,
    },
    /// Writes `data` only if the range holds exactly `compare`; atomic against every other operation on the device.
    CompareAndWrite {
        /// Bytes from the start of the device.
        offset: u64,
        /// What the device must hold for the write to happen.
        compare: Buf,
        /// The bytes to write; as long as `compare`.
        data: Buf,
        /// Durable before the answer.
        fua: bool,
    },
    /// Which parts of a range hold data and which are holes that read as zeros.
    Extents {
        /// Bytes from the start of the device.
        offset: u64,
        /// The length of the range in bytes.
        len: u64,
    },
}

/// A run of a range that either holds data or is a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Bytes from the start of the device.
    pub offset: u64,
    /// The length of the range in bytes.
    pub len: u64,
    /// True for data, false for a hole.
    pub data: bool,
}

/// How far to look on behalf of a caller that uses only the first run of an answer, and then asks again.
///
/// A device lists all runs of a range, so the range follows the length of the runs that were found last.
#[derive(Debug)]
pub struct Lookahead(Cell<u64>);

impl Default for Lookahead {
    fn default() -> Self {
        Self(Cell::new(16 * Self::STEP))
    }
}

impl Lookahead {
    const STEP: u64 = 1 << 20;

    /// The length to ask for, of the `len` bytes that the caller wants to know about.
    pub fn limit(&self, len: u64) -> u64 {
        len.min(self.0.get())
    }

    /// Learns from an answer.
    pub fn note(&self, extents: &[Extent]) {
        let mut runs = extents.chunk_by(|a, b| a.data == b.data).map(|run| run.iter().map(|it| it.len).sum::<u64>());
        let first = runs.next().unwrap_or(0);
        let next = runs.next().map_or(first.saturating_mul(16), |second| (first + second).saturating_mul(2));
        self.0.set((next / Self::STEP * Self::STEP).saturating_add(Self::STEP));
    }
}

/// Answer to a [`BlockOp`].
#[derive(Clone, Debug)]
pub enum BlockReply {
    /// Done; nothing to tell.
    Done,
    /// The bytes read, in order, in one or more pieces.
    Data(Bufs),
    /// Runs that cover the range asked for, or the beginning of it, without gap or overlap.
    Extents(Vec<Extent>),
}

/// Why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// The range does not lie inside the device.
    #[error("range {offset}+{len} lies outside the volume of {size} bytes")]
    OutOfRange {
        /// Byte offset asked for.
        offset: u64,
        /// The length of the range in bytes.
        len: u64,
        /// Size of the device in bytes.
        size: u64,
    },
    /// The device was opened read-only.
    #[error("the volume is open read-only")]
    ReadOnly,
    /// No space in the cluster, and the volume was opened to fail rather than wait.
    #[error("no space left in the cluster")]
    NoSpace,
    /// The lease is lost: another client took it over, an operator revoked it, or it ran out while this client was
    /// stopped or cut off.
    #[error("the lease of this volume was lost; see the log for the reason")]
    Fenced,
    /// Told once, to a flush: what was written and not flushed when an earlier lease was lost, or the last server of a
    /// chunk given up, may be gone.
    #[error("unflushed writes may be lost: no server is known to have kept them")]
    LostWrites,
    /// [`BlockOp::CompareAndWrite`] found other bytes; `offset` is the first that differs, from the start of the range.
    #[error("compare-and-write found other data at byte {offset} of the range")]
    Miscompare {
        /// First differing byte, relative to the range.
        offset: u64,
    },
    /// Every copy of a block is damaged or lost.
    #[error("no intact replica of the data at {offset}: {detail}")]
    Damaged {
        /// Byte offset of the damage.
        offset: u64,
        /// What each replica said.
        detail: String,
    },
    /// The device was closed while the operation was under way.
    #[error("the volume was closed")]
    Closed,
    /// Anything else, in words.
    #[error("{0}")]
    Other(String),
}

/// Result of one operation.
pub type BlockResult = Result<BlockReply, BlockError>;

/// Called once with the outcome of an operation, on the thread that drives the device.
pub type BlockDone = Box<dyn FnOnce(BlockResult)>;

/// A device that takes operations and answers each exactly once. Not `Send`: it lives on one thread with its users.
pub trait BlockDevice {
    /// Size in bytes; grows and shrinks with the volume.
    fn size(&self) -> u64;

    /// True when writes are refused.
    fn read_only(&self) -> bool;

    /// Starts `op`; `done` is called when it has ended, perhaps before this returns.
    fn submit(&self, op: BlockOp, done: BlockDone);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Walks over runs of this length, one for each answer. Returns the questions asked and the runs listed.
    fn walk(size: u64, run: u64) -> (u64, u64) {
        let lookahead = Lookahead::default();
        let mut offset = 0;
        let mut questions = 0;
        let mut listed = 0;
        while offset < size {
            let end = offset + lookahead.limit(size - offset);
            let extent = |nth: u64| {
                let start = offset.max(nth * run);
                Extent { offset: start, len: end.min((nth + 1) * run) - start, data: nth.is_multiple_of(2) }
            };
            let extents = Vec::from_iter((offset / run..end.div_ceil(run)).map(extent));
            lookahead.note(&extents);
            offset += extents[0].len;
            questions += 1;
            listed += extents.len() as u64;
        }
        (questions, listed)
    }

    #[test]
    fn a_walk_over_single_runs_costs_by_their_number_whatever_their_length() {
        for (count, run) in [(1000, 64 << 10), (1000, 10 << 20), (1000, 1 << 30), (1, 1 << 50)] {
            let (questions, listed) = walk(count * run, run);
            assert!(questions <= count + 8 && listed <= 20 * questions, "{run}: {questions}, {listed}");
        }
    }
}
