//! What the users of one volume were told, and the checkers of it. The ledger outlives every process.
//!
//! Each write has a higher version than all before it. A read must return at least the *floor* that its block had when
//! the read began. A *session* is one attachment; none may be served again once another has been served after it.

use crate::checkers::shadow::{Broken, Invariant};
use cairn_env::BufMut;
use cairn_env::block::{BlockOp, BlockReply};
use cairn_types::BLOCK_SIZE;
use std::cell::{Cell, RefCell};

pub(super) const BLOCKS: usize = 120;
/// Bytes from one block in use to the next. Three of them share a region of a mirror.
pub(super) const STRIDE: u64 = 341 * BLOCK_SIZE as u64;
pub(super) const VOLUME_SIZE: u64 = 160 << 20;

/// A version for each block.
pub(super) type Versions = [u64; BLOCKS];

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Read(usize),
    /// With whether it is FUA.
    Write(usize, bool),
    Flush,
}

/// An operation, and what was true when it began.
pub(super) struct Begun {
    pub op: BlockOp,
    kind: Kind,
    session: usize,
    /// Also the version of a write.
    tick: u64,
    floors: Versions,
    cuts: u64,
}

impl Begun {
    /// True if `reply` to this read holds a write that had not been acknowledged when the read began.
    pub fn reads_unacknowledged(&self, reply: &BlockReply) -> bool {
        let Kind::Read(block) = self.kind else { return false };
        version_in(block, reply).is_some_and(|version| version > self.floors[block])
    }
}

#[derive(Default)]
struct Session {
    /// When its first read or write had ended.
    first_served: Option<u64>,
    /// When that of a later session had.
    superseded: Option<u64>,
    has_flushed: bool,
}

struct State {
    acknowledged: Versions,
    flushed: Versions,
    sessions: Vec<Session>,
    /// The power cuts so far, and those that a flush has made up for.
    cuts: (u64, u64),
}

pub(super) struct Ledger {
    /// What a wrong answer breaks in this kind of seed.
    invariant: Invariant,
    state: RefCell<State>,
    pub last_tick: Cell<u64>,
    pub broken: RefCell<Option<Broken>>,
    /// Writes acknowledged and blocks read.
    pub work: Cell<(u64, u64)>,
}

pub(super) fn read_of(block: usize) -> BlockOp {
    BlockOp::Read { offset: block as u64 * STRIDE, len: BLOCK_SIZE as u32 }
}

/// The version that a read of `block` has returned; none for bytes that nobody wrote there.
pub(super) fn version_in(block: usize, reply: &BlockReply) -> Option<u64> {
    let BlockReply::Data(pieces) = reply else { return None };
    let bytes = pieces.iter().map(|piece| &piece[..]).collect::<Vec<_>>().concat();
    let version = u64::from_le_bytes(*bytes.first_chunk()?);
    (bytes[..] == content(block, version)[..]).then_some(version)
}

fn content(block: usize, version: u64) -> BufMut {
    let mut data = BufMut::zeroed(BLOCK_SIZE);
    data[..8].copy_from_slice(&version.to_le_bytes());
    data[BLOCK_SIZE - 8..].copy_from_slice(&(version * (block as u64 + 1)).to_le_bytes());
    data
}

impl Ledger {
    pub fn new(invariant: Invariant) -> Self {
        Self {
            invariant,
            state: RefCell::new(State {
                acknowledged: [0; BLOCKS],
                flushed: [0; BLOCKS],
                sessions: Vec::new(),
                cuts: (0, 0),
            }),
            last_tick: Cell::new(0),
            broken: RefCell::default(),
            work: Cell::default(),
        }
    }

    pub fn fail(&self, detail: String) {
        self.fail_as(self.invariant, detail);
    }

    pub fn fail_as(&self, invariant: Invariant, detail: String) {
        self.broken.borrow_mut().get_or_insert(Broken { invariant, detail });
    }

    /// A number that orders what processes see.
    pub fn tick(&self) -> u64 {
        self.last_tick.set(self.last_tick.get() + 1);
        self.last_tick.get()
    }

    /// A new session. Its first operation must be a flush.
    pub fn new_session(&self) -> usize {
        let sessions = &mut self.state.borrow_mut().sessions;
        sessions.push(Session::default());
        sessions.len() - 1
    }

    /// Servers have lost power, so a later session may miss what was not flushed.
    pub fn note_power_cut(&self) {
        self.state.borrow_mut().cuts.0 += 1;
    }

    pub fn power_cuts(&self) -> u64 {
        self.state.borrow().cuts.0
    }

    pub fn begin(&self, session: usize, kind: Kind) -> Begun {
        let state = self.state.borrow();
        let tick = self.tick();
        let op = match kind {
            Kind::Read(block) => read_of(block),
            Kind::Write(block, fua) => {
                BlockOp::Write { offset: block as u64 * STRIDE, data: content(block, tick).freeze(), fua }
            }
            Kind::Flush => BlockOp::Flush,
        };
        Begun { op, kind, session, tick, floors: state.acknowledged, cuts: state.cuts.0 }
    }

    /// Checks and notes a success.
    pub fn succeeded(&self, begun: &Begun, reply: &BlockReply) {
        let state = &mut *self.state.borrow_mut();
        let (writes, reads) = self.work.get();
        match begun.kind {
            Kind::Flush => return state.flush(begun),
            Kind::Read(block) => {
                self.work.set((writes, reads + 1));
                let version = version_in(block, reply);
                let floor = begun.floors[block];
                if version.is_none_or(|version| version < floor) {
                    self.fail(format!("block {block} reads as version {version:?} after {floor} was acknowledged"));
                }
                // A process that has lost its lock can still read.
                if self.invariant == Invariant::Locks {
                    return;
                }
            }
            Kind::Write(block, fua) => {
                self.work.set((writes + 1, reads));
                state.acknowledged[block] = state.acknowledged[block].max(begun.tick);
                state.flushed[block] = state.flushed[block].max(if fua { begun.tick } else { 0 });
            }
        }
        if state.sessions[begun.session].superseded.is_some_and(|at| at < begun.tick) {
            self.fail(format!(
                "session {} was served a {:?} after another had had the volume",
                begun.session, begun.kind
            ));
        }
        let now = self.tick();
        for (number, session) in state.sessions.iter_mut().enumerate() {
            if number == begun.session {
                session.first_served.get_or_insert(now);
            } else if session.first_served.is_some_and(|at| at < begun.tick) {
                session.superseded.get_or_insert(now);
            }
        }
    }
}

impl State {
    fn flush(&mut self, begun: &Begun) {
        let is_first = !std::mem::replace(&mut self.sessions[begun.session].has_flushed, true);
        if is_first && self.cuts.0 != self.cuts.1 {
            self.acknowledged = self.flushed;
        } else if !is_first && self.sessions[begun.session].superseded.is_none() {
            self.flushed.iter_mut().zip(begun.floors).for_each(|(flushed, floor)| *flushed = floor.max(*flushed));
        }
        if !is_first || self.cuts.0 != self.cuts.1 {
            self.cuts.1 = self.cuts.1.max(begun.cuts);
        }
    }
}
