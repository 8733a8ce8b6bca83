//! `cairn backup …`: backups of volumes to buckets and directories.

mod policy;
mod target;
mod verification;

use super::clusters::or_dash;
use super::diagnose::print_table;
use super::job;
use crate::context::Context;
use crate::report::Report;
use crate::thing::Thing;
use crate::units::format_time;
use anyhow::{Result, anyhow, bail};
use cairn_admin::Local;
use cairn_backup::catalog::{self, Backup};
use cairn_backup::requests::{self, Deletion, NewBackup, NewRestore};
use cairn_backup::targets;
use cairn_command::facts::{Facts, Mark};
use cairn_command::lists;
use cairn_service::Handle;
use cairn_types::format_size;
use clap::{Args, Subcommand};
use verification::Verifications;

const BACKUP: Thing = Thing::new("backup", "backup").by(&["id"]);

/// Commands for backups to S3 buckets and directories. `cairn agent` does the work.
#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Backs up volumes, all cut at one instant, or snapshots. After the first time only changes are sent.
    #[command(add = Facts::changes("POST /backup-targets/{name}/backups"))]
    Create {
        /// Volumes and snapshots.
        #[arg(value_name = "VOLUME[@SNAPSHOT]", required_unless_present_any = ["tag", "metadata"], add = Mark::Volume)]
        volumes: Vec<String>,
        /// Adds the volumes with this tag; may be repeated.
        #[arg(long, value_name = "KEY[=VALUE]", value_parser = lists::tag)]
        tag: Vec<String>,
        /// Backs up the metadata of the cluster.
        #[arg(long)]
        metadata: bool,
        /// Sends all data, and shares nothing with earlier backups.
        #[arg(long)]
        full: bool,
        /// Encrypts with this key. Default: that of the target, or else that of the volume.
        #[arg(long, value_name = "KEY")]
        encrypt: Option<String>,
        /// How the jobs run.
        #[command(flatten)]
        run: RunArgs,
    },
    /// Lists the backups on a target, also those of other clusters.
    #[command(add = Facts::READS)]
    List {
        /// Lists only the backups of volumes with this name.
        #[arg(add = Mark::Volume)]
        volume: Option<String>,
        /// The target.
        #[command(flatten)]
        target: TargetName,
    },
    /// Shows one backup.
    #[command(add = Facts::READS)]
    Show {
        /// Id of the backup.
        id: String,
        /// The target.
        #[command(flatten)]
        target: TargetName,
    },
    /// Creates volumes from backups, with their names, tags and settings. No existing volume is changed.
    #[command(add = Facts::changes("POST /backup-targets/{name}/restore"))]
    Restore {
        /// Ids of backups, `VOLUME@SNAPSHOT`, or names of volumes for their newest backups.
        #[arg(value_name = "BACKUP", required_unless_present_any = ["tag", "all"])]
        backups: Vec<String>,
        /// Adds the volumes that had this tag; may be repeated.
        #[arg(long, value_name = "KEY[=VALUE]", value_parser = lists::tag)]
        tag: Vec<String>,
        /// Restores every volume that has a backup.
        #[arg(long, conflicts_with_all = ["backups", "tag"])]
        all: bool,
        /// Name of the new volume. Default: the name that it had.
        #[arg(long)]
        name: Option<String>,
        /// Replicas in place of the replicas or the encoding that it had.
        #[arg(long, value_name = "N[:M]")]
        replicas: Option<String>,
        /// A failure domain in place of the one that it had.
        #[arg(long, value_name = "LEVEL")]
        failure_domain: Option<String>,
        /// A tier in place of the one that it had.
        #[arg(long)]
        tier: Option<u8>,
        /// How the jobs run.
        #[command(flatten)]
        run: RunArgs,
    },
    /// Reads backups back, and names the objects that are missing or damaged.
    #[command(add = Facts::changes("POST /backup-targets/{name}/backups/{id}/verify"))]
    Verify {
        /// Ids of backups, `VOLUME@SNAPSHOT`, or names of volumes for their newest backups.
        #[arg(value_name = "BACKUP", required = true)]
        backups: Vec<String>,
        /// How the jobs run.
        #[command(flatten)]
        run: RunArgs,
    },
    /// Deletes backups, and frees the space that no other backup needs.
    #[command(add = Facts::changes("DELETE /backup-targets/{name}/backups/{id}"))]
    Delete {
        /// Ids of backups.
        #[arg(value_name = "BACKUP", required = true)]
        backups: Vec<String>,
        /// Allows backups that another cluster has made.
        #[arg(long)]
        foreign: bool,
        /// Does not ask for confirmation.
        #[arg(short = 'y', long)]
        yes: bool,
        /// Returns once the jobs are queued.
        #[arg(long)]
        no_wait: bool,
        /// The target.
        #[command(flatten)]
        target: TargetName,
    },
    /// Manages the buckets and directories that hold backups.
    #[command(subcommand)]
    Target(target::TargetCommand),
    /// Manages schedules of backups, with their retention.
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Downloads a backup of the metadata for `metadata recover`. It needs no running cluster.
    #[command(add = Facts::READS)]
    FetchMetadata(target::FetchArgs),
}

/// Names a target.
#[derive(Args, Debug)]
pub struct TargetName {
    /// Name of the target. It may be left out if there is only one.
    #[arg(long, value_name = "NAME")]
    target: Option<String>,
}

impl TargetName {
    async fn resolve(&self, local: &Local) -> Result<String> {
        let store = Handle::attach(&local.client, &local.cluster).store();
        Ok(targets::get(&store, self.target.as_deref()).await?.name)
    }
}

/// What the commands that move data have in common.
#[derive(Args, Debug)]
pub struct RunArgs {
    #[command(flatten)]
    target: TargetName,
    /// Most bytes per second, such as 100M; 0 for no limit. Default: none, or for a new backup that of the target.
    #[arg(long, value_name = "SIZE", value_parser = crate::units::rate)]
    bandwidth_limit: Option<u64>,
    /// Returns once the jobs are queued. They also go on when this command is interrupted.
    #[arg(long)]
    no_wait: bool,
}

/// Runs the command.
pub fn run(context: &Context, command: &BackupCommand) -> Result<Report> {
    match command {
        BackupCommand::Target(command) => target::run(context, command),
        BackupCommand::Policy(command) => policy::run(context, command),
        BackupCommand::FetchMetadata(args) => target::fetch_metadata(args).map(Report::from),
        BackupCommand::List { volume, target } => {
            let mut all = list(context, target)?;
            all.retain(|Listed { backup, .. }| {
                volume.as_ref().is_none_or(|name| backup.volume == *name || backup.error.is_some())
            });
            Ok(Report::new(all, |all| print(&all)))
        }
        BackupCommand::Show { id, target } => BACKUP.show(list(context, target)?, id),
        BackupCommand::Create { volumes, tag, metadata, full, encrypt, run } => context.with_local(async |local| {
            let new = NewBackup {
                volumes: volumes.clone(),
                tags: tag.clone(),
                metadata: *metadata,
                full: *full,
                encryption_key: encrypt.clone(),
                bandwidth_limit: run.bandwidth_limit,
            };
            let jobs = requests::create(local, &run.target.resolve(local).await?, &new).await?;
            job::follow(local, jobs, !run.no_wait).await
        }),
        BackupCommand::Restore { backups, tag, all, name, replicas, failure_domain, tier, run } => {
            let new = NewRestore {
                backups: backups.clone(),
                tags: tag.clone(),
                all: *all,
                name: name.clone(),
                replicas: replicas.clone(),
                failure_domain: failure_domain.clone(),
                tier: *tier,
                bandwidth_limit: run.bandwidth_limit.unwrap_or(0),
            };
            context.with_local(async |local| {
                let begun = requests::restore(local, &run.target.resolve(local).await?, &new).await?;
                begun.warnings.iter().for_each(|text| eprintln!("warning: {}", crate::quote::escape(text)));
                begun.skipped.iter().for_each(|text| eprintln!("skipped: {}", crate::quote::escape(text)));
                let report = job::follow(local, begun.jobs, !run.no_wait).await?;
                Ok(report.checked(match begun.skipped.len() {
                    0 => Ok(()),
                    count => Err(anyhow!("{count} volume(s) were skipped; restore them by the id of a backup")),
                }))
            })
        }
        BackupCommand::Verify { backups, run } => context.with_local(async |local| {
            let (target, limit) = (run.target.resolve(local).await?, run.bandwidth_limit.unwrap_or(0));
            job::follow(local, requests::verify(local, &target, backups, limit).await?, !run.no_wait).await
        }),
        BackupCommand::Delete { backups, foreign, yes, no_wait, target } => {
            let plan = context.with_local(async |local| {
                Ok(Deletion::plan(local, &target.resolve(local).await?, backups, *foreign).await?)
            })?;
            if !yes && crate::confirm::ask(&format!("Delete {} for good?", plan.subjects().join(", ")))? == Some(false)
            {
                bail!("nothing was deleted");
            }
            context.with_local(async |local| job::follow(local, plan.submit(local).await?, !no_wait).await)
        }
    }
}

/// A backup, and how its last verification ended.
#[derive(serde::Serialize)]
struct Listed {
    #[serde(flatten)]
    backup: Backup,
    verified: Option<&'static str>,
}

fn list(context: &Context, target: &TargetName) -> Result<Vec<Listed>> {
    context.with_local(async |local| {
        let all = catalog::list(local, &target.resolve(local).await?, None).await?;
        let verified = Verifications::new(cairn_admin::jobs::list(&local.cluster, false).await?);
        Ok(all.into_iter().map(|backup| Listed { verified: verified.of(&backup.id), backup }).collect())
    })
}

fn print(all: &[Listed]) {
    let row = |Listed { backup: it, verified }: &Listed| {
        let snapshot = it.snapshot.as_ref().filter(|name| cairn_admin::backup_jobs::target_of_snapshot(name).is_none());
        let size = |bytes: u64| or_dash(it.error.is_none().then(|| format_size(bytes)));
        [
            it.id.clone(),
            match (&it.error, snapshot) {
                (Some(_), _) => "(damaged)".to_owned(),
                (None, Some(snapshot)) => format!("{}@{snapshot}", it.volume),
                (None, None) => it.volume.clone(),
            },
            if it.own { it.cluster.clone() } else { format!("{} (other)", it.cluster) },
            format_time(it.created_ns),
            size(it.size),
            size(it.sent_bytes),
            or_dash(it.encryption_key.as_ref().map(|_| "yes")),
            or_dash(it.policy.as_ref()),
            or_dash(*verified),
        ]
    };

    let header = ["ID", "VOLUME", "CLUSTER", "TIME", "SIZE", "SENT", "ENCRYPTED", "POLICY", "VERIFIED"];
    print_table(header, all.iter().map(row));
    for error in all.iter().filter_map(|it| it.backup.error.as_ref()) {
        eprintln!("warning: {}", crate::quote::escape(error));
    }
}
