//! `cairn backup …`: backups of volumes, directories and buckets.

mod configuration;
mod contents;
mod coverage;
mod offline;
mod policy;
mod restore;
mod site;
mod target;

use super::clusters::or_dash;
use super::diagnose::print_table;
use super::job;
use crate::context::Context;
use crate::mounted_paths::DirectoryArg;
use crate::report::Report;
use crate::thing::Thing;
use crate::units::format_time;
use anyhow::Result;
use cairn_admin::Local;
use cairn_backup::catalog::{self, Backup};
use cairn_backup::owned::{Found, Owner};
use cairn_backup::requests::{self, Deletion, NewBackup, NewVerification};
use cairn_backup::{protection, targets};
use cairn_command::facts::{Destroys, Facts, Life, Mark, Stdout, file_is_dash, file_is_stdout};
use cairn_command::lists;
use cairn_service::Handle;
use cairn_types::{Timestamp, format_size};
use cairn_wire::mds::layers::CUT_MEMBERS_MAX;
use clap::{Args, Subcommand};

const BACKUP: Thing = Thing::new("backup", "backup").by(&["id"]);

/// Commands for backups to S3 buckets and directories. `cairn agent` does the work.
#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Backs up volumes, snapshots, directories or buckets. After the first time only changes are sent.
    #[command(add = Facts::changes("POST /backup-targets/{name}/backups", Destroys::Nothing))]
    Create {
        /// Volumes and snapshots. Up to 64 volumes are cut at one instant.
        #[arg(value_name = "VOLUME[@SNAPSHOT]", add = Mark::Volume)]
        #[arg(required_unless_present_any = ["tag", "metadata", "directory", "bucket"])]
        volumes: Vec<String>,
        /// Adds the volumes with this tag; may be repeated.
        #[arg(long, value_name = "KEY[=VALUE]", value_parser = lists::tag)]
        tag: Vec<String>,
        /// Adds the directory with this path in the cluster, as it is at one instant; may be repeated.
        #[arg(long, value_name = "PATH")]
        #[arg(add = DirectoryArg::Always)]
        directory: Vec<String>,
        /// Adds this bucket, with its versions and settings; may be repeated.
        #[arg(long, value_name = "NAME")]
        bucket: Vec<String>,
        /// Backs up the metadata of the cluster.
        #[arg(long)]
        metadata: bool,
        /// Sends all data, and shares nothing with earlier backups.
        #[arg(long)]
        full: bool,
        /// Freezes the file systems of each running guest while its snapshot is taken.
        #[arg(long)]
        freeze: bool,
        /// Encrypts with this key. Default: that of the target, or else that of the volume, directory or bucket.
        #[arg(long, value_name = "KEY")]
        encrypt: Option<String>,
        /// How the jobs run.
        #[command(flatten)]
        run: RunArgs,
    },
    /// Lists the backups on a target, also those of other clusters.
    #[command(add = Facts::READS)]
    List {
        /// Lists only the backups of volumes with this name, of the directory with this path, or of `bucket/NAME`.
        #[arg(add = Mark::Volume)]
        #[arg(add = DirectoryArg::IfAbsolute)]
        volume: Option<String>,
        /// Lists only the backups of this project.
        #[arg(long, value_name = "NAME")]
        project: Option<String>,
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
    /// Lists the files or the objects in the backup of a directory or a bucket.
    #[command(add = Facts::READS.stdout(Stdout::Stream))]
    Ls(contents::LsArgs),
    /// Creates volumes, directories and buckets from backups, or brings back single files and objects.
    #[command(add = Facts::changes("POST /backup-targets/{name}/restore", Destroys::Named))]
    Restore(restore::RestoreArgs),
    /// Reads backups back, and names the objects that are missing or damaged.
    #[command(add = Facts::changes("POST /backup-targets/{name}/verify", Destroys::Nothing))]
    Verify {
        /// Ids of backups, or `VOLUME@SNAPSHOT`. A volume, the path of a directory or `bucket/NAME` means its newest.
        #[arg(value_name = "BACKUP", required_unless_present = "all")]
        #[arg(add = DirectoryArg::IfAbsolute)]
        backups: Vec<String>,
        /// Verifies the newest backup of every volume, directory and bucket, and of the metadata.
        #[arg(long, conflicts_with = "backups")]
        all: bool,
        /// How the jobs run.
        #[command(flatten)]
        run: RunArgs,
    },
    /// Protects a backup from its policy and from deletion.
    #[command(add = Facts::changes("PUT /backup-targets/{name}/backups/{id}/protection", Destroys::Nothing))]
    Protect {
        /// Id of the backup.
        id: String,
        /// The target.
        #[command(flatten)]
        target: TargetName,
    },
    /// Ends the protection of a backup. Its policy may then delete it.
    #[command(add = Facts::changes("DELETE /backup-targets/{name}/backups/{id}/protection", Destroys::Nothing))]
    Unprotect {
        /// Id of the backup.
        id: String,
        /// The target.
        #[command(flatten)]
        target: TargetName,
    },
    /// Deletes backups, and frees the space that no other backup needs.
    #[command(add = Facts::changes("DELETE /backup-targets/{name}/backups/{id}", Destroys::Named))]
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
    /// Lists what has no good backup, with its newest snapshot, backup and recovery point. It reads the targets.
    #[command(add = Facts::READS)]
    Coverage(coverage::CoverageArgs),
    /// Manages the backups of the users, keys, policies and other settings.
    #[command(subcommand)]
    Configuration(configuration::ConfigurationCommand),
    /// Rebuilds a lost site in this cluster: its keys, users and settings, all its data, and its exports and policies.
    #[command(add = Facts::changes_without_route("it loads the secrets of keys on this host", Destroys::Named))]
    RecoverSite(site::RecoverArgs),
    /// Downloads a backup of the metadata for `metadata recover`. It needs no running cluster.
    #[command(add = Facts::READS)]
    FetchMetadata(offline::FetchArgs),
    /// Lists the backups in a bucket or a directory. It needs no running cluster.
    #[command(add = Facts::READS)]
    Browse(offline::Place),
    /// Writes a backup to a raw or qcow2 image, or one of its files or objects to a file. It needs no running cluster.
    #[command(add = Facts::READS.data_if(|it| file_is_dash(it) || file_is_stdout(it)))]
    Extract(offline::ExtractArgs),
    /// Serves a backup as a read-only NBD export. It needs no running cluster.
    #[command(add = Facts::READS.life(Life::Foreground))]
    Serve(offline::ServeArgs),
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

pub fn run(context: &Context, command: &BackupCommand) -> Result<Report> {
    match command {
        BackupCommand::Target(command) => target::run(context, command),
        BackupCommand::Policy(command) => policy::run(context, command),
        BackupCommand::Coverage(args) => coverage::run(context, args),
        BackupCommand::Configuration(command) => configuration::run(context, command),
        BackupCommand::RecoverSite(args) => site::run(context, args),
        BackupCommand::FetchMetadata(args) => offline::fetch_metadata(args).map(Report::from),
        BackupCommand::Browse(place) => Ok(Report::new(offline::browse(place)?, |all| print(&all, false))),
        BackupCommand::Extract(args) => offline::extract(context, args),
        BackupCommand::Serve(args) => offline::serve(context, args).map(Report::from),
        BackupCommand::List { volume, project, target } => {
            let mut all = match project {
                Some(name) => list_of_project(context, target, name)?,
                None => list(context, target)?,
            };
            all.retain(|backup| volume.as_ref().is_none_or(|name| backup.volume == *name || backup.error.is_some()));
            Ok(Report::new(all, |all| print(&all, true)))
        }
        BackupCommand::Show { id, target } => BACKUP.show(list(context, target)?, id),
        BackupCommand::Ls(args) => contents::ls(context, args),
        BackupCommand::Create { volumes, tag, directory, bucket, metadata, full, freeze, encrypt, run } => {
            let new = NewBackup {
                volumes: volumes.clone(),
                tags: tag.clone(),
                directories: directory.clone(),
                buckets: bucket.clone(),
                metadata: *metadata,
                freeze: *freeze,
                full: *full,
                encryption_key: encrypt.clone(),
                bandwidth_limit: run.bandwidth_limit,
            };
            context.with_local(async |local| create(local, &new, run).await)
        }
        BackupCommand::Restore(args) => restore::run(context, args),
        BackupCommand::Verify { backups, all, run } => context.with_local(async |local| {
            let bandwidth_limit = run.bandwidth_limit.unwrap_or(0);
            let new = NewVerification { backups: backups.clone(), all: *all, bandwidth_limit };
            let jobs = requests::verify(local, &run.target.resolve(local).await?, &new).await?;
            job::follow(local, jobs, !run.no_wait).await
        }),
        BackupCommand::Protect { id, target } => protect(context, target, id, true),
        BackupCommand::Unprotect { id, target } => protect(context, target, id, false),
        BackupCommand::Delete { backups, foreign, yes, no_wait, target } => {
            let plan = context.with_local(async |local| {
                Ok(Deletion::plan(local, &target.resolve(local).await?, backups, *foreign).await?)
            })?;
            crate::confirm::on_terminal(*yes, &format!("this deletes {} for good", plan.subjects().join(", ")))?;
            context.with_local(async |local| job::follow(local, plan.submit(local).await?, !no_wait).await)
        }
    }
}

async fn create(local: &Local, new: &NewBackup, run: &RunArgs) -> Result<Report> {
    let jobs = requests::create(local, &run.target.resolve(local).await?, new).await?;
    if jobs.len() > CUT_MEMBERS_MAX + usize::from(new.metadata) + new.directories.len() + new.buckets.len() {
        eprintln!(
            "note: at most {CUT_MEMBERS_MAX} volumes are cut at one instant; those with the same tag `vm` stay \
             together, up to that number"
        );
    }
    job::follow(local, jobs, !run.no_wait).await
}

fn protect(context: &Context, target: &TargetName, backup: &str, is_protected: bool) -> Result<Report> {
    let id = context.with_local(async |local| {
        Ok(protection::set(local, &target.resolve(local).await?, backup, is_protected).await?)
    })?;
    eprintln!("backup {id} is {}", if is_protected { "protected" } else { "no longer protected" });
    Ok(Report::done())
}

fn list(context: &Context, target: &TargetName) -> Result<Vec<Backup>> {
    context.with_local(async |local| Ok(catalog::list(local, &target.resolve(local).await?, None).await?))
}

fn list_of_project(context: &Context, target: &TargetName, name: &str) -> Result<Vec<Backup>> {
    context.with_local(async |local| {
        let mut found = Found::default();
        Owner::read(local, name).await?.search(local, &target.resolve(local).await?, false, &mut found).await?;
        Ok(found.backups.into_iter().map(|owned| owned.backup).collect())
    })
}

fn print(all: &[Backup], has_cluster: bool) {
    let row = |it: &Backup| {
        let snapshot = it.snapshot.as_ref().filter(|name| cairn_admin::backup_jobs::target_of_snapshot(name).is_none());
        let size = |bytes: u64| or_dash(it.error.is_none().then(|| format_size(bytes)));
        [
            it.id.clone(),
            match (&it.error, snapshot) {
                (Some(_), _) => "(damaged)".to_owned(),
                (None, _) if it.partial => format!("{} (partial)", it.volume),
                (None, Some(snapshot)) => format!("{}@{snapshot}", it.volume),
                (None, None) => it.volume.clone(),
            },
            if it.own || !has_cluster { it.cluster.clone() } else { format!("{} (other)", it.cluster) },
            format_time(Timestamp::from_nanos(it.created_ns)),
            size(it.size),
            size(it.sent_bytes),
            or_dash(it.encryption_key.as_ref().map(|_| "yes")),
            or_dash(it.policy.as_ref()),
            or_dash(it.protected.then_some("yes")),
            or_dash(it.verified),
        ]
    };

    let header = ["ID", "VOLUME", "CLUSTER", "TIME", "SIZE", "SENT", "ENCRYPTED", "POLICY", "PROTECTED", "VERIFIED"];
    print_table(header, all.iter().map(row));
    for error in all.iter().filter_map(|it| it.error.as_ref()) {
        eprintln!("warning: {}", crate::quote::escape(error));
    }
}
