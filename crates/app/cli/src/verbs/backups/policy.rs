//! `cairn backup policy …`: schedules of backups, and their retention.

use super::TargetName;
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::thing::Thing;
use crate::units::format_time;
use crate::verbs::clusters::or_dash;
use crate::verbs::diagnose::print_table;
use crate::verbs::job;
use crate::verbs::manage::access::with_store;
use crate::verbs::policy_schedule::{PolicyScheduleArgs, schedule_text, selectors};
use anyhow::Result;
use cairn_backup::policies::{self, BackupPolicy, BackupPolicyInfo};
use cairn_command::facts::Facts;
use clap::{Args, Subcommand};

const POLICY: Thing = Thing::new("backup policy", "backup policy").by(&["policy.name"]);

/// Commands for backup policies.
#[derive(Subcommand, Debug)]
pub enum PolicyCommand {
    /// Creates a policy. Its first backups begin at once.
    #[command(add = Facts::changes("POST /backup-policies"))]
    Create(BackupPolicyArgs),
    /// Changes the given settings of a policy. A shorter retention applies to a volume after its next backup.
    #[command(add = Facts::changes("PUT /backup-policies/{name}"))]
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
    #[command(add = Facts::changes("POST /backup-policies/{name}/run"))]
    Run {
        /// Name of the policy.
        name: String,
        /// Returns once the jobs are queued.
        #[arg(long)]
        no_wait: bool,
    },
    /// Deletes a policy. Its backups stay.
    #[command(add = Facts::changes("DELETE /backup-policies/{name}"))]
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
    /// Applies to all volumes.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    all: Option<bool>,
}

impl BackupPolicyArgs {
    fn apply(&self, old: BackupPolicy) -> BackupPolicy {
        let schedule = self.schedule.apply(old.schedule());
        let new = BackupPolicy::from_schedule(schedule, self.target.target.clone().unwrap_or(old.target));
        BackupPolicy { name: self.name.clone(), all: self.all.unwrap_or(new.all), ..new }
    }
}

pub(super) fn run(context: &Context, command: &PolicyCommand) -> Result<Report> {
    let one = match command {
        PolicyCommand::Create(args) if args.schedule.keep.is_none() => {
            return Err(usage("say what to keep, as in --keep daily=7,monthly=12"));
        }
        PolicyCommand::Create(args) => {
            let target = context.with_local(async |local| args.target.resolve(local).await)?;
            let new = args.apply(BackupPolicy { target, ..BackupPolicy::default() });
            with_store(context, async |store| policies::create(store, new).await)?
        }
        PolicyCommand::Set(args) => with_store(context, async |store| {
            let old = policies::get(store, &args.name).await?.policy;
            policies::update(store, &args.name, args.apply(old)).await
        })?,
        PolicyCommand::Delete { name } => {
            return with_store(context, async |store| policies::delete(store, name).await).map(Report::from);
        }
        PolicyCommand::Run { name, no_wait } => {
            return context.with_local(async |local| {
                let jobs = policies::run(local, name).await?;
                if jobs.is_empty() {
                    eprintln!("note: the policy applies to no volume that is not being backed up already");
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
        [
            policy.name.clone(),
            policy.target.clone(),
            schedule_text(&schedule),
            policy.keep.to_string(),
            if policy.all { "all volumes".to_owned() } else { selectors(&schedule).join(", ") },
            or_dash(status.run_ns.map(|_| status.volumes)),
            or_dash(status.run_ns.map(format_time)),
        ]
    };
    print_table(["NAME", "TARGET", "EVERY", "KEEP", "APPLIES TO", "VOLUMES", "LAST RUN"], all.iter().map(row));
    for (name, error) in all.iter().filter_map(|it| Some((&it.policy.name, it.status.error.as_ref()?))) {
        eprintln!("policy {name}: {}", crate::quote::escape(error));
    }
}
