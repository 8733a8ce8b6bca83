//! The metadata is recovered from a backup that is older than snapshots, packs and merges. Design:
//! `docs/design/simulator.md`, "Recoveries and sizes".

mod reader;
mod user;

use super::mount::Mount;
use crate::sites::recovery::falsified;
use crate::sites::{Role, STEP_MAX, Sites, Verdict, connect};
use crate::world::SECOND;
use cairn_meta::recover::Report;
use cairn_stdx::planted;
use cairn_types::{Duration, InodeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// In this time idle files are packed, jobs end and chunk servers delete what was freed.
const SETTLE_TIME: u64 = 40 * SECOND;

#[derive(Clone)]
struct File {
    name: String,
    inode: InodeId,
    /// Every content that it has had, the oldest first.
    versions: Vec<Vec<u8>>,
    is_removed: bool,
}

/// What the user has done.
#[derive(Clone, Default)]
struct History {
    files: Vec<File>,
    /// For each snapshot of the directory, the positions of its files and of their versions.
    snapshots: BTreeMap<String, Vec<(usize, usize)>>,
    /// The byte that fills the first block of the block volume, now and in each of its snapshots.
    volume_byte: u8,
    volume_snapshots: BTreeMap<String, u8>,
}

/// The user adds the history at the backup, and then that at the end.
type Milestones = RefCell<Vec<History>>;

impl Sites {
    pub(in crate::sites) fn run_recovery(&mut self) -> Verdict {
        // Packs are then small, and soon compacted.
        planted::set_small_limits(self.rng.chance(1, 2));
        self.set_up(Duration::ZERO)?;
        self.make_directories()?;
        let milestones = self.add_recovery_users();
        let before = self.await_milestone(&milestones, 0)?;
        let backup = self.back_up()?;
        let after = self.await_milestone(&milestones, 1)?;
        self.run_for(SETTLE_TIME);
        let report = self.recover(backup)?;
        check_report(&report, &after)?;
        self.check_metadata();
        let shared = Rc::clone(&self.shared);
        let machine = Rc::clone(&self.processes[0].machine);
        let config = self.servers[0].client_config("last");
        let read = self.check("the reads after the recovery", async move |sites| {
            let mount = Mount::new(shared, 0, &machine, config, false).await.unjudged();
            let reader = reader::Reader { mount, cluster: &sites[0].cluster, before, after };
            Ok(Box::pin(reader.run()).await)
        })?;
        read.map_err(|detail| falsified(format!("{detail}\n{report}")))?;
        self.check_metadata();
        self.verdict()
    }

    fn add_recovery_users(&mut self) -> Rc<Milestones> {
        self.add(("agent", Some(0), Role::Service), async |_, config| {
            cairn_layers::jobs::run_agent(connect(&config).await.cluster).await;
        });
        let milestones = Rc::new(Milestones::default());
        let for_user = Rc::clone(&milestones);
        let shared = Rc::clone(&self.shared);
        let process = self.processes.len();
        self.add(("user", Some(0), Role::Holder), move |machine, config| {
            let shared = Rc::clone(&shared);
            let milestones = Rc::clone(&for_user);
            async move {
                let local = connect(&config).await;
                let mount = Mount::new(shared, process, &machine, config, false).await;
                if let Err(error) = Box::pin(user::run(&mount, &local.cluster, &milestones)).await {
                    mount.shared.ledger.fail(format!("the user fails without a fault: {error}"));
                }
                std::future::pending().await
            }
        });
        milestones
    }

    fn await_milestone(&mut self, milestones: &Milestones, index: usize) -> Verdict<History> {
        self.run_until(STEP_MAX, |_| milestones.borrow().len() > index);
        self.verdict()?;
        milestones.borrow().get(index).cloned().ok_or_else(|| falsified("the user does not end".to_owned()))
    }
}

fn check_report(report: &Report, after: &History) -> Verdict {
    if report.nameless.iter().any(|volume| volume.block_volume) {
        return Err(falsified(format!("a file has become a block volume: {report}")));
    }
    for (volume, name, _) in &report.gone {
        if !after.files.iter().any(|file| file.inode.0 == volume.0 && file.is_removed) {
            return Err(falsified(format!("the operator must accept the loss of {name}, which is none: {report}")));
        }
    }
    Ok(())
}
