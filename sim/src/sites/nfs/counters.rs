//! The counters, who holds their locks, and the checkers of both. They outlive every process.

use crate::sites::{Shared, below};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Where a counter is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// It is the size of a file, all of which is locked.
    Size,
    /// In the eight bytes at this offset of another file, which alone are locked.
    Bytes(u64),
}

impl Place {
    pub fn file_name(self) -> &'static str {
        if self == Self::Size { "size" } else { "bytes" }
    }

    /// The offset and the length to read.
    pub fn range(self) -> (u64, u32) {
        if let Self::Bytes(offset) = self { (offset, 8) } else { (0, 1 << 16) }
    }

    /// The value, by the size of the file and the bytes of that range.
    pub fn decode(self, size: u64, data: &[u8]) -> u64 {
        match self {
            Self::Size => size.min(data.len() as u64),
            Self::Bytes(offset) => data.try_into().ok().filter(|_| size > offset).map_or(0, u64::from_le_bytes),
        }
    }

    /// The offset and the bytes of the write that raises it to `value`.
    pub fn encode(self, value: u64) -> (u64, Vec<u8>) {
        if let Self::Bytes(offset) = self { (offset, value.to_le_bytes().into()) } else { (value - 1, vec![1]) }
    }
}

pub(super) struct Counter {
    pub place: Place,
    acknowledged: RefCell<BTreeSet<u64>>,
    /// The processes that were granted the lock and have not begun to release it, each with its request.
    pub holders: RefCell<BTreeMap<usize, Request>>,
    /// The tick of the latest request that was granted.
    pub last_granted: Cell<u64>,
    /// The value and the attribute `change` that an NFS client has last seen.
    pub last_seen: Cell<(u64, u64)>,
}

impl Counter {
    pub fn new(place: Place) -> Self {
        let (acknowledged, holders, last_granted, last_seen) = Default::default();
        Self { place, acknowledged, holders, last_granted, last_seen }
    }
}

/// Who has asked for a lock, and when.
#[derive(Clone, Copy)]
pub(super) struct Request {
    process: usize,
    time: u64,
    tick: u64,
}

pub(super) struct Counters {
    pub shared: Rc<Shared>,
    pub all: Vec<Counter>,
    pub has_faults: bool,
    /// For each NFS client, the true time until which it may lose its locks.
    pub excuses: RefCell<BTreeMap<usize, u64>>,
    /// The NFS client that is to fall silent under its lock, and the true time at which it returns.
    pub silence: Cell<Option<(usize, u64)>>,
    /// The processes that have raised a counter since this was cleared.
    pub progress: RefCell<BTreeSet<usize>>,
    /// The reclaims of locks that were granted, and those that were refused.
    pub reclaims: Cell<(u64, u64)>,
}

impl Counters {
    pub fn any(&self) -> &Counter {
        &self.all[below(self.all.len() as u64) as usize]
    }

    pub fn request(&self, process: usize) -> Request {
        Request { process, time: self.shared.time.get(), tick: self.shared.ledger.tick() }
    }

    /// True when a fault may have cost the process its locks since the request. No fault of a server does that to an
    /// NFS client.
    pub fn is_excused(&self, Request { process, time, .. }: Request) -> bool {
        let until = self.excuses.borrow().get(&process).copied();
        until.unwrap_or_else(|| self.shared.workspace.troubled_until(process)) > time
    }

    pub fn grant<'a>(&'a self, counter: &'a Counter, request: Request) -> Tenure<'a> {
        tracing::info!("locks {:?}", counter.place);
        let tenure = Tenure { counters: self, counter, request, granted: self.shared.ledger.tick() };
        if let Some(other) = counter.holders.borrow().values().find(|other| !self.is_excused(**other)) {
            tenure.fail_unless_excused(format!("process {} holds the lock too", other.process));
        }
        counter.holders.borrow_mut().insert(request.process, request);
        counter.last_granted.update(|last| last.max(request.tick));
        tenure
    }
}

/// One time under a lock. It is dropped before the lock is released, or with its process.
pub(super) struct Tenure<'a> {
    counters: &'a Counters,
    pub counter: &'a Counter,
    request: Request,
    granted: u64,
}

impl Tenure<'_> {
    pub fn fail(&self, why: String) {
        self.counters
            .shared
            .ledger
            .fail(format!("process {} at {:?}: {why}", self.request.process, self.counter.place));
    }

    fn fail_unless_excused(&self, why: String) {
        if !self.counters.is_excused(self.request) {
            self.fail(why);
        }
    }

    /// Runs an operation that must fail if another process has had the lock before it began.
    pub async fn guard<T, E>(&self, what: &str, operation: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let is_superseded = self.counter.last_granted.get() > self.granted;
        self.counters.shared.ledger.tick();
        let output = operation.await?;
        if is_superseded {
            self.fail(format!("{what} succeeds after another process has had the lock"));
        }
        Ok(output)
    }

    /// Checks the value that a read has found.
    pub fn note_read(&self, value: u64) {
        let floor = self.counter.acknowledged.borrow().last().copied().unwrap_or(0);
        tracing::info!("reads {value} at {:?}", self.counter.place);
        self.counters.shared.ledger.work.update(|(writes, reads)| (writes, reads + 1));
        if value < floor {
            self.fail_unless_excused(format!("the counter reads as {value} after {floor} was acknowledged"));
        }
    }

    /// Checks and notes a durable update.
    pub fn note_update(&self, value: u64) {
        tracing::info!("has stored {value} at {:?}", self.counter.place);
        self.counters.shared.ledger.work.update(|(writes, reads)| (writes + 1, reads));
        self.counters.progress.borrow_mut().insert(self.request.process);
        if !self.counter.acknowledged.borrow_mut().insert(value) {
            self.fail(format!("two updates to {value} were acknowledged"));
        }
    }
}

impl Drop for Tenure<'_> {
    fn drop(&mut self) {
        self.counter.holders.borrow_mut().remove(&self.request.process);
    }
}
