//! What happens to the processes, the servers and the network of the sites.

use super::{Kind, Role, Sites, operator};
use crate::world::{MS, NodeIndex, SECOND};
use cairn_env_real::runtime::timeout;
use cairn_env_real::simulated::Host;
use cairn_types::Duration;
use std::rc::Rc;

/// What ends a fault.
pub(super) enum Repair {
    Thaw(usize),
    Restart(usize),
    StartServers(usize),
    Reconnect(Vec<NodeIndex>, Vec<NodeIndex>),
}

impl Sites {
    pub(super) fn repair(&mut self, repair: Repair) {
        match repair {
            Repair::Thaw(index) => self.quietly(&format!("thaw {}", self.name(index)), |sites| {
                sites.processes[index].machine.pause(&mut sites.world, false)
            }),
            Repair::Restart(index) => self.processes[index].is_held_down = false,
            Repair::StartServers(site) => self.servers[site].start(&mut self.world),
            Repair::Reconnect(from, to) => self.block(&from, &to, false),
        }
    }

    fn name(&self, index: usize) -> &str {
        &self.processes[index].machine.name
    }

    /// Notes one line in place of one for each node.
    fn quietly(&mut self, line: &str, change: impl FnOnce(&mut Self)) {
        self.world.note(format_args!("{line}"));
        let recent = std::mem::take(&mut self.world.recent);
        let verbose = std::mem::take(&mut self.world.verbose);
        change(self);
        self.world.recent = recent;
        self.world.verbose = verbose;
    }

    fn block(&mut self, from: &[NodeIndex], to: &[NodeIndex], is_blocked: bool) {
        let line =
            format!("the path from {:?} and {} more to {:?} is blocked: {is_blocked}", from[0], from.len() - 1, to[0]);
        self.quietly(&line, |sites| {
            for (from, to) in from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))) {
                sites.world.set_blocked(from, to, is_blocked);
            }
        });
    }

    pub(super) fn later(&mut self, after: u64, repair: Repair) {
        self.repairs.push((self.world.now() + after, repair));
        self.world.wake_driver(after, 0);
    }

    fn cut(&mut self, from: Vec<NodeIndex>, to: Vec<NodeIndex>, length: u64) {
        self.block(&from, &to, true);
        self.later(length, Repair::Reconnect(from, to));
    }

    pub(super) fn cut_both_ways(&mut self, one: Vec<NodeIndex>, other: Vec<NodeIndex>, length: u64) {
        self.cut(one.clone(), other.clone(), length);
        self.cut(other, one, length);
    }

    pub(super) fn kill(&mut self, index: usize) {
        self.quietly(&format!("kill {}", self.name(index)), |sites| {
            sites.processes[index].machine.kill(&mut sites.world)
        });
        self.processes[index].is_held_down = true;
    }

    pub(super) fn kill_for(&mut self, index: usize, length: u64) {
        self.kill(index);
        self.later(length, Repair::Restart(index));
    }

    fn processes_of(&self, site: Option<usize>) -> Vec<usize> {
        let is_there =
            |index: &usize| self.processes[*index].site == site && self.processes[*index].role != Role::Spared;
        (0..self.processes.len()).filter(is_there).collect()
    }

    /// The nodes of a site, or for none those of the witness.
    fn nodes_of(&self, site: Option<usize>) -> Vec<NodeIndex> {
        let processes =
            self.processes_of(site).into_iter().flat_map(|index| self.processes[index].machine.nodes.clone());
        site.into_iter().flat_map(|site| self.servers[site].nodes).chain(processes).collect()
    }

    pub(super) fn cut_power_of_servers(&mut self, site: usize, length: u64) {
        self.shared.ledger.note_power_cut();
        self.shared.workspace.note_power_cut();
        self.processes_of(Some(site)).into_iter().for_each(|index| self.note_trouble(index, length));
        self.servers[site].nodes.into_iter().for_each(|node| self.world.power_cut(node));
        self.later(length, Repair::StartServers(site));
    }

    pub(super) fn cut_power_of_site(&mut self, site: usize, length: u64) {
        self.cut_power_of_servers(site, length);
        self.processes_of(Some(site)).into_iter().for_each(|index| self.kill_for(index, length));
    }

    /// Cancels the restarts of a site's servers and processes.
    pub(super) fn keep_site_down(&mut self, site: usize) {
        let processes = self.processes_of(Some(site));
        self.repairs.retain(|(_, repair)| match repair {
            Repair::Restart(index) => !processes.contains(index),
            Repair::StartServers(other) => *other != site,
            Repair::Thaw(_) | Repair::Reconnect(..) => true,
        });
    }

    fn note_trouble(&self, index: usize, length: u64) {
        self.shared.workspace.note_trouble(index, self.shared.time.get(), length);
    }

    pub(super) fn freeze_for(&mut self, index: usize, length: u64) {
        self.note_trouble(index, length);
        self.quietly(&format!("freeze {}", self.name(index)), |sites| {
            sites.processes[index].machine.pause(&mut sites.world, true)
        });
        self.later(length, Repair::Thaw(index));
    }

    /// The process that the next fault hits. Mostly it is one that has just begun or ended an operation.
    pub(super) fn choose_victim(&mut self) -> usize {
        for _ in 0..self.rng.below(4) {
            self.last_user = None;
            self.run_until(2 * SECOND, |sites| sites.last_user.is_some());
        }
        let user = self.last_user.filter(|index| self.processes[*index].role == Role::Holder);
        let site = self.rng.below(self.servers.len() as u64) as usize;
        let any = *self.rng.choose(&self.processes_of(Some(site))).expect("a site has processes");
        user.filter(|_| self.rng.chance(2, 3)).unwrap_or(any)
    }

    pub(super) fn inject_fault(&mut self) {
        let index = self.choose_victim();
        let length = self.rng.range(500 * MS, 25 * SECOND);
        let site = self.processes[index].site.expect("a victim is in a site");
        if self.servers.len() == 2 && self.rng.chance(if self.kind == Kind::Mirror { 3 } else { 1 }, 4) {
            self.break_between_sites(site, length);
        } else if self.kind == Kind::Locks && self.rng.chance(1, 6) {
            self.outlast_session(site, index);
        } else {
            self.break_within_site(site, index, length);
        }
    }

    /// Directory leases and batches last about a second, so most of these faults are short, and many are crashes.
    pub(super) fn break_small_files(&mut self) {
        let index = self.choose_victim();
        let length_max = if self.rng.chance(2, 3) { 3 } else { 20 } * SECOND;
        let length = self.rng.range(100 * MS, length_max);
        match self.rng.below(12) {
            0 | 1 => self.kill_for(index, length / 4),
            2 | 3 => self.cut_power_of_site(0, length / 4),
            4 | 5 => (0..5).for_each(|_| self.lose_replies()),
            6 | 7 => {
                // It dies after a time in which it could commit, but not write.
                let own = self.processes[index].machine.nodes.clone();
                let cs = self.servers[0].nodes[1];
                self.note_trouble(index, 2 * SECOND);
                self.cut_both_ways(own, vec![cs], 2 * SECOND);
                self.run_for(length.min(2 * SECOND - MS));
                self.kill_for(index, 100 * MS);
            }
            _ => self.break_within_site(0, index, length),
        }
    }

    /// The next batch of a mount is carried out, but it does not hear that and sends it again. No call may fail for it.
    pub(super) fn lose_replies(&mut self) {
        self.shared.workspace.deferring.set(None);
        self.run_until(SECOND, |sites| sites.shared.workspace.deferring.get().is_some());
        let Some(index) = self.shared.workspace.deferring.get() else { return };
        let own = self.processes[index].machine.nodes.clone();
        let mds = self.servers[0].nodes[0];
        self.shared.workspace.note_delay(index, self.shared.time.get(), SECOND);
        self.cut(vec![mds], own.clone(), 200 * MS);
        self.run_for(190 * MS);
        own.into_iter().for_each(|node| self.world.reset_connections(node, mds));
        self.run_for(500 * MS);
    }

    pub(super) fn break_within_site(&mut self, site: usize, index: usize, length: u64) {
        let own = self.processes[index].machine.nodes.clone();
        let others: Vec<NodeIndex> =
            (0..self.world.nodes.len()).map(NodeIndex).filter(|node| !own.contains(node)).collect();
        match self.rng.below(14) {
            kind @ 0..5 => {
                self.freeze_for(index, length);
                // Its unflushed writes are gone before it can send them again.
                if kind < 2 {
                    self.cut_power_of_servers(site, SECOND);
                }
            }
            5 | 6 => {
                self.note_trouble(index, length);
                self.cut_both_ways(own, others, length);
            }
            7 => self.kill_for(index, length / 4),
            8..12 => {
                // What it sends from now on is held up in the network, and arrives after its session has ended.
                let late = self.rng.range(8 * SECOND, 25 * SECOND);
                self.note_trouble(index, late);
                let paths: Vec<_> = own.iter().flat_map(|from| others.iter().map(move |to| (*from, *to))).collect();
                self.quietly(&format!("delay {}", self.name(index)), |sites| {
                    paths.iter().for_each(|(from, to)| sites.world.delay_path(*from, *to, late))
                });
                self.run_for(SECOND);
                self.quietly("end the delay", |sites| {
                    paths.iter().for_each(|(from, to)| sites.world.delay_path(*from, *to, 0))
                });
                // A kill would reset its connections.
                self.freeze_for(index, late + SECOND);
            }
            12 => self.cut_power_of_servers(site, length / 2),
            _ => self.cut_power_of_site(site, length),
        }
    }

    /// A process stalls under its lock, and goes on just after its session has ended. Only the metadata server could
    /// tell it so, and other mounts reach it all the time.
    fn outlast_session(&mut self, site: usize, index: usize) {
        let own = self.processes[index].machine.nodes.clone();
        let mds = self.servers[site].nodes[0];
        let cs = self.servers[site].nodes[1];
        let stall = self.rng.range(9 * SECOND, 11 * SECOND);
        let silence = 14 * SECOND;
        self.note_trouble(index, silence);
        self.cut_both_ways(own.clone(), vec![cs], stall);
        self.cut_both_ways(own, vec![mds], silence);
    }

    /// An isolated primary reaches the witness again just as that promotes the secondary, which cannot report back.
    fn return_during_promotion(&mut self, [here, there, witness]: [Vec<NodeIndex>; 3], length: u64) {
        self.cut_both_ways(here.clone(), [there.clone(), witness.clone()].concat(), length + 15 * SECOND);
        self.shared.has_promoted.set(false);
        self.run_until(15 * SECOND, |sites| sites.shared.has_promoted.get());
        self.block(&here, &witness, false);
        self.block(&witness, &here, false);
        self.cut(there, witness, length);
    }

    /// Runs until the mirror has just ended a resynchronization, if that happens soon.
    fn await_round(&mut self, site: usize) {
        let waiting = Rc::new(());
        let client = self.clients.borrow()[site].clone();
        let ended = Rc::downgrade(&waiting);
        self.processes[0].machine.spawn(Box::pin(async move {
            let _ = timeout(Duration::from_secs(10), operator::await_round(client)).await;
            drop(waiting);
        }));
        self.run_until(10 * SECOND, |_| ended.strong_count() == 0);
    }

    fn break_between_sites(&mut self, site: usize, length: u64) {
        let [here, there, witness] = [Some(site), Some(1 - site), None].map(|site| self.nodes_of(site));
        match self.rng.below(if witness.is_empty() { 3 } else { 17 }) {
            0 => self.cut(here, there, length),
            1 | 2 => self.cut_both_ways(here, there, length),
            3 => self.cut(here, witness, length),
            4 => self.cut(witness, here, length),
            5..8 => self.cut_both_ways(here, [there, witness].concat(), length),
            8 | 9 => self.cut_power_of_site(site, length),
            10 => self.kill_for(self.processes_of(None)[0], length / 8),
            13 | 14 => self.return_during_promotion([here, there, witness], length),
            15 | 16 => {
                self.cut_both_ways(here, there, 20 * SECOND);
                self.run_for(20 * SECOND);
                self.await_round(site);
                self.cut_power_of_site(1 - site, length / 4);
            }
            // The primary goes on alone, and is then lost. The witness may have forgotten that meanwhile.
            kind => {
                self.cut_both_ways(here.clone(), there, length + 10 * SECOND);
                self.run_for(8 * SECOND);
                self.cut_both_ways(here, witness, length);
                if kind == 11 {
                    self.kill_for(self.processes_of(None)[0], MS);
                }
            }
        }
    }
}
