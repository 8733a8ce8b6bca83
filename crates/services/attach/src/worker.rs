//! What the attachments of one thread share: a session, a gateway, a timer and the list of fences.

use crate::parking::{self, Parked};
use crate::restart::Participant;
use crate::runner::Runner;
use crate::{Failure, Host, Session};
use anyhow::Result;
use cairn_client::ClientConfig;
use cairn_device::state::State;
use cairn_nbd::SocketAccess;
use cairn_records::attachments::{FENCES, Fence};
use cairn_service::{Backoff, Duty, Local};
use std::cell::{Cell, RefCell};
use std::fs::File;
use std::net::IpAddr;
use std::process::Command;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

/// How often each attachment looks for a new size, a new lease and a request to stop.
const TICK: Duration = Duration::from_millis(200);
pub(crate) const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// What a process needs to serve attachments.
#[derive(Clone)]
pub struct Config {
    pub host: Host,
    pub client: ClientConfig,
    /// The address at which the gateways of other hosts reach this one.
    pub link_ip: IpAddr,
    pub socket_access: SocketAccess,
    /// The user id that owns the sockets, if not that of this process.
    pub socket_owner: Option<u32>,
    /// Gives this executable as a command for the same cluster.
    pub command: Arc<dyn Fn() -> std::io::Result<Command> + Send + Sync>,
    pub describe_error: fn(&anyhow::Error) -> Failure,
}

/// An attachment for a thread of the service.
pub(crate) struct Job {
    pub state: State,
    pub run_lock: File,
    /// Is dropped when the volume is closed.
    pub alive: Arc<()>,
    pub participant: Participant,
}

/// What the stop of a thread has left undone.
#[derive(Clone, Copy, Default)]
pub(crate) struct Unfinished {
    pub has_errors: bool,
    pub has_open_volumes: bool,
}

pub(crate) struct Worker {
    pub session: Session,
    pub config: Config,
    /// The keys of this host's fences.
    fences: RefCell<Vec<String>>,
    /// They wait here, so that one process holds them all.
    connections: RefCell<Vec<Parked>>,
    tick: Notify,
    is_stopping: Cell<bool>,
    unfinished: RefCell<Unfinished>,
}

impl Worker {
    pub fn new(local: &Local, config: Config) -> Rc<Self> {
        Rc::new(Self {
            session: Session::new(local, &config.client, config.link_ip),
            config,
            fences: RefCell::default(),
            connections: RefCell::default(),
            tick: Notify::new(),
            is_stopping: Cell::new(false),
            unfinished: RefCell::default(),
        })
    }

    /// The list may be out of date, so the caller verifies a fence.
    pub fn has_seen_fence(&self, key: &String) -> bool {
        self.fences.borrow().contains(key)
    }

    pub async fn tick(&self) {
        self.tick.notified().await;
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    /// Tells all attachments to leave their requests to the next process.
    pub fn stop(&self) {
        self.is_stopping.set(true);
        self.tick.notify_waiters();
    }

    pub fn keep_connections(&self, connections: Vec<Parked>) {
        self.connections.borrow_mut().extend(connections);
    }

    pub async fn park_connections(&self) {
        let connections = self.connections.take();
        let config = self.config.clone();
        let parked = tokio::task::spawn_blocking(move || parking::park(&config, &connections)).await;
        if let Err(error) = parked.expect("a panic stops the process") {
            tracing::error!("NBD clients have to reconnect, because their connections cannot be kept: {error}");
        }
    }

    pub async fn close(&self) {
        self.park_connections().await;
        self.session.stop_gateway().await;
    }

    /// Ticks, and follows the fences. It runs on the thread of the session, which ends if the thread hangs.
    pub async fn watch(&self) -> ! {
        let ticking = async {
            loop {
                tokio::time::sleep(TICK).await;
                self.tick.notify_waiters();
            }
        };
        let duty = Duty::new("attach-fences", "could not read the fences of this host", Backoff::fixed(RETRY_PAUSE));
        tokio::select! {
            biased;
            never = ticking => never,
            never = duty.run(|| self.follow_fences(&duty)) => never,
        }
    }

    async fn follow_fences(&self, duty: &Duty) -> Result<(), cairn_service::Error> {
        let [by_name, by_id] = self.config.host.identity.fence_keys("");
        let site = &self.session.site;
        let mut changes = site.handle.subscribe_keys(&[&by_name, &by_id]).await?;
        loop {
            let mut fences = duty.step(site.store.list::<Fence>(&by_name)).await?;
            fences.extend(duty.step(site.store.list::<Fence>(&by_id)).await?);
            self.fences.replace(fences.into_iter().map(|fence| fence.key).collect());
            self.tick.notify_waiters();
            changes.key_changed(FENCES).await?;
        }
    }

    /// Runs each job in a task of its own, until there can be no more or the session is revoked.
    pub async fn serve(self: &Rc<Self>, mut jobs: mpsc::UnboundedReceiver<Job>) -> Unfinished {
        let mut tasks = JoinSet::new();
        let accepting = async {
            while let Some(job) = jobs.recv().await {
                while tasks.try_join_next().is_some() {}
                tasks.spawn_local(Rc::clone(self).run(job));
            }
        };
        tokio::select! {
            biased;
            () = accepting => {}
            _ = cairn_access::revoked(&self.session.site.local.client) => {}
            never = self.watch() => never,
        }
        drop(jobs);
        self.stop();
        tasks.join_all().await;
        // The gateway is not stopped, because it has only volumes left that hang.
        self.park_connections().await;
        self.unfinished.take()
    }

    async fn run(self: Rc<Self>, Job { state, run_lock, alive, participant }: Job) {
        let name = state.name.clone();
        let previous_error = state.error.clone();
        let mut runner = Runner::new(&self, State { in_service: true, ..state });
        if let Err(error) = runner.run(participant).await {
            self.unfinished.borrow_mut().has_errors |= self.is_stopping();
            let reason = (self.config.describe_error)(&error).reason;
            if previous_error.as_ref() != Some(&reason) {
                tracing::error!("{name}: {reason}");
            }
        }
        drop(run_lock);
        let stopped = async {
            while !self.is_stopping() {
                self.tick().await;
            }
        };
        tokio::select! {
            biased;
            () = stopped => {}
            () = runner.finish() => {}
        }
        if !runner.is_closed() {
            tracing::warn!("{name}: the volume is not closed; the next server takes its lease over");
            self.unfinished.borrow_mut().has_open_volumes = true;
        }
        drop(alive);
    }
}
