//! `cairn backup configuration …`: backups of the users, keys, policies and other settings.

use super::TargetName;
use crate::context::Context;
use crate::report::Report;
use crate::thing::Thing;
use crate::units::format_time;
use anyhow::Result;
use cairn_backup::configuration::{self, ConfigurationBackup};
use cairn_command::facts::{Destroys, Facts};
use cairn_types::Timestamp;
use clap::Subcommand;

const BACKUP: Thing = Thing::new("backup of the configuration", "backup configuration").by(&["id"]);
const HEADER: [&str; 3] = ["ID", "CLUSTER", "TIME"];

/// Commands for backups of the configuration.
#[derive(Subcommand, Debug)]
pub enum ConfigurationCommand {
    /// Backs up the configuration from this host now, unless the target has it already. Agents do so by themselves.
    #[command(add = Facts::changes("POST /backup-targets/{name}/configurations", Destroys::Nothing))]
    Save(TargetName),
    /// Lists the backups of the configuration on a target, also those of other clusters.
    #[command(add = Facts::READS)]
    List(TargetName),
    /// Shows when and by which cluster one was made. `backup recover-site --dry-run` lists what it holds.
    #[command(add = Facts::READS)]
    Show {
        /// Id of the backup.
        id: String,
        /// Where the backup is stored.
        #[command(flatten)]
        target: TargetName,
    },
}

pub(super) fn run(context: &Context, command: &ConfigurationCommand) -> Result<Report> {
    context.with_local(async |local| match command {
        ConfigurationCommand::Save(target) => {
            Ok(Report::row(configuration::save(local, &target.resolve(local).await?).await?, HEADER, row))
        }
        ConfigurationCommand::List(target) => {
            Ok(Report::table(configuration::list(local, &target.resolve(local).await?).await?, HEADER, row))
        }
        ConfigurationCommand::Show { id, target } => {
            BACKUP.show(configuration::list(local, &target.resolve(local).await?).await?, id)
        }
    })
}

fn row(backup: &ConfigurationBackup) -> [String; 3] {
    let cluster = if backup.own { "this" } else { "other" };
    [backup.id.clone(), cluster.to_owned(), format_time(Timestamp::from_nanos(backup.created_ns))]
}
