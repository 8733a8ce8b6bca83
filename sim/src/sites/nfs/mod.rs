//! Two NFS servers of one name, whose clients contend with mounts for locks. Design: `docs/design/simulator.md`, "NFS".

mod coherence;
mod counters;
mod host;
mod mount;
mod portal;

use super::{FAULTS_TIME, Role, STEP_MAX, Sites, Verdict, connect};
use crate::checkers::shadow::Invariant;
use crate::world::{MS, SECOND};
use cairn_env_real::runtime::sleep;
use cairn_nfs::clients::{self, Reaper};
use cairn_nfs::config::{self, NewExport};
use cairn_service::Handle;
use cairn_types::{Duration, InodeId};
use cairn_wire::mds::{InodeKind, MdsRequest};
use counters::{Counter, Counters, Place};
use host::Host;
use portal::Portal;
use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

/// The numbers of the processes. The checker is the first.
const SERVERS: Range<usize> = 1..3;
const HOSTS: Range<usize> = 3..6;
const MOUNTS: Range<usize> = 6..8;
/// With the time by which a renewal may be late.
const LEASE_TIME: u64 = 37 * SECOND;
/// How long a free lock may go unnoticed.
const NOTICE_TIME: u64 = 30 * SECOND;
const CLOCK_SKEW_MAX: u64 = 20 * SECOND;
const PLACES: [&[Place]; 4] =
    [&[Place::Size], &[Place::Bytes(0)], &[Place::Bytes(0), Place::Bytes(8)], &[Place::Size, Place::Bytes(1 << 20)]];

struct Scene<'a> {
    sites: &'a mut Sites,
    portal: Rc<Portal>,
    counters: Rc<Counters>,
}

/// Returns a summary for the plan of the seed.
pub(super) fn run(sites: &mut Sites, has_faults: bool) -> Verdict<String> {
    sites.set_up(Duration::ZERO)?;
    let counters = Rc::new(Counters {
        shared: Rc::clone(&sites.shared),
        all: PLACES[sites.rng.below(PLACES.len() as u64) as usize].iter().copied().map(Counter::new).collect(),
        has_faults,
        excuses: HOSTS.map(|process| (process, 0)).collect::<std::collections::BTreeMap<_, _>>().into(),
        silence: Cell::new(None),
        progress: Default::default(),
        reclaims: Cell::default(),
    });
    let mut scene = Scene { sites, portal: Rc::default(), counters };
    scene.export()?;
    scene.add_processes();
    if has_faults { scene.inject_faults() } else { scene.check_coherence() }?;
    scene.await_progress()?;
    scene.outlive_a_client()?;
    let (granted, refused) = scene.counters.reclaims.get();
    Ok(format!("NFS with {granted} locks reclaimed and {refused} refused"))
}

impl Scene<'_> {
    fn export(&mut self) -> Verdict {
        self.sites.check("the export", async |sites| {
            for name in [Place::Size, Place::Bytes(0)].map(|place| place.file_name().into()) {
                let parent = InodeId::ROOT;
                let kind = InodeKind::File;
                let create =
                    MdsRequest::Create { parent, name, kind, mode: 0o644, uid: 0, gid: 0, rdev: 0, lease: false };
                sites[0].cluster.call(create).await?;
            }
            let export = NewExport { path: "/".into(), root_squash: Some(false), ..NewExport::default() };
            Ok(config::add(&sites[0].handle, &export).await.map(drop)?)
        })
    }

    fn add_processes(&mut self) {
        let sites = &mut *self.sites;
        assert_eq!(sites.processes.len(), SERVERS.start, "only the checker runs");
        for process in SERVERS {
            let portal = Rc::clone(&self.portal);
            sites.add((&format!("server{process}"), Some(0), Role::Service), move |machine, config| {
                Rc::clone(&portal).serve(process - SERVERS.start, machine, config)
            });
        }
        for process in HOSTS {
            let parts = (Rc::clone(&self.portal), Rc::clone(&self.counters));
            sites.add((&host::name_of(process), None, Role::Spared), move |_, _| {
                let (portal, counters) = parts.clone();
                async move { Host { counters: &counters, process, client: host::boot(&portal, process) }.run().await }
            });
        }
        for process in MOUNTS {
            let counters = Rc::clone(&self.counters);
            sites.add((&format!("mount{process}"), Some(0), Role::Holder), move |machine, config| {
                let counters = Rc::clone(&counters);
                async move { mount::run(&counters, process, mount::start(&machine, config, true).await).await }
            });
        }
        sites.add(("agent", Some(0), Role::Service), async |_, config| {
            let local = connect(&config).await;
            let mut reaper = Reaper::default();
            let handle = Handle::attach(&local.client, &local.cluster);
            while reaper.step(&handle).await.is_ok() {
                sleep(Duration::from_secs(30)).await;
            }
        });
        for process in &sites.processes[SERVERS.start..] {
            let nodes = process.machine.nodes.clone();
            let skew = sites.rng.below(2 * CLOCK_SKEW_MAX);
            sites.world.set_clock(
                nodes[0],
                sites.rng.below(40_000) as i64 - 20_000,
                skew as i64 - CLOCK_SKEW_MAX as i64,
            );
            nodes.iter().for_each(|node| sites.world.share_clock(nodes[0], *node));
        }
    }

    fn check_coherence(&mut self) -> Verdict {
        let portal = Rc::clone(&self.portal);
        let machine = Rc::clone(&self.sites.processes[0].machine);
        let config = self.sites.servers[0].client_config("plain");
        let shared = Rc::clone(&self.sites.shared);
        self.sites.check("the coherence of caches", async move |_| {
            let core = mount::start(&machine, config, false).await;
            if let Err(error) = coherence::check(&host::boot(&portal, MOUNTS.end), &core).await {
                shared.ledger.fail_as(Invariant::Files, error.to_string());
            }
            Ok(())
        })
    }

    fn inject_faults(&mut self) -> Verdict {
        self.portal.lost_replies_percent.set([0, 2, 10][self.sites.rng.below(3) as usize]);
        let end = self.sites.world.now() + FAULTS_TIME;
        let calm_max = [5, 15, 30][self.sites.rng.below(3) as usize] * SECOND;
        while self.sites.world.now() < end {
            let calm = self.sites.rng.range(MS, calm_max);
            self.sites.run_for(calm);
            self.sites.verdict()?;
            self.inject_fault()?;
        }
        self.sites.run_until(STEP_MAX, |sites| sites.repairs.is_empty());
        self.sites.verdict()
    }

    /// Runs for at most `length`, until an NFS client holds a lock. Returns its process and the counter.
    fn await_holder(&mut self, length: u64) -> Option<(usize, usize)> {
        let holder =
            |(index, counter): (usize, &Counter)| Some((*counter.holders.borrow().range(HOSTS).next()?.0, index));
        let find = || self.counters.all.iter().enumerate().find_map(holder);
        self.sites.run_until(length, |_| find().is_some());
        find()
    }

    fn leader(&self) -> usize {
        SERVERS.start + self.portal.leader.get()
    }

    fn excuse(&self, host: usize, until: u64) {
        self.counters.excuses.borrow_mut().insert(host, until);
    }

    fn inject_fault(&mut self) -> Verdict {
        let host = self.await_holder(3 * SECOND).map_or(HOSTS.start, |(host, _)| host);
        // Often a call is then under way.
        let victim = self.sites.choose_victim();
        let moment = self.sites.rng.range(1, 5 * MS);
        self.sites.run_for(moment);
        let length = self.sites.rng.range(500 * MS, 25 * SECOND);
        let leader = self.leader();
        match self.sites.rng.below(12) {
            0 | 1 => self.sites.kill_for(leader, length),
            2..5 => self.sites.break_within_site(0, leader, length),
            5 | 6 => self.sites.break_within_site(0, victim, length),
            7 => self.sites.kill_for(host, 2 * length),
            8 => {
                // The server wakes up with the calls of a client whose locks have gone to others.
                self.sites.freeze_for(leader, LEASE_TIME + length);
                self.sites.run_for(SECOND);
                self.sites.kill_for(host, SECOND);
            }
            9 => return self.evict(host),
            _ => self.silence(length),
        }
        Ok(())
    }

    /// A client falls silent under its lock until `length` after its lease. It may return to another server.
    fn silence(&mut self, length: u64) {
        let Some((host, _)) = self.await_holder(3 * SECOND) else { return };
        let until = self.sites.world.now() + LEASE_TIME + length;
        self.sites.world.note(format_args!("{} falls silent", host::name_of(host)));
        self.counters.silence.set(Some((host, until)));
        self.excuse(host, until + SECOND);
        let early = self.sites.rng.range(MS, length);
        self.sites.run_for(LEASE_TIME + length - early);
        if self.sites.rng.chance(2, 3) {
            self.sites.kill_for(self.leader(), SECOND);
        }
        self.sites.run_for(early);
    }

    fn evict(&mut self, host: usize) -> Verdict {
        self.sites.world.note(format_args!("evict {}", host::name_of(host)));
        self.excuse(host, u64::MAX);
        self.sites.check("an eviction", async move |sites| {
            let evict = async || {
                let all = clients::list(&sites[0].handle).await?;
                let Some(client) = all.iter().find(|it| it.name == host::name_of(host)) else { return Ok(()) };
                clients::evict(&sites[0].handle, &client.id).await
            };
            while let Err(error) = evict().await {
                tracing::info!("the eviction fails: {error}");
                sleep(Duration::from_secs(1)).await;
            }
            Ok(())
        })?;
        self.excuse(host, self.sites.world.now() + SECOND);
        Ok(())
    }

    /// Every client and mount raises a counter again.
    fn await_progress(&mut self) -> Verdict {
        self.counters.progress.take();
        let has_progress = || self.counters.progress.borrow().len() == HOSTS.len() + MOUNTS.len();
        self.sites.run_until(STEP_MAX, |_| has_progress());
        if !has_progress() {
            let detail = format!("only the processes {:?} get a lock", self.counters.progress.take());
            self.sites.shared.ledger.fail_as(Invariant::I17, detail);
        }
        self.sites.verdict()
    }

    /// The lock of a dead client ends with its lease.
    fn outlive_a_client(&mut self) -> Verdict {
        let has_ended = self.await_holder(STEP_MAX).is_some_and(|(host, index)| {
            self.sites.kill(host);
            let counter = &self.counters.all[index];
            let killed = self.sites.shared.ledger.tick();
            self.sites.run_until(LEASE_TIME + NOTICE_TIME, |_| counter.last_granted.get() > killed);
            counter.last_granted.get() > killed
        });
        if !has_ended {
            self.sites.shared.ledger.fail_as(Invariant::I17, "the lock of a dead client stays".to_owned());
        }
        // The new holder reads the counter.
        self.sites.run_for(SECOND);
        self.sites.verdict()
    }
}
