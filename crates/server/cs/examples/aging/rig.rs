//! A store on simulated drives, in simulated time.

use crate::drive::{Drive, SSD};
use cairn_store::{Store, StoreOptions, StoreOutput, StoreReply, StoreRequest};
use cairn_types::{Duration, Instant};

pub struct Rig {
    pub store: Store,
    pub out: StoreOutput,
    pub main: Drive,
    copy: Drive,
    size: u64,
    pub now: Instant,
}

impl Rig {
    pub fn new(main: Drive, size: u64, options: StoreOptions) -> Self {
        let store = Store::new(size, options);
        let mut rig = Self { store, out: StoreOutput::default(), main, copy: Drive::new(SSD), size, now: Instant(0) };
        rig.reopen();
        rig.store.upgrade_format();
        while rig.step(None) {}
        rig
    }

    /// Opens the store again as after a kill, so nothing is in memory. Returns the reads of the main disk.
    pub fn reopen(&mut self) -> u64 {
        let before = self.main.reads;
        self.store = Store::new(self.size, self.store.options().clone());
        self.store.start(&mut self.out);
        while self.step(None) {}
        self.out.opened.take().expect("opening ends").expect("the store opens");
        self.main.reads - before
    }

    /// The same after a planned stop.
    pub fn restart(&mut self) -> u64 {
        self.call(StoreRequest::Checkpoint);
        self.reopen()
    }

    /// Goes on to the next answer, completion or `wake_at`; false when there is none.
    pub fn step(&mut self, wake_at: Option<Instant>) -> bool {
        self.store.turn(&mut self.out);
        for request in self.out.disk.drain(..) {
            self.main.submit(self.now, request);
        }
        for request in self.out.index_copy.drain(..) {
            self.copy.submit(self.now, request);
        }
        if !self.out.done.is_empty() {
            return true;
        }
        let times = [self.main.due(self.now), self.copy.due(self.now), wake_at];
        let Some(next) = times.into_iter().flatten().min() else { return false };
        self.now = self.now.max(next);
        if let Some(done) = self.main.complete(self.now) {
            self.store.disk_done(done, &mut self.out);
        }
        if let Some(done) = self.copy.complete(self.now) {
            self.store.index_copy_done(done, &mut self.out);
        }
        true
    }

    pub fn call(&mut self, request: StoreRequest) -> StoreReply {
        self.store.submit(0, request, &mut self.out);
        let mut answer = None;
        while self.step(None) {
            answer = answer.or(self.out.done.pop());
        }
        answer.expect("a request is answered").1.expect("a request succeeds")
    }

    /// Runs streams of requests, each with `depth` in flight, until `next` has no more for any. Returns the time.
    pub fn run(&mut self, streams: u64, depth: u64, mut next: impl FnMut(u64) -> Option<StoreRequest>) -> Duration {
        let began = self.now;
        let mut ready: Vec<u64> = (0..streams * depth).collect();
        loop {
            for token in ready.drain(..) {
                if let Some(request) = next(token / depth) {
                    self.store.submit(token, request, &mut self.out);
                }
            }
            if !self.step(None) {
                return self.now.saturating_since(began);
            }
            for (token, answer) in self.out.done.drain(..) {
                answer.expect("a request succeeds");
                ready.push(token);
            }
        }
    }
}
