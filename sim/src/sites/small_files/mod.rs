//! Mounts that work on small files in shared directories. Design: `docs/design/simulator.md`, "Small files".
//!
//! The names are divided into *trees*. Mounts take turns at changing a tree, and read all trees at any time. The top
//! names of all trees are in the same two directories, for whose leases the mounts therefore compete.

pub(super) mod brim;
mod counters;
mod kernel;
mod mount;
pub(super) mod projects;
pub(super) mod promises;
mod reader;
mod recovery;
mod snapshots;
mod writer;

use super::{Role, STEP_MAX, Shared, Sites, Verdict, below, connect};
use crate::checkers::shadow::Invariant;
use crate::checkers::tree::{Doubt, History};
use crate::world::{MS, SECOND};
use cairn_mds::MdsCore;
use cairn_stdx::planted;
use cairn_types::InodeId;
use cairn_wire::mds::{InodeKind, MdsReply, MdsRequest};
use mount::Mount;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

const MOUNTS: [&str; 3] = ["first", "second", "third"];
/// How many names a tree may have in one directory.
const NAMES: u64 = 4;
const FAULTS_TIME: u64 = 50 * SECOND;
/// How long a mount may take to notice what a fault did to it, once that is over.
const RECOVERY_TIME: u64 = 6 * SECOND;
/// How long the requests of an abandoned turn may be in flight.
const FLIGHT_TIME: u64 = 2 * SECOND;

struct Tree {
    number: usize,
    history: RefCell<History>,
    /// The process whose turn it is, and whether it has `async-metadata`.
    writer: Cell<Option<(usize, bool)>>,
    /// The process that has abandoned its turn, and the true time of that.
    abandoned: Cell<Option<(usize, u64)>>,
    /// The true time at which a fault first let its writer lose changes and live on.
    unordered_since: Cell<Option<u64>>,
}

impl Tree {
    fn name(&self, index: u64) -> String {
        format!("tree{}-{index}", self.number)
    }

    fn any_name(&self) -> String {
        self.name(below(NAMES))
    }

    /// From `now` on its writer may lose uncommitted changes, and live on.
    fn raise_loss(&self, now: u64) {
        self.unordered_since.update(|since| since.or(Some(now)));
        [Doubt::Uncommitted, Doubt::Unordered].into_iter().for_each(|doubt| self.history.borrow_mut().raise(doubt));
    }
}

/// What the simulator knows of the files. It outlives every process.
#[derive(Default)]
pub(super) struct Workspace {
    directories: Cell<Option<[InodeId; 2]>>,
    has_projects: Cell<bool>,
    projects: Cell<Option<projects::Projects>>,
    trees: RefCell<Vec<Rc<Tree>>>,
    /// For each process, the true time until which a fault may make its calls fail.
    troubles: RefCell<BTreeMap<usize, u64>>,
    /// The same, until which it may be unable to commit.
    delays: RefCell<BTreeMap<usize, u64>>,
    /// The process with `async-metadata` that has last completed a change.
    pub deferring: Cell<Option<usize>>,
    power_cuts: Cell<u64>,
    /// The tasks that have ended a round since this was cleared.
    progress: RefCell<BTreeSet<(usize, &'static str)>>,
}

impl Workspace {
    fn directories(&self) -> [InodeId; 2] {
        self.directories.get().expect("they are made before anything is mounted")
    }

    /// The directory in which all work is done.
    fn top(&self) -> InodeId {
        self.projects.get().map_or(InodeId::ROOT, |projects| projects.directories[2])
    }

    /// How many mounts may only read.
    fn viewer_count(&self) -> usize {
        self.has_projects.get().into()
    }

    pub fn troubled_until(&self, process: usize) -> u64 {
        self.troubles.borrow().get(&process).copied().unwrap_or(0)
    }

    /// A process is frozen, or cannot reach the servers, from `now` on for `length`.
    pub fn note_trouble(&self, process: usize, now: u64, length: u64) {
        let until = self.troubled_until(process).max(now + length + RECOVERY_TIME);
        self.troubles.borrow_mut().insert(process, until);
        self.note_delay(process, now, length + RECOVERY_TIME);
    }

    fn delayed_until(&self, process: usize) -> u64 {
        self.delays.borrow().get(&process).copied().unwrap_or(0)
    }

    /// The commits of a process may be late from `now` on for `length`. That is no reason for a call to fail.
    pub fn note_delay(&self, process: usize, now: u64, length: u64) {
        let until = self.delayed_until(process).max(now + length);
        self.delays.borrow_mut().insert(process, until);
        let trees = self.trees.borrow();
        trees.iter().filter(|tree| tree.writer.get() == Some((process, true))).for_each(|tree| tree.raise_loss(now));
    }

    /// The servers have lost power.
    pub fn note_power_cut(&self) {
        self.power_cuts.set(self.power_cuts.get() + 1);
        self.trees.borrow().iter().for_each(|tree| tree.history.borrow_mut().raise(Doubt::Unflushed));
    }

    /// A tree that nobody changes; a new one if there is no such.
    fn free_tree(&self, now: u64) -> Rc<Tree> {
        let is_quiet = |(process, at): (usize, u64)| now > (at + FLIGHT_TIME).max(self.delayed_until(process));
        let is_free = |tree: &&Rc<Tree>| tree.writer.get().is_none() && tree.abandoned.get().is_none_or(is_quiet);
        let mut trees = self.trees.borrow_mut();
        let free: Vec<&Rc<Tree>> = trees.iter().filter(is_free).collect();
        if let Some(tree) = free.get(below(free.len() as u64) as usize) {
            return Rc::clone(tree);
        }
        let number = trees.len();
        let history = RefCell::default();
        let (writer, abandoned, unordered_since) = Default::default();
        trees.push(Rc::new(Tree { number, history, writer, abandoned, unordered_since }));
        Rc::clone(&trees[number])
    }
}

impl Sites {
    pub(super) fn run_small_files(&mut self, has_faults: bool) -> Verdict {
        // Packs are then small, and soon compacted.
        planted::set_small_limits(self.rng.chance(3, 4));
        self.set_up(cairn_types::Duration::ZERO)?;
        self.add_mounts()?;
        let end = self.world.now() + FAULTS_TIME;
        let calm_max = [5, 12, 25][self.rng.below(3) as usize] * SECOND;
        while self.world.now() < end {
            let calm = self.rng.range(MS, calm_max);
            self.run_for(calm);
            self.verdict()?;
            self.check_metadata();
            if has_faults {
                self.break_small_files();
            }
        }
        self.run_until(STEP_MAX, |sites| sites.repairs.is_empty());
        self.shared.workspace.progress.take();
        let task_count = 2 * MOUNTS.len() + self.shared.workspace.viewer_count();
        let has_progress = |sites: &Self| sites.shared.workspace.progress.borrow().len() == task_count;
        self.run_until(STEP_MAX, has_progress);
        if !has_progress(self) {
            let alive = self.shared.workspace.progress.take();
            self.shared.ledger.fail_as(Invariant::I17, format!("calls on mounts do not end, except in {alive:?}"));
        }
        self.verdict()?;
        self.read_all_trees()
    }

    fn make_directories(&mut self) -> Verdict {
        if self.shared.workspace.has_projects.get() {
            projects::set_up(self)?;
        }
        let parent = self.shared.workspace.top();
        let directories = self.check("the shared directories", async move |sites| {
            let mut inodes = [InodeId::ROOT; 2];
            for (inode, name) in inodes.iter_mut().zip(["left", "right"]) {
                let name = name.into();
                let kind = InodeKind::Directory;
                let create =
                    MdsRequest::Create { parent, name, kind, mode: 0o755, uid: 0, gid: 0, rdev: 0, lease: false };
                let MdsReply::CreatedIn { attr, .. } = sites[0].cluster.call(create).await? else {
                    unreachable!("a create is answered with the new inode")
                };
                *inode = attr.inode;
            }
            Ok(inodes)
        })?;
        self.shared.workspace.directories.set(Some(directories));
        projects::tend_intruder(self);
        Ok(())
    }

    fn add_mounts(&mut self) -> Verdict {
        self.make_directories()?;
        self.add(("agent", Some(0), Role::Service), async |_, config| {
            cairn_layers::jobs::run_agent(connect(&config).await.cluster).await;
        });
        let async_count = self.rng.below(MOUNTS.len() as u64 + 1) as usize;
        for (nth, name) in MOUNTS.into_iter().enumerate() {
            let shared = Rc::clone(&self.shared);
            let process = self.processes.len();
            self.add((name, Some(0), Role::Holder), move |machine, config| {
                let shared = Rc::clone(&shared);
                async move {
                    let mount = Mount::new(shared, process, &machine, config, nth < async_count).await;
                    futures::join!(writer::run(&mount), reader::run(&mount));
                }
            });
        }
        projects::add_viewer(self, async |mount| reader::run(&mount).await);
        projects::add_trespassers(self);
        Ok(())
    }

    fn check_metadata(&mut self) {
        self.world.inspect(self.servers[0].nodes[0], |core: &mut MdsCore| core.meta().check());
        projects::tend_intruder(self);
    }

    /// Kills the mounts, and audits every tree on a new one.
    fn read_all_trees(&mut self) -> Verdict {
        for index in 1..self.processes.len() {
            if self.processes[index].role == Role::Holder {
                self.kill(index);
            }
        }
        self.run_for(FLIGHT_TIME);
        let shared: Rc<Shared> = Rc::clone(&self.shared);
        let machine = Rc::clone(&self.processes[0].machine);
        let config = self.servers[0].client_config("last");
        self.check("the final read", async move |_| {
            let trees = shared.workspace.trees.borrow().clone();
            let mount = Mount::new(shared, 0, &machine, config, false).await;
            for tree in trees {
                reader::audit(&mount, &tree).await.map_err(|it| cairn_admin::Error::Refused(it.to_string()))?;
            }
            Ok(())
        })?;
        self.check_metadata();
        self.verdict()
    }
}
