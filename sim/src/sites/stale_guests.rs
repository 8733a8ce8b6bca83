//! A host stalls or dies under a guest that can migrate, and the guest may be started elsewhere meanwhile. Design:
//! `docs/design/simulator.md`, "Migrations".

use super::migration::Hypervisor;
use super::{Sites, Verdict};
use crate::checkers::shadow::{Broken, Invariant};
use crate::world::{MS, NodeIndex, SECOND};
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply, BlockResult};
use cairn_types::{BLOCK_SIZE, Duration};
use std::rc::Rc;

const ROUNDS: usize = 6;
/// Long enough for a session to expire, and for a successor to write after that.
const ABSENCE: u64 = 25 * SECOND;

struct Scene<'a> {
    sites: &'a mut Sites,
    hosts: [Rc<Hypervisor>; 3],
    first_process: usize,
    /// The host of the guest that is meant to run.
    current: usize,
    last_writer: usize,
    /// The byte of the last write that a guest was meant to make.
    content: u8,
}

fn require(holds: bool, invariant: Invariant, detail: String) -> Verdict {
    if holds { Ok(()) } else { Err(Box::new(Broken { invariant, detail })) }
}

fn write(byte: u8) -> BlockOp {
    BlockOp::Write { offset: 0, data: Buf::copy_from(&[byte; BLOCK_SIZE]), fua: false }
}

impl Scene<'_> {
    fn run(&mut self, host: usize, op: BlockOp) -> Verdict<BlockResult> {
        let host = Rc::clone(&self.hosts[host]);
        self.sites.check("a command", async move |_| Ok(host.run(op).await))
    }

    fn write(&mut self) -> Verdict<bool> {
        let is_written = self.run(self.current, write(self.content + 1))?.is_ok();
        if is_written {
            self.content += 1;
            self.last_writer = self.current;
        }
        Ok(is_written && self.run(self.current, BlockOp::Flush)?.is_ok())
    }

    fn must_write(&mut self) -> Verdict {
        require(self.write()?, Invariant::I17, format!("the guest on host {} cannot write", self.current))
    }

    fn must_read(&mut self) -> Verdict {
        let read = self.run(self.current, BlockOp::Read { offset: 0, len: BLOCK_SIZE as u32 })?;
        let found = if let Ok(BlockReply::Data(pieces)) = &read { Some(pieces[0][0]) } else { None };
        let detail = format!("the guest reads {found:?} after writing {}: {:?}", self.content, read.err());
        require(
            found == Some(self.content),
            if found.is_some() { Invariant::Continuity } else { Invariant::I17 },
            detail,
        )
    }

    fn set_attached(&mut self, host: usize, is_attached: bool) {
        self.hosts[host].wants_volume.set(is_attached);
        let pause = self.sites.rng.range(SECOND, 3 * SECOND);
        self.sites.run_for(pause);
    }

    fn other_host(&mut self) -> usize {
        (self.current + 1 + self.sites.rng.below(2) as usize) % self.hosts.len()
    }

    fn migrate(&mut self) -> Verdict {
        let source = self.current;
        let destination = self.other_host();
        self.set_attached(destination, true);
        self.must_write()?;
        self.current = destination;
        self.must_read()?;
        if self.sites.rng.chance(1, 2) {
            self.must_write()?;
        }
        let is_kept = self.sites.rng.chance(2, 3);
        self.set_attached(source, is_kept);
        Ok(())
    }

    fn take_host_away(&mut self) {
        let index = self.first_process + self.current;
        match self.sites.rng.below(3) {
            0 => self.sites.freeze_for(index, ABSENCE),
            1 => self.sites.kill_for(index, ABSENCE),
            _ => {
                let own = self.sites.processes[index].machine.nodes.clone();
                let all = (0..self.sites.world.nodes.len()).map(NodeIndex);
                let others = all.filter(|node| !own.contains(node)).collect();
                self.sites.cut_both_ways(own, others, ABSENCE);
            }
        }
    }

    fn round(&mut self) -> Verdict {
        for _ in 0..self.sites.rng.below(3) {
            self.migrate()?;
        }
        let away = self.current;
        let returns_at = self.sites.world.now() + ABSENCE;
        // A host that has written last and is still attached can go on without a word.
        let is_provable = self.last_writer == away || !self.hosts[self.last_writer].wants_volume.get();
        self.take_host_away();
        let has_successor = self.sites.rng.chance(2, 3);
        if has_successor {
            let delay = self.sites.rng.range(MS, 8 * SECOND);
            self.sites.run_for(delay);
            self.current = self.other_host();
            self.hosts[self.current].wants_volume.set(true);
            // A successor that boots has only read so far, and will write by what it has read.
            if self.sites.rng.chance(1, 3) { self.must_read() } else { self.must_write() }?;
            require(self.sites.world.now() < returns_at, Invariant::I17, "the successor has waited".to_owned())?;
        }
        // The guest's request may wait in the stalled host, or come when that is back.
        let asks_at = returns_at - SECOND + self.sites.rng.range(MS, 8 * SECOND);
        self.sites.run_for(asks_at.saturating_sub(self.sites.world.now()));
        if has_successor {
            let stale = self.run(away, write(u8::MAX))?;
            require(stale.is_err(), Invariant::Continuity, "a stale guest has written after its successor".to_owned())?;
            self.set_attached(away, false);
            self.must_write()?;
        } else if !self.write()? {
            require(!is_provable, Invariant::I17, "a guest has lost its disk, and nobody has written".to_owned())?;
            self.set_attached(away, false);
            self.set_attached(away, true);
        }
        self.sites.shared.commands.set(self.sites.shared.commands.get() + 1);
        self.must_read()
    }
}

impl Sites {
    pub(super) fn run_stale_guests(&mut self) -> Verdict {
        self.set_up(Duration::ZERO)?;
        let hosts: [Rc<Hypervisor>; 3] = Default::default();
        let first_process = self.processes.len();
        for (name, host) in ["first", "second", "third"].into_iter().zip(&hosts) {
            self.add_hypervisor(name, Rc::clone(host), None);
        }
        let mut scene = Scene { sites: self, hosts, first_process, current: 0, last_writer: 0, content: 0 };
        scene.set_attached(0, true);
        scene.must_write()?;
        (0..ROUNDS).try_for_each(|_| scene.round())
    }
}
