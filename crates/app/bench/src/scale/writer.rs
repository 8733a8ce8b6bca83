//! A client that writes one block after the other to the chunks of its volume, each durably.

use super::population::{CHUNK_SIZE, WRITER_CHUNKS};
use cairn_client::{ClientCore, Completion, CoreConfig, OnNoSpace, SizeRule, VolumeHandle};
use cairn_env::BufMut;
use cairn_env::block::{BlockOp, BlockResult};
use cairn_stdx::Rng;
use cairn_types::{BLOCK_SIZE_U64, Duration, HostId, Instant, VolumeId};
use cairn_wire::mds::{LeaseMode, SessionKind};
use cairn_wire::{Effects, Event, Now, Process};
use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;

const WRITE_EVERY: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
enum State {
    Closed,
    Waiting,
    Open(VolumeHandle),
    Failed(VolumeHandle),
}

pub struct Writer {
    core: ClientCore,
    volume: VolumeId,
    state: Rc<Cell<State>>,
    written: Rc<Cell<u64>>,
    next_at: Instant,
}

impl Writer {
    pub fn new(volume: VolumeId, mds: &[SocketAddr]) -> Self {
        let config = CoreConfig {
            mds: mds.to_vec(),
            host: HostId([0xff; 16]),
            host_name: "clients".into(),
            purpose: "writer".into(),
            kind: SessionKind::Client,
            on_no_space: OnNoSpace::Fail,
        };
        let core = ClientCore::new(config, Rng::new(u64::from_le_bytes(cairn_env_real::random_bytes())));
        Self { core, volume, state: Rc::new(Cell::new(State::Closed)), written: Rc::default(), next_at: Instant(0) }
    }

    /// Writes that have succeeded.
    pub fn written(&self) -> u64 {
        self.written.get()
    }

    fn go_on(&mut self, now: Now, out: &mut Effects) {
        let state = Rc::clone(&self.state);
        match self.state.replace(State::Waiting) {
            State::Waiting => {}
            State::Closed => {
                let done = move |opened: Result<_, _>| state.set(opened.map_or(State::Closed, State::Open));
                self.core.open(now, self.volume, LeaseMode::Exclusive, SizeRule::Fixed, Box::new(done), out);
            }
            State::Open(handle) => {
                let written = Rc::clone(&self.written);
                let mut data = BufMut::zeroed(BLOCK_SIZE_U64 as usize);
                data[..8].copy_from_slice(&now.wall_ns.to_le_bytes());
                let offset = written.get() % WRITER_CHUNKS * CHUNK_SIZE;
                let done = move |result: BlockResult| {
                    written.set(written.get() + u64::from(result.is_ok()));
                    state.set(result.map_or(State::Failed(handle), |_| State::Open(handle)));
                };
                let write = BlockOp::Write { offset, data: data.freeze(), fua: true };
                self.core.submit(now, handle, write, Box::new(done), out);
            }
            State::Failed(handle) => self.core.release(now, handle, Box::new(move || state.set(State::Closed)), out),
        }
    }
}

impl Process for Writer {
    fn step(&mut self, now: Now, event: Event, out: &mut Effects) {
        if matches!(event, Event::Turn) && now.mono >= self.next_at {
            self.next_at = now.mono + WRITE_EVERY;
            self.go_on(now, out);
        }
        self.core.step(now, event, out);
        self.core.take_completions().into_iter().for_each(Completion::run);
        out.wake_at(self.next_at);
    }
}
