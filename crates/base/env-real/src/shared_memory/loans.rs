//! Large payloads that stay where the disk has put them: in the sender's region, which the receiver maps.
//!
//! The sender names the place in its stream. The receiver gives it back through a word in its own region, once its last
//! slice of the payload is dropped. So a return needs no frame, and can come from any thread.

#![allow(unsafe_code, reason = "memory that another process maps too is reached through raw pointers")]

use super::region::{Mapping, UNIT_COUNT, UNIT_SIZE};
use super::{OwnRegion, PeerRegion};
use cairn_env::{Buf, Bufs};
use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The units that all links of this process may have allocated: 256 MiB.
const ALLOCATED_MAX: usize = 4096;
const _: () = assert!(UNIT_COUNT == u128::BITS as usize);

static ALLOCATED: AtomicUsize = AtomicUsize::new(0);

/// Where a lent payload is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    pub unit: u8,
    pub len: u32,
    /// Counts the loans of a link, and is never zero.
    pub number: u32,
}

/// The units of this side's region.
struct Units {
    mapping: Arc<Mapping>,
    state: Mutex<UnitsState>,
}

#[derive(Default)]
struct UnitsState {
    /// A bit for each unit that belongs to a loan.
    taken: u128,
    /// The units below this one have their pages.
    allocated: usize,
}

fn mask(unit: usize, len: usize) -> u128 {
    u128::MAX >> (UNIT_COUNT - len.div_ceil(UNIT_SIZE)) << unit
}

impl Units {
    fn state(&self) -> MutexGuard<'_, UnitsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the lowest units that fit, because they are the most likely to be in the processor's cache.
    fn take(&self, len: usize) -> Option<usize> {
        let state = &mut *self.state();
        let count = len.div_ceil(UNIT_SIZE);
        let unit = (0..=UNIT_COUNT.checked_sub(count)?).find(|unit| state.taken & mask(*unit, len) == 0)?;
        let missing = state.allocated..unit + count;
        if !missing.is_empty() {
            let add = |allocated| Some(allocated + missing.len()).filter(|sum| *sum <= ALLOCATED_MAX);
            ALLOCATED.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
            if self.mapping.populate(missing.clone()).is_err() {
                ALLOCATED.fetch_sub(missing.len(), Ordering::Relaxed);
                return None;
            }
            state.allocated = missing.end;
        }
        state.taken |= mask(unit, len);
        Some(unit)
    }
}

impl Drop for Units {
    fn drop(&mut self) {
        ALLOCATED.fetch_sub(self.state().allocated, Ordering::Relaxed);
    }
}

/// The units of one payload in this side's region.
struct Room {
    units: Arc<Units>,
    unit: usize,
    len: usize,
}

impl Drop for Room {
    fn drop(&mut self) {
        self.units.state().taken &= !mask(self.unit, self.len);
    }
}

/// Room for a payload, or for a piece of one. No other loan has any of its bytes.
pub struct Loan {
    room: Arc<Room>,
    start: usize,
    len: usize,
}

impl Loan {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn as_mut_ptr(&mut self) -> *mut u8 {
        self.first_byte()
    }

    fn first_byte(&self) -> *mut u8 {
        let Room { units, unit, len } = &*self.room;
        units.mapping.unit_start(*unit, *len).wrapping_add(self.start)
    }

    /// Divides it into adjacent pieces of these lengths, which must be whole pages.
    pub fn split(mut self, lengths: impl Iterator<Item = usize>) -> impl Iterator<Item = Self> {
        lengths.map(move |len| {
            let piece = Self { room: Arc::clone(&self.room), start: self.start, len };
            self.len = self.len.checked_sub(len).expect("the pieces fit their loan");
            self.start += len;
            piece
        })
    }

    /// Shares the bytes, once they are written.
    pub fn freeze(self) -> Buf {
        Buf::from_foreign(Box::new(FilledLoan(self)))
    }
}

struct FilledLoan(Loan);

impl Deref for FilledLoan {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the pages are allocated, the peer cannot write them, and no other loan has these bytes.
        unsafe { std::slice::from_raw_parts(self.0.first_byte(), self.0.len) }
    }
}

/// A payload in the peer's region.
struct Borrowed {
    own: Arc<Mapping>,
    peer: Arc<Mapping>,
    place: Place,
}

impl Deref for Borrowed {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        let len = self.place.len as usize;
        // SAFETY: the range lies within the mapping, which the seals keep whole. The lender is a chunk server, which
        // leaves the bytes alone until they are returned. It supplies their checksums too, so it is trusted with them.
        unsafe { std::slice::from_raw_parts(self.peer.unit_start(self.place.unit.into(), len), len) }
    }
}

impl Drop for Borrowed {
    fn drop(&mut self) {
        self.own.store_return(self.place.unit.into(), self.place.number);
    }
}

/// The loans of one link, in both directions.
pub struct Loans {
    units: Arc<Units>,
    peer: Arc<Mapping>,
    /// Each payload keeps its units until the peer has returned it.
    lent: Vec<(Place, Bufs)>,
    last_number: u32,
}

impl Loans {
    pub fn new(own: &OwnRegion, peer: &PeerRegion) -> Self {
        let units = Arc::new(Units { mapping: Arc::clone(&own.0), state: Mutex::default() });
        Self { units, peer: Arc::clone(&peer.0), lent: Vec::new(), last_number: 0 }
    }

    /// Room for a payload of `len` bytes. None while the region is full.
    pub fn take(&mut self, len: usize) -> Option<Loan> {
        if len == 0 {
            return None;
        }
        self.lent.retain(|(place, _)| self.peer.load_return(place.unit.into()) != place.number);
        let room = Room { unit: self.units.take(len)?, units: Arc::clone(&self.units), len };
        Some(Loan { room: Arc::new(room), start: 0, len })
    }

    /// Lends `payload` if it begins with a [`Loan`] of this link, and its pieces lie side by side. The caller must send
    /// the place.
    pub fn lend(&mut self, payload: &[Buf]) -> Option<Place> {
        let at = payload.first()?.as_ptr().addr().checked_sub(self.units.mapping.unit_start(0, 0).addr())?;
        let unit = u8::try_from(at / UNIT_SIZE).ok().filter(|unit| usize::from(*unit) < UNIT_COUNT)?;
        let len: usize = payload.iter().map(|piece| piece.len()).sum();
        let is_adjacent = |[first, next]: &[Buf; 2]| first.as_ptr_range().end == next.as_ptr();
        if at + len > UNIT_COUNT * UNIT_SIZE || !payload.array_windows().all(is_adjacent) {
            return None;
        }
        // A unit has one word for its return.
        if !at.is_multiple_of(UNIT_SIZE) || self.lent.iter().any(|(place, _)| place.unit == unit) {
            return None;
        }
        self.last_number = self.last_number.wrapping_add(1).max(1);
        let place = Place { unit, len: len as u32, number: self.last_number };
        self.lent.push((place, payload.into()));
        Some(place)
    }

    /// The payload that the peer has lent. None if the place lies outside its region.
    pub fn borrow(&self, place: Place) -> Option<Buf> {
        let room = UNIT_COUNT.checked_sub(place.unit.into())? * UNIT_SIZE;
        let borrowed = || Borrowed { own: Arc::clone(&self.units.mapping), peer: Arc::clone(&self.peer), place };
        (1..=room).contains(&(place.len as usize)).then(|| Buf::from_foreign(Box::new(borrowed())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn pair() -> (Loans, Loans) {
        let (lender, lender_fd) = OwnRegion::create().unwrap();
        let (borrower, borrower_fd) = OwnRegion::create().unwrap();
        let loans = |own, fd| Loans::new(own, &PeerRegion::map(fd).unwrap());
        (loans(&lender, borrower_fd), loans(&borrower, lender_fd))
    }

    fn send(lender: &mut Loans, borrower: &Loans, len: usize, byte: u8) -> Option<Buf> {
        let mut loan = lender.take(len)?;
        // SAFETY: the loan has that many bytes.
        unsafe { loan.as_mut_ptr().write_bytes(byte, len) };
        borrower.borrow(lender.lend(&[loan.freeze()]).unwrap())
    }

    #[test]
    fn a_place_is_used_again_only_after_its_last_slice_is_dropped() {
        let (mut lender, borrower) = pair();
        let mut held: Vec<Buf> = (0..).map_while(|byte| send(&mut lender, &borrower, MIB, byte)).collect();
        if held.is_empty() {
            return cairn_testkit::skip("loans need Linux 5.14");
        }
        assert_eq!(held.len(), 8);

        let slice = held.remove(3).slice(4096, 4096);
        assert!(lender.take(MIB).is_none());
        assert_eq!(slice[..], [3; 4096]);
        std::thread::scope(|scope| _ = scope.spawn(|| drop(slice)));
        held.insert(3, send(&mut lender, &borrower, MIB, 3).unwrap());
        assert!(lender.take(UNIT_SIZE).is_none(), "the earlier return has freed the new loan");

        drop((lender, borrower));
        for (payload, byte) in held.iter().zip(0..) {
            assert!(payload[..] == vec![byte; MIB]);
        }
    }

    #[test]
    fn the_pieces_of_a_loan_are_lent_as_one_payload_in_their_order_and_in_no_other() {
        let (mut lender, borrower) = pair();
        let Some(loan) = lender.take(8 * MIB) else { return cairn_testkit::skip("loans need Linux 5.14") };
        let lengths = [UNIT_SIZE, 4096, 8 * MIB - UNIT_SIZE - 4096];
        let fill = |(mut piece, byte): (Loan, u8)| {
            // SAFETY: the piece has that many bytes.
            unsafe { piece.as_mut_ptr().write_bytes(byte, piece.len()) };
            piece.freeze()
        };
        let pieces: Vec<Buf> = loan.split(lengths.into_iter()).zip(1..).map(fill).collect();
        let lend = |lender: &mut Loans, order: &[usize]| {
            lender.lend(&Vec::from_iter(order.iter().map(|position| pieces[*position].clone())))
        };
        assert_eq!([lend(&mut lender, &[1, 0, 2]), lend(&mut lender, &[0, 2])], [None, None]);
        let payload = borrower.borrow(lend(&mut lender, &[0, 1, 2]).unwrap()).unwrap();
        assert!(payload[..] == [vec![1; lengths[0]], vec![2; lengths[1]], vec![3; lengths[2]]].concat());

        let last = pieces.into_iter().next_back();
        drop(payload);
        assert!(lender.take(4096).is_none(), "a piece keeps its room");
        drop(last);
        assert!(lender.take(8 * MIB).is_some());
    }

    #[test]
    fn only_the_links_own_loans_are_lent_and_only_places_in_the_region_are_borrowed() {
        let (mut lender, mut borrower) = pair();
        assert!(lender.take(0).is_none() && lender.take(9 * MIB).is_none());
        assert_eq!(lender.lend(&[Buf::zeroed(MIB)]), None);
        if let Some(other) = borrower.take(MIB) {
            assert_eq!(lender.lend(&[other.freeze()]), None);
        }
        for (unit, len) in [(128, 0), (255, 1), (127, UNIT_SIZE as u32 + 1), (0, u32::MAX), (0, 0)] {
            assert!(borrower.borrow(Place { unit, len, number: 1 }).is_none());
        }
    }
}
