//! The agent's loop: rounds against the cluster, and the link to the supervisor process.

use super::fencing::Fencing;
use super::guests::Guests;
use super::probes::Probes;
use super::process::{Runner, now};
use super::stages::{self, Completed};
use super::{Host, address, boot_id};
use crate::cores::agent::Agent;
use crate::cores::change::Change;
use crate::cores::{Orders, Progress, Report};
use crate::model::{Facts, Snapshot, Stage};
use crate::{Millis, maintenance, records};
use cairn_macros::boxed;
use cairn_service::{Backoff, Batch, Duty, Error, Handle, Local, Store};
use cairn_wire::mds::jobs::AGENT_PURPOSE;
use cairn_wire::mds::{MdsRequest, ask};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::fixed(SECOND);
const UPKEEP_PERIOD: Duration = Duration::from_secs(60);
/// The least time between two rounds.
const ROUND_GAP: Duration = Duration::from_millis(20);
const STOP_LOOK_PERIOD: Duration = Duration::from_millis(250);
const LINK_PERIOD: Duration = Duration::from_secs(2);
const LINK_QUERY_TIME_MAX: Duration = Duration::from_secs(10);
/// The servers of the guests' disks get 10 s to end.
const GUESTS_END_TIME_MAX: Duration = Duration::from_secs(15);

/// What the tasks of a joined agent share.
struct Node<'a> {
    host: &'a Host,
    local: &'a Local,
    handle: Handle,
    name: String,
    is_stopping: &'a Cell<bool>,
    /// Begins the next round early.
    wake: &'a Notify,
    orders: watch::Sender<Option<Orders>>,
    report: RefCell<Option<Report>>,
    /// By node: the latest revision of its lease that the change feed has told since the last round, and when.
    heard: RefCell<BTreeMap<String, (u64, Millis)>>,
    stage: watch::Sender<Option<Stage>>,
    completed: watch::Sender<Completed>,
    ports: RefCell<Vec<u16>>,
    guests: RefCell<Guests>,
    probes: RefCell<Probes>,
    fencing: Fencing,
    /// Whether each interface had a carrier, and when, until the next round takes it.
    carriers: Cell<Option<(Millis, BTreeMap<String, bool>)>>,
}

impl Host {
    fn supervisor(&self) -> tokio::process::Command {
        let mut command = self.cairn();
        command.args(["ha", "supervisor"]);
        command
    }

    /// Stops what a killed supervisor has left running. It needs no cluster, so call it before connecting.
    pub fn stop_leftovers(&self) {
        if !self.journal().is_ok_and(|journal| !journal.groups.is_empty()) {
            return;
        }
        let mut command = self.supervisor().into_std();
        command.stdout(Stdio::null());
        if let Err(error) = std::thread::Builder::new().spawn(move || command.status()) {
            tracing::error!("could not stop the resources of an earlier agent: {error}");
        }
    }

    /// Runs this host's resources whenever it has joined. After `stop` it stops them, releases the lease and returns.
    pub async fn run<T>(&self, local: &Local, stop: impl Future<Output = T>) -> T {
        let is_stopping = Cell::new(false);
        let wake = Notify::new();
        let outcome = Cell::new(None);
        let signal = async {
            outcome.set(Some(stop.await));
            is_stopping.set(true);
            wake.notify_one();
            std::future::pending().await
        };
        let work = async {
            let duty = Duty::new("ha", "high availability is off on this host", BACKOFF);
            while !is_stopping.get() {
                duty.note("", &self.serve(local, &duty, &is_stopping, &wake).await);
                if !is_stopping.get() {
                    let _ = tokio::time::timeout(SECOND, wake.notified()).await;
                }
            }
        };
        tokio::select! {
            biased;
            () = signal => {}
            () = work => {}
        }
        outcome.take().expect("the work ends only after the stop")
    }

    /// Returns at once if this host has not joined, and otherwise when it has left or the agent has stopped.
    async fn serve(&self, local: &Local, duty: &Duty, is_stopping: &Cell<bool>, wake: &Notify) -> io::Result<()> {
        let Some(settings) = self.settings()? else { return Ok(()) };
        if std::env::var_os("CAIRN_SANDBOXED").is_some() {
            return Err(io::Error::other("cairn-agent@ has a sandbox; enable cairn-ha-agent@ instead"));
        }
        let lock = self.lock_file("agent.lock")?;
        lock.try_lock().map_err(|_| io::Error::other("another agent runs it"))?;
        let known = lock.metadata()?;
        let agent = Agent::new(&settings.node, &format!("{}:{}:{}", boot_id()?, known.dev(), known.ino()));
        duty.note_success("");
        tracing::info!("this host is the HA node {}", settings.node);
        let node = Node {
            host: self,
            local,
            handle: Handle::attach(&local.client, &local.cluster),
            name: settings.node,
            is_stopping,
            wake,
            orders: watch::Sender::new(None),
            report: RefCell::default(),
            heard: RefCell::default(),
            stage: watch::Sender::new(None),
            completed: watch::Sender::new((None, None)),
            ports: RefCell::default(),
            guests: RefCell::default(),
            probes: RefCell::new(Probes::new()),
            fencing: Fencing::default(),
            carriers: Cell::new(None),
        };
        let stages = stages::follow(self, node.stage.subscribe(), &node.completed);
        let helpers = async {
            tokio::join!(
                node.keep_supervisor(),
                node.follow_feed(),
                node.follow_ports(),
                node.follow_links(),
                node.fencing.run(local, wake),
                stages
            )
        };
        tokio::select! {
            () = node.rounds(agent) => {}
            _ = helpers => {}
        }
        let guests = node.guests.take();
        if tokio::time::timeout(GUESTS_END_TIME_MAX, guests.end()).await.is_err() {
            tracing::warn!("the servers of the domains' disks have not ended in time");
        }
        Ok(())
    }
}

/// Ends the holds of drains, for as long as it is polled. Every agent does, since a drained host need not have joined.
#[boxed]
pub async fn end_holds(local: &Local) -> ! {
    let duty = Duty::new("drain-holds", "could not end the hold of a drain", BACKOFF).uninterruptible();
    sleep(UPKEEP_PERIOD).await;
    duty.every(UPKEEP_PERIOD, || maintenance::apply_hold(local)).await
}

fn memory_bytes(meminfo: &str, key: &str) -> u64 {
    let kib = meminfo.lines().find_map(|line| line.strip_prefix(key)?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}

impl Node<'_> {
    async fn rounds(&self, mut agent: Agent) {
        let store = self.handle.store();
        let mut snapshot = Snapshot::default();
        let mut has_read = false;
        let duty = Duty::new("ha-lease", "could not renew the HA lease", BACKOFF).uninterruptible();
        loop {
            let begun = now();
            if self.is_stopping.get() {
                agent.stop();
                if begun >= agent.stop_at() || self.is_blocked() {
                    return;
                }
            }
            if self.host.settings().is_ok_and(|settings| settings.is_none_or(|it| it.node != self.name)) {
                return;
            }
            let outcome = tokio::select! {
                biased;
                outcome = duty.step(self.round(&store, &mut agent, &mut snapshot)) => outcome,
                // Without a quorum, a round waits for ever.
                () = self.stopped_without_lease() => return,
            };
            match outcome {
                Ok(()) if agent.is_released() => return,
                Ok(()) => {
                    let stage = snapshot.state.cluster.stage;
                    let is_first = !std::mem::replace(&mut has_read, true);
                    self.stage.send_if_modified(|known| std::mem::replace(known, stage) != stage || is_first);
                }
                // The lease sets the time of the next round.
                Err(error) => drop(duty.note_failure("", &error)),
            }
            sleep(ROUND_GAP).await;
            let next = (begun + agent.period_ms()).min(agent.next_expiry().unwrap_or(Millis::MAX));
            let rest = Duration::from_millis(next.saturating_sub(now()));
            let _ = tokio::time::timeout(rest, self.wake.notified()).await;
        }
    }

    /// Ends when the agent is to stop and its lease has run out, so that the supervisor needs no further orders.
    async fn stopped_without_lease(&self) {
        loop {
            sleep(STOP_LOOK_PERIOD).await;
            let stop_at = self.orders.borrow().as_ref().map_or(0, |it| it.renewed_at + it.policy.timing.stop_ms);
            if self.is_stopping.get() && now() >= stop_at {
                return;
            }
        }
    }

    /// True when all that is left cannot be stopped. That is a case for the watchdog.
    fn is_blocked(&self) -> bool {
        let is_blocked = |progress: &Progress| matches!(progress, Progress::Blocked(_));
        self.report.borrow().as_ref().is_some_and(|report| {
            report.groups.values().any(is_blocked) && report.groups.values().all(|it| it.is_idle() || is_blocked(it))
        })
    }

    fn facts(&self) -> Facts {
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let (stage, stage_error) = self.completed.borrow().clone();
        Facts {
            time: crate::wall_seconds(),
            memory_total_bytes: memory_bytes(&meminfo, "MemTotal:"),
            memory_available_bytes: memory_bytes(&meminfo, "MemAvailable:"),
            stage,
            stage_error,
            ..Facts::default()
        }
    }

    async fn round(&self, store: &Store, agent: &mut Agent, snapshot: &mut Snapshot) -> Result<(), Error> {
        agent.reported(self.report.borrow().clone());
        if let Some((at, carriers)) = self.carriers.take() {
            agent.saw_links(at, &carriers);
        }
        if let Some(renewal) = agent.renewal(now(), self.facts()) {
            let key = records::lease_key(&self.name);
            match store.commit(Batch::new().expect(&key, renewal.expected).put(&key, &renewal.lease)).await {
                Ok(revision) => agent.renewed(renewal, revision, now()),
                Err(Error::Conflict { .. }) => self.wake.notify_one(),
                Err(error) => return Err(error),
            }
        }
        records::refresh(store, snapshot).await?;
        for (node, (revision, at)) in self.heard.take() {
            agent.heard(at, &node, revision);
        }
        let ended = self.probes.borrow_mut().take_ended(&self.name, &snapshot.state);
        for (probe, outcome) in ended {
            if agent.probed(now(), &probe, outcome) {
                self.wake.notify_one();
            }
        }
        for (step, outcome) in self.fencing.take_ended() {
            agent.fence_step_ended(now(), &step, outcome);
        }
        let decision = agent.decide(now(), snapshot);
        for step in decision.fence_steps {
            self.fencing.begin(step);
        }
        for probe in decision.probes {
            self.probes.borrow_mut().begin(self.host, store, probe);
        }
        if let Some(mut orders) = decision.orders {
            self.guests.borrow_mut().follow(self.host, store, &self.name, &snapshot.state);
            orders.policy.ports.clone_from(&self.ports.borrow());
            self.orders.send_replace(Some(orders));
        }
        let Some(change) = decision.change else { return Ok(()) };
        self.revoke_clients(snapshot, &change).await?;
        self.wake.notify_one();
        match records::commit(store, snapshot, &change).await {
            Ok(()) => change.leases.into_keys().for_each(|node| self.after_fence(node)),
            Err(Error::Conflict { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Frees the leases of fenced nodes that ran nothing but addresses and portals. The others get a storage fence.
    async fn revoke_clients(&self, snapshot: &Snapshot, change: &Change) -> Result<(), Error> {
        let members = &snapshot.state.members;
        // Sessions are known only by their host's name.
        let is_unique = |name: &&String| members.values().filter(|it| it.host_name == **name).count() == 1;
        let has_no_fence = |node: &&String| change.state.fence(node).is_none_or(|fence| !fence.is_pending());
        let hosts = change.leases.keys().filter(has_no_fence).filter_map(|node| Some(&members.get(node)?.host_name));
        let hosts: Vec<&String> = hosts.filter(is_unique).collect();
        if hosts.is_empty() {
            return Ok(());
        }
        let stat = self.handle.ask(ask::Stat).await?;
        // If a node has renewed its lease meanwhile, the commit will conflict, and nobody is fenced.
        let latest = records::load(&self.handle.store()).await?;
        if change.expected.iter().any(|(node, revision)| latest.revision(node) != *revision) {
            return Ok(());
        }
        for session in stat.clients.iter().filter(|it| it.leases > 0 && it.purpose != AGENT_PURPOSE) {
            if hosts.contains(&&session.host_name) {
                match self.handle.call(MdsRequest::SessionRevoke { client: session.client }).await {
                    Err(error) if error.is_unavailable() => return Err(error),
                    _ => tracing::warn!("revoked {} of the fenced host {}", session.client, session.host_name),
                }
            }
        }
        Ok(())
    }

    fn after_fence(&self, node: String) {
        tracing::warn!("fenced the node {node}");
        let host = self.host.clone();
        tokio::task::spawn_local(async move {
            if let Err(error) = host.run_hook("fenced", &[&node]).await {
                tracing::warn!("{error}");
            }
        });
    }

    async fn follow_feed(&self) {
        let duty = Duty::new("ha-feed", "could not follow the changes of high availability", BACKOFF);
        match duty.run(|| self.read_feed(&duty)).await {}
    }

    async fn read_feed(&self, duty: &Duty) -> Result<!, Error> {
        let mut feed = duty.step(self.handle.subscribe_keys(&[records::STATE, records::LEASE])).await?;
        loop {
            let changes = feed.next().await?;
            // The revision of a record is the log index of the command that wrote it.
            for (index, change) in &changes.changes {
                if let cairn_service::Change::Key(key) = change
                    && let Some(node) = records::node_of_lease(key)
                {
                    self.heard.borrow_mut().insert(node.to_owned(), (*index, now()));
                }
            }
            if changes.touches(records::STATE) {
                self.wake.notify_one();
            }
        }
    }

    async fn follow_ports(&self) {
        let duty = Duty::new("ha-ports", "could not read the ports of the servers", BACKOFF);
        let read = || async {
            let (mds, cs) = duty.step(cairn_admin::cluster::topology(&self.local.client)).await?;
            let ports = mds.iter().map(|it| it.addr.port()).chain(cs.iter().map(|it| it.addr.port()));
            self.ports.replace(ports.collect::<std::collections::BTreeSet<u16>>().into_iter().collect());
            sleep(UPKEEP_PERIOD).await;
            Ok::<_, cairn_admin::Error>(())
        };
        match duty.run(read).await {}
    }

    async fn follow_links(&self) {
        let duty = Duty::new("ha-links", "could not read the state of the interfaces", BACKOFF);
        loop {
            if let Ok(Some(settings)) = self.host.settings() {
                let read = async |runner: Runner| address::carriers(&runner, &settings.interfaces).await;
                let outcome = Runner::within(LINK_QUERY_TIME_MAX, read).await;
                duty.note("", &outcome);
                self.carriers.set(outcome.ok().map(|carriers| (now(), carriers)));
            }
            sleep(LINK_PERIOD).await;
        }
    }

    async fn keep_supervisor(&self) {
        let duty = Duty::new("ha-supervisor", "the HA supervisor has ended, and is started again", BACKOFF);
        let run = || async {
            let outcome = self.link().await;
            self.report.replace(None);
            outcome.and(Err::<(), _>(io::Error::other("its output was closed")))
        };
        match duty.run(run).await {}
    }

    /// Runs one supervisor. When this future is dropped, the supervisor sees its input end and stops everything.
    async fn link(&self) -> io::Result<()> {
        let mut child = self.host.supervisor().stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut input = child.stdin.take().expect("piped");
        let output = child.stdout.take().expect("piped");
        let mut orders = self.orders.subscribe();
        let send = async {
            loop {
                let line = orders.borrow_and_update().as_ref().map(serde_json::to_string).transpose()?;
                if let Some(line) = line {
                    input.write_all(format!("{line}\n").as_bytes()).await?;
                }
                if orders.changed().await.is_err() {
                    return Ok::<(), io::Error>(());
                }
            }
        };
        let receive = async {
            let mut lines = BufReader::new(output).lines();
            while let Some(line) = lines.next_line().await? {
                self.report.replace(Some(serde_json::from_str(&line)?));
                self.wake.notify_one();
            }
            Ok::<(), io::Error>(())
        };
        tokio::select! {
            outcome = send => outcome,
            outcome = receive => outcome,
        }
    }
}
