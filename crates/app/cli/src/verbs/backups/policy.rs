//! `cairn backup policy …`: schedules of backups, and their retention.

use super::TargetName;
use crate::context::Context;
use crate::exit::usage;
use crate::mounted_paths::DirectoryArg;
use crate::quote::escape;
use crate::report::Report;
use crate::thing::Thing;
use crate::units::format_time;
use crate::verbs::clusters::or_dash;
use crate::verbs::diagnose::print_table;
use crate::verbs::job;
use crate::verbs::manage::access::with_store;
use crate::verbs::policy_schedule::{PolicyScheduleArgs, schedule_text, selectors};
use anyhow::{Result, bail};
use cairn_backup::policies::{self, BackupPolicy, BackupPolicyInfo};
use cairn_backup::policy_losses;
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_types::Timestamp;
use clap::{Args, Subcommand};

const POLICY: Thing = Thing::new("backup policy", "backup policy").by(&["policy.name"]);

/// Commands for backup policies.
#[derive(Subcommand, Debug)]
pub enum PolicyCommand {
    /// Creates a policy. Its first backups begin at once.
    #[command(add = Facts::changes("POST /backup-policies", Destroys::More))]
    Create(BackupPolicyArgs),
    /// Changes the given settings of a policy. A shorter retention applies to a volume after its next backup.
    #[command(add = Facts::changes("PUT /backup-policies/{name}", Destroys::More))]
    Set(BackupPolicyArgs),
    /// Lists the policies.
    #[command(add = Facts::READS)]
    List,
    /// Shows one backup policy.
    #[command(add = Facts::READS)]
    Show {
        /// Name of the policy.
        name: String,
    },
    /// Makes the backups of a policy now.
    #[command(add = Facts::changes("POST /backup-policies/{name}/run", Destroys::Named))]
    Run {
        /// Name of the policy.
        name: String,
        /// Returns once the jobs are queued.
        #[arg(long)]
        no_wait: bool,
    },
    /// Deletes a policy. Its backups stay.
    #[command(add = Facts::changes("DELETE /backup-policies/{name}", Destroys::Nothing))]
    Delete {
        /// Name of the policy.
        name: String,
    },
}

/// The settings of a backup policy.
#[derive(Args, Debug)]
pub struct BackupPolicyArgs {
    /// Name of the policy.
    name: String,
    #[command(flatten)]
    target: TargetName,
    #[command(flatten)]
    schedule: PolicyScheduleArgs,
    /// Applies to all volumes, files and buckets.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    all: Option<bool>,
    /// Applies to all volumes.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    all_volumes: Option<bool>,
    /// Applies to the directory with this path in the cluster; may be repeated. An empty value removes all.
    #[arg(long, value_name = "PATH")]
    #[arg(add = DirectoryArg::Always)]
    directory: Vec<String>,
    /// Applies to this bucket; may be repeated. An empty value removes all.
    #[arg(long, value_name = "NAME")]
    bucket: Vec<String>,
    /// Applies to all buckets.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    all_buckets: Option<bool>,
    /// Makes every Nth backup of a volume a full one; 0 for only the first.
    #[arg(long, value_name = "N")]
    full_every: Option<u32>,
    /// Reads the first backup of a volume in each such period back, such as 7d; 0 for none. Default: 30d.
    #[arg(long, value_name = "DURATION", value_parser = crate::units::period)]
    verify_every: Option<u64>,
    /// Changes nothing, and only says how many backups would be deleted.
    #[arg(long, add = Mark::DryRun)]
    dry_run: bool,
    /// Confirms the deletion of the backups that these settings do not keep.
    #[arg(short = 'y', long)]
    yes: bool,
}

impl BackupPolicyArgs {
    fn apply(&self, old: BackupPolicy) -> BackupPolicy {
        let schedule = self.schedule.apply(old.schedule());
        let new = old.with_schedule(schedule);
        let or_old = |given: &[String], old: &[String]| {
            Vec::from_iter(if given.is_empty() { old } else { given }.iter().filter(|it| !it.is_empty()).cloned())
        };
        BackupPolicy {
            directories: or_old(&self.directory, &new.directories),
            buckets: or_old(&self.bucket, &new.buckets),
            all_buckets: self.all_buckets.unwrap_or(new.all_buckets),
            name: self.name.clone(),
            target: self.target.target.clone().unwrap_or(new.target),
            all: self.all.unwrap_or(new.all),
            all_volumes: self.all_volumes.unwrap_or(new.all_volumes && self.all.is_none()),
            full_every: self.full_every.or(new.full_every).filter(|count| *count > 0),
            verify_every_seconds: self.verify_every.or(new.verify_every_seconds),
            ..new
        }
    }

    /// Creates a policy or changes `old`, once the backups that this costs are confirmed.
    fn change(&self, context: &Context, old: BackupPolicy, is_new: bool) -> Result<BackupPolicyInfo> {
        let new = self.apply(old.clone());
        if new.all && [self.all_volumes, self.all_buckets].contains(&Some(false)) {
            return Err(usage(
                "the policy applies to everything; give --all=false, and name what it is to keep saving",
            ));
        }
        if self.dry_run {
            return dry_run(context, new);
        }
        let old = (!is_new).then_some(&old);
        let impact = crate::confirm::with_consent(self.yes, |consent| {
            context.with_local(async |local| Ok(policy_losses::check_change(local, old, &new, consent).await?))
        })?;
        let info = context.with_local(async |local| {
            Ok(if is_new {
                policies::create(local, new).await?
            } else {
                policies::update(local, &self.name, new).await?
            })
        })?;
        Ok(BackupPolicyInfo { impact, ..info })
    }
}

fn dry_run(context: &Context, policy: BackupPolicy) -> Result<BackupPolicyInfo> {
    let impact = context.with_local(async |local| Ok(policies::impact(local, &policy, true).await?))?;
    if let Some(why) = impact.as_ref().and_then(|impact| impact.error.as_deref()) {
        bail!("the backups could not be counted: {}", escape(why));
    }
    let count = impact.as_ref().and_then(|impact| impact.expired).unwrap_or(0);
    eprintln!("note: keeping {} deletes {count} existing backup(s)", policy.keep);
    Ok(BackupPolicyInfo { impact, ..BackupPolicyInfo::new(policy) })
}

pub(super) fn run(context: &Context, command: &PolicyCommand) -> Result<Report> {
    let one = match command {
        PolicyCommand::Create(args) if args.schedule.keep.is_none() => {
            return Err(usage("say what to keep, as in --keep daily=7,monthly=12"));
        }
        PolicyCommand::Create(args) => {
            let target = context.with_local(async |local| args.target.resolve(local).await)?;
            args.change(context, BackupPolicy { target, ..BackupPolicy::default() }, true)?
        }
        PolicyCommand::Set(args) => {
            let old = with_store(context, async |store| policies::get(store, &args.name).await)?;
            args.change(context, old.policy, false)?
        }
        PolicyCommand::Delete { name } => {
            return with_store(context, async |store| policies::delete(store, name).await).map(Report::from);
        }
        PolicyCommand::Run { name, no_wait } => {
            return context.with_local(async |local| {
                let jobs = policies::run(local, name).await?;
                if jobs.is_empty() {
                    eprintln!("note: the policy applies to nothing");
                }
                job::follow(local, jobs, !no_wait).await
            });
        }
        PolicyCommand::List => {
            let all = with_store(context, async |store| policies::list(store).await)?;
            return Ok(Report::new(all, |all| print(&all)));
        }
        PolicyCommand::Show { name } => {
            return POLICY.show(with_store(context, async |store| policies::list(store).await)?, name);
        }
    };
    Ok(Report::new(one, |one| print(&[one])))
}

fn print(all: &[BackupPolicyInfo]) {
    let row = |BackupPolicyInfo { policy, status, .. }: &BackupPolicyInfo| {
        let schedule = policy.schedule();
        let mut chosen = if policy.all {
            vec!["all volumes, files and buckets".to_owned()]
        } else if policy.all_volumes {
            vec!["all volumes".to_owned()]
        } else {
            selectors(&schedule)
        };
        chosen.extend(policy.directories.iter().map(|path| format!("directory {path:?}")));
        chosen.extend(policy.buckets.iter().map(|name| format!("bucket {name}")));
        chosen.extend(policy.all_buckets.then(|| "all buckets".to_owned()));
        [
            policy.name.clone(),
            policy.target.clone(),
            schedule_text(&schedule),
            policy.keep.to_string(),
            chosen.join(", "),
            or_dash(status.run_ns.map(|_| status.volumes)),
            or_dash(status.run_ns.map(Timestamp::from_nanos).map(format_time)),
        ]
    };
    print_table(["NAME", "TARGET", "EVERY", "KEEP", "APPLIES TO", "VOLUMES", "LAST RUN"], all.iter().map(row));
    for (name, error) in all.iter().filter_map(|it| Some((&it.policy.name, it.status.error.as_ref()?))) {
        eprintln!("policy {name}: {}", escape(error));
    }
}
