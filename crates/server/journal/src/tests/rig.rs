//! A journal over two simulated disks that complete requests in a random order.

use crate::{Config, Device, Journal, Output, format};
use cairn_env::{Buf, DiskDone, DiskOp, DiskRequest, IoId};
use cairn_env_sim::SimDisk;
use cairn_stdx::Rng;

pub const BLOCK: usize = 4096;
pub const ID: [u8; 16] = *b"a journal's name";

pub struct Rig {
    pub main: SimDisk,
    pub log: SimDisk,
    pub journal: Journal,
    pub out: Output,
    pub rng: Rng,
    /// While true, the main disk completes nothing.
    pub main_stalls: bool,
    pub main_reads: u64,
}

/// Runs the requests that format a device.
pub fn apply(disk: &mut SimDisk, ops: Vec<DiskOp>) {
    for op in ops {
        disk.submit(DiskRequest { io: IoId(0), op });
        disk.complete(IoId(0)).unwrap().result.unwrap();
    }
}

fn open(main: &SimDisk, log: &SimDisk, session: u64) -> (Journal, Output) {
    let mut out = Output::default();
    let config = Config { id: ID, log_size: log.size(), main_size: main.size(), session, writes_back: true };
    (Journal::open(config, &mut out), out)
}

impl Rig {
    pub fn new(seed: u64, main_blocks: u64, log_blocks: u64) -> Self {
        let mut log = SimDisk::new(log_blocks * 4096);
        apply(&mut log, format::create(ID, log_blocks * 4096));
        Self::over(seed, SimDisk::new(main_blocks * 4096), log)
    }

    pub fn over(seed: u64, main: SimDisk, log: SimDisk) -> Self {
        let (journal, out) = open(&main, &log, seed);
        Self { main, log, journal, out, rng: Rng::new(seed), main_stalls: false, main_reads: 0 }
    }

    pub fn submit(&mut self, io: u64, op: DiskOp) {
        self.journal.submit(DiskRequest { io: IoId(io), op }, &mut self.out);
    }

    fn dispatch(&mut self) {
        for (device, request) in self.out.disk.drain(..) {
            self.main_reads += u64::from(device == Device::Main && matches!(request.op, DiskOp::Read { .. }));
            if device == Device::Main { &mut self.main } else { &mut self.log }.submit(request);
        }
    }

    /// Completes one device request. Returns false if there is none.
    pub fn step(&mut self) -> bool {
        self.dispatch();
        let use_main = !self.main_stalls && !self.main.is_idle() && (self.log.is_idle() || self.rng.chance(1, 3));
        let disk = if use_main { &mut self.main } else { &mut self.log };
        // Often the newest one, so that some requests stay in flight for long.
        let newest = disk.pending().last().filter(|_| self.rng.chance(3, 4));
        let done = match newest {
            Some(io) => disk.complete(io),
            None => disk.complete_next(&mut self.rng),
        };
        let Some(done) = done else { return false };
        self.journal.disk_done(done, &mut self.out);
        self.dispatch();
        true
    }

    pub fn settle(&mut self) {
        while self.step() {}
    }

    pub fn run(&mut self, op: DiskOp) -> DiskDone {
        self.submit(u64::MAX, op);
        self.settle();
        self.out.done.pop().expect("the request has ended")
    }

    pub fn write(&mut self, block: u64, bytes: &[u8]) {
        self.run(DiskOp::Write { offset: block * 4096, bufs: vec![Buf::copy_from(bytes)] }).result.unwrap();
    }

    pub fn read(&mut self, block: u64, count: u32) -> DiskDone {
        self.run(DiskOp::Read { offset: block * 4096, len: count * 4096 })
    }

    pub fn drain(&mut self) {
        self.settle();
        self.journal.write_back(&mut self.out);
        self.settle();
    }

    /// Ends the process, with or without a power cut, and begins to open the journal again.
    pub fn crash(&mut self, power_cut: bool) {
        self.dispatch();
        for disk in [&mut self.main, &mut self.log] {
            if power_cut { disk.power_cut(&mut self.rng) } else { disk.kill(&mut self.rng) }
        }
        (self.journal, self.out) = open(&self.main, &self.log, self.rng.next_u64());
    }
}
