//! `cairn job …`: long operations.

use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::table::print_table;
use crate::units::format_time;
use anyhow::{Result, anyhow, bail};
use cairn_admin::jobs::{self, Job};
use cairn_admin::{Local, backup_jobs};
use cairn_client::LocalClient;
use cairn_command::facts::{Destroys, Facts};
use cairn_export::Cluster;
use cairn_types::{ClientId, Timestamp, format_size};
use cairn_wire::mds::ClusterStat;
use cairn_wire::mds::jobs::AGENT_PURPOSE;
use clap::Subcommand;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(100);
const LOOKS_BEFORE_NOTE: u32 = 5;

/// Commands for jobs: the merges, flattens, seals and repairs that agents run, backups and restores, and drains,
/// rebalancing and relocations.
#[derive(Subcommand, Debug)]
pub enum JobVerb {
    /// Lists the unfinished jobs and the last 1,000 finished ones.
    #[command(add = Facts::READS.for_viewers())]
    List {
        /// Lists only the unfinished jobs.
        #[arg(long)]
        unfinished: bool,
    },
    /// Shows one job.
    #[command(add = Facts::READS.for_viewers())]
    Show {
        /// Id of the job.
        id: u64,
    },
    /// Waits for jobs, or until none is left for the agents. Exits with 1 if one of them failed or was cancelled.
    #[command(add = Facts::READS.for_viewers())]
    Wait {
        /// Ids of the jobs.
        ids: Vec<u64>,
        /// Gives up after this time, such as 30 or 5m.
        #[arg(long, value_name = "DURATION", value_parser = crate::units::seconds)]
        timeout: Option<u64>,
    },
    /// Cancels a job. No data is lost.
    #[command(add = Facts::changes("POST /jobs/{id}/cancel", Destroys::Nothing).for_operators())]
    Cancel {
        /// Id of the job.
        id: u64,
    },
    /// Queues the work of a failed or cancelled job again, as a new job.
    #[command(add = Facts::changes("POST /jobs/{id}/retry", Destroys::Nothing).for_operators())]
    Retry {
        /// Id of the job.
        id: u64,
    },
}

/// Runs a `job` command. Whoever asks through a bridge administers volumes, and sees no maintenance run.
pub fn run(context: &Context, verb: &JobVerb) -> Result<Report> {
    let is_remote = cairn_command::audit::is_requested_remotely();
    let named: &[u64] = match verb {
        JobVerb::List { .. } => &[],
        JobVerb::Show { id } | JobVerb::Cancel { id } | JobVerb::Retry { id } => std::slice::from_ref(id),
        JobVerb::Wait { ids, .. } => ids,
    };
    context.with_local(async |local| {
        for id in named.iter().filter(|_| is_remote) {
            jobs::hide_maintenance(&local.cluster, *id).await?;
        }
        carry_out(local, verb, is_remote).await
    })
}

async fn carry_out(local @ Local { client, cluster }: &Local, verb: &JobVerb, is_remote: bool) -> Result<Report> {
    match verb {
        JobVerb::List { unfinished } if client.trust().is_limited() => {
            let jobs = Vec::from_iter(cluster.jobs(*unfinished).await?.iter().map(Job::from));
            Ok(Report::new(jobs, |jobs| print_many(&jobs)))
        }
        JobVerb::List { unfinished } => {
            let mut jobs = jobs::list(cluster, *unfinished).await?;
            jobs.retain(|job| !(is_remote && job.is_maintenance()));
            reveal_keys(cluster, &mut jobs).await?;
            let note = missing_agent(cluster, &crate::context::stat(client).await?).await?;
            Ok(Report::new(jobs, |jobs| print_many(&jobs)).remarks("note", note))
        }
        JobVerb::Show { id } => Ok(Report::new(get(cluster, *id).await?, print_one)),
        JobVerb::Cancel { id } => Ok(Report::new(cairn_bridge::moves::cancel_job(local, *id).await?, print_one)),
        JobVerb::Retry { id } => {
            let jobs = jobs::retry_any(local, *id).await?;
            if jobs.is_empty() {
                eprintln!("the work of job {id} is no longer needed");
            }
            warn_without_agent(client, cluster).await?;
            Ok(conclude(jobs))
        }
        JobVerb::Wait { ids, timeout } => {
            warn_without_agent(client, cluster).await?;
            let waited = async { if ids.is_empty() { wait_for_all(cluster).await } else { wait(cluster, ids).await } };
            let jobs = match timeout {
                Some(seconds) => {
                    let late = || anyhow!("the jobs were not finished after {seconds} s; they go on");
                    cluster.within(Duration::from_secs(*seconds), waited).await.ok_or_else(late)??
                }
                None => waited.await?,
            };
            Ok(conclude(jobs))
        }
    }
}

/// Whoever asks through a bridge does not reach objects, and so does not see their keys in errors.
async fn reveal_keys(cluster: &Cluster, jobs: &mut [Job]) -> Result<()> {
    if !cairn_command::audit::is_requested_remotely() {
        backup_jobs::reveal_keys(cluster, jobs).await?;
    }
    Ok(())
}

async fn get(cluster: &Cluster, id: u64) -> Result<Job> {
    let mut job = jobs::get(cluster, id).await?;
    let public = job.error.clone();
    reveal_keys(cluster, std::slice::from_mut(&mut job)).await?;
    // Every role reads the audit log.
    if let Some(error) = job.error.clone().filter(|_| job.is_final() && job.error != public) {
        cairn_command::audit::conceal(error);
    }
    Ok(job)
}

/// The jobs that a command has queued, when they are finished if it is to `wait`.
pub(super) async fn report(client: &LocalClient, cluster: &Cluster, ids: &[u64], wait: bool) -> Result<Report> {
    warn_without_agent(client, cluster).await?;
    let jobs = if wait {
        self::wait(cluster, ids).await?
    } else {
        jobs::get_all(cluster, ids).await?.iter().map(Job::from).collect()
    };
    Ok(conclude(jobs))
}

/// As [`report`], for jobs of any kind.
pub(super) async fn follow(local: &Local, jobs: Vec<Job>, wait: bool) -> Result<Report> {
    warn_without_agent(&local.client, &local.cluster).await?;
    let ids = Vec::from_iter(jobs.iter().map(|job| job.id));
    Ok(conclude(if wait { self::wait(&local.cluster, &ids).await? } else { jobs }))
}

pub(super) async fn wait(cluster: &Cluster, ids: &[u64]) -> Result<Vec<Job>> {
    wait_with(cluster, ids, OnDelay::Wait).await
}

/// What to do about a job that is queued again after an error.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnDelay {
    Wait,
    Return,
}

pub(super) async fn wait_with(cluster: &Cluster, ids: &[u64], on_delay: OnDelay) -> Result<Vec<Job>> {
    let mut finished = Vec::new();
    for id in ids {
        let bar = super::snapshot::stream::progress_bar();
        let mut said = None;
        let mut looks = 0;
        finished.push(loop {
            let job = get(cluster, *id).await?;
            if job.is_final() {
                break job;
            }
            // Another agent may take the job at once.
            looks = if job.state == "queued" && job.error.is_some() { looks + 1 } else { 0 };
            if looks == LOOKS_BEFORE_NOTE && on_delay == OnDelay::Return {
                break job;
            }
            if let Some(error) = job.error.filter(|error| looks == LOOKS_BEFORE_NOTE && said.as_ref() != Some(error)) {
                bar.suspend(|| eprintln!("job {id} waits: {}", escape(&error)));
                said = Some(error);
            }
            bar.set_length(job.total_bytes.max(1));
            bar.set_position(job.done_bytes);
            tokio::time::sleep(LOOK_EVERY).await;
        });
        bar.finish_and_clear();
    }
    Ok(finished)
}

/// A job may queue others, so this looks again until none is left.
async fn wait_for_all(cluster: &Cluster) -> Result<Vec<Job>> {
    let mut finished = Vec::new();
    loop {
        let ids = jobs::for_agents(cluster).await?;
        if ids.is_empty() {
            return Ok(finished);
        }
        for id in ids {
            match wait(cluster, &[id]).await {
                // It has left the history while a longer job was awaited. A failed job would have stayed.
                Err(error) if error.downcast_ref().is_some_and(cairn_admin::Error::is_not_found) => {}
                ended => finished.extend(ended?),
            }
        }
    }
}

fn conclude(jobs: Vec<Job>) -> Report {
    let check = check_success(&jobs);
    Report::new(jobs, |jobs| {
        if !jobs.is_empty() {
            print_many(&jobs)
        }
    })
    .checked(check)
}

fn is_retried(kind: &str) -> bool {
    matches!(kind, "merge" | "flatten" | "seal" | "repair" | "compact" | "index" | "reconcile" | "restore" | "verify")
}

fn check_success(jobs: &[Job]) -> Result<()> {
    match jobs.iter().find(|job| matches!(job.state, "failed" | "cancelled")) {
        Some(Job { id, error: Some(error), state: "failed", kind, .. }) if !is_retried(kind) => {
            bail!("job {id} failed: {error}")
        }
        Some(Job { id, error: Some(error), state: "failed", .. }) => {
            bail!("job {id} failed: {error}; `cairn job retry {id}` runs it again")
        }
        Some(job) => bail!("job {} was cancelled", job.id),
        None => Ok(()),
    }
}

/// What to tell an operator when jobs wait and no agent runs.
pub(super) async fn missing_agent(cluster: &Cluster, stat: &ClusterStat) -> Result<Option<String>> {
    if stat.clients.iter().any(|client| client.purpose == AGENT_PURPOSE) {
        return Ok(None);
    }
    let count = jobs::for_agents(cluster).await?.len();
    Ok((count > 0)
        .then(|| format!("No agent is running, and {count} job(s) wait for one. Start `cairn agent` on any host")))
}

pub(super) async fn warn_without_agent(client: &LocalClient, cluster: &Cluster) -> Result<()> {
    // A client host does not see the sessions of agents.
    if !client.trust().is_limited()
        && let Some(line) = missing_agent(cluster, &crate::context::stat(client).await?).await?
    {
        eprintln!("note: {line}");
    }
    Ok(())
}

fn progress(job: &Job) -> String {
    match job.total_bytes {
        0 if job.done_bytes > 0 => format_size(job.done_bytes).to_string(),
        0 => "-".to_owned(),
        total => format!("{} of {}", format_size(job.done_bytes), format_size(total)),
    }
}

/// Rounded up, in one unit: it is an estimate.
fn time_left(job: &Job) -> Option<String> {
    Some(match job.seconds_left? {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds.div_ceil(60)),
        seconds @ ..172_800 => format!("{} h", seconds.div_ceil(3600)),
        seconds => format!("{} d", seconds.div_ceil(86_400)),
    })
}

fn print_one(job: Job) {
    println!("job       {}", job.id);
    println!("kind      {}", job.kind);
    println!("subject   {}", escape(&job.subject));
    println!("state     {}", job.state);
    println!("progress  {}", progress(&job));
    job.step.iter().for_each(|step| println!("step      {}", escape(step)));
    time_left(&job).iter().for_each(|time| println!("left      {time}"));
    println!("created   {}", format_time(Timestamp::from_nanos(job.created_ns)));
    job.agent.iter().for_each(|agent| println!("agent     {}", ClientId(*agent)));
    job.error.iter().for_each(|error| println!("error     {}", escape(error)));
}

fn print_many(jobs: &[Job]) {
    let row = |job: &Job| {
        let left = time_left(job).unwrap_or_else(|| "-".to_owned());
        [job.id.to_string(), job.kind.to_owned(), job.state.to_owned(), progress(job), left, job.subject.clone()]
    };
    print_table(["JOB", "KIND", "STATE", "PROGRESS", "LEFT", "SUBJECT"], jobs.iter().map(row));
    for (id, error) in
        jobs.iter().filter(|job| job.state == "queued").filter_map(|it| Some((it.id, it.error.as_ref()?)))
    {
        eprintln!("job {id} waits: {}", escape(error));
    }
}
