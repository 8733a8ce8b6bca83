//! I16: a cluster is filled to its last block before each step that frees space. Every step must work, and in the end
//! deleting alone has emptied it. Design: `docs/design/simulator.md`, "Full to the brim".

mod coded;
mod compressed;
mod disks;
mod in_use;
mod open_file;

use super::mount::Mount;
use crate::checkers::shadow::{Broken, Invariant};
use crate::sites::{Role, STEP_MAX, Sites, Verdict, below, connect, pause};
use crate::world::{MS, SECOND};
use cairn_admin::{Error, Result};
use cairn_env_real::runtime::sleep;
use cairn_layers::Cluster;
use cairn_stdx::planted;
use cairn_types::{Duration, InodeId};
use cairn_wire::mds::jobs::JobState;
use cairn_wire::mds::{ClusterHealth, MdsReply, MdsRequest, SetAttr};
use disks::{CLONE, Disks, LAYERED, PLAIN};
use std::cell::Cell;
use std::rc::Rc;

pub(in crate::sites) const DISK_SIZE: u64 = 32 << 20;
const FILE_COUNT: usize = 24;
/// What an empty cluster may still use, in bytes.
const EMPTY_SIZE_MAX: u64 = 64 << 10;
/// The snapshot that is read all the time, while it is merged with the one before.
const WATCHED: &str = "layered@second";

#[derive(Clone, Copy, Debug)]
enum Step {
    Discard(&'static str),
    DeleteSnapshot(&'static str),
    /// As an export does: a snapshot is taken, read and deleted.
    Export,
    /// The same with a volume that stays open, and is overwritten afterwards.
    ExportInUse,
}

async fn await_jobs(cluster: &Cluster) -> Result<()> {
    while !cluster.jobs(true).await?.is_empty() {
        sleep(Duration::from_millis(200)).await;
    }
    let failed = cluster.jobs(false).await?.into_iter().find(|job| job.state != JobState::Done);
    failed.map_or(Ok(()), |job| Err(Error::Refused(format!("{job:?}"))))
}

fn file_name(number: usize) -> (InodeId, String) {
    (InodeId::ROOT, format!("file{number}"))
}

fn file_content(number: usize) -> Vec<u8> {
    vec![number as u8 + 1; if number.is_multiple_of(8) { 90_000 } else { 3_000 + 700 * number }]
}

fn refused(errno: cairn_vfs::Errno) -> Error {
    Error::Refused(errno.to_string())
}

/// Shortens one small file and overwrites another, and removes all but those and a third.
async fn thin_out(mount: &Mount) -> std::result::Result<Vec<Vec<u8>>, cairn_vfs::Errno> {
    let mut expected: Vec<Vec<u8>> = (1..=3).map(file_content).collect();
    let open = async |number| {
        mount.open(mount.lookup(&file_name(number)).await?.expect("it exists").inode, libc::O_RDWR).await
    };
    let first = open(1).await?;
    let second = open(2).await?;
    first.write(10, b"other").await?;
    expected[0][10..15].copy_from_slice(b"other");
    second.set(SetAttr { size: Some(1000), ..SetAttr::default() }).await?;
    expected[1].truncate(1000);
    futures::try_join!(first.close(), second.close())?;
    for number in (4..FILE_COUNT).chain([0]) {
        mount.unlink(&file_name(number)).await?;
    }
    Ok(expected)
}

impl Sites {
    /// As [`Sites::check`]. What fails or does not end breaks I16.
    fn free<T: 'static>(&mut self, what: &str, work: impl AsyncFnOnce(Cluster) -> Result<T> + 'static) -> Verdict<T> {
        self.check(what, async |sites| work(sites[0].cluster.clone()).await).map_err(|broken| match broken.invariant {
            Invariant::I17 => Box::new(Broken { invariant: Invariant::I16, ..*broken }),
            _ => broken,
        })
    }

    pub(in crate::sites) fn run_brim(&mut self, has_faults: bool) -> Verdict {
        planted::set_small_limits(self.rng.chance(1, 2));
        self.set_up(Duration::ZERO)?;
        let agent = self.processes.len();
        self.add(("agent", Some(0), Role::Service), async |_, config| {
            cairn_layers::jobs::run_agent(connect(&config).await.cluster).await;
        });
        let disks = Rc::new(Disks::new(Rc::clone(&self.shared)));
        let own = Rc::clone(&disks);
        let read = Rc::clone(&disks);
        self.check("the volumes", async move |sites| {
            coded::create(&own, &sites[0].cluster).await?;
            compressed::create(&own, &sites[0].cluster).await?;
            own.create(&sites[0].cluster).await
        })?;
        self.empty_files(&disks)?;
        self.add(("reader", Some(0), Role::Service), move |_, config| {
            let disks = Rc::clone(&read);
            async move {
                pause(100).await;
                disks.watch(&connect(&config).await.cluster, WATCHED).await;
            }
        });
        let mut steps = [PLAIN, LAYERED, CLONE].map(Step::Discard).to_vec();
        steps.extend([Step::DeleteSnapshot("layered@first"), Step::DeleteSnapshot("layered@third"), Step::Export]);
        steps.push(Step::ExportInUse);
        self.rng.shuffle(&mut steps);
        steps.push(Step::DeleteSnapshot(WATCHED));
        for step in steps {
            let own = Rc::clone(&disks);
            let checked = Rc::clone(&disks);
            self.free(&format!("{step:?} in a full cluster"), async move |cluster| {
                own.fill(&cluster).await?;
                match step {
                    Step::Discard(name) => own.discard(&cluster, name).await,
                    Step::DeleteSnapshot(name) => own.delete_snapshot(&cluster, name).await,
                    Step::Export => own.export(&cluster).await,
                    Step::ExportInUse => in_use::export(&own, &cluster).await,
                }
            })?;
            if has_faults && self.rng.chance(1, 2) {
                self.interrupt(agent);
            }
            self.free(&format!("the jobs after {step:?}"), async move |cluster| {
                await_jobs(&cluster).await?;
                checked.verify(&cluster).await
            })?;
            self.check_metadata();
        }
        self.discard_coded(&disks, has_faults.then_some(agent))?;
        self.discard_compressed(&disks, has_faults.then_some(agent))?;
        self.free("deleting everything", async move |cluster| {
            disks.fill(&cluster).await?;
            disks.delete_all(&cluster).await?;
            loop {
                match cluster.call(MdsRequest::Stat).await? {
                    MdsReply::Stat(stat) if stat.used <= EMPTY_SIZE_MAX && stat.health == ClusterHealth::Healthy => {
                        return Ok(());
                    }
                    _ => sleep(Duration::from_secs(1)).await,
                }
            }
        })?;
        self.overwrite_open_file()
    }

    /// The mount has a machine of its own, because the checker's has no node left for its listener.
    fn overwrite_open_file(&mut self) -> Verdict {
        let shared = Rc::clone(&self.shared);
        let process = self.processes.len();
        let outcome = Rc::new(Cell::new(None));
        let reported = Rc::clone(&outcome);
        self.add(("database", Some(0), Role::Spared), move |machine, config| {
            let shared = Rc::clone(&shared);
            let reported = Rc::clone(&reported);
            async move {
                let site = connect(&config).await;
                let disks = Disks::new(Rc::clone(&shared));
                let mount = Mount::new(shared, process, &machine, config, below(2) == 0).await;
                reported.set(Some(open_file::overwrite(&mount, &disks, &site.cluster).await));
                std::future::pending().await
            }
        });
        self.free("overwriting an open file after its snapshot was deleted", async move |_| {
            loop {
                match outcome.take() {
                    Some(result) => return result,
                    None => sleep(Duration::from_secs(1)).await,
                }
            }
        })?;
        self.check_metadata();
        Ok(())
    }

    fn discard_compressed(&mut self, disks: &Rc<Disks>, agent: Option<usize>) -> Verdict {
        let own = Rc::clone(disks);
        let checked = Rc::clone(disks);
        let before =
            self.free("discarding compressed data", async move |cluster| compressed::discard(&own, &cluster).await)?;
        if let Some(agent) = agent.filter(|_| self.rng.chance(1, 2)) {
            self.interrupt(agent);
        }
        self.free("freeing compressed data", async move |cluster| {
            compressed::await_freed(&cluster, before).await?;
            checked.verify(&cluster).await
        })?;
        self.check_metadata();
        Ok(())
    }

    /// It comes after the steps that wait for all jobs, because the sealing job then waits for space for good.
    fn discard_coded(&mut self, disks: &Rc<Disks>, agent: Option<usize>) -> Verdict {
        let held = Rc::clone(disks);
        let closed = Rc::clone(disks);
        let checked = Rc::clone(disks);
        self.free("discarding erasure-coded data in use", async move |cluster| {
            coded::discard_held(&held, &cluster).await
        })?;
        let used =
            self.free("discarding erasure-coded data", async move |cluster| coded::discard(&closed, &cluster).await)?;
        let interrupted = agent.filter(|_| self.rng.chance(1, 2)).inspect(|agent| self.interrupt(*agent));
        self.free("freeing erasure-coded data", async move |cluster| {
            while !coded::is_freed(&cluster, used).await? {
                if interrupted.is_some() {
                    coded::seal_again(&cluster).await?;
                }
                sleep(Duration::from_secs(1)).await;
            }
            checked.verify(&cluster).await
        })?;
        self.check_metadata();
        Ok(())
    }

    /// Kills the agent or cuts the power, most likely in the middle of a job.
    fn interrupt(&mut self, agent: usize) {
        let delay = self.rng.range(MS, 700 * MS);
        self.run_for(delay);
        if self.rng.chance(1, 2) {
            self.cut_power_of_site(0, 2 * SECOND)
        } else {
            self.kill_for(agent, SECOND)
        }
        self.run_until(STEP_MAX, |sites| sites.repairs.is_empty());
        self.run_for(5 * SECOND);
    }

    fn empty_files(&mut self, disks: &Rc<Disks>) -> Verdict {
        let shared = Rc::clone(&self.shared);
        let machine = Rc::clone(&self.processes[0].machine);
        let config = self.servers[0].client_config("mount");
        let disks = Rc::clone(disks);
        self.free("deleting files in a full cluster", async move |cluster| {
            let mount = Mount::new(shared, 0, &machine, config, below(2) == 0).await;
            for number in 0..FILE_COUNT {
                let file = mount.create(&file_name(number)).await.map_err(refused)?;
                file.write(0, &file_content(number)).await.and(file.close().await).map_err(refused)?;
            }
            // Until the mount has given its pack back.
            sleep(Duration::from_secs(5)).await;
            disks.fill(&cluster).await?;
            let expected = thin_out(&mount).await.map_err(refused)?;
            sleep(Duration::from_secs(1)).await;
            await_jobs(&cluster).await?;
            for (number, expected) in (1..).zip(expected) {
                let inode = mount.lookup(&file_name(number)).await.map_err(refused)?.expect("it exists").inode;
                let file = mount.open(inode, libc::O_RDONLY).await.map_err(refused)?;
                if file.read_all().await.map_err(refused)? != expected {
                    return Err(Error::Refused(format!("file {number} has changed")));
                }
                file.close().await.and(mount.unlink(&file_name(number)).await).map_err(refused)?;
            }
            mount.sync_directory(InodeId::ROOT).await.map_err(refused)?;
            // Until the leases of the removed files have gone back.
            sleep(Duration::from_secs(45)).await;
            Ok(())
        })
    }
}
