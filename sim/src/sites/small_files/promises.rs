//! What a default mount promises a program that takes no precautions. Each seed plays several rounds of one promise.

use super::mount::{FILE_SIZE_MAX, Mount, OpenFile};
use super::{Role, STEP_MAX, Sites, Verdict, below};
use crate::checkers::shadow::{Broken, Invariant};
use crate::checkers::tree::Name;
use crate::sites::{connect, pause};
use crate::world::{MS, SECOND};
use cairn_layers::Cluster;
use cairn_types::InodeId;
use cairn_vfs::locks::{Lock, Span};
use cairn_vfs::{Errno, completion};
use cairn_wire::mds::small_files::PACKED_SIZE_MAX;
use cairn_wire::mds::{SetAttr, ask};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

const ROUNDS: u64 = 3;
/// By then the leases of a dead mount are free.
const LEASE_END_TIME: u64 = 30 * SECOND;
const OLD: &[u8] = b"written under the lost lock";
const NEW: &[u8] = b"written by the next holder";

/// Consecutive seeds go through all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promise {
    /// A file that was closed survives a power cut of the whole site.
    ClosedIsDurable,
    /// After such a power cut, a file that was being appended to has no size without its data.
    DataBeforeSize,
    /// The death of a mount loses no append that had returned.
    AppendsOutliveTheMount,
    /// Nor does it lose the first writes to a file of any form, or zeros at their end.
    FirstWritesOutliveTheMount,
    /// A program that has lost its lock changes no other file, and the mount works again once that lock is closed.
    LostLockStopsChanges,
}

pub const PROMISES: [Promise; 5] = [
    Promise::ClosedIsDurable,
    Promise::DataBeforeSize,
    Promise::AppendsOutliveTheMount,
    Promise::FirstWritesOutliveTheMount,
    Promise::LostLockStopsChanges,
];

impl Promise {
    /// The first of its seeds, and the distance between them.
    pub const fn seeds(self) -> (u64, u64) {
        (crate::sites::SEEDS_PROMISES_FROM + self as u64, PROMISES.len() as u64)
    }
}

/// What the program of one round has done.
#[derive(Default)]
struct Progress {
    /// The content after the last write that has begun, and the size after the last one that has returned.
    content: RefCell<Vec<u8>>,
    returned: Cell<usize>,
    is_ready_for_fault: Cell<bool>,
    is_fault_over: Cell<bool>,
    has_ended: Cell<bool>,
}

impl Progress {
    /// No byte is zero, so that a lost one shows.
    async fn write(&self, file: &OpenFile<'_>, offset: usize, len: usize) -> Result<(), Errno> {
        let first = below(255) as usize;
        let data: Vec<u8> = (first..first + len).map(|at| 1 + (at % 255) as u8).collect();
        self.write_bytes(file, 0, offset, &data).await
    }

    async fn write_bytes(&self, file: &OpenFile<'_>, flags: i32, offset: usize, data: &[u8]) -> Result<(), Errno> {
        let len = data.len();
        let size = self.content.borrow().len().max(offset + len);
        self.content.borrow_mut().resize(size, 0);
        self.content.borrow_mut()[offset..offset + len].copy_from_slice(data);
        file.write_with(flags, offset, data).await?;
        self.returned.set(size);
        Ok(())
    }
}

fn beside(name: &Name, suffix: &str) -> Name {
    (name.0, format!("{}.{suffix}", name.1))
}

async fn inode_of(mount: &Mount, name: &Name) -> Result<InodeId, Errno> {
    Ok(mount.lookup(name).await?.ok_or(Errno::ENOENT)?.inode)
}

async fn create_with(mount: &Mount, name: &Name, content: &[u8]) -> Result<(), Errno> {
    let file = mount.create(name).await?;
    file.write(0, content).await?;
    file.close().await
}

async fn overwrite(mount: &Mount, name: &Name, content: &[u8]) -> Result<(), Errno> {
    let file = mount.open(inode_of(mount, name).await?, libc::O_WRONLY).await?;
    file.set(SetAttr { size: Some(0), ..SetAttr::default() }).await?;
    file.write(0, content).await?;
    file.close().await
}

async fn lock<'a>(mount: &'a Mount, name: &Name) -> Result<OpenFile<'a>, Errno> {
    let file = mount.open(inode_of(mount, &beside(name, "lock")).await?, libc::O_RDONLY).await?;
    let span = Span { flock: true, exclusive: true, start: 0, end: u64::MAX };
    let lock = Lock { span, owner: 1, handle: file.handle, pid: 1 };
    loop {
        match completion(|done| mount.core.lock(file.inode, lock, None, done)).await {
            Err(Errno::EAGAIN) => pause(1_000).await,
            locked => return locked.map(|()| file),
        }
    }
}

async fn write_and_close(mount: &Mount, name: &Name, progress: &Progress) -> Result<(), Errno> {
    let size = 1 + below(FILE_SIZE_MAX as u64) as usize;
    let mut file = mount.create(name).await?;
    progress.write(&file, 0, size).await?;
    // An overwrite changes no size, so only the close can flush it.
    if below(3) > 0 {
        let inode = file.inode;
        file.close().await?;
        file = mount.open(inode, libc::O_WRONLY).await?;
        let offset = below(size as u64) as usize;
        progress.write(&file, offset, 1 + below((size - offset) as u64) as usize).await?;
    }
    file.close().await?;
    progress.is_ready_for_fault.set(true);
    Ok(())
}

async fn append(mount: &Mount, name: &Name, progress: &Progress) -> Result<(), Errno> {
    let file = mount.create(name).await?;
    if below(2) == 0 {
        progress.write(&file, 0, 100).await?;
        file.sync().await?;
    } else {
        progress.write(&file, 0, PACKED_SIZE_MAX as usize + 1).await?;
    }
    progress.is_ready_for_fault.set(true);
    while progress.returned.get() + 200 <= FILE_SIZE_MAX {
        progress.write(&file, progress.returned.get(), 1 + below(200) as usize).await?;
        pause(30).await;
    }
    std::future::pending().await
}

/// Opens a file that is new, emptied, packed, plain or a clone.
async fn open_any_form<'a>(
    mount: &'a Mount,
    cluster: &Cluster,
    name: &Name,
    progress: &Progress,
) -> Result<OpenFile<'a>, Errno> {
    let source = beside(name, "source");
    let form = below(5);
    let file = mount.create(if form == 4 { &source } else { name }).await?;
    match form {
        0 => return Ok(file),
        1 => file.write(0, OLD).await?,
        2 => progress.write(&file, 0, 100).await?,
        _ => progress.write(&file, 0, PACKED_SIZE_MAX as usize + 1).await?,
    }
    let attr = mount.stat(file.inode).await?;
    file.close().await?;
    if form == 4 {
        cluster.clone_inode(&attr, name.0, name.1.as_bytes()).await.map_err(|_| Errno::EIO)?;
    }
    let file = mount.open(inode_of(mount, name).await?, libc::O_WRONLY).await?;
    if form == 1 {
        file.set(SetAttr { size: Some(0), ..SetAttr::default() }).await?;
    }
    Ok(file)
}

async fn write_briefly(mount: &Mount, cluster: &Cluster, name: &Name, progress: &Progress) -> Result<(), Errno> {
    // With `O_APPEND`, the promise holds even for a program that writes in bulk.
    let flags = [0, 0, libc::O_APPEND][below(3) as usize];
    for number in 0..if flags == 0 { 0 } else { 30 } {
        create_with(mount, &beside(name, &number.to_string()), OLD).await?;
    }
    let file = open_any_form(mount, cluster, name, progress).await?;
    for _ in 0..=below(3) {
        let mut data = NEW[..below(NEW.len() as u64) as usize].to_vec();
        data.resize(data.len() + [0, 1, 5_000][below(3) as usize], 0);
        progress.write_bytes(&file, flags, progress.returned.get(), &data).await?;
    }
    progress.is_ready_for_fault.set(true);
    std::future::pending().await
}

async fn change_under_lost_lock(mount: &Mount, name: &Name, progress: &Progress) -> Result<(), Errno> {
    let replacement = beside(name, "new");
    for (name, content) in [(name, OLD), (&replacement, OLD), (&beside(name, "lock"), b"")] {
        create_with(mount, name, content).await?;
    }
    let held = lock(mount, name).await?;
    progress.is_ready_for_fault.set(true);
    while !progress.is_fault_over.get() {
        pause(10).await;
    }
    // The mount may or may not have noticed the loss by then. The final read judges the outcome.
    pause([1, 8_000][below(2) as usize]).await;
    let late = mount.unjudged();
    let _ = match below(3) {
        0 => overwrite(&late, name, OLD).await,
        1 => late.rename(&replacement, name).await,
        _ => late.unlink(name).await,
    };
    drop(held);
    pause(1_000).await;
    create_with(mount, &beside(name, "later"), NEW).await
}

impl Sites {
    pub(in crate::sites) fn run_promises(&mut self, seed: u64) -> Verdict {
        let promise = PROMISES[((seed - crate::sites::SEEDS_PROMISES_FROM) % PROMISES.len() as u64) as usize];
        self.set_up(cairn_types::Duration::ZERO)?;
        self.make_directories()?;
        for round in 0..ROUNDS {
            let name = (self.shared.workspace.directories()[0], format!("file{round}"));
            self.play_round(promise, &name)?;
        }
        self.verdict()
    }

    fn play_round(&mut self, promise: Promise, name: &Name) -> Verdict {
        let progress = Rc::new(Progress::default());
        let process = self.start_program(promise, name, &progress);
        self.run_until(STEP_MAX, |_| progress.is_ready_for_fault.get());
        if matches!(promise, Promise::DataBeforeSize | Promise::AppendsOutliveTheMount) {
            let length = self.rng.range(MS, 3 * SECOND);
            self.run_for(length);
        }
        match promise {
            Promise::ClosedIsDurable | Promise::DataBeforeSize => self.cut_power_of_servers(0, SECOND),
            Promise::AppendsOutliveTheMount | Promise::FirstWritesOutliveTheMount => {}
            Promise::LostLockStopsChanges => {
                self.freeze_for(process, 40 * SECOND);
                let name = name.clone();
                self.on_new_mount("the next holder", async move |mount| {
                    let _held = lock(mount, &name).await?;
                    overwrite(mount, &name, NEW).await
                })?;
                progress.is_fault_over.set(true);
                self.run_until(STEP_MAX, |_| progress.has_ended.get());
                progress.content.replace(NEW.to_vec());
                progress.returned.set(NEW.len());
            }
        }
        self.kill(process);
        self.run_until(STEP_MAX, |sites| sites.repairs.is_empty());
        self.verdict()?;

        let is_killed = matches!(promise, Promise::AppendsOutliveTheMount | Promise::FirstWritesOutliveTheMount);
        if is_killed && self.rng.chance(1, 2) {
            self.clone_before_any_mount(name)?;
        }
        let found = self.read_on_new_mount(name.clone())?;
        let written = progress.content.borrow();
        let size_min = if promise == Promise::DataBeforeSize { 0 } else { progress.returned.get() };
        if found.len() < size_min || !written.starts_with(&found) {
            let equal = found.iter().zip(written.iter()).take_while(|(found, written)| found == written).count();
            let size = found.len();
            self.shared.ledger.fail(format!("{promise:?}: of {size} bytes, {equal} are right; {size_min} are due"));
        }
        self.verdict()
    }

    fn read_on_new_mount(&mut self, name: Name) -> Verdict<Vec<u8>> {
        self.on_new_mount("the read", async move |mount| {
            let Some(attr) = mount.lookup(&name).await? else { return Ok(Vec::new()) };
            mount.open(attr.inode, libc::O_RDONLY).await?.read_all().await
        })
    }

    /// Takes the dead writer's lease as a snapshot or a job does. The clone must keep the size that it was made with.
    fn clone_before_any_mount(&mut self, name: &Name) -> Verdict {
        self.run_for(LEASE_END_TIME);
        let copy = beside(name, "copy");
        let lookup = ask::Lookup { parent: name.0, name: name.1.clone().into_bytes() };
        let target = copy.clone();
        let size = self.check("the clone", async move |sites| {
            let cluster = &sites[0].cluster;
            Ok(cluster.clone_inode(&cluster.ask(lookup).await?, target.0, target.1.as_bytes()).await?.size)
        })?;
        let found = self.read_on_new_mount(copy)?.len();
        if found as u64 != size {
            self.shared.ledger.fail(format!("a clone of {size} bytes has {found} when it is read"));
        }
        self.verdict()
    }

    /// Returns the index of its process.
    fn start_program(&mut self, promise: Promise, name: &Name, progress: &Rc<Progress>) -> usize {
        let process = self.processes.len();
        let shared = Rc::clone(&self.shared);
        let progress = Rc::clone(progress);
        let name = name.clone();
        self.add((&name.1.clone(), Some(0), Role::Holder), move |machine, config| {
            let shared = Rc::clone(&shared);
            let progress = Rc::clone(&progress);
            let name = name.clone();
            async move {
                let mount = Mount::new(shared, process, &machine, config.clone(), false).await;
                let outcome = match promise {
                    Promise::ClosedIsDurable => write_and_close(&mount, &name, &progress).await,
                    Promise::DataBeforeSize | Promise::AppendsOutliveTheMount => append(&mount, &name, &progress).await,
                    Promise::FirstWritesOutliveTheMount => {
                        write_briefly(&mount, &connect(&config).await.cluster, &name, &progress).await
                    }
                    Promise::LostLockStopsChanges => change_under_lost_lock(&mount, &name, &progress).await,
                };
                if let Err(errno) = outcome {
                    mount.shared.ledger.fail(format!("{promise:?}: the program fails: {errno}"));
                }
                progress.has_ended.set(true);
                std::future::pending().await
            }
        });
        process
    }

    /// Runs `work` in a process of its own. It must succeed.
    fn on_new_mount<T: 'static>(
        &mut self,
        what: &str,
        work: impl AsyncFnOnce(&Mount) -> Result<T, Errno> + 'static,
    ) -> Verdict<T> {
        let process = self.processes.len();
        let shared = Rc::clone(&self.shared);
        let outcome = Rc::new(RefCell::new(None));
        let task = Cell::new(Some((shared, work, Rc::clone(&outcome))));
        self.add((&format!("reader{process}"), Some(0), Role::Spared), move |machine, config| {
            let (shared, work, outcome) = task.take().expect("it is started once");
            async move {
                let mount = Mount::new(shared, process, &machine, config, false).await;
                let worked = work(&mount).await;
                let unmounted = completion(|done| mount.core.close_all(done)).await;
                outcome.replace(Some(unmounted.and(worked)));
                std::future::pending().await
            }
        });
        self.run_until(STEP_MAX, |_| outcome.borrow().is_some());
        self.verdict()?;
        self.kill(process);
        let outcome = outcome.take().unwrap_or(Err(Errno::ETIMEDOUT));
        outcome.map_err(|errno| Box::new(Broken { invariant: Invariant::I17, detail: format!("{what}: {errno}") }))
    }
}
