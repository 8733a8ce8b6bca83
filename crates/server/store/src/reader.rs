//! Reads a list of slots with few device requests: neighbors are joined, a bounded number is in flight.

use crate::api::StoreOutput;
use crate::index_page::{IndexPage, IndexRequest};
use crate::layout::{SLOT, SLOT_U64};
use cairn_env::{Buf, DiskError, DiskErrorKind, DiskOp, DiskRequest, IoId};
use cairn_stdx::FixedMap;

const READ_SLOTS_MAX: usize = 64;
const SPANS_IN_FLIGHT_MAX: usize = 2;
const READS_IN_FLIGHT_MAX: usize = 16;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Joining {
    Never,
    #[default]
    Neighbours,
    AcrossGaps {
        slots_max: u64,
    },
}

#[derive(Default)]
pub(crate) struct Reader {
    slots: Vec<u64>,
    pages: Vec<Option<Buf>>,
    next: usize,
    in_flight: FixedMap<u64, (usize, usize)>,
    joining: Joining,
    /// What each slot holds, if they are pages of the index and that has a copy.
    pub names: Vec<IndexPage>,
    /// The first device error, or a transient one if there is any. The affected slots are missing from the result.
    pub error: Option<DiskError>,
}

impl Reader {
    /// Slots in the order the result should have.
    pub(crate) fn new(slots: Vec<u64>) -> Self {
        let pages = vec![None; slots.len()];
        Self { slots, pages, ..Self::default() }
    }

    /// Reads each slot separately, so that an error affects only that slot.
    pub(crate) fn one_by_one(slots: Vec<u64>) -> Self {
        Self { joining: Joining::Never, ..Self::new(slots) }
    }

    /// Also reads what lies between the slots, up to `slots_max` in a request. Nothing may be written meanwhile.
    pub(crate) fn across_gaps(slots: Vec<u64>, slots_max: u64) -> Self {
        Self { joining: Joining::AcrossGaps { slots_max }, ..Self::new(slots) }
    }

    /// Bytes of the read that covers `count` slots from index `start`.
    fn span_bytes(&self, start: usize, count: usize) -> usize {
        (self.slots[start + count - 1] + 1 - self.slots[start]) as usize * SLOT
    }

    pub(crate) fn is_done(&self) -> bool {
        self.next == self.slots.len() && self.in_flight.is_empty()
    }

    pub(crate) fn issue(&mut self, next_io: &mut u64, out: &mut StoreOutput) {
        let in_flight_max =
            if matches!(self.joining, Joining::AcrossGaps { .. }) { SPANS_IN_FLIGHT_MAX } else { READS_IN_FLIGHT_MAX };
        while self.next < self.slots.len() && self.in_flight.len() < in_flight_max {
            let start = self.next;
            let first = self.slots[start];
            let joins = |pair: &&[u64]| match self.joining {
                Joining::Never => false,
                Joining::Neighbours => pair[1] == pair[0] + 1 && pair[1] < first + READ_SLOTS_MAX as u64,
                Joining::AcrossGaps { slots_max } => pair[1] > pair[0] && pair[1] < first + slots_max,
            };
            let count = 1 + self.slots[start..].windows(2).take_while(joins).count();
            self.next += count;
            self.in_flight.insert(*next_io, (start, count));
            let op = DiskOp::Read { offset: first * SLOT_U64, len: self.span_bytes(start, count) as u32 };
            out.disk.push(DiskRequest { io: IoId(*next_io), op });
            if let Some(pages) = self.names.get(start..start + count) {
                out.index.push(IndexRequest { io: IoId(*next_io), pages: pages.to_vec(), is_for_scrub: false });
            }
            *next_io += 1;
        }
    }

    pub(crate) fn done(&mut self, io: IoId, result: Result<Buf, DiskError>) {
        let Some((start, count)) = self.in_flight.remove(&io.0) else { return };
        match result {
            Ok(buf) if buf.len() == count * SLOT => {
                for i in 0..count {
                    self.pages[start + i] = Some(buf.slice(i * SLOT, SLOT));
                }
            }
            Ok(buf) if buf.len() == self.span_bytes(start, count) => {
                for index in start..start + count {
                    let offset = (self.slots[index] - self.slots[start]) as usize * SLOT;
                    // A slice would keep the gaps in memory.
                    self.pages[index] = Some(Buf::copy_from(&buf[offset..offset + SLOT]));
                }
            }
            Ok(_) => {}
            Err(error) if self.error.is_none() || error.kind != DiskErrorKind::Io => self.error = Some(error),
            Err(_) => {}
        }
    }

    /// The slots and what was read of each.
    pub(crate) fn finish(self) -> impl Iterator<Item = (u64, Option<Buf>)> {
        self.slots.into_iter().zip(self.pages)
    }
}
