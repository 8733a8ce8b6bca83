//! Drives a store on the calling thread, and counts what it asks of the device.
//!
//! The device completes the oldest requests first, a limited number in each step. A step is what a chunk server does in
//! one turn: it takes completions and new requests, and calls [`Store::turn`]. Flushes are only counted.

use super::device::SparseDevice;
use crate::cpu::thread_time;
use cairn_env::{Buf, DiskDone, DiskOp, DiskRequest};
use cairn_store::aged::VOLUME;
use cairn_store::{Notice, Store, StoreOptions, StoreOutput, StoreRequest};
use cairn_types::{Epoch, Sequence};
use std::collections::VecDeque;
use std::io::{Error, Result};
use std::time::Duration;

const COMPLETIONS_PER_STEP_MAX: usize = 32;
/// A chunk server flushes by itself after this many writes, and then they are settled.
const UNSETTLED_WRITES_MAX: u64 = 8192;
/// The token of flushes and settled marks, which are not part of a load.
const UPKEEP_TOKEN: u64 = 0;
pub const EPOCH: Epoch = Epoch(1);

#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub requests: u64,
    pub reads: u64,
    pub writes: u64,
    pub written_bytes: u64,
    pub flushes: u64,
    /// In the store, without the device.
    pub cpu: Duration,
}

impl Counts {
    fn since(self, before: Self) -> Self {
        Self {
            requests: self.requests - before.requests,
            reads: self.reads - before.reads,
            writes: self.writes - before.writes,
            written_bytes: self.written_bytes - before.written_bytes,
            flushes: self.flushes - before.flushes,
            cpu: self.cpu - before.cpu,
        }
    }
}

/// What a load has cost.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    pub counts: Counts,
    /// The counts cover this many whole intervals between checkpoints. With none, they cover the whole load.
    pub checkpoints: u64,
    pub longest_step: Duration,
}

pub struct Driver<'a> {
    pub store: Store,
    device: &'a mut SparseDevice,
    out: StoreOutput,
    queue: VecDeque<DiskRequest>,
    counts: Counts,
    longest_step: Duration,
    sequence: u64,
    settled: u64,
}

impl<'a> Driver<'a> {
    /// Opens the store, and says what that has cost.
    pub fn open(device: &'a mut SparseDevice, options: StoreOptions, memory_bytes: u64) -> Result<(Self, Counts)> {
        let mut driver = Self {
            store: Store::new(device.size, options),
            device,
            out: StoreOutput::default(),
            queue: VecDeque::new(),
            counts: Counts::default(),
            longest_step: Duration::ZERO,
            sequence: 0,
            settled: 0,
        };
        driver.store.set_memory(memory_bytes);
        driver.store.start(&mut driver.out);
        while driver.out.opened.is_none() {
            driver.step(Vec::new())?;
        }
        driver.out.opened.take().transpose().map_err(Error::other)?;
        driver.settled = driver.store.settled(VOLUME).1.0;
        driver.sequence = driver.store.tail(VOLUME).last().map_or(driver.settled, |entry| entry.sequence.0);
        let counts = driver.counts;
        Ok((driver, counts))
    }

    /// Gives the store the newest format, as a chunk server does.
    pub fn upgrade_format(&mut self) -> Result<()> {
        self.store.upgrade_format();
        self.run(2, 1, &mut || StoreRequest::Checkpoint).map(drop)
    }

    /// Carries out `count` requests, `depth` at a time. Writes get their sequence here.
    pub fn run(&mut self, count: u64, depth: u64, next: &mut dyn FnMut() -> StoreRequest) -> Result<Cost> {
        let before = self.counts;
        let mut generation = self.store.stats().generation;
        let mut at_checkpoints = Vec::new();
        let mut submitted = 0;
        self.longest_step = Duration::ZERO;
        while self.counts.requests - before.requests < count {
            let mut requests = self.upkeep();
            while submitted < count.min(self.counts.requests - before.requests + depth) {
                submitted += 1;
                requests.push((submitted, self.with_sequence(next())));
            }
            self.step(requests)?;
            if self.store.stats().generation > generation {
                generation += 1;
                at_checkpoints.push(self.counts);
            }
        }
        // A part of an interval has either too few or too many of a checkpoint's writes.
        let counts = match at_checkpoints[..] {
            [first, .., last] => last.since(first),
            _ => self.counts.since(before),
        };
        let checkpoints = at_checkpoints.len().saturating_sub(1) as u64;
        Ok(Cost { counts, checkpoints, longest_step: self.longest_step })
    }

    fn with_sequence(&mut self, mut request: StoreRequest) -> StoreRequest {
        if let StoreRequest::Write { sequence, .. } = &mut request {
            self.sequence += 1;
            *sequence = Sequence(self.sequence);
        }
        request
    }

    fn upkeep(&mut self) -> Vec<(u64, StoreRequest)> {
        if self.sequence - self.settled < UNSETTLED_WRITES_MAX {
            return Vec::new();
        }
        self.settled = self.sequence;
        let settle = StoreRequest::Settle { volume: VOLUME, epoch: EPOCH, sequence: Sequence(self.settled) };
        vec![(UPKEEP_TOKEN, StoreRequest::Flush), (UPKEEP_TOKEN, settle)]
    }

    fn step(&mut self, requests: Vec<(u64, StoreRequest)>) -> Result<()> {
        self.queue.extend(self.out.disk.drain(..));
        if self.queue.is_empty() && requests.is_empty() {
            return Err(Error::other("the store waits, but not for its device"));
        }
        let mut completions = Vec::with_capacity(COMPLETIONS_PER_STEP_MAX);
        while completions.len() < COMPLETIONS_PER_STEP_MAX
            && let Some(request) = self.queue.pop_front()
        {
            completions.push(DiskDone { io: request.io, result: Ok(self.execute(request.op)?) });
        }
        let began = thread_time();
        for done in completions {
            self.store.disk_done(done, &mut self.out);
        }
        for (token, request) in requests {
            self.store.submit(token, request, &mut self.out);
        }
        self.store.turn(&mut self.out);
        let took = thread_time() - began;
        self.counts.cpu += took;
        self.longest_step = self.longest_step.max(took);
        for (token, answer) in self.out.done.drain(..) {
            answer.map_err(Error::other)?;
            self.counts.requests += u64::from(token != UPKEEP_TOKEN);
        }
        self.out.notices.retain(|notice| !matches!(notice, Notice::FormatChanged { .. }));
        self.out.notices.pop().map_or(Ok(()), |notice| Err(Error::other(format!("the store reports {notice:?}"))))
    }

    fn execute(&mut self, op: DiskOp) -> Result<Buf> {
        match op {
            DiskOp::Read { offset, len } => {
                self.counts.reads += 1;
                return self.device.read(offset, len);
            }
            DiskOp::Write { mut offset, bufs } => {
                self.counts.writes += 1;
                for buf in bufs {
                    self.device.write(offset, &buf)?;
                    offset += buf.len() as u64;
                    self.counts.written_bytes += buf.len() as u64;
                }
            }
            DiskOp::Flush => self.counts.flushes += 1,
        }
        Ok(Buf::default())
    }
}
