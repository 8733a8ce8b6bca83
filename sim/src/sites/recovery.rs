//! A site loses its metadata, and is recovered from a backup as `metadata recover` does it.

use super::{Sites, Verdict};
use crate::checkers::shadow::{Broken, Invariant};
use crate::world::MS;
use cairn_env_real::simulated;
use cairn_meta::MemKv;
use cairn_meta::recover::Report;
use std::rc::Rc;

pub(super) fn falsified(detail: String) -> Box<Broken> {
    Box::new(Broken { invariant: Invariant::I21, detail })
}

impl Sites {
    /// Recovers the first site. Its services start again, and its other processes stay down.
    pub(super) fn recover(&mut self, backup: MemKv) -> Verdict<Report> {
        simulated::enter(Rc::clone(&self.processes[0].machine) as _, || drop(self.clients.take()));
        for index in 0..self.processes.len() {
            if index == 0 || self.processes[index].site == Some(0) {
                self.kill(index);
                self.processes[index].is_held_down = self.processes[index].role == super::Role::Holder;
            }
        }
        let report = self.servers[0].recover(&mut self.world, backup).map_err(falsified)?;
        for line in report.to_string().lines() {
            self.world.note(format_args!("recovered: {line}"));
        }
        if !report.is_whole() {
            return Err(falsified(format!("every server was given, and the recovery is incomplete: {report}")));
        }
        self.run_for(MS);
        self.connect_checker()?;
        Ok(report)
    }
}
