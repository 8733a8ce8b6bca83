//! The device's side of a split virtqueue (virtio 1.2, section 2.7).
//!
//! The `virtio-queue` crate cannot walk a chain from a given head, which repeating a request after a restart needs.

use crate::dirty_log::DirtyLog;
use crate::error::{Error, Result, require};
use crate::inflight::Inflight;
use crate::memory::{self, Area, Memory};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::fence;
use virtio_bindings::virtio_ring::{
    VRING_AVAIL_F_NO_INTERRUPT, VRING_DESC_F_INDIRECT, VRING_DESC_F_NEXT, VRING_DESC_F_WRITE,
};

const DESCRIPTOR_SIZE: u64 = 16;
/// Both rings begin with flags and an index, of 16 bits each.
const INDEX_AT: u64 = 2;
const ENTRIES_AT: u64 = 4;
/// In the flags of the used ring while a queue is stopped with no request in flight. Drivers look only at bit 0.
const DRAINED: u16 = 0xca00;
/// The same with the token of a [ticket](crate::ticket), in the bits of `TOKEN`.
const DRAINED_WITH_TOKEN: u16 = 0xd000;
const TOKEN: u16 = 0x0ffe;

/// The token that follows another.
pub(crate) fn next_token(token: u16) -> u16 {
    token.wrapping_add(2) & TOKEN
}

fn token_in(flags: u16) -> Option<u16> {
    (flags & !TOKEN == DRAINED_WITH_TOKEN).then_some(flags & TOKEN)
}
/// Most descriptors in a request. It also ends a chain that loops.
const CHAIN_MAX: usize = 1024;

/// Where a virtqueue is, in guest addresses.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Layout {
    pub size: u16,
    pub descriptors: u64,
    pub available: u64,
    pub used: u64,
}

/// One buffer of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    pub address: u64,
    pub len: u32,
}

/// A small request has its data in one buffer, and its status in another.
pub(crate) type Segments = SmallVec<Segment, 2>;

/// The buffers of a request.
#[derive(Debug, Default)]
pub(crate) struct Chain {
    pub readable: Vec<Segment>,
    pub writable: Segments,
}

/// Where changes of the used ring are marked.
pub(crate) struct UsedLog {
    pub log: Rc<DirtyLog>,
    /// The address of the used ring in the log. It need not be in guest memory.
    pub address: u64,
}

pub(crate) struct Ring {
    /// The three parts stay mapped while the front end replaces regions one by one.
    descriptors: Area,
    available: Area,
    used: Area,
    size: u16,
    has_event_index: bool,
    inflight: Option<Inflight>,
    /// Heads that an earlier server took and did not complete.
    repeated: VecDeque<u16>,
    next_available: u16,
    next_used: u16,
    /// `next_used` when the need for an interrupt was last checked.
    checked_used: u16,
    used_log: Option<UsedLog>,
    /// The last element of the used ring, as it was written or found.
    last_used: [u32; 2],
}

fn at(start: u64, offset: u64) -> Result<u64> {
    start.checked_add(offset).ok_or(Error::Protocol("a ring ends beyond the address space"))
}

fn last_element(used: &Area, size: u16, next_used: u16) -> Result<[u32; 2]> {
    let slot = next_used.wrapping_sub(1) & (size - 1);
    used.read(ENTRIES_AT + 8 * u64::from(slot))
}

/// Fails for the ring of a guest that has migrated without its server. Requests complete out of order, so without
/// records nobody can tell which of its requests are open.
pub(crate) fn check_arrival(memory: &Memory, layout: Layout, inflight: &Inflight) -> Result<()> {
    let load = |ring, offset| Area::new(memory, ring)?.load(offset);
    let flags = load(layout.used, 0)?;
    let used = load(layout.used, INDEX_AT)?;
    require(
        !inflight.is_new()?
            || flags == DRAINED
            || token_in(flags).is_some()
            || used == 0
            || used == load(layout.available, INDEX_AT)?,
        "its guest has migrated while the source's server was not running, and requests were lost; reset the guest",
    )
}

impl Ring {
    /// Starts at index `base` of the available ring, or where the inflight records say.
    pub fn new(
        memory: &Memory,
        layout: Layout,
        base: u16,
        has_event_index: bool,
        mut inflight: Option<Inflight>,
    ) -> Result<Self> {
        require(layout.size.is_power_of_two(), "the size of a queue is not a power of two")?;
        let used = Area::new(memory, layout.used)?;
        let next_used = used.load(INDEX_AT)?;
        let (repeated, next_available) = match &mut inflight {
            Some(inflight) => {
                let left = inflight.recover(next_used)?;
                let count = left.len() as u16;
                (left.into(), next_used.wrapping_add(count))
            }
            None => (VecDeque::new(), base),
        };
        let checked_used = next_used;
        let used_log = None;
        let last_used = last_element(&used, layout.size, next_used)?;
        Ok(Self {
            descriptors: Area::new(memory, layout.descriptors)?,
            available: Area::new(memory, layout.available)?,
            used,
            size: layout.size,
            has_event_index,
            inflight,
            repeated,
            next_available,
            next_used,
            checked_used,
            used_log,
            last_used,
        })
    }

    pub fn set_used_log(&mut self, used_log: Option<UsedLog>) {
        self.used_log = used_log;
    }

    fn mark_used(&self, offset: u64, len: u64) -> Result<()> {
        self.used_log.as_ref().map_or(Ok(()), |used| used.log.mark(at(used.address, offset)?, len))
    }

    fn slot(&self, index: u16) -> u64 {
        u64::from(index & (self.size - 1))
    }

    /// Marks a queue that has stopped with all its requests answered.
    pub fn mark_drained(&self, token: Option<u16>) -> Result<()> {
        self.replace_flags(0, token.map_or(DRAINED, |token| DRAINED_WITH_TOKEN | token))
    }

    /// Clears that mark, and returns its token.
    pub fn take_mark(&self) -> Result<Option<u16>> {
        let flags = self.used.load(0)?;
        let token = token_in(flags).filter(|_| self.next_used != 0);
        self.replace_flags(if token.is_some() { flags } else { DRAINED }, 0).map(|()| token)
    }

    fn replace_flags(&self, old: u16, new: u16) -> Result<()> {
        // After a kexec, the guest has put the memory to another use before it resets the disk.
        let found = (self.used.load(0)?, self.used.load(INDEX_AT)?);
        let last = last_element(&self.used, self.size, self.next_used)?;
        if self.next_used == 0 || (found, last) != ((old, self.next_used), self.last_used) {
            return Ok(());
        }
        self.used.store(0, new)?;
        self.mark_used(0, 2)
    }

    pub fn next_available(&self) -> u16 {
        self.next_available
    }

    pub fn has_repeated(&self) -> bool {
        !self.repeated.is_empty()
    }

    /// Whether there is a request to take. Unlike [`Ring::take`], it asks for no kick.
    pub fn has_request(&self) -> Result<bool> {
        Ok(self.has_repeated() || self.available.load(INDEX_AT)? != self.next_available)
    }

    /// Takes the head of the next request. If there is none, the guest will kick for the next.
    pub fn take(&mut self) -> Result<Option<u16>> {
        if let Some(head) = self.repeated.pop_front() {
            return Ok(Some(head));
        }
        let size = self.size;
        let mut end = self.available.load(INDEX_AT)?;
        if end == self.next_available && self.has_event_index {
            let event_at = ENTRIES_AT + 8 * u64::from(size);
            self.used.store(event_at, end)?;
            self.mark_used(event_at, 2)?;
            // A request that was added before the guest saw that store comes without a kick.
            fence(SeqCst);
            end = self.available.load(INDEX_AT)?;
        }
        if end == self.next_available {
            return Ok(None);
        }
        let is_possible =
            end.wrapping_sub(self.next_available) <= size && self.next_available.wrapping_sub(self.next_used) < size;
        require(is_possible, "the guest offers more requests than the queue holds")?;
        let head = self.available.load(ENTRIES_AT + 2 * self.slot(self.next_available))?;
        require(head < size, "a request begins outside the descriptor table")?;
        if let Some(inflight) = &mut self.inflight {
            inflight.taken(head)?;
        }
        self.next_available = self.next_available.wrapping_add(1);
        Ok(Some(head))
    }

    /// Reads the descriptors of a request into `chain`. An indirect table is looked up in `memory`.
    pub fn walk(&self, head: u16, memory: &Memory, chain: &mut Chain) -> Result<()> {
        chain.readable.clear();
        chain.writable.clear();
        let mut indirect_table = None;
        let mut count = u64::from(self.size);
        let mut index = u64::from(head);
        for _ in 0..=CHAIN_MAX {
            require(index < count, "a chain leaves its descriptor table")?;
            let descriptor: [u64; 2] = match indirect_table {
                None => self.descriptors.read(index * DESCRIPTOR_SIZE)?,
                Some(table) => memory::read_value(memory, at(table, index * DESCRIPTOR_SIZE)?)?,
            };
            let [address, rest] = descriptor.map(u64::from_le);
            let len = rest as u32;
            let flags = u32::from((rest >> 32) as u16);
            let next = rest >> 48;
            if flags & VRING_DESC_F_INDIRECT != 0 {
                require(indirect_table.replace(address).is_none(), "an indirect table refers to another")?;
                count = u64::from(len) / DESCRIPTOR_SIZE;
                index = 0;
                continue;
            }
            require(address.checked_add(len.into()).is_some(), "a buffer ends beyond the address space")?;
            if len > 0 && flags & VRING_DESC_F_WRITE != 0 {
                chain.writable.push(Segment { address, len });
            } else if len > 0 {
                chain.readable.push(Segment { address, len });
            }
            if flags & VRING_DESC_F_NEXT == 0 {
                return Ok(());
            }
            index = next;
        }
        Err(Error::Protocol("a chain of descriptors is too long"))
    }

    /// Completes a request, of whose buffers `written` bytes were filled.
    pub fn complete(&mut self, head: u16, written: u32) -> Result<()> {
        let entry_at = ENTRIES_AT + 8 * self.slot(self.next_used);
        self.last_used = [u32::from(head).to_le(), written.to_le()];
        self.used.write(entry_at, self.last_used)?;
        self.mark_used(entry_at, 8)?;
        self.next_used = self.next_used.wrapping_add(1);
        if let Some(inflight) = &self.inflight {
            inflight.completing(head)?;
        }
        self.used.store(INDEX_AT, self.next_used)?;
        self.mark_used(INDEX_AT, 2)?;
        self.inflight.as_ref().map_or(Ok(()), |inflight| inflight.completed(head, self.next_used))
    }

    /// True if the guest wants an interrupt for the completions since the last call (section 2.7.7).
    pub fn needs_interrupt(&mut self) -> Result<bool> {
        let old = std::mem::replace(&mut self.checked_used, self.next_used);
        let new = self.next_used;
        if old == new {
            return Ok(false);
        }
        fence(SeqCst);
        if !self.has_event_index {
            return Ok(u32::from(self.available.load(0)?) & VRING_AVAIL_F_NO_INTERRUPT == 0);
        }
        let event = self.available.load(ENTRIES_AT + 2 * u64::from(self.size))?;
        Ok(new.wrapping_sub(event).wrapping_sub(1) < new.wrapping_sub(old))
    }
}
