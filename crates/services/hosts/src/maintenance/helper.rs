//! The helper: it checks the guards of an order, answers, runs the sequence, and keeps its record current.

use super::{MaintenanceTask, Operation, Order, RUNNING, Run, Running, State, check_idle};
use crate::rolling::{Restarts, Rollout};
use crate::shutdown::{self, Shutdown};
use crate::tasks::{Inbox, REQUESTS, Reply, Task};
use crate::{Error, LOOK_EVERY, Result, Say, poll, refuse};
use cairn_env_real::clock::wall_ns;
use cairn_macros::boxed;
use cairn_service::{Batch, Handle, Local, Store};
use cairn_wire::mds::Severity;
use std::cell::RefCell;
use std::time::Duration;

/// How long it waits for another order before it ends.
const LINGER: Duration = Duration::from_secs(10);
/// How long the management service may take to read the answer, and then to send its own and to audit it.
const READ_SECONDS_MAX: u64 = 10;
const RESPONSE_TIME: Duration = Duration::from_secs(1);
/// How long the outcome of a run waits for the metadata servers.
const OUTCOME_SECONDS_MAX: u64 = 60;
const LINES_MAX: usize = 200;
const LINE_LENGTH_MAX: usize = 500;

/// Does the orders for this host, and returns when none has come for a while, or when it has stopped the cluster.
#[boxed]
pub async fn help(local: &Local, host_id: String, say: Say<'_>) -> Result<()> {
    let handle = Handle::attach(&local.client, &local.cluster);
    let store = handle.store();
    let mut changes = handle.subscribe_keys(&[REQUESTS]).await?;
    let mut inbox = Inbox::new(host_id);
    let mut is_idle = false;
    loop {
        match inbox.open(&store).await?.into_iter().find(|(_, task)| matches!(task, Task::Maintenance { .. })) {
            Some((key, Task::Maintenance { order: MaintenanceTask::Order(order) })) => {
                let record = RunRecord::new(&store, order.operation);
                let say = |line: &str| {
                    say(line);
                    record.log(line);
                };
                let mut job = Job { local, request: &key, inbox: &mut inbox, record: &record, say: &say };
                match job.run(&order).await {
                    Ok(()) if order.operation == Operation::Stop => return Ok(()),
                    Ok(()) => {}
                    Err(error) if record.has_begun() => tracing::warn!("{error}"),
                    Err(error) => inbox.answer(&store, &key, Err(error)).await?,
                }
                is_idle = false;
            }
            Some((key, _)) => {
                inbox.answer(&store, &key, refuse("the release of the host does not know this request")).await?;
            }
            None if is_idle => return Ok(()),
            None => match tokio::time::timeout(LINGER, changes.key_changed(REQUESTS)).await {
                Ok(changed) => changed.map(drop)?,
                Err(_) => is_idle = true,
            },
        }
    }
}

/// The execution of one maintenance order.
struct Job<'a> {
    local: &'a Local,
    request: &'a str,
    inbox: &'a mut Inbox,
    record: &'a RunRecord<'a>,
    say: Say<'a>,
}

impl Job<'_> {
    async fn run(&mut self, order: &Order) -> Result<()> {
        let local = self.local;
        let record = self.record;
        check_idle(record.store).await?;
        let sequence = Shutdown { timeout_seconds: order.timeout_seconds, force: order.force, say: self.say };
        match order.operation {
            Operation::Stop => {
                self.begin().await?;
                // The outcome is stored in the seconds that the metadata servers have left.
                let stopping = record.follow(sequence.stop(local)).await?;
                match sequence.await_servers(stopping).await {
                    Err(error) => record.end(Err(error)).await,
                    stopped => stopped,
                }
            }
            Operation::Start if !shutdown::is_stopped(local).await? => refuse("the cluster is not stopped"),
            Operation::Start => {
                self.begin().await?;
                record.follow(sequence.start(local)).await
            }
            Operation::Upgrade => self.upgrade(order).await,
            Operation::Address => refuse("a change of address is a task of the helper for disks"),
        }
    }

    async fn upgrade(&mut self, order: &Order) -> Result<()> {
        let rollout = Rollout::lock(self.local, order.timeout_seconds, self.say).await?;
        let record = self.record;
        let checked = async {
            let hosts = rollout.plan().await?;
            rollout.check(&hosts).await?;
            if !order.dry_run {
                self.begin().await?;
            }
            Ok::<_, Error>(hosts)
        };
        // The lock ends before the caller learns of the end, so that its next request is not refused.
        match checked.await {
            Ok(hosts) if !order.dry_run => {
                let run = async {
                    let outcome = rollout.run(&hosts).await;
                    outcome.and(rollout.unlock().await)
                };
                record.follow(run).await
            }
            planned => {
                rollout.unlock().await?;
                let reply = Reply { restarts: planned?.iter().map(Restarts::from).collect(), ..Reply::default() };
                self.inbox.answer(record.store, self.request, Ok(reply)).await
            }
        }
    }

    /// Records the run and answers. It returns once the management service may be stopped.
    async fn begin(&mut self) -> Result<()> {
        let store = self.record.store;
        let request = self.request;
        let run = self.record.begin(request).await?;
        let reply = Reply { run: Some(run), ..Reply::default() };
        if let Err(error) = self.inbox.answer(store, request, Ok(reply)).await {
            return self.record.end(Err(error)).await;
        }
        await_delivery(store, request).await;
        Ok(())
    }
}

/// Returns once the answer to a request has reached its caller, so that the management service may be stopped.
pub(crate) async fn await_delivery(store: &Store, request: &str) {
    let is_read = async || Ok::<_, Error>(crate::tasks::revision(store, request).await?.is_none().then_some(()));
    // The run goes on whether or not its caller is still there.
    let _ = poll(READ_SECONDS_MAX, is_read).await;
    tokio::time::sleep(RESPONSE_TIME).await;
}

/// The record of a run.
pub(crate) struct RunRecord<'a> {
    store: &'a Store,
    run: RefCell<Run>,
}

impl<'a> RunRecord<'a> {
    pub fn new(store: &'a Store, operation: Operation) -> Self {
        let id = cairn_admin::access::new_id();
        let host = cairn_client::cluster::host_name();
        let state = State::Running;
        let run = Run { id, operation, state, host, started_ns: 0, ended_ns: None, log: Vec::new(), error: None };
        Self { store, run: RefCell::new(run) }
    }

    fn has_begun(&self) -> bool {
        self.run.borrow().started_ns > 0
    }

    pub fn log(&self, line: &str) {
        let log = &mut self.run.borrow_mut().log;
        if log.len() == LINES_MAX {
            log.remove(0);
        }
        log.push(line.chars().take(LINE_LENGTH_MAX).collect());
    }

    /// It fails when another run has begun, or when the caller has stopped waiting and was told of a failure.
    pub async fn begin(&self, request: &str) -> Result<Run> {
        let Some(revision) = crate::tasks::revision(self.store, request).await? else {
            return refuse("the request was withdrawn");
        };
        let run = Run { started_ns: wall_ns(), ..self.run.borrow().clone() };
        let batch = Batch::new().expect(request, revision).expect(RUNNING, 0).put(run.operation.key(), &run);
        match self.store.commit(batch.put_ephemeral(RUNNING, &Running { id: run.id.clone() })).await {
            Err(cairn_service::Error::Conflict { .. }) => {
                return refuse("another stop, start, upgrade or change of address has begun");
            }
            committed => committed?,
        };
        self.run.borrow_mut().started_ns = run.started_ns;
        Ok(run)
    }

    /// Stores the progress of `work`, and then its outcome.
    pub async fn follow<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let outcome = tokio::select! {
            outcome = work => outcome,
            never = self.store_progress() => never,
        };
        self.end(outcome).await
    }

    async fn store_progress(&self) -> ! {
        loop {
            // The metadata servers may be restarting.
            let _ = self.save().await;
            tokio::time::sleep(2 * LOOK_EVERY).await;
        }
    }

    async fn end<T>(&self, outcome: Result<T>) -> Result<T> {
        {
            let mut run = self.run.borrow_mut();
            run.error = outcome.as_ref().err().map(|error| error.to_string().chars().take(LINE_LENGTH_MAX).collect());
            run.state = if outcome.is_ok() { State::Succeeded } else { State::Failed };
            run.ended_ns = Some(wall_ns());
        }
        let is_saved = async || Ok::<_, !>(self.save().await.ok());
        if poll(OUTCOME_SECONDS_MAX, is_saved).await == Ok(None) {
            tracing::warn!("the outcome could not be stored in the cluster");
        }
        outcome
    }

    /// The write is conditional, so that one which was given up cannot replace a later one.
    async fn save(&self) -> Result<()> {
        let key = self.run.borrow().operation.key();
        let stored = self.store.get::<Run>(&key).await?;
        let mark = self.store.get::<Running>(RUNNING).await?;
        let run = self.run.borrow().clone();
        let Some(stored) = stored.filter(|it| it.value.id == run.id) else { return Ok(()) };
        if stored.value == run && (mark.is_some() || run.state != State::Running) {
            return Ok(());
        }
        let mut batch = Batch::new().expect(&key, stored.revision).put(&key, &run);
        let title = run.operation.title();
        let host = &run.host;
        batch = match (mark, run.state) {
            // The mark has ended with an earlier session of this process.
            (None, State::Running) => batch.expect(RUNNING, 0).put_ephemeral(RUNNING, &Running { id: run.id.clone() }),
            (Some(mark), State::Succeeded | State::Failed) if mark.value.id == run.id => batch.delete(RUNNING),
            _ => batch,
        };
        batch = match (&run.error, run.state) {
            (Some(why), _) => {
                batch.event(Severity::Warning, "HST-1005", format!("{title} has failed on {host}: {why}"))
            }
            (_, State::Succeeded) => batch.event(Severity::Info, "HST-1004", format!("{host} has completed {title}")),
            _ => batch,
        };
        Ok(self.store.commit(batch).await.map(drop)?)
    }
}
