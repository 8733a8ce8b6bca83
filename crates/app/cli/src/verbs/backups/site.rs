//! `cairn backup recover-site`.

use super::offline::Place;
use super::restore::FilterArgs;
use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::units::format_time;
use crate::verbs::diagnose::print_table;
use crate::verbs::{job, key};
use anyhow::{Result, anyhow};
use cairn_admin::Local;
use cairn_admin::keys::SecretSource;
use cairn_backup::requests::NewRestore;
use cairn_backup::site::{Item, ItemState, NewRecovery, PARTS, Recovered, Recovery};
use cairn_command::facts::Mark;
use cairn_types::Timestamp;
use clap::Args;
use std::path::PathBuf;

/// Options of `backup recover-site`.
#[derive(Args, Debug)]
pub struct RecoverArgs {
    #[command(flatten)]
    place: Place,
    /// File with the secret of a key; repeat it for each key. This host goes on reading it, as after `key load`.
    #[arg(long, value_name = "FILE", required_unless_present = "key_command")]
    key_file: Vec<PathBuf>,
    /// Shell command that prints the secret of a key; may be repeated.
    #[arg(long, value_name = "COMMAND", add = Mark::Secret)]
    key_command: Vec<String>,
    /// File with the output of `key export`. It is needed if the last rotation did not reach the target.
    #[arg(long, value_name = "FILE")]
    key_export: Vec<PathBuf>,
    #[command(flatten)]
    filter: FilterArgs,
    /// The id of a backup of the configuration. Default: the newest.
    #[arg(long, value_name = "ID", conflicts_with = "from_cluster")]
    configuration: Option<String>,
    /// Leaves these parts out, separated by commas.
    #[arg(long, value_name = "PART", value_delimiter = ',', value_parser = PARTS)]
    skip: Vec<String>,
    /// Replicas in place of the replicas or the encodings that the site had.
    #[arg(long, value_name = "N[:M]")]
    replicas: Option<String>,
    /// A failure domain in place of those that it had.
    #[arg(long, value_name = "LEVEL")]
    failure_domain: Option<String>,
    /// A tier in place of those that it had.
    #[arg(long)]
    tier: Option<u8>,
    /// Most bytes per second, such as 100M. Default: no limit.
    #[arg(long, value_name = "SIZE", value_parser = crate::units::rate)]
    bandwidth_limit: Option<u64>,
    /// Says that the original is gone: this cluster uses its peers, targets, policies and alert channels. Without it
    /// they are paused, as for a drill.
    #[arg(long)]
    take_over: bool,
    /// Allows a cluster that holds data. Its users and settings with the same names are replaced.
    #[arg(short = 'f', long)]
    force: bool,
    /// Changes nothing. It tries the secrets, and lists what the backup of the configuration holds.
    #[arg(long, add = Mark::DryRun)]
    dry_run: bool,
}

impl RecoverArgs {
    fn request(&self) -> Result<NewRecovery> {
        let mut secrets = self.key_file.iter().map(|file| key::secret_file(file)).collect::<Result<Vec<_>>>()?;
        secrets.extend(self.key_command.iter().cloned().map(SecretSource::Command));
        Ok(NewRecovery {
            place: self.place.target()?,
            secrets,
            key_exports: self.key_export.iter().map(|file| key::read_export(file)).collect::<Result<_>>()?,
            configuration: self.configuration.clone(),
            skip: self.skip.clone(),
            take_over: self.take_over,
            force: self.force,
            data: NewRestore {
                cluster: self.filter.from_cluster.clone(),
                before_ns: self.filter.before.map(Timestamp::as_nanos),
                replicas: self.replicas.clone(),
                failure_domain: self.failure_domain.clone(),
                tier: self.tier,
                bandwidth_limit: self.bandwidth_limit.unwrap_or(0),
                ..NewRestore::default()
            },
        })
    }
}

pub(super) fn run(context: &Context, args: &RecoverArgs) -> Result<Report> {
    let request = args.request()?;
    context.with_local(async |local| {
        let mut recovery = Box::pin(Recovery::open(local, &request)).await?;
        let Recovered { cluster, configuration, warnings, .. } = &recovery.report;
        eprintln!(
            "cluster {}, as configured at {} ({})",
            escape(cluster),
            format_time(Timestamp::from_nanos(configuration.created_ns)),
            configuration.id
        );
        warnings.iter().for_each(|text| eprintln!("warning: {}", escape(text)));
        let shown_count = warnings.len();
        if args.dry_run {
            return Ok(conclude(Box::pin(recovery.rehearse()).await?, shown_count));
        }
        Box::pin(recovery.begin()).await?;
        eprintln!(
            "note: run `cairn key load` on each other host that uses the keys; if this is interrupted, repeat it"
        );
        if let Err(error) = Box::pin(restore_data(local, &mut recovery)).await {
            recovery.report.items.push(data_item("the data", Some(format!("{error:#}"))));
        }
        Ok(conclude(Box::pin(recovery.finish()).await?, shown_count))
    })
}

fn data_item(name: &str, error: Option<String>) -> Item {
    let state = if error.is_some() { ItemState::Failed } else { ItemState::Restored };
    Item { part: "data", name: name.to_owned(), state, detail: error }
}

async fn restore_data(local: &Local, recovery: &mut Recovery<'_>) -> Result<()> {
    let begun = recovery.queue_data().await?;
    let on_delay = if recovery.lacks_secret() { job::OnDelay::Return } else { job::OnDelay::Wait };
    let report = &mut recovery.report;
    begun.warnings.iter().for_each(|text| eprintln!("warning: {}", escape(text)));
    report.items.extend(begun.skipped.into_iter().map(|why| data_item("a backup", Some(why))));
    job::warn_without_agent(&local.client, &local.cluster).await?;
    let ids = Vec::from_iter(begun.jobs.iter().map(|job| job.id));
    for job in job::wait_with(&local.cluster, &ids, on_delay).await? {
        let error =
            (job.state != "done").then(|| format!("job {}: {}", job.id, job.error.as_deref().unwrap_or(job.state)));
        report.items.push(data_item(&job.subject, error));
    }
    Ok(())
}

fn conclude(recovered: Recovered, shown_count: usize) -> Report {
    let mut warnings = Vec::from_iter(recovered.warnings[shown_count..].iter().map(|text| escape(text).to_string()));
    if recovered.items.iter().any(|item| item.state == ItemState::Paused) {
        let advice = "unless this is a drill, repeat the command with --take-over";
        warnings.push(format!("this cluster makes no backups, replicates nothing and sends no alerts; {advice}"));
    }
    let verdict = match recovered.items.iter().filter(|item| item.state == ItemState::Failed).count() {
        0 => Ok(()),
        count => {
            Err(anyhow!("{count} item(s) are not back; remove the cause and repeat the command, or --skip their part"))
        }
    };
    let print = |recovered: Recovered| print_table(["PART", "STATE", "ITEM"], recovered.items.iter().map(row));
    Report::new(recovered, print).remarks("warning", warnings).checked(verdict)
}

fn row(item: &Item) -> [String; 3] {
    let state = match item.state {
        ItemState::Planned => "planned",
        ItemState::Restored => "restored",
        ItemState::Kept => "kept",
        ItemState::Skipped => "skipped",
        ItemState::Paused => "paused",
        ItemState::Failed => "failed",
    };
    let text = item.detail.as_ref().map_or_else(|| item.name.clone(), |detail| format!("{}: {detail}", item.name));
    [item.part.to_owned(), state.to_owned(), text]
}
