//! Tests repair against a block-level model of the replicas of one chunk.
//!
//! The model's chunk servers track each block's value and whether it is readable, and they rebuild as real servers do.
//! The test detects two failures: deleting the last replica that could read a block, and a chunk that stays torn or
//! over-replicated although nothing prevents its repair.

use crate::support::{SECOND, World};
use cairn_meta::Command;
use cairn_stdx::Rng;
use cairn_types::{ChunkVersion, ClientId, CsId, Epoch, InodeId, VolumeId};
use cairn_wire::mds::*;
use std::collections::BTreeMap;

const BLOCKS: usize = 4;
const CAPACITY: u64 = 1 << 40;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Block {
    value: u64,
    readable: bool,
    /// Written or copied since its server joined the set.
    fresh: bool,
    /// No source could give it: it is asked for whenever the copy is brought up to date.
    given_up: bool,
}

#[derive(Clone, Debug)]
struct Copy {
    version: ChunkVersion,
    /// With which version its server joined the set, while the copy is being made.
    joined: Option<ChunkVersion>,
    /// It began with nothing.
    anew: bool,
    /// With which version its server joined the set when it was last completed, and what was told of that.
    rebuilt: Option<(ChunkVersion, OrderDone)>,
    blocks: [Block; BLOCKS],
}

#[derive(Default, Debug)]
struct Server {
    up: bool,
    full: bool,
    copy: Option<Copy>,
    done: Vec<OrderDone>,
}

struct Model {
    world: World,
    servers: BTreeMap<CsId, Server>,
    session: ClientId,
    volume: VolumeId,
    epoch: Epoch,
    truth: [u64; BLOCKS],
    /// What happened, to be read when it fails.
    log: Vec<String>,
}

impl Model {
    fn new(hosts: u8, replicas: &str) -> Self {
        let mut world = World::new();
        let servers = (0..hosts).map(|host| (world.server(host, CAPACITY), Server { up: true, ..Server::default() }));
        let servers = servers.collect();
        let session = world.session();
        let redundancy = Some(replicas.parse().unwrap());
        let options = VolumeOptions { redundancy, chunk_size: Some(1 << 20), ..VolumeOptions::default() };
        let volume = world.volume(session, "v", options).volume;
        let epoch = world.acquire(session, volume, LeaseMode::Exclusive).unwrap().epoch;
        let mut model = Self { world, servers, session, volume, epoch, truth: [0; BLOCKS], log: Vec::new() };
        let allocate = MdsRequest::ChunkAllocate { volume, epoch, indexes: vec![0] };
        model.world.call(session, allocate).unwrap();
        let entry = model.entry();
        for replica in &entry.replicas {
            let blocks = [Block { value: 0, readable: true, fresh: false, given_up: false }; BLOCKS];
            let copy = Copy { version: entry.version, joined: None, anew: false, rebuilt: None, blocks };
            model.servers.get_mut(&replica.cs).unwrap().copy = Some(copy);
        }
        model.run(5, SECOND);
        model
    }

    fn entry(&self) -> ChunkEntry {
        self.world.chunks(self.volume).remove(0)
    }

    fn state(&self, cs: CsId) -> CsState {
        self.world.meta.servers().find(|(other, _)| *other == cs).unwrap().1
    }

    fn in_use(&self) -> Vec<CsId> {
        self.servers.keys().copied().filter(|cs| self.state(*cs) != CsState::Dropped).collect()
    }

    /// Whether the copy on `cs` could give a block as it was last written.
    fn gives(&self, cs: CsId, block: usize) -> bool {
        let copy = self.servers[&cs].copy.as_ref();
        copy.is_some_and(|copy| copy.blocks[block].readable && copy.blocks[block].value == self.truth[block])
    }

    /// The servers whose copy could give a block.
    fn givers(&self, block: usize) -> Vec<CsId> {
        self.in_use().into_iter().filter(|cs| self.gives(*cs, block)).collect()
    }

    fn is_deleting(&self, cs: CsId) -> bool {
        self.world.meta.orders_for(cs, 64).iter().any(|order| matches!(order, CsOrder::Delete { .. }))
    }

    fn beat(&mut self, cs: CsId, done: Vec<OrderDone>, damaged: Vec<u32>) -> Vec<CsOrder> {
        let chunk = self.entry().chunk;
        let used = if self.servers[&cs].full { CAPACITY } else { 1 << 30 };
        let stats = CsStats { capacity: CAPACITY, used, ..CsStats::default() };
        let damaged = damaged.into_iter().map(|block| (chunk, block)).collect();
        let request = MdsRequest::CsHeartbeat { cs, boot: 1, stats, done, damaged, failed: None };
        let MdsReply::Orders(orders) = self.world.call(ClientId(0), request).unwrap() else { panic!("orders") };
        self.note_set();
        orders
    }

    fn note_set(&mut self) {
        let entry = self.entry();
        let replicas =
            entry.replicas.iter().map(|r| format!("{}{}", r.cs, if r.role == ReplicaRole::Current { "" } else { "*" }));
        let line = format!("    {}: {}", entry.version, replicas.collect::<Vec<_>>().join(" "));
        if self.log.iter().rev().find(|line| line.starts_with("    v")) != Some(&line) {
            self.log.push(line);
        }
    }

    fn heartbeat(&mut self, cs: CsId) {
        if !self.servers[&cs].up || self.state(cs) == CsState::Dropped {
            return;
        }
        let done = std::mem::take(&mut self.servers.get_mut(&cs).unwrap().done);
        for done in &done {
            self.log.push(format!("{cs} {:?} at {}: lost {:?} {:?}", done.kind, done.version, done.lost, done.error));
        }
        for order in self.beat(cs, done, Vec::new()) {
            let done = self.obey(cs, order);
            self.servers.get_mut(&cs).unwrap().done.extend(done);
        }
    }

    fn obey(&mut self, cs: CsId, order: CsOrder) -> Option<OrderDone> {
        let copy = self.servers.get_mut(&cs).unwrap().copy.as_mut();
        match order {
            CsOrder::Raise { chunk, since, version, .. } => {
                let copy = copy.filter(|copy| copy.joined.is_none() && (since..=version).contains(&copy.version));
                let error = copy.is_none().then(|| "no such copy".to_owned());
                copy.into_iter().for_each(|copy| copy.version = version);
                Some(OrderDone::new(chunk, version, OrderKind::Raise, error))
            }
            CsOrder::Delete { chunk, version } => {
                let error = copy.filter(|copy| copy.version > version).map(|_| "newer".to_owned());
                if error.is_none() {
                    self.lose(cs);
                }
                Some(OrderDone::new(chunk, version, OrderKind::Delete, error))
            }
            CsOrder::Check { chunk } | CsOrder::Repair { chunk, .. } => {
                let copy = copy.filter(|copy| copy.joined.is_none())?;
                let lost = copy.blocks.iter().position(|block| !block.readable).map(|block| block as u32);
                Some(OrderDone { lost, ..OrderDone::new(chunk, copy.version, OrderKind::Check, None) })
            }
            CsOrder::Rebuild { entry, sources, .. } => self.rebuild(cs, &entry, &sources),
            CsOrder::VerifyRate { .. }
            | CsOrder::Level(_)
            | CsOrder::Fence(_)
            | CsOrder::KeepOwn { .. }
            | CsOrder::ArchiveNeeds { .. } => None,
        }
    }

    /// The copy on `cs` is no more: no other may be without what it could give.
    fn lose(&mut self, cs: CsId) {
        let given: Vec<usize> = (0..BLOCKS).filter(|block| self.gives(cs, *block)).collect();
        let old = self.servers.get_mut(&cs).unwrap().copy.take();
        self.log.push(format!("{cs} loses its copy"));
        for block in given {
            assert!(!self.givers(block).is_empty(), "block {block} is gone with {cs}: {old:?}\n{}", self.story());
        }
    }

    fn rebuild(&mut self, cs: CsId, entry: &ChunkEntry, sources: &[(CsId, std::net::SocketAddr)]) -> Option<OrderDone> {
        let joined = entry.replicas.iter().find(|replica| replica.cs == cs).unwrap().since;
        let done = |error: Option<&str>| {
            OrderDone::new(entry.chunk, entry.version, OrderKind::Rebuild, error.map(str::to_owned))
        };
        let server = self.servers.get_mut(&cs).unwrap();
        if server.full && server.copy.is_none() {
            return Some(done(Some("no space")));
        }
        let anew = server.copy.is_none();
        let blocks = [Block::default(); BLOCKS];
        let none = Copy { version: entry.version, joined: None, anew, rebuilt: None, blocks };
        let copy = server.copy.get_or_insert(none);
        if copy.version > entry.version {
            return None;
        }
        if let Some((_, told)) = copy.rebuilt.as_ref().filter(|(done, _)| *done == joined) {
            copy.version = entry.version;
            return Some(OrderDone { version: entry.version, ..told.clone() });
        }
        if copy.joined != Some(joined) {
            copy.blocks.iter_mut().for_each(|block| block.fresh = false);
            copy.joined = Some(joined);
        }
        copy.version = entry.version;
        let mut copy = copy.clone();
        let mut lost = None;
        let mut all_answered = true;
        for index in 0..BLOCKS {
            let own = copy.blocks[index];
            let is_wanted = copy.anew || own.given_up || own.value != self.truth[index];
            if own.fresh || !is_wanted {
                continue;
            }
            let mut found = None;
            for (source, _) in sources {
                let server = &self.servers[source];
                let there = server.copy.as_ref().filter(|copy| copy.version == entry.version && copy.joined.is_none());
                match there.filter(|_| server.up) {
                    Some(there) if there.blocks[index].readable => found = Some(there.blocks[index].value),
                    Some(_) => {}
                    None => all_answered = false,
                }
            }
            match found {
                Some(value) => copy.blocks[index] = Block { value, readable: true, fresh: true, given_up: false },
                None if !all_answered => return None,
                None => {
                    copy.blocks[index] =
                        Block { value: self.truth[index], readable: false, fresh: false, given_up: true };
                    lost = lost.or(Some(index as u32));
                }
            }
        }
        let sources = sources.iter().map(|(source, _)| *source).collect();
        let done = OrderDone { lost, sources, ..done(None) };
        copy.joined = None;
        copy.anew = false;
        copy.rebuilt = Some((joined, done.clone()));
        self.servers.get_mut(&cs).unwrap().copy = Some(copy);
        Some(done)
    }

    /// A holder writes one block, and has those taken out of the set that do not take it.
    fn write(&mut self, block: usize) {
        for _ in 0..12 {
            let entry = self.entry();
            let current = entry.replicas.iter().filter(|replica| replica.role == ReplicaRole::Current).count();
            if current < usize::from(entry.minimum) {
                return;
            }
            let refuses = |replica: &&Replica| {
                let server = &self.servers[&replica.cs];
                let takes = |copy: &Copy| match replica.role {
                    ReplicaRole::Current => copy.joined.is_none() && copy.version >= replica.since,
                    // One that has just ended serves on as before until it is told.
                    ReplicaRole::Rebuilding => copy.version == entry.version,
                };
                !server.up || !server.copy.as_ref().is_some_and(takes)
            };
            let Some(bad) = entry.replicas.iter().find(refuses).map(|replica| replica.cs) else {
                self.truth[block] += 1;
                self.log.push(format!("block {block} is written to {:?}", entry.replicas));
                let written = Block { value: self.truth[block], readable: true, fresh: true, given_up: false };
                for replica in &entry.replicas {
                    let copy = self.servers.get_mut(&replica.cs).unwrap().copy.as_mut().unwrap();
                    copy.version = entry.version;
                    copy.blocks[block] = written;
                }
                return;
            };
            let is_up = self.servers[&bad].up;
            let chunks = if is_up { vec![entry.chunk] } else { Vec::new() };
            let answering = self.servers.iter().filter(|(_, server)| server.up).map(|(cs, _)| *cs).collect();
            let volume = self.volume;
            let epoch = self.epoch;
            let failed = MdsRequest::ReplicaFailed { volume, epoch, cs: bad, chunks, answering };
            self.world.call(self.session, failed).unwrap();
            if self.entry().version == entry.version {
                return;
            }
        }
    }

    /// A block becomes unreadable. One whose other copies are all on their way out, or not complete, does not: that
    /// would be nobody's fault.
    fn rot(&mut self, cs: CsId, block: usize) {
        let others: Vec<CsId> = self.givers(block).into_iter().filter(|other| *other != cs).collect();
        let making: Vec<Replica> = self.entry().replicas;
        let is_made = |cs| making.iter().any(|other| other.cs == cs && other.role == ReplicaRole::Rebuilding);
        let is_held = others.is_empty() || others.iter().any(|other| !self.is_deleting(*other) && !is_made(*other));
        if !self.servers[&cs].up || !is_held || self.state(cs) == CsState::Dropped {
            return;
        }
        let Some(copy) = &mut self.servers.get_mut(&cs).unwrap().copy else { return };
        if std::mem::replace(&mut copy.blocks[block].readable, false) {
            self.log.push(format!("block {block} rots on {cs}"));
            self.beat(cs, Vec::new(), vec![block as u32]);
        }
    }

    fn silence(&mut self, cs: CsId, state: CsState) {
        self.log.push(format!("{cs} is {state:?}"));
        let server = self.servers.get_mut(&cs).unwrap();
        server.up = false;
        server.done.clear();
        let wall_ns = self.world.wall_ns;
        self.world.command(Command::CsSilent { cs, state, wall_ns }).unwrap();
    }

    fn remove(&mut self, cs: CsId, force: bool, cancel: bool) -> bool {
        // As the client does: it looks first.
        let examine = MdsRequest::CsExamine { cs, volume: VolumeId(0), index: 0 };
        let refusal = match self.world.meta.query(&examine) {
            Ok(MdsReply::CsExamined { drain, .. }) => drain.filter(|_| !force && !cancel),
            _ => return false,
        };
        if let Some(why) = refusal {
            self.log.push(format!("{cs} is not drained: {why}"));
            return false;
        }
        let answer = self.world.call(self.session, MdsRequest::CsRemove { cs, force, cancel });
        self.log.push(format!("remove {cs}, force {force}, cancel {cancel}: {:?}", answer.as_ref().err()));
        if answer.is_ok() && force {
            self.lose(cs);
        }
        answer.is_ok()
    }

    fn set_replicas(&mut self, replicas: &str) {
        self.log.push(format!("replicas {replicas}"));
        let pairs = vec![("replicas".into(), replicas.into())];
        self.world.call(self.session, MdsRequest::AttributesSet { inode: InodeId(self.volume.0), pairs }).unwrap();
    }

    fn step(&mut self, rng: &mut Rng) {
        let all = self.in_use();
        let cs = *rng.choose(&all).unwrap();
        let block = rng.below(BLOCKS as u64) as usize;
        match rng.below(40) {
            0..=3 => self.write(block),
            4..=16 => self.heartbeat(cs),
            17..=21 => self.rot(cs, block),
            22..=23 => self.silence(cs, CsState::Inactive),
            24 if !self.servers[&cs].up => self.silence(cs, CsState::Offline),
            25..=28 => self.servers.get_mut(&cs).unwrap().up = true,
            29 => {
                let server = self.servers.get_mut(&cs).unwrap();
                server.full = !server.full;
            }
            30 => drop(self.remove(cs, false, rng.chance(1, 3))),
            31 if !self.servers[&cs].up => drop(self.remove(cs, true, false)),
            32 => self.set_replicas(["1", "2", "2:2", "3:2"][rng.below(4) as usize]),
            33 => {
                let volume = self.volume;
                let epoch = self.epoch;
                let chunk = self.entry().chunk;
                let request = MdsRequest::ReplicaFull { volume, epoch, cs, chunk };
                // Refused when no other place has room.
                drop(self.world.call(self.session, request));
            }
            34 => self.run(20, SECOND),
            _ => self.world.tick(SECOND),
        }
        self.note_set();
    }

    fn run(&mut self, rounds: u64, pause_ns: u64) {
        let all: Vec<CsId> = self.servers.keys().copied().collect();
        for _ in 0..rounds {
            all.iter().for_each(|cs| self.heartbeat(*cs));
            self.world.tick(pause_ns);
            self.note_set();
        }
    }

    fn story(&self) -> String {
        let copies: Vec<String> =
            self.servers.iter().map(|(cs, s)| format!("{cs} {:?}: {s:?}", self.state(*cs))).collect();
        let stat = self.world.meta.chunk_counts();
        let last = self.log.len().saturating_sub(60);
        format!("{}\n{:#?}\n{}\n{stat:?}", self.log[last..].join("\n"), self.entry().replicas, copies.join("\n"))
    }

    /// Everything is back, and nothing happens any more.
    fn rest(&mut self) {
        for cs in self.in_use() {
            let server = self.servers.get_mut(&cs).unwrap();
            server.up = true;
            server.full = false;
        }
        self.log.push("all are back".into());
        self.run(300, SECOND);
        // Copies are read through once an hour.
        let is_healthy = |model: &Self| {
            let counts = model.world.meta.chunk_counts();
            let stat = model.world.stat();
            counts.healthy == 1 && counts.deleting == 0 && stat.damaged == 0
        };
        for _ in 0..2 {
            if !is_healthy(self) {
                self.run(400, 10 * SECOND);
                self.run(100, SECOND);
            }
        }
        let before = self.entry();
        self.run(100, SECOND);
        assert_eq!(self.entry(), before, "it does not come to rest: {}", self.story());
        self.world.meta.check();
    }

    fn check_rest(&mut self, wanted: usize) {
        let is_union_whole = (0..BLOCKS).all(|block| !self.givers(block).is_empty());
        let servers = self.in_use().len();
        self.rest();
        let entry = self.entry();
        let is_whole = |cs: CsId| (0..BLOCKS).all(|block| self.gives(cs, block));
        let copies = self.servers.values().filter(|server| server.copy.is_some()).count();
        let active = self.in_use().into_iter().filter(|cs| self.state(*cs) == CsState::Active).count();
        let wanted = wanted.min(active);
        if copies == self.in_use().len() {
            // Nowhere to gather them: that shows.
            let counts = self.world.meta.chunk_counts();
            assert!(copies <= wanted + 1 || counts.degraded + counts.urgent == 1, "{}", self.story());
            return;
        }
        assert!(copies <= wanted + 1, "too many copies: {}", self.story());
        if is_union_whole && servers > wanted + 1 {
            assert!(entry.replicas.iter().all(|replica| is_whole(replica.cs)), "not whole: {}", self.story());
            assert_eq!((entry.replicas.len(), copies), (wanted, wanted), "{}", self.story());
            let is_draining = |cs: &CsId| self.state(*cs) == CsState::Draining;
            assert!(!self.in_use().iter().any(is_draining), "a drain does not end: {}", self.story());
        }
    }
}

#[test]
fn what_any_copy_can_give_is_kept_and_gathered_whatever_happens() {
    let seeds = std::env::var("CAIRN_TORN_SEEDS").map_or(0..cairn_testkit::size(60, 300), |seeds| {
        let (from, to) = seeds.split_once("..").expect("from..to");
        from.parse().unwrap()..to.parse().unwrap()
    });
    for seed in seeds {
        let mut rng = Rng::new(seed);
        let mut model = Model::new(2 + rng.below(5) as u8, ["1", "2", "3:2"][rng.below(3) as usize]);
        model.log.push(format!("seed {seed}"));
        for _ in 0..rng.below(120) {
            model.step(&mut rng);
        }
        model.world.meta.check();
        model.set_replicas("2");
        model.check_rest(2);
    }
}

#[test]
fn a_repair_that_read_errors_hold_up_is_not_blamed_on_space() {
    let mut model = Model::new(3, "3:2");
    crate::colocation::finalize(&mut model.world, model.session);
    for cs in model.in_use() {
        model.beat(cs, Vec::new(), vec![1]);
    }
    let why = model.world.stat().stuck.expect("no host is left for a new replica");
    assert!(why.contains("are unreadable or corrupt") && !why.contains("delete data"), "{why}");
}
