//! `cairn backup policy …`: schedules of backups, and their retention.

use super::TargetName;
use crate::context::Context;
use crate::exit::usage;
use crate::units::{format_seconds, format_time, period};
use crate::verbs::clusters::{or_dash, print_json};
use crate::verbs::diagnose::print_table;
use crate::verbs::job;
use crate::verbs::manage::access::with_store;
use anyhow::Result;
use cairn_backup::policies::{self, BackupPolicy, BackupPolicyInfo};
use cairn_command::lists;
use cairn_policy::Retention;
use clap::{Args, Subcommand};

const EVERY_SECONDS_MAX: u64 = 366 * 86_400;

/// Commands for backup policies.
#[derive(Subcommand, Debug)]
pub enum PolicyCommand {
    /// Creates a policy. Its first backups begin at once.
    Create(BackupPolicyArgs),
    /// Changes the given settings of a policy. A shorter retention applies to a volume after its next backup.
    Set(BackupPolicyArgs),
    /// Lists the policies.
    List,
    /// Makes the backups of a policy now.
    Run {
        /// Name of the policy.
        name: String,
        /// Returns once the jobs are queued.
        #[arg(long)]
        no_wait: bool,
    },
    /// Deletes a policy. Its backups stay.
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
    /// The backups to keep, such as `daily=7,monthly=12`. The counts are last, hourly, daily, weekly and monthly.
    #[arg(long, value_name = "COUNTS")]
    keep: Option<Retention>,
    /// Time between backups, such as 6h. Default, or with 0: the shortest period of --keep.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| period(text, EVERY_SECONDS_MAX))]
    every: Option<u64>,
    /// Applies to volumes with this tag; may be repeated. An empty value removes all.
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = lists::tag)]
    tag: Vec<String>,
    /// Applies to volumes of this template; may be repeated. An empty value removes all.
    #[arg(long, value_name = "NAME")]
    template: Vec<String>,
    /// Applies to all volumes.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    all: Option<bool>,
}

impl BackupPolicyArgs {
    fn apply(&self, old: BackupPolicy) -> BackupPolicy {
        let list = |given: &[String], old| match given {
            [] => old,
            _ => given.iter().filter(|it| !it.is_empty()).cloned().collect(),
        };
        BackupPolicy {
            name: self.name.clone(),
            target: self.target.target.clone().unwrap_or(old.target),
            every_seconds: self.every.or(old.every_seconds).filter(|every| *every > 0),
            keep: self.keep.unwrap_or(old.keep),
            tags: list(&self.tag, old.tags),
            templates: list(&self.template, old.templates),
            all: self.all.unwrap_or(old.all),
        }
    }
}

pub(super) fn run(context: &Context, command: &PolicyCommand) -> Result<()> {
    let one = match command {
        PolicyCommand::Create(BackupPolicyArgs { keep: None, .. }) => {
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
            return with_store(context, async |store| policies::delete(store, name).await);
        }
        PolicyCommand::Run { name, no_wait } => {
            return context.with_local(async |local| {
                let jobs = policies::run(local, name).await?;
                if jobs.is_empty() {
                    eprintln!("note: the policy applies to no volume that is not being backed up already");
                }
                job::follow(context, local, jobs, !no_wait).await
            });
        }
        PolicyCommand::List => {
            let all = with_store(context, async |store| policies::list(store).await)?;
            return if context.json() { print_json(&all) } else { print(&all) };
        }
    };
    if context.json() { print_json(&one) } else { print(&[one]) }
}

fn print(all: &[BackupPolicyInfo]) -> Result<()> {
    let row = |BackupPolicyInfo { policy, status }: &BackupPolicyInfo| {
        let tags = policy.tags.iter().map(|tag| format!("tag {tag}"));
        let templates = policy.templates.iter().map(|name| format!("template {name}"));
        [
            policy.name.clone(),
            policy.target.clone(),
            format_seconds(policy.period_seconds()),
            policy.keep.to_string(),
            if policy.all { "all volumes".to_owned() } else { Vec::from_iter(tags.chain(templates)).join(", ") },
            or_dash(status.run_ns.map(|_| status.volumes)),
            or_dash(status.run_ns.map(format_time)),
        ]
    };
    print_table(["NAME", "TARGET", "EVERY", "KEEP", "APPLIES TO", "VOLUMES", "LAST RUN"], all.iter().map(row));
    for (name, error) in all.iter().filter_map(|it| Some((&it.policy.name, it.status.error.as_ref()?))) {
        eprintln!("policy {name}: {}", crate::quote::escape(error));
    }
    Ok(())
}
