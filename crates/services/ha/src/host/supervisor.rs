//! The supervisor process. It reads orders from standard input and writes reports to standard output, one JSON
//! object a line. It never talks to the cluster, and outlives its agent until all resources have stopped. If a
//! watchdog device cannot be stopped, it stays to feed that until another supervisor starts.

use super::device::{IdleDevices, Timer, lock_memory};
use super::drivers::{Gateways, Job};
use super::process::{Runner, now};
use super::{Host, HostError, Settings, boot_id, watchdog};
use crate::Millis;
use crate::cores::monitors::Monitors;
use crate::cores::supervisor::{Action, Device, Effect, Journal, Supervisor};
use crate::cores::{Orders, Policy, Report};
use crate::model::Resource;
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::rc::Rc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_local};

const TICK: Duration = Duration::from_millis(100);
const JOURNAL: &str = "run/journal.json";

/// A journal counts only in the boot that wrote it.
#[derive(Serialize, Deserialize)]
struct Saved {
    boot_id: String,
    journal: Journal,
}

enum Event {
    Orders(Orders),
    Orphaned,
    Done(u64, Result<(), HostError>),
}

struct Shell {
    host: Host,
    settings: Settings,
    core: Supervisor,
    events: mpsc::UnboundedSender<Event>,
    cancels: BTreeMap<u64, watch::Sender<()>>,
    gateways: Gateways,
    monitors: Rc<RefCell<Monitors>>,
    trip_at: Rc<Cell<Millis>>,
    boot_id: String,
    /// The journal, while it could not be stored.
    unsaved: Option<Saved>,
    timer: Option<Timer>,
    idle: IdleDevices,
    /// The previous supervisor was killed, and may have left the watchdog armed or tripped.
    has_inherited: bool,
    is_isolated: Rc<Cell<bool>>,
    watchdog_task: Option<JoinHandle<()>>,
}

impl Host {
    pub(super) fn journal(&self) -> io::Result<Journal> {
        let saved = match self.read::<Saved>(JOURNAL) {
            // It is replaced by a rename, so only a power failure can have truncated it.
            Err(error) if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData) => None,
            other => other?,
        };
        let boot_id = boot_id()?;
        Ok(saved.filter(|it| it.boot_id == boot_id).map(|it| it.journal).unwrap_or_default())
    }

    /// Runs the supervisor process until its standard input has ended and all resources have stopped.
    ///
    /// # Errors
    /// When this host has not joined, or its files cannot be read.
    pub fn supervise(&self) -> io::Result<()> {
        let settings = self.settings()?.ok_or_else(|| io::Error::other("this host has not run `cairn ha join`"))?;
        // An earlier supervisor may still be stopping its resources.
        let lock = self.lock_file("supervisor.lock")?;
        lock.lock()?;
        lock_memory_for(&settings);
        let journal = self.journal()?;
        let (events, receiver) = mpsc::unbounded_channel();
        read_orders(events.clone())?;
        let shell = Shell {
            host: self.clone(),
            settings,
            has_inherited: !journal.groups.is_empty(),
            core: Supervisor::new(now(), journal),
            events,
            cancels: BTreeMap::new(),
            gateways: Gateways::default(),
            monitors: Rc::default(),
            trip_at: Rc::default(),
            boot_id: boot_id()?,
            unsaved: None,
            timer: None,
            idle: IdleDevices::new(self, &boot_id()?),
            is_isolated: Rc::default(),
            watchdog_task: None,
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        tokio::task::LocalSet::new().block_on(&runtime, shell.run(receiver, lock))
    }
}

fn lock_memory_for(settings: &Settings) {
    if settings.watchdog || settings.watchdog_command.is_some() {
        lock_memory();
    }
}

fn read_orders(events: mpsc::UnboundedSender<Event>) -> io::Result<()> {
    let read = move || {
        for orders in io::stdin().lines().map_while(|line| serde_json::from_str(&line.ok()?).ok()) {
            let _ = events.send(Event::Orders(orders));
        }
        let _ = events.send(Event::Orphaned);
    };
    std::thread::Builder::new().name("orders".to_owned()).spawn(read).map(drop)
}

/// A thread writes, so that an agent that does not read cannot stall the deadlines.
fn write_reports() -> io::Result<std::sync::mpsc::Sender<Report>> {
    let (sender, reports) = std::sync::mpsc::channel::<Report>();
    let write = move || {
        while let Ok(report) = reports.recv() {
            let latest = reports.try_iter().last().unwrap_or(report);
            let _ = writeln!(io::stdout(), "{}", serde_json::to_string(&latest).expect("a report is JSON"));
        }
    };
    std::thread::Builder::new().name("reports".to_owned()).spawn(write).map(|_| sender)
}

/// Gives up the lock, and feeds until another supervisor has taken it.
#[expect(unsafe_code, reason = "dup2(2)")]
async fn feed_until_succeeded(idle: &mut IdleDevices, lock: File) -> io::Result<()> {
    use std::os::fd::AsRawFd;
    tracing::warn!("this process stays to feed a watchdog device that cannot be stopped");
    // An agent that still runs starts the next supervisor when the reports end.
    let null = File::options().write(true).open("/dev/null")?;
    // SAFETY: both descriptors are open, and standard output stays open.
    unsafe { libc::dup2(null.as_raw_fd(), libc::STDOUT_FILENO) };
    loop {
        lock.unlock()?;
        idle.feed();
        tokio::time::sleep(TICK).await;
        if matches!(lock.try_lock(), Err(std::fs::TryLockError::WouldBlock)) {
            return Ok(());
        }
    }
}

impl Shell {
    async fn run(mut self, mut events: mpsc::UnboundedReceiver<Event>, lock: File) -> io::Result<()> {
        let reports = write_reports()?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut reported = None;
        let mut is_orphaned = false;
        // A device that guarded resources must go on starving until they have stopped.
        if !self.has_inherited {
            self.idle.inherit().await;
        }
        while !(is_orphaned && self.core.is_idle()) {
            let event = tokio::select! {
                event = events.recv() => event,
                _ = terminate.recv() => Some(Event::Orphaned),
                () = tokio::time::sleep(TICK) => None,
            };
            let mut effects = Vec::new();
            match event {
                Some(Event::Orders(orders)) if !is_orphaned => self.core.ordered(now(), orders, &mut effects),
                Some(Event::Orphaned) => {
                    is_orphaned = true;
                    self.core.orphaned(now(), &mut effects);
                }
                Some(Event::Done(id, outcome)) => {
                    self.cancels.remove(&id);
                    self.core.done(now(), id, outcome, &mut effects);
                }
                Some(Event::Orders(_)) | None => self.core.tick(now(), &mut effects),
            }
            self.trip_at.set(self.core.trip_at());
            effects.into_iter().for_each(|effect| self.apply(effect));
            // A start reports a fault of the device.
            let _ = self.drive_device();
            self.idle.feed();
            let report = Some(Report { unmonitored: self.monitors.borrow().unmonitored(), ..self.core.report() });
            if report != reported {
                reported.clone_from(&report);
                let _ = report.map(|report| reports.send(report));
            }
        }
        if let Some(task) = self.watchdog_task.take() {
            let _ = task.await;
        }
        if !self.idle.is_empty() {
            tokio::select! {
                outcome = feed_until_succeeded(&mut self.idle, lock) => outcome?,
                _ = terminate.recv() => tracing::warn!("the watchdog device resets this host unless an agent starts"),
            }
        }
        self.idle.close();
        Ok(())
    }

    fn apply(&mut self, effect: Effect) {
        match effect {
            Effect::Save(journal) => {
                self.unsaved = Some(Saved { boot_id: self.boot_id.clone(), journal });
                let _ = self.save();
            }
            Effect::Run { id, resource, action } => self.start(id, resource, action),
            Effect::Cancel { id } => drop(self.cancels.remove(&id)),
            Effect::Trip(policy) => self.watchdog(Some(policy)),
            Effect::Recover => self.watchdog(None),
        }
    }

    fn save(&mut self) -> Result<(), HostError> {
        if let Some(saved) = &self.unsaved {
            let failed = |error| HostError::Failed(format!("write {}: {error}", self.host.path(JOURNAL).display()));
            self.host.write(JOURNAL, saved).map_err(failed)?;
            self.unsaved = None;
        }
        Ok(())
    }

    /// `ha join` may have changed the settings. Those of running resources stay, so that they can be stopped.
    fn reload_settings(&mut self, action: &Action) {
        let Ok(Some(mut settings)) = self.host.settings() else { return };
        lock_memory_for(&settings);
        if (!settings.watchdog || settings.watchdog_device != self.settings.watchdog_device)
            && let Some(timer) = self.timer.take()
        {
            self.idle.release(timer);
        }
        if *action == Action::Check {
            settings.libvirt_uri = settings.libvirt_uri.or(self.settings.libvirt_uri.take());
            self.settings = settings;
            return;
        }
        self.settings.watchdog = settings.watchdog;
        self.settings.watchdog_device = settings.watchdog_device;
        self.settings.watchdog_command = settings.watchdog_command;
        if let Err(error) = self.drive_device() {
            tracing::error!("{error}");
        }
    }

    fn start(&mut self, id: u64, resource: Resource, action: Action) {
        // Neither happens while the watchdog is tripped, so it recovers with the settings with which it acted.
        if matches!(action, Action::Check | Action::Monitor) {
            self.reload_settings(&action);
        }
        let is_start = matches!(action, Action::Check | Action::Start { .. });
        let prepared = if is_start { self.save().and_then(|()| self.drive_device()) } else { Ok(()) };
        let (cancel, runner) = Runner::new();
        self.cancels.insert(id, cancel);
        let job = Job {
            host: self.host.clone(),
            settings: self.settings.clone(),
            resource,
            runner,
            trip_at: Rc::clone(&self.trip_at),
            gateways: Rc::clone(&self.gateways),
        };
        let events = self.events.clone();
        let monitors = Rc::clone(&self.monitors);
        spawn_local(async move {
            let outcome = match prepared {
                Ok(()) => job.perform(&action, &monitors).await,
                refused => refused,
            };
            match (&outcome, &action) {
                (Err(error), _) => tracing::warn!("{action:?} of {} failed: {error}", job.resource.name),
                (Ok(()), Action::Check | Action::Monitor) => {}
                (Ok(()), _) => tracing::info!("{action:?} of {} succeeded", job.resource.name),
            }
            let _ = events.send(Event::Done(id, outcome));
        });
    }

    /// Trips the watchdog, or recovers from that, after whatever it is still doing.
    fn watchdog(&mut self, trip: Option<Policy>) {
        let host = self.host.clone();
        let settings = self.settings.clone();
        let has_domain = self.core.has_domain();
        let previous = self.watchdog_task.take();
        let is_isolated = Rc::clone(&self.is_isolated);
        self.watchdog_task = Some(spawn_local(async move {
            if let Some(previous) = previous {
                let _ = previous.await;
            }
            match trip {
                Some(policy) => is_isolated.set(watchdog::trip(&host, &settings, &policy, has_domain).await),
                None => {
                    is_isolated.set(false);
                    watchdog::recover(&host, &settings).await;
                }
            }
        }));
    }

    fn drive_device(&mut self) -> Result<(), HostError> {
        let device = self.core.device(now());
        let has_inherited = device == Device::Disarm && std::mem::take(&mut self.has_inherited);
        if has_inherited {
            self.watchdog(None);
        }
        let path = self.settings.watchdog_device.as_deref().filter(|_| self.settings.watchdog);
        let failed = |error: io::Error| HostError::Failed(format!("the watchdog device: {error}"));
        if let Some(path) = path.filter(|_| self.timer.is_none())
            && (has_inherited || matches!(device, Device::Feed { .. }))
        {
            self.timer = Some(self.idle.acquire(path).map_err(failed)?);
        }
        match (device, &mut self.timer) {
            // A device that refuses the timeout is armed all the same, and must not reset a host that has its lease.
            (Device::Feed { seconds }, Some(timer)) => {
                timer.feed(seconds).or_else(|error| timer.keep().and(Err(error))).map_err(failed)
            }
            (Device::Starve, Some(timer)) if self.is_isolated.get() => timer.keep().map_err(failed),
            (Device::Disarm, timer) => {
                if let Some(timer) = timer.take() {
                    self.idle.release(timer);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
