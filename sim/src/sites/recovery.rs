//! A site loses its metadata, and is recovered from a backup as `metadata recover` does it.

use super::{Sites, Verdict};
use crate::checkers::shadow::{Broken, Invariant};
use crate::world::MS;
use cairn_env_real::runtime::sleep;
use cairn_env_real::simulated;
use cairn_meta::MemKv;
use cairn_meta::recover::Report;
use cairn_types::Duration;
use cairn_wire::mds::{MdsReply, MdsRequest};
use std::rc::Rc;

pub(super) fn falsified(detail: String) -> Box<Broken> {
    Box::new(Broken { invariant: Invariant::I21, detail })
}

impl Sites {
    /// Reads the metadata of the first site, as `metadata backup` does.
    pub(super) fn back_up(&mut self) -> Verdict<MemKv> {
        self.check("the backup of the metadata", async |sites| {
            let mut pages = Vec::new();
            loop {
                match sites[0].cluster.call(MdsRequest::StatePage { token: 1, page: pages.len() as u64 }).await? {
                    MdsReply::StatePage { pairs, ready: true, .. } if pairs.is_empty() => break,
                    MdsReply::StatePage { pairs, ready: true, .. } => pages.push(pairs),
                    _ => sleep(Duration::from_millis(10)).await,
                }
            }
            Ok(pages.into_iter().flatten().collect::<MemKv>())
        })
    }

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
