//! One part of an operation, and its progress at each replica.

use super::chunk::{Entry, SlotReplica};
use super::lease::State;
use super::tracker::Tracker;
use crate::servers::Packet;
use crate::{Workers, checksums};
use cairn_env::block::BlockError;
use cairn_env::{Buf, Bufs, Checksums};
use cairn_stdx::checksum::crc64;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE, ChunkVersion, Instant, Reserve};
use cairn_wire::data::DataStatus;
use smallvec::SmallVec;
use std::ops::Range;
use std::rc::Rc;

pub(crate) struct Part {
    pub op: u64,
    /// The index of the chunk. `first` and `count` are blocks within it.
    pub index: u64,
    pub first: u32,
    pub count: u32,
    pub internal: bool,
    /// A write acknowledged before that is sent again; no operation waits for it.
    pub resending: bool,
    pub body: Body,
}

impl Part {
    /// Its blocks within the chunk.
    pub(crate) fn blocks(&self) -> Range<u32> {
        self.first..self.first + self.count
    }

    /// The sequence of a write; zero until it is first sent.
    pub(crate) fn sequence(&self) -> u64 {
        let Body::Write(write) = &self.body else { unreachable!("only for writes") };
        write.sequence
    }

    /// Gives a write the next sequence, and the replicas of its chunk as its targets.
    pub(crate) fn number_write(&mut self, entry: &Entry, tracker: &mut Tracker) {
        let Body::Write(write) = &mut self.body else { unreachable!("only for writes") };
        let bytes = if write.unmap { 0 } else { self.count * BLOCK_SIZE as u32 };
        let slots = entry.reps.iter().map(|rep| rep.slot);
        write.sequence = tracker.issue_to(self.index, bytes, slots.clone(), entry.version.0);
        write.targets.clear();
        slots.for_each(|slot| write.targets.push(Target::unsent(slot)));
    }

    /// True for a write that may complete below the minimum of replicas. A resent write was already acknowledged, and a
    /// reconciliation must not keep the volume from being read.
    pub(crate) fn needs_no_minimum(&self, state: &State) -> bool {
        self.resending || (self.internal && *state == State::Fencing)
    }
}

pub(crate) enum Body {
    Read(ReadPart),
    Write(Box<WritePart>),
    /// The next block to query, and the replicas that have failed, each with its status.
    Extents {
        next: u32,
        tried: Vec<(u16, DataStatus)>,
    },
}

pub(crate) struct ReadPart {
    /// The position of its data among the operation's pieces.
    pub piece: usize,
    /// The slots of the replicas to prefer.
    pub sources: Vec<u16>,
    /// The replicas that have failed this read, each with its status.
    pub bad: Vec<(u16, DataStatus)>,
    /// Those of them that have marked the block as permanently lost.
    pub lost_on: Vec<u16>,
    /// Replicas whose answer arrived damaged once.
    pub garbled: Vec<u16>,
    pub attempt: u32,
    /// The slot whose answer is awaited.
    pub at: Option<u16>,
    /// Version in which it was last sent.
    pub version: ChunkVersion,
    pub data: Option<Buf>,
    /// The number of servers that have yet to confirm the epoch.
    pub confirms: u32,
    pub verified: bool,
    /// It was moved to another replica for being late. That happens only once.
    pub was_late: bool,
}

impl ReadPart {
    pub(crate) fn new(piece: usize, sources: Vec<u16>) -> Self {
        Self {
            piece,
            sources,
            bad: Vec::new(),
            lost_on: Vec::new(),
            garbled: Vec::new(),
            attempt: 0,
            at: None,
            version: ChunkVersion(0),
            data: None,
            confirms: 0,
            verified: false,
            was_late: false,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Delivery {
    /// To be sent (again) when the chunk is ready.
    Unsent,
    Sent,
    /// The server has no such chunk.
    Missing,
    /// The server has no free space for it.
    Refused,
    /// The data keeps failing its checksums at the server.
    Damaged,
    /// The server cannot read the part of its index that this needs. Only while a volume is taken over.
    Unread,
    Ok,
}

impl Delivery {
    /// True when the server has answered and did not take it.
    pub(crate) fn is_refusal(self) -> bool {
        matches!(self, Self::Refused | Self::Damaged | Self::Unread)
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Target {
    pub slot: u16,
    pub at: Delivery,
    /// Version in which it was last sent: a server that joined the set later has lost what it had before.
    pub version: ChunkVersion,
    /// The server refused the write, but confirms that it lacks no acknowledged one.
    pub is_complete: bool,
    /// How often the server has reported a checksum error.
    pub checksum_errors: u8,
}

impl Target {
    pub(crate) fn unsent(slot: u16) -> Self {
        Self { slot, at: Delivery::Unsent, version: ChunkVersion(0), is_complete: false, checksum_errors: 0 }
    }
}

pub(crate) type Targets = SmallVec<Target, 3>;

pub(crate) struct WritePart {
    pub unmap: bool,
    pub fua: bool,
    pub reserve: Reserve,
    pub data: Bufs,
    pub checksums: Checksums,
    /// Zero until first sent.
    pub sequence: u64,
    pub packet: Option<(ChunkVersion, Rc<Packet>)>,
    pub targets: Targets,
    /// The write has failed, and the replicas that accepted it are being rolled back.
    pub is_rolling_back: bool,
    /// A rollback has started to write, so this write can never be acknowledged.
    pub is_partly_rolled_back: bool,
    pub refused_since: Option<Instant>,
    pub timer: bool,
    /// Every target has it, but the chunk is below its minimum.
    pub parked: bool,
    /// Some replicas may have its data under an earlier sequence.
    is_repeated: bool,
}

impl WritePart {
    pub(crate) fn data(workers: Workers, data: Bufs, fua: bool) -> Self {
        Self { unmap: false, checksums: checksums::compute(workers, &data), data, ..Self::unmap(fua) }
    }

    pub(crate) fn unmap(fua: bool) -> Self {
        Self {
            unmap: true,
            fua,
            reserve: Reserve::None,
            data: Bufs::new(),
            checksums: Checksums::new(),
            sequence: 0,
            packet: None,
            targets: Targets::new(),
            is_rolling_back: false,
            is_partly_rolled_back: false,
            refused_since: None,
            timer: false,
            parked: false,
            is_repeated: false,
        }
    }

    /// Returns what was sent, and leaves a write of the same data that has not begun.
    pub(crate) fn take_sent(&mut self) -> Self {
        let data = self.data.clone();
        let checksums = self.checksums.clone();
        let again = Self {
            unmap: self.unmap,
            reserve: self.reserve,
            data,
            checksums,
            is_repeated: true,
            ..Self::unmap(self.fua)
        };
        Self { packet: None, ..std::mem::replace(self, again) }
    }

    /// It is to be sent under another sequence. Returns the servers that may have the old one.
    pub(crate) fn renumber(&mut self, sequence: u64) -> Vec<u16> {
        self.sequence = sequence;
        self.packet = None;
        self.is_repeated = true;
        self.targets.iter_mut().for_each(|target| *target = Target::unsent(target.slot));
        self.targets.iter().map(|target| target.slot).collect()
    }

    /// The data for its block `number`, or zeros for an unmap. `None` if that no longer matches its checksum.
    pub(crate) fn intact_block(&self, number: usize, zeros: &Buf) -> Option<Buf> {
        if self.unmap {
            return Some(zeros.slice(0, BLOCK_SIZE));
        }
        let mut blocks = self.data.iter().flat_map(|buf| (0..buf.len() / BLOCK_SIZE).map(move |at| (buf, at)));
        let block = blocks.nth(number).map(|(buf, at)| buf.slice(at * BLOCK_SIZE, BLOCK_SIZE))?;
        (self.checksums.get(number) == Some(&crc64(&block))).then_some(block)
    }

    /// Describes its progress at each replica.
    pub(crate) fn explain(&self) -> String {
        let targets: Vec<String> =
            self.targets.iter().map(|t| format!("slot {} {:?} at {}", t.slot, t.at, t.version)).collect();
        let parked = if self.parked { ", parked below the minimum" } else { "" };
        let is_rolling_back = if self.is_rolling_back { ", being rolled back" } else { "" };
        format!("write {}: {}{parked}{is_rolling_back}", self.sequence, targets.join(", "))
    }

    /// Every replica has taken it.
    #[inline]
    pub(crate) fn is_everywhere(&self) -> bool {
        let lacking = self.targets.iter().filter(|target| target.at != Delivery::Ok).count();
        lacking <= usize::from(planted!("acknowledge_before_all_replicas"))
    }

    /// Every replica has answered, and some did not take it.
    pub(crate) fn is_refused(&self) -> bool {
        !self.is_rolling_back
            && self.targets.iter().any(|target| target.at.is_refusal())
            && self.targets.iter().all(|target| target.at == Delivery::Ok || target.at.is_refusal())
    }

    /// True if it keeps failing its checksums at some server.
    pub(crate) fn is_damaged(&self) -> bool {
        self.targets.iter().any(|target| target.at == Delivery::Damaged)
    }

    /// True while the data in memory still matches its checksums.
    pub(crate) fn is_intact(&self) -> bool {
        checksums::compute(Workers::default(), &self.data) == self.checksums
    }

    /// The error that a refused write returns to its user.
    pub(crate) fn why_refused(&self) -> BlockError {
        if self.is_repeated {
            return BlockError::Other(
                "a write that had waited for replicas was refused, and may have been made".to_owned(),
            );
        }
        if !self.is_damaged() {
            return BlockError::NoSpace;
        }
        let what =
            if self.is_intact() { "arrived damaged at every replica" } else { "changed in the memory of this machine" };
        BlockError::Other(format!("the data of a write {what}"))
    }

    /// True when it was not sent to some member of this set since that joined.
    pub(crate) fn lacks_member_of(&self, entry: &Entry) -> bool {
        let has = |rep: &SlotReplica| {
            self.targets.iter().any(|target| target.slot == rep.slot && target.version >= rep.since)
        };
        !entry.reps.iter().all(has)
    }

    /// Marks the replicas that refused it for another attempt.
    pub(crate) fn ask_again(&mut self) {
        self.targets.iter_mut().filter(|target| target.at.is_refusal()).for_each(|target| target.at = Delivery::Unsent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_that_changed_after_their_sums_were_made_are_found_out() {
        let data = vec![Buf::copy_from(&[7; 2 * BLOCK_SIZE]), Buf::copy_from(&[8; BLOCK_SIZE])];
        let mut write = WritePart::data(Workers::default(), data.into(), false);
        assert!(write.is_intact());
        write.data[1] = Buf::copy_from(&[9; BLOCK_SIZE]);
        assert!(!write.is_intact());
        let zeros = Buf::copy_from(&[0; BLOCK_SIZE]);
        let first_bytes = |write: &WritePart| [0, 1, 2].map(|number| write.intact_block(number, &zeros).map(|b| b[0]));
        assert_eq!(first_bytes(&write), [Some(7), Some(7), None], "each block is judged by itself");
        assert_eq!(first_bytes(&WritePart::unmap(false)), [Some(0); 3]);
    }
}
