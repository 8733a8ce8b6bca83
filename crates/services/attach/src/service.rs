//! `cairn attach serve`. This thread has no session: it answers commands, and gives attachments to the others.

use crate::control::{self, Reply, Request};
use crate::table::Table;
use crate::worker::{Job, RETRY_PAUSE, Worker};
use crate::{Config, Host, POLL_PERIOD, shutdown};
use anyhow::{Context as _, Result, bail, ensure};
use cairn_admin::Error;
use cairn_admin::attachments::{self, Executor, claims};
use cairn_client::CloseError;
use cairn_device::socket;
use cairn_device::state::{self, State, unless_missing};
use cairn_nbd::SocketAccess;
use cairn_records::attachments::{Fence, SERVICE_PURPOSE};
use cairn_records::claims::{CLAIMS, Claim, Server};
use cairn_service::{Backoff, Batch, Duty, Handle, Local, duty};
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryFutureExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};

const SWEEP_PERIOD: Duration = Duration::from_secs(2);
/// It is no multiple of the sweep's, whose attempts hold the locks that this work needs.
const FORGET_PERIOD: Duration = Duration::from_millis(4700);
const RELEASE_PERIOD: Duration = Duration::from_secs(60);
const PROBLEMS_SHOWN_MAX: usize = 3;

/// Serves the attachments of this host until `stop` completes, and leaves their requests to the next service.
/// `on_ready` is called when the persistent attachments exist or have failed.
pub async fn serve(
    mut config: Config,
    thread_count: usize,
    mut stop: LocalBoxFuture<'_, ()>,
    on_ready: fn(),
) -> Result<()> {
    let slot = config.host.service_slot();
    let _lock = slot.try_lock()?.context("the attachment service of this cluster runs on this host already")?;
    let listener = listen(&config)?;
    cairn_device::protect_from_memory_pressure();
    config.client.purpose = SERVICE_PURPOSE.to_owned();
    config.client.host_name.clone_from(&config.host.identity.name);
    let threads = tokio::select! {
        biased;
        () = &mut stop => return Ok(shutdown::remove_unserved(&config.host).await?),
        threads = connect(&config, thread_count) => threads?,
    };
    let mut senders = Vec::new();
    let mut workers = FuturesUnordered::new();
    for handle in &threads {
        let (sender, jobs) = mpsc::unbounded_channel();
        senders.push(sender);
        workers.push(run_thread(handle.clone(), config.clone(), jobs));
    }
    let table = Arc::new(Table::new(config.host.clone(), senders));
    let is_revoked = tokio::select! {
        biased;
        () = stop => false,
        _ = workers.next() => true,
        never = sweep(&table, on_ready) => never,
        never = answer(&table, &config, listener) => never,
        never = run_duties(&table, &config, &threads[0]) => never,
    };
    table.close();
    let mut stopped = Ok(());
    while let Some(outcome) = workers.next().await {
        stopped = stopped.and(outcome);
    }
    shutdown::remove_unserved(&config.host).await?;
    if is_revoked {
        bail!("a session was revoked, and its attachments are removed; the others wait for the next service");
    }
    stopped
}

/// Starts all threads at once, because guests wait meanwhile.
async fn connect(config: &Config, count: usize) -> Result<Vec<Handle>> {
    cairn_env_real::event_loop::enable();
    let mut connecting = JoinSet::new();
    for _ in 0..count {
        let client = config.client.clone();
        connecting.spawn_blocking(move || Handle::spawn(client));
    }
    let outcomes = connecting.join_all().await;
    if outcomes.iter().any(Result::is_err) {
        // The command may start over. These sessions have nothing to flush.
        for handle in outcomes.iter().flatten() {
            let _ = handle.shutdown();
        }
    }
    Ok(outcomes.into_iter().collect::<Result<_, _>>()?)
}

async fn run_thread(handle: Handle, config: Config, jobs: mpsc::UnboundedReceiver<Job>) -> Result<()> {
    let work = async move |local: Local| Ok::<_, cairn_service::Error>(Worker::new(&local, config).serve(jobs).await);
    let unfinished = handle.run(work).await?;
    // The client would wait for them once more. The end of this process frees their leases at once.
    if !unfinished.has_open_volumes {
        match spawn_blocking(move || handle.shutdown()).await? {
            // Each attachment has reported its own writes, perhaps long ago.
            Ok(()) | Err(CloseError::Unflushed { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    ensure!(!unfinished.has_errors, "not every volume was flushed and closed; the log names them");
    Ok(())
}

/// The socket is replaced in one step, because commands take its absence to mean that the host has no service.
fn listen(config: &Config) -> Result<UnixListener> {
    let path = control::socket(&config.host);
    let new = path.with_file_name("new");
    let listen = || {
        unless_missing(std::fs::remove_file(&new))?;
        let listener = SocketAccess { mode: Some(0o600), group: None }.listen(&new)?;
        std::fs::rename(&new, &path).map(|()| listener)
    };
    listen().with_context(|| format!("listen on {}", path.display()))
}

async fn answer(table: &Arc<Table>, config: &Config, listener: UnixListener) -> ! {
    let table = Arc::clone(table);
    let describe_error = config.describe_error;
    let handler = move |text: &str| {
        let outcome = match serde_json::from_str(text) {
            Ok(Request::Identify) => Ok(()),
            Ok(Request::Serve(id)) => table.serve(&id),
            Err(error) => Err(error).context("the attachment service cannot read the request"),
        };
        let reply: Reply = outcome.map(|()| table.host.identity.clone()).map_err(|error| describe_error(&error));
        serde_json::to_vec(&reply)
    };
    socket::serve(&listener, &mut JoinSet::new(), Arc::new(handler)).await
}

async fn sweep(table: &Arc<Table>, on_ready: fn()) -> ! {
    let duty = Duty::new("attach-volumes", "attachments have errors", Backoff::fixed(SWEEP_PERIOD));
    let mut is_ready = false;
    loop {
        let step = duty.begin_step();
        let swept = Arc::clone(table);
        let mut found = spawn_blocking(move || swept.sweep()).await.expect("a panic stops the process");
        drop(step);
        let count = found.problems.len();
        found.problems.truncate(PROBLEMS_SHOWN_MAX);
        if count == 0 {
            duty.note_success("");
        } else {
            duty.note_failure(
                "",
                &format!("{} ({count} in all; see `cairn attach status`)", found.problems.join("; ")),
            );
        }
        if !is_ready && !found.is_restoring {
            is_ready = true;
            tracing::info!("serving the attachments of {}", table.host.identity.name);
            on_ready();
        }
        tokio::time::sleep(if found.is_adopting { POLL_PERIOD } else { SWEEP_PERIOD }).await;
    }
}

async fn run_duties(table: &Arc<Table>, config: &Config, handle: &Handle) -> ! {
    let store = handle.store();
    let forgetting = Duty::new("attach-forget", "could not remove a fenced attachment", Backoff::fixed(RETRY_PAUSE));
    let releasing = Duty::new("attach-claims", "could not release a claim", Backoff::fixed(FORGET_PERIOD));
    tokio::select! {
        biased;
        never = attachments::serve(handle, &config.host.identity.name, Executor::Service, &*config.command) => never,
        never = forgetting.every(FORGET_PERIOD, || forget_fenced(table, handle)) => never,
        never = releasing.every(RELEASE_PERIOD, || release_claims(&config.host, handle).map_ok(drop)) => never,
        never = duty::publish(store.clone(), "attach") => never,
        never = cairn_admin::freeze::serve(handle.clone(), config.host.identity.name.clone()) => never,
    }
}

/// Deletes the claims of attachments that have ended without their server, as in a crash of the host. Returns the
/// others.
pub async fn release_claims(host: &Host, handle: &Handle) -> Result<Vec<Claim>, Error> {
    let mut kept = Vec::new();
    for stored in handle.run(async |local: Local| claims::list(&local.cluster, CLAIMS).await).await? {
        let claim = &stored.value;
        let is_own = claim.server == Server::Attachment && claim.host_id == host.identity.id;
        let has_ended = |state: Option<State>| state.is_none_or(|state| state.failure().is_some());
        if is_own && state::is_link_name(&claim.id) && host.slot(&claim.id).read().is_ok_and(has_ended) {
            match handle.store().commit(Batch::new().expect(&stored.key, stored.revision).delete(stored.key)).await {
                Ok(_) | Err(cairn_service::Error::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        } else {
            kept.push(stored.value);
        }
    }
    Ok(kept)
}

/// A fence is needed only while the host has something that could come back.
async fn forget_fenced(table: &Arc<Table>, handle: &Handle) -> Result<(), Error> {
    let store = handle.store();
    let mut fences = Vec::new();
    for prefix in table.host.identity.fence_keys("") {
        let listed = store.list::<Fence>(&prefix).await?;
        fences.extend(listed.into_iter().map(|fence| (fence.key[prefix.len()..].to_owned(), fence)));
    }
    for (id, fence) in fences {
        let key = attachments::key(&id, &table.host.identity.id);
        let theirs = Arc::clone(table);
        let forgotten = spawn_blocking(move || theirs.forget(&id)).await.expect("a panic stops the process");
        if forgotten.map_err(|error| Error::Refused(format!("{}: {error:#}", fence.value.volume)))? {
            // A claim would count again without the fence.
            let is_unaware = |claim: &Claim| claim.fence_keys().contains(&fence.key) && !claim.is_lost;
            if release_claims(&table.host, handle).await?.iter().any(is_unaware) {
                continue;
            }
            // The record of a service that was killed lasts until its session ends.
            let batch = Batch::new().expect(key, 0).expect(&fence.key, fence.revision).delete(&fence.key);
            match store.commit(batch).await {
                Ok(_) | Err(cairn_service::Error::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}
