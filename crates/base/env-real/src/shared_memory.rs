//! A byte stream between two processes of one host, through two rings in shared memory.
//!
//! Each side writes only its own [region](OwnRegion), and maps that of the peer read-only. Nothing in the peer's ring
//! is trusted: each index is loaded once and checked, and bytes are copied out before anyone looks at them. Only a
//! chunk server's [`loans`] are read in place. Format: `docs/formats/rings.md`. Design: `docs/design/rings.md`.

pub(crate) mod loans;
pub mod passing;
mod region;
pub(crate) mod stream;

pub use region::{CAPACITY, OwnRegion, PeerRegion, Word};

use std::io::IoSlice;
use std::sync::atomic::{Ordering, fence};

/// Most bytes that one call moves, so that the peer works on one piece while this side copies the next.
const PIECE_MAX: usize = 128 << 10;

/// What a side can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Bytes in the peer's ring.
    Data,
    /// Free space in its own ring.
    Room,
}

impl Wait {
    fn word(self) -> Word {
        match self {
            Self::Data => Word::DataWait,
            Self::Room => Word::RoomWait,
        }
    }
}

/// The peer has broken the rules of the rings. Every later call fails too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RingError {
    /// An index went backwards, or further than the ring allows.
    #[error("the peer's ring is corrupt: its {name} index went from {from} to {to}")]
    Index {
        /// Which index of the ring: `write` or `read`.
        name: &'static str,
        /// Its last valid value.
        from: u32,
        to: u32,
    },
    /// More doorbells came than were asked for.
    #[error("the peer rang the doorbell more often than it was asked to")]
    Doorbells,
}

/// One end of the stream. Indexes count bytes modulo 2^32, and the copies here are the ones that are believed.
pub struct Rings {
    own: OwnRegion,
    peer: PeerRegion,
    written: u32,
    read: u32,
    peer_written: u32,
    peer_read: u32,
    /// By [`Wait`]; odd while this side asks for a doorbell.
    waits: [u32; 2],
    /// The peer's, as last seen.
    peer_waits: [u32; 2],
    doorbells_allowed: u64,
    broken: Option<RingError>,
}

impl Rings {
    /// Joins two new regions.
    pub fn new(own: OwnRegion, peer: PeerRegion) -> Self {
        Self {
            own,
            peer,
            written: 0,
            read: 0,
            peer_written: 0,
            peer_read: 0,
            waits: [0; 2],
            peer_waits: [0; 2],
            doorbells_allowed: 0,
            broken: None,
        }
    }

    /// Appends the first bytes of `slices` and returns their number, which is zero if the ring is full. Ask
    /// [`Rings::owes_doorbell`] for [`Wait::Data`] afterwards.
    ///
    /// # Errors
    /// When the peer has broken the rules.
    pub fn write(&mut self, slices: &[IoSlice<'_>]) -> Result<usize, RingError> {
        let room = self.available(Wait::Room)?.min(PIECE_MAX);
        let mut count = 0;
        for slice in slices {
            let part = &slice[..slice.len().min(room - count)];
            self.own.copy_in(self.written.wrapping_add(count as u32), part);
            count += part.len();
        }
        self.written = self.written.wrapping_add(count as u32);
        self.own.store(Word::Written, self.written);
        Ok(count)
    }

    /// Takes bytes into `out` and returns their number, which is zero if the ring is empty. Ask
    /// [`Rings::owes_doorbell`] for [`Wait::Room`] afterwards.
    ///
    /// # Errors
    /// When the peer has broken the rules.
    pub fn read(&mut self, out: &mut [u8]) -> Result<usize, RingError> {
        let count = self.available(Wait::Data)?.min(PIECE_MAX).min(out.len());
        if count > 0 {
            self.peer.copy_out(self.read, &mut out[..count]);
            self.read = self.read.wrapping_add(count as u32);
            self.own.store(Word::Read, self.read);
        }
        Ok(count)
    }

    /// True if the next read or write will move bytes or fail. The peer cannot take that back.
    pub fn is_ready(&mut self, wait: Wait) -> bool {
        self.available(wait) != Ok(0)
    }

    /// Asks for one doorbell, and returns true if this side may sleep until it comes. After any doorbell it must ask
    /// again, because that one may have answered this request.
    pub fn ask_for_doorbell(&mut self, wait: Wait) -> bool {
        self.set_wait(wait, self.waits[wait as usize].wrapping_add(1) | 1);
        self.doorbells_allowed += 1;
        // With the fence of `owes_doorbell`: the peer sees the request, or this side sees the peer's new index.
        fence(Ordering::SeqCst);
        !self.is_ready(wait)
    }

    /// Spares the peer the doorbell that was asked for.
    pub fn cancel_doorbell(&mut self, wait: Wait) {
        let number = self.waits[wait as usize];
        if number & 1 == 1 {
            self.set_wait(wait, number.wrapping_add(1));
        }
    }

    /// True once for each request of the peer for a doorbell.
    pub fn owes_doorbell(&mut self, wait: Wait) -> bool {
        fence(Ordering::SeqCst);
        let number = self.peer.load(wait.word());
        std::mem::replace(&mut self.peer_waits[wait as usize], number) != number && number & 1 == 1
    }

    /// Counts doorbells that have come.
    ///
    /// # Errors
    /// When there were more than this side has asked for.
    pub fn count_doorbells(&mut self, count: usize) -> Result<(), RingError> {
        match self.doorbells_allowed.checked_sub(count as u64) {
            Some(left) => self.doorbells_allowed = left,
            None => self.broken = self.broken.or(Some(RingError::Doorbells)),
        }
        self.broken.map_or(Ok(()), Err)
    }

    fn set_wait(&mut self, wait: Wait, number: u32) {
        self.waits[wait as usize] = number;
        self.own.store(wait.word(), number);
    }

    /// Bytes that can be read or written, at most [`CAPACITY`].
    fn available(&mut self, wait: Wait) -> Result<usize, RingError> {
        self.broken.map_or(Ok(()), Err)?;
        let (name, word, known, limit) = match wait {
            Wait::Data => ("write", Word::Written, &mut self.peer_written, self.read.wrapping_add(CAPACITY as u32)),
            Wait::Room => ("read", Word::Read, &mut self.peer_read, self.written),
        };
        let from = *known;
        let to = self.peer.load(word);
        if to.wrapping_sub(from) > limit.wrapping_sub(from) {
            return Err(*self.broken.insert(RingError::Index { name, from, to }));
        }
        *known = to;
        Ok(match wait {
            Wait::Data => to.wrapping_sub(self.read) as usize,
            Wait::Room => CAPACITY - self.written.wrapping_sub(to) as usize,
        })
    }
}

#[cfg(test)]
mod tests;
