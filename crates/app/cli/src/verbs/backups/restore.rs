//! `cairn backup restore`.

use super::RunArgs;
use crate::context::Context;
use crate::mounted_paths::DirectoryArg;
use crate::quote::escape;
use crate::report::Report;
use crate::verbs::job;
use anyhow::{Result, anyhow};
use cairn_backup::catalog::Filter;
use cairn_backup::requests::{self, NewRestore};
use cairn_command::facts::Mark;
use cairn_command::lists;
use cairn_types::Timestamp;
use clap::Args;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// Narrows the backups that a name can mean.
#[derive(Args, Debug)]
pub struct FilterArgs {
    /// Takes only backups that this cluster has made: its name, or the start of its id.
    #[arg(long, value_name = "NAME|ID")]
    pub from_cluster: Option<String>,
    /// Takes only backups from before this time in UTC, such as 2026-12-29T14:30.
    #[arg(long, value_name = "TIME", value_parser = crate::units::time)]
    pub before: Option<Timestamp>,
}

impl FilterArgs {
    /// No cluster is used, so `--cluster` can only mean the one that has made the backup.
    pub(super) fn offline(&self, context: &Context) -> Filter {
        let cluster = self.from_cluster.as_deref().or(context.typed_name()).map(str::to_owned);
        Filter { cluster, before_ns: self.before }
    }
}

/// Options of `backup restore`.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// Ids of backups, or `VOLUME@SNAPSHOT`. A volume, the path of a directory or `bucket/NAME` means its newest.
    #[arg(value_name = "BACKUP", required_unless_present_any = ["tag", "all"])]
    #[arg(add = DirectoryArg::IfAbsolute)]
    backups: Vec<String>,
    /// Adds the volumes that had this tag; may be repeated.
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = lists::tag)]
    tag: Vec<String>,
    /// Restores every volume, directory and bucket that has a backup.
    #[arg(long, conflicts_with_all = ["backups", "tag"])]
    all: bool,
    #[command(flatten)]
    filter: FilterArgs,
    /// Name of the new volume, or of the bucket. Default: the name that it had.
    #[arg(long)]
    name: Option<String>,
    /// Appends this to the name and to the tag `vm` of each volume, so that a group can stand beside its originals.
    #[arg(long, value_name = "TEXT", conflicts_with = "name", allow_hyphen_values = true)]
    suffix: Option<String>,
    /// Restores what can be read of a damaged backup, and lists the rest, which becomes zeros or is left out.
    #[arg(long)]
    salvage: bool,
    /// Replicas in place of the replicas or the encoding that it had.
    #[arg(long, value_name = "N[:M]")]
    replicas: Option<String>,
    /// A failure domain in place of the one that it had.
    #[arg(long, value_name = "LEVEL")]
    failure_domain: Option<String>,
    /// A tier in place of the one that it had.
    #[arg(long)]
    tier: Option<u8>,
    /// Restores only this file or directory. It is relative to the directory of the backup.
    #[arg(long, conflicts_with_all = ["all", "key", "prefix"])]
    path: Option<PathBuf>,
    /// The path in the cluster that the file or directory gets. Default: the one that it had.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["all", "name", "suffix"])]
    #[arg(add = DirectoryArg::Always)]
    to: Option<String>,
    /// Restores only the object with this key. A bucket that exists gets only its current version, as a new one.
    #[arg(long, conflicts_with_all = ["all", "prefix"], add = Mark::Secret)]
    key: Option<String>,
    /// Restores only this version of it.
    #[arg(long, value_name = "ID", requires = "key")]
    version_id: Option<String>,
    /// As --key, for all objects whose keys begin like this.
    #[arg(long, conflicts_with = "all", add = Mark::Secret)]
    prefix: Option<String>,
    /// The S3 user who owns the new buckets. Default: the one with the name of each former owner.
    #[arg(long, value_name = "USER")]
    owner: Option<String>,
    /// Replaces the file of --path, or the objects of --key or --prefix, if they exist.
    #[arg(long)]
    overwrite: bool,
    /// The project that the volumes join. Default: the one that each was in, if that still exists.
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Makes each volume usable at once. Its data then arrives in the background; see `cairn arrival`.
    #[arg(long, conflicts_with = "salvage")]
    live: bool,
    /// Makes the backup a snapshot of this volume, to which it can be rolled back. The volume stays as it is.
    #[arg(long, value_name = "VOLUME[@SNAPSHOT]", conflicts_with_all = ["all", "name", "suffix", "salvage"])]
    into: Option<String>,
    #[command(flatten)]
    run: RunArgs,
}

pub(super) fn run(context: &Context, args: &RestoreArgs) -> Result<Report> {
    let new = NewRestore {
        backups: args.backups.clone(),
        tags: args.tag.clone(),
        all: args.all,
        cluster: args.filter.from_cluster.clone(),
        before_ns: args.filter.before.map(Timestamp::as_nanos),
        name: args.name.clone(),
        suffix: args.suffix.clone(),
        salvage: args.salvage,
        replicas: args.replicas.clone(),
        failure_domain: args.failure_domain.clone(),
        tier: args.tier,
        bandwidth_limit: args.run.bandwidth_limit.unwrap_or(0),
        path: None,
        path_hex: args.path.as_ref().map(|path| cairn_types::hex::encode(path.as_os_str().as_bytes())),
        to: args.to.clone(),
        key: args.key.clone(),
        version_id: args.version_id.clone(),
        prefix: args.prefix.clone(),
        owner: args.owner.clone(),
        overwrite: args.overwrite,
        project: args.project.clone(),
        live: args.live,
        into: args.into.clone(),
    };
    let mut is_connected = false;
    let outcome = context.with_local(async |local| {
        is_connected = true;
        let begun = requests::restore(local, &args.run.target.resolve(local).await?, &new).await?;
        begun.warnings.iter().for_each(|text| eprintln!("warning: {}", escape(text)));
        begun.skipped.iter().for_each(|text| eprintln!("skipped: {}", escape(text)));
        if !begun.jobs.is_empty() {
            eprintln!("note: a backup holds one state, without snapshots; `cairn backup list` shows the earlier ones");
        }
        let report = job::follow(local, begun.jobs, !args.run.no_wait).await?;
        Ok(report.checked(match begun.skipped.len() {
            0 => Ok(()),
            count => {
                Err(anyhow!("not everything is restored: {count} thing(s) were skipped; an id restores any backup"))
            }
        }))
    });
    if let Some(name) = context.typed_name().filter(|_| !is_connected && new.cluster.is_none()).map(escape) {
        eprintln!(
            "note: --cluster names the cluster to restore into; for the backups that {name} has made, write \
             --from-cluster {name}"
        );
    }
    outcome
}
