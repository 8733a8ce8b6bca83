//! The faults of these seeds, and the doubts that they raise.

use super::{AFTERMATH_TIME, Truth};
use crate::sites::Sites;
use crate::sites::faults::Repair;
use crate::world::{MS, NodeIndex, SECOND};
use std::ops::Range;

impl Truth {
    /// These processes may lose changes and live on, from now on for `length`.
    fn disturb(&self, processes: Range<usize>, length: u64) {
        processes.clone().for_each(|process| self.shared.workspace.note_trouble(process, self.now(), length));
        for tree in self.trees.iter().filter(|tree| tree.writer.get().is_some_and(|it| processes.contains(&it))) {
            tree.faults.set(tree.faults.get() + 1);
            tree.history.borrow_mut().raise_doubt(self.tick());
        }
    }
}

impl Sites {
    /// Half of the faults come while a snapshot is being taken, or its first cuts are made.
    fn aim(&mut self, truth: &Truth) -> usize {
        if self.rng.chance(1, 2) {
            return self.choose_victim();
        }
        let count = truth.snapshots.borrow().len();
        self.run_until(3 * SECOND, |_| truth.snapshots.borrow().len() > count);
        let delay_max = if self.rng.chance(2, 3) { 20 * MS } else { 200 * MS };
        let delay = self.rng.range(MS / 10, delay_max);
        self.run_for(delay);
        1 + self.rng.below(self.processes.len() as u64 - 1) as usize
    }

    pub(super) fn break_snapshots(&mut self, truth: &Truth) {
        let index = self.aim(truth);
        let length_max = if self.rng.chance(2, 3) { 3 * SECOND } else { 16 * SECOND };
        let kind = self.rng.below(14);
        let length = self.rng.range(100 * MS, length_max);
        truth.calm_from.set(truth.calm_from.get().max(truth.now() + length + AFTERMATH_TIME));
        match kind {
            // The turn of a writer that is killed raises its doubt itself.
            0..4 => self.kill_for(index, length / 4),
            4..10 => {
                truth.disturb(index..index + 1, length);
                let own = self.processes[index].machine.nodes.clone();
                let [mds, cs] = self.servers[0].nodes;
                let others = (0..self.world.nodes.len()).map(NodeIndex).filter(|node| !own.contains(node)).collect();
                match kind {
                    4 => self.cut_both_ways(own, others, length),
                    5 => self.cut_both_ways(own, vec![mds], length),
                    6 => self.cut_both_ways(own, vec![cs], length),
                    _ => self.freeze_for(index, length),
                }
            }
            _ => {
                let length = length / 4;
                truth.disturb(0..self.processes.len(), length);
                match kind {
                    10 => self.cut_power_of_servers(0, length),
                    11 => self.cut_power_of_site(0, length),
                    _ => {
                        self.world.kill(self.servers[0].nodes[kind as usize % 2]);
                        self.later(length, Repair::StartServers(0));
                    }
                }
            }
        }
    }
}
