//! Reads: each block comes from the log if its newest content is there, and otherwise from the main disk.
//!
//! A read never touches a block of the main disk that write-back may be writing, because such a block is in the index.

use super::{Device, Journal, Output, Purpose};
use crate::JournalError;
use crate::format::{BLOCK, BLOCK_U64, matches};
use cairn_env::{Buf, BufMut, DiskError, DiskOp, IoId};
use std::collections::{BTreeMap, BTreeSet};

/// A part of a read that one device request serves.
pub(super) struct Piece {
    request: IoId,
    /// Its first block, counted from the start of the read.
    first: u64,
    /// For a piece in the log, its position and the checksums of its blocks.
    logged: Option<(u64, Vec<u32>)>,
}

struct Read {
    pieces_left: usize,
    pieces: BTreeMap<u64, Buf>,
    error: Option<DiskError>,
}

#[derive(Default)]
pub(super) struct Reads {
    requests: BTreeMap<IoId, Read>,
    /// Where each piece in the log begins.
    pinned: BTreeSet<(u64, IoId)>,
}

impl Reads {
    /// The log must not be overwritten from here on.
    pub fn oldest_position(&self) -> Option<u64> {
        self.pinned
            .first()
            .map(|(position, _)| *position)
            .filter(|_| !cairn_stdx::planted!("journal_reuses_under_read"))
    }
}

impl Journal {
    pub(super) fn begin_read(&mut self, request: IoId, start: u64, count: u64, out: &mut Output) {
        // Each piece with its number of blocks.
        let mut pieces: Vec<(Piece, u64)> = Vec::new();
        let mut next = 0;
        for (block, location) in self.index.range(start..start + count) {
            let first = block - start;
            if first > next {
                pieces.push((Piece { request, first: next, logged: None }, first - next));
            }
            match pieces.last_mut() {
                // Adjacent positions are in one record, so they do not wrap.
                Some((Piece { logged: Some((position, checksums)), .. }, length))
                    if *position + *length == location.position =>
                {
                    checksums.push(location.checksum);
                    *length += 1;
                }
                _ => {
                    let logged = Some((location.position, vec![location.checksum]));
                    pieces.push((Piece { request, first, logged }, 1));
                }
            }
            next = first + 1;
        }
        if next < count {
            pieces.push((Piece { request, first: next, logged: None }, count - next));
        }
        self.reads.requests.insert(request, Read { pieces_left: pieces.len(), pieces: BTreeMap::new(), error: None });
        for (piece, length) in pieces {
            let (device, offset) = match &piece.logged {
                Some((position, _)) => {
                    self.reads.pinned.insert((*position, request));
                    (Device::Log, self.ring.offset(*position))
                }
                None => (Device::Main, (start + piece.first) * BLOCK_U64),
            };
            self.issue(device, DiskOp::Read { offset, len: (length * BLOCK_U64) as u32 }, Purpose::Read(piece), out);
        }
    }

    /// An error of the main disk fails only this read, as it would without a journal.
    pub(super) fn piece_read(
        &mut self,
        piece: Piece,
        result: Result<Buf, DiskError>,
        out: &mut Output,
    ) -> Result<(), JournalError> {
        if let (Some((position, checksums)), Ok(bytes)) = (&piece.logged, &result) {
            self.reads.pinned.remove(&(*position, piece.request));
            if !matches(bytes, checksums) {
                return Err(self.ring.damaged(*position));
            }
        }
        let read = self.reads.requests.get_mut(&piece.request).expect("the read is in flight");
        match result {
            Ok(bytes) => drop(read.pieces.insert(piece.first, bytes)),
            Err(error) => read.error = Some(error),
        }
        read.pieces_left -= 1;
        if read.pieces_left == 0 {
            let read = self.reads.requests.remove(&piece.request).expect("it was just seen");
            self.answer(piece.request, read.error.map_or_else(|| Ok(join(read.pieces)), Err), out);
        }
        Ok(())
    }
}

fn join(mut pieces: BTreeMap<u64, Buf>) -> Buf {
    if pieces.len() == 1 {
        return pieces.remove(&0).expect("a read begins with its first block");
    }
    let mut whole = BufMut::recycled(pieces.values().map(|bytes| bytes.len()).sum());
    for (first, bytes) in pieces {
        whole[first as usize * BLOCK..][..bytes.len()].copy_from_slice(&bytes);
    }
    whole.freeze()
}
