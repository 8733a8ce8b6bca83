//! Which thread of the service has which attachment, and the sweep that finds those without a server.

use crate::restart::Barrier;
use crate::worker::Job;
use crate::{Host, POLL_PERIOD, pause};
use anyhow::{Context as _, Result, bail};
use cairn_device::Driver;
use cairn_device::state::{self, Phase, Slot, State};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use tokio::sync::mpsc::UnboundedSender;

/// An attach waits this many periods for the close of an earlier attachment: 10 s.
const CLOSE_POLLS_MAX: u32 = 200;

struct Thread {
    jobs: UnboundedSender<Job>,
    /// By id. An entry is dead once its volume is closed.
    attachments: BTreeMap<String, Weak<()>>,
}

/// What a sweep has found.
#[derive(Default)]
pub(crate) struct Sweep {
    pub problems: Vec<String>,
    /// A supervisor has been asked for its device, whose requests will wait for the next sweep.
    pub is_adopting: bool,
    /// A persistent attachment is being created, and has had no error.
    pub is_restoring: bool,
}

/// Every method but [`Table::close`] may block.
pub(crate) struct Table {
    pub host: Host,
    threads: Mutex<Vec<Thread>>,
    barrier: Barrier,
}

impl Table {
    pub fn new(host: Host, threads: Vec<UnboundedSender<Job>>) -> Self {
        let threads = threads.into_iter().map(|jobs| Thread { jobs, attachments: BTreeMap::new() });
        Self { host, threads: Mutex::new(threads.collect()), barrier: Barrier::default() }
    }

    fn threads(&self) -> MutexGuard<'_, Vec<Thread>> {
        self.threads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells the threads to stop.
    pub fn close(&self) {
        self.threads().clear();
    }

    fn contains(&self, id: &str) -> bool {
        self.threads().iter().filter_map(|thread| thread.attachments.get(id)).any(|alive| alive.strong_count() > 0)
    }

    /// Gives an attachment to the thread that has the fewest.
    fn start(&self, state: State, run_lock: File) -> Result<()> {
        let mut threads = self.threads();
        threads.iter_mut().for_each(|thread| thread.attachments.retain(|_, alive| alive.strong_count() > 0));
        let stopping = "the attachment service is stopping; try again";
        let thread = threads.iter_mut().min_by_key(|thread| thread.attachments.len()).context(stopping)?;
        let alive = Arc::new(());
        thread.attachments.insert(state.id.clone(), Arc::downgrade(&alive));
        thread.jobs.send(Job { state, run_lock, alive, participant: self.barrier.join() }).ok().context(stopping)
    }

    /// Starts an attachment for a command, which holds the lock of its slot.
    pub fn serve(&self, id: &str) -> Result<()> {
        let slot = self.host.slot(id);
        let state = slot.read()?.filter(|state| state.id == id && state.cluster == self.host.cluster);
        let state = state.with_context(|| format!("{id} is no attachment of this cluster"))?;
        for _ in 0..CLOSE_POLLS_MAX {
            if !self.contains(id)
                && let Some(run_lock) = slot.try_run()?
            {
                return self.start(state, run_lock);
            }
            pause(POLL_PERIOD);
        }
        bail!("an earlier attachment of volume {} is still being closed; see `cairn status`", state.name)
    }

    /// Resumes, restores and adopts attachments.
    pub fn sweep(&self) -> Sweep {
        let mut sweep = Sweep::default();
        let mut ids = BTreeSet::new();
        for listed in [state::ids(&self.host.root), self.host.persistent.ids()] {
            match listed {
                Ok(listed) => ids.extend(listed),
                Err(error) => sweep.problems.push(error.to_string()),
            }
        }
        for id in ids {
            if let Err(error) = self.visit(&id, &mut sweep) {
                sweep.problems.push(format!("{id}: {error:#}"));
            }
        }
        sweep
    }

    fn visit(&self, id: &str, sweep: &mut Sweep) -> Result<()> {
        let slot = self.host.slot(id);
        match slot.read()? {
            Some(state) if state.cluster != self.host.cluster => return Ok(()),
            Some(state) => {
                let error = self.host.describe(&state).error.filter(|_| !slot.is_detaching());
                sweep.is_restoring |= state.is_restored && state.phase == Phase::Starting && error.is_none();
                sweep.problems.extend(error.map(|error| format!("{}: {error}", state.name)));
            }
            None if self.host.persistent.contains(id) => {}
            None => return Ok(()),
        }
        if self.contains(id) {
            return Ok(());
        }
        let Some(_lock) = slot.try_lock()? else { return Ok(()) };
        // A command may have started it before the lock was free.
        if self.contains(id) { Ok(()) } else { self.take_over(id, &slot, sweep) }
    }

    fn take_over(&self, id: &str, slot: &Slot, sweep: &mut Sweep) -> Result<()> {
        let Some(run_lock) = slot.try_run()? else {
            if !slot.is_detaching() && slot.read()?.is_some_and(|state| state.phase == Phase::Serving) {
                sweep.is_adopting = true;
                slot.begin_adoption()?;
            }
            return Ok(());
        };
        if slot.is_detaching() {
            self.host.persistent.remove(id)?;
            return Ok(slot.remove()?);
        }
        slot.finish_adoption()?;
        match slot.read()? {
            Some(state) if state.failure().is_some() && state.index.is_none() => Ok(()),
            Some(mut state) if state.failure().is_some() => Ok(slot.remove_device(&mut state)?),
            // Its command has ended, and has not reported success.
            Some(state) if state.phase == Phase::Starting && !state.is_restored => Ok(slot.remove()?),
            Some(state) => self.start(state, run_lock),
            None => {
                let Some(mut state) = self.host.persistent.read(id)? else { return Ok(slot.remove()?) };
                state.is_restored = true;
                if state.is_device() {
                    state.driver = Driver::choose(Some(state.driver).filter(|_| !state.may_fall_back))?;
                }
                slot.write(&state)?;
                sweep.is_restoring = true;
                self.start(state, run_lock)
            }
        }
    }

    /// Removes what is left of a fenced attachment. Returns true if nothing of it can come back.
    pub fn forget(&self, id: &str) -> Result<bool> {
        anyhow::ensure!(state::is_link_name(id), "{id} is not the id of an attachment");
        let slot = self.host.slot(id);
        let Some(_lock) = slot.try_lock()? else { return Ok(false) };
        let is_foreign = slot.read()?.is_some_and(|state| state.cluster != self.host.cluster);
        if is_foreign || self.contains(id) || slot.try_run()?.is_none() {
            return Ok(false);
        }
        self.host.persistent.remove(id)?;
        slot.remove()?;
        Ok(true)
    }
}
