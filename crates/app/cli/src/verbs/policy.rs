//! `cairn policy …`: snapshot schedules and retention.

use super::clusters::{or_dash, print_notes};
use super::diagnose::print_table;
use super::manage::access::with_store;
use super::policy_schedule::{PolicyScheduleArgs, schedule_text, selectors};
use crate::context::Context;
use crate::mounted_paths::DirectoryArg;
use crate::report::Report;
use crate::units::format_time;
use anyhow::{Result, anyhow};
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_policy::{Policy, PolicyCopy, PolicyInfo, Retention};
use cairn_types::Timestamp;
use cairn_wire::mds::CsState;
use clap::{Args, Subcommand};

/// Commands for snapshot policies. `cairn mgmt` runs them.
#[derive(Subcommand, Debug)]
pub enum PolicyCommand {
    /// Creates a policy.
    #[command(add = Facts::changes("POST /policies", Destroys::More).for_operators())]
    Create(PolicyArgs),
    /// Changes the given settings of a policy. Snapshots that it no longer keeps are deleted at once.
    #[command(add = Facts::changes("PUT /policies/{name}", Destroys::More).for_operators())]
    Set(PolicyArgs),
    /// Lists the policies.
    #[command(add = Facts::READS.for_viewers())]
    List,
    /// Shows one policy.
    #[command(add = Facts::READS.for_viewers())]
    Show {
        /// Name of the policy.
        name: String,
    },
    /// Takes the snapshots of a policy now, and applies its retention.
    #[command(add = Facts::changes("POST /policies/{name}/run", Destroys::Named).for_operators())]
    Run {
        /// Name of the policy.
        name: String,
    },
    /// Deletes a policy. Its snapshots stay.
    #[command(add = Facts::changes("DELETE /policies/{name}", Destroys::Nothing).for_operators())]
    Delete {
        /// Name of the policy.
        name: String,
    },
}

/// The settings of a policy.
#[derive(Args, Debug)]
pub struct PolicyArgs {
    /// Name of the policy.
    name: String,
    #[command(flatten)]
    schedule: PolicyScheduleArgs,
    /// Applies to all volumes, beside their other policies.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    default: Option<bool>,
    /// Applies to the directory with this path in the cluster; may be repeated. An empty value removes all.
    #[arg(long, value_name = "PATH")]
    #[arg(add = DirectoryArg::Always)]
    directory: Vec<String>,
    /// Copies its snapshots to this peer.
    #[arg(long, value_name = "CLUSTER", group = "copy")]
    copy_to: Option<String>,
    /// Copies its snapshots to this tier of this cluster.
    #[arg(long, value_name = "TIER", group = "copy")]
    copy_to_tier: Option<u8>,
    /// Makes no more copies.
    #[arg(long, group = "copy", conflicts_with = "copy_keep")]
    no_copy: bool,
    /// The copies to keep. Default: as --keep.
    #[arg(long, value_name = "COUNTS")]
    copy_keep: Option<Retention>,
    /// Changes nothing, and only says how many snapshots would be deleted.
    #[arg(long, add = Mark::DryRun)]
    dry_run: bool,
    /// Confirms the deletion of the snapshots and copies that these settings do not keep.
    #[arg(short = 'y', long)]
    yes: bool,
}

impl PolicyArgs {
    fn apply(&self, old: Policy) -> cairn_admin::Result<Policy> {
        let old = self.schedule.apply(old);
        let copy_keep = self.copy_keep.or(old.copy.as_ref().map(|copy| copy.keep)).unwrap_or(old.keep);
        let copy = match (self.copy_to_tier, self.copy_to.clone()) {
            (None, None) => old.copy.filter(|_| !self.no_copy).map(|copy| PolicyCopy { keep: copy_keep, ..copy }),
            (tier, peer) => Some(PolicyCopy { tier, peer, keep: copy_keep }),
        };
        if copy.is_none() && self.copy_keep.is_some() {
            return Err(cairn_admin::Error::Invalid("--copy-keep needs --copy-to or --copy-to-tier".to_owned()));
        }
        let directories = if self.directory.is_empty() { &old.directories } else { &self.directory };
        let directories = directories.iter().filter(|path| !path.is_empty()).cloned().collect();
        let name = self.name.clone();
        let default = self.default.unwrap_or(old.default);
        Policy { name, default, directories, copy, ..old }.normalized()
    }
}

pub fn run(context: &Context, command: &PolicyCommand) -> Result<Report> {
    let one = match command {
        PolicyCommand::Create(args) if args.schedule.keep.is_none() => {
            return Err(crate::exit::usage("say what to keep, as in --keep hourly=24,daily=7"));
        }
        PolicyCommand::Create(args) => change(context, args, None)?,
        PolicyCommand::Set(args) => {
            let old = with_store(context, async |store| cairn_policy::get(store, &args.name).await)?;
            change(context, args, Some(old.policy))?
        }
        PolicyCommand::Show { name } => with_store(context, async |store| cairn_policy::get(store, name).await)?,
        PolicyCommand::Delete { name } => {
            return with_store(context, async |store| cairn_policy::delete(store, name).await).map(Report::from);
        }
        PolicyCommand::Run { name } => return run_now(context, name),
        PolicyCommand::List => {
            let all = with_store(context, async |store| cairn_policy::list(store).await)?;
            let note = missing_scheduler(context, !all.is_empty())?;
            return Ok(Report::new(all, |all| print(&all)).remarks("note", note));
        }
    };
    if !matches!(command, PolicyCommand::Show { .. }) {
        print_notes(doubts(context, &one.policy)?);
    }
    Ok(Report::new(one, |one| print(&[one])).remarks("note", missing_scheduler(context, true)?))
}

/// A note for people, if policies exist and nothing runs them.
fn missing_scheduler(context: &Context, has_policies: bool) -> Result<Option<String>> {
    if context.json() || !has_policies {
        return Ok(None);
    }
    let clients = context.block_on(async |client| Ok(crate::context::stat(&client).await?.clients))?;
    let is_missing = !clients.iter().any(|client| client.purpose.starts_with("mgmt"));
    Ok(is_missing.then(|| "no management service is running, so no snapshot is scheduled; start `cairn mgmt`".into()))
}

/// Creates a policy or changes `old`, once the snapshots that this costs are confirmed.
fn change(context: &Context, args: &PolicyArgs, old: Option<Policy>) -> Result<PolicyInfo> {
    let new = args.apply(old.clone().unwrap_or_default())?;
    let count = crate::confirm::with_consent(args.yes || args.dry_run, |consent| {
        context.with_local(async |local| Ok(cairn_policy::check_change(local, old.as_ref(), &new, consent).await?))
    })?;
    if args.dry_run {
        eprintln!("note: these settings delete {count} existing snapshot(s)");
    }
    let info = match old {
        _ if args.dry_run => PolicyInfo::new(new, None),
        None => with_store(context, async |store| cairn_policy::create(store, new).await)?,
        Some(_) => {
            with_store(context, async |store| cairn_policy::update(store, &args.name, |old| args.apply(old)).await)?
        }
    };
    Ok(PolicyInfo { expired: Some(count), ..info })
}

/// What is probably a mistake. It is accepted, because templates and servers may be added later.
fn doubts(context: &Context, policy: &Policy) -> Result<Vec<String>> {
    let (templates, servers) = context.with_cluster(async |client, cluster| {
        Ok((cluster.templates().await?, cairn_admin::cluster::topology(client).await?.1))
    })?;
    let missing = policy.templates.iter().filter(|name| templates.iter().all(|(other, _)| other != *name));
    let mut notes: Vec<String> = missing.map(|name| format!("there is no template `{name}`")).collect();
    if policy.tags.is_empty() && policy.templates.is_empty() && !policy.default && policy.directories.is_empty() {
        notes.push("the policy applies to no volume; give --tag, --template, --default or --directory".to_owned());
    }
    let is_empty = |tier: &u8| servers.iter().all(|cs| cs.tier != *tier || cs.state == CsState::Dropped);
    if let Some(tier) = policy.copy.as_ref().and_then(|copy| copy.tier).filter(is_empty) {
        notes.push(format!("no chunk server is in tier {tier}, so the copies use other tiers or cannot be written"));
    }
    Ok(notes)
}

fn run_now(context: &Context, name: &str) -> Result<Report> {
    let run = context.with_local(async |local| Ok(cairn_policy::run(local, name, true).await?))?;
    run.errors.iter().for_each(|error| eprintln!("{}", crate::quote::escape(error)));
    let check = match run.errors.len() {
        0 => Ok(()),
        count => Err(anyhow!("the policy failed {count} time(s)")),
    };
    let report = Report::new(run, |run| {
        run.created.iter().for_each(|name| println!("created {}", crate::quote::escape(name)));
        run.deleted.iter().for_each(|name| println!("deleted {}", crate::quote::escape(name)));
    });
    Ok(report.checked(check))
}

fn print(all: &[PolicyInfo]) {
    let row = |PolicyInfo { policy, status, next_run_ns, .. }: &PolicyInfo| {
        let mut chosen = selectors(policy);
        chosen.extend(policy.default.then(|| "default".to_owned()));
        chosen.extend(policy.directories.iter().map(|path| format!("directory {path:?}")));
        let copy = policy.copy.as_ref().map(|copy| {
            format!("{} ({})", copy.peer.clone().unwrap_or_else(|| format!("tier {}", or_dash(copy.tier))), copy.keep)
        });
        [
            policy.name.clone(),
            schedule_text(policy),
            policy.keep.to_string(),
            if chosen.is_empty() { "nothing".to_owned() } else { chosen.join(", ") },
            or_dash(copy),
            or_dash(status.as_ref().map(|it| it.volumes)),
            or_dash(status.as_ref().map(|it| format_time(Timestamp::from_nanos(it.run_ns)))),
            format_time(Timestamp::from_nanos(*next_run_ns)),
        ]
    };
    print_table(
        ["NAME", "EVERY", "KEEP", "APPLIES TO", "COPY", "VOLUMES", "LAST RUN", "NEXT RUN"],
        all.iter().map(row),
    );
    for PolicyInfo { policy, status, directories, .. } in all {
        let first = status.as_ref().and_then(|status| status.error.as_ref());
        let others = directories.iter().filter_map(|it| it.error.as_ref()).filter(|error| Some(*error) != first);
        for error in first.into_iter().chain(others) {
            eprintln!("policy {}: {}", policy.name, crate::quote::escape(error));
        }
    }
}
