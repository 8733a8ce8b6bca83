//! `cairn config`: the parameters of the cluster.

use super::placement;
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::thing::Thing;
use anyhow::Result;
use cairn_command::facts::Facts;
use cairn_types::InodeId;
use clap::Subcommand;
use std::collections::BTreeMap;

const PARAMETER: Thing = Thing::new("config", "parameter");

/// Commands for the parameters.
#[derive(Subcommand, Debug)]
pub enum ConfigCommand {
    /// Shows the configuration parameters.
    #[command(add = Facts::READS.for_viewers())]
    List,
    /// Shows one parameter.
    #[command(add = Facts::READS.for_viewers())]
    Show {
        /// Key of the parameter.
        key: String,
    },
    /// Sets configuration parameters, such as `mds.wd.offline_tout=5m`.
    #[command(add = Facts::changes("PATCH /config"))]
    Set {
        /// One or more `key=value` pairs. Durations take a unit, such as 300s or 5m.
        #[arg(required = true)]
        pairs: Vec<String>,
        /// Does not ask before the release of `mds.recovery.hold` deletes what has expired.
        #[arg(short, long)]
        yes: bool,
    },
}

pub fn run(context: &Context, command: &ConfigCommand) -> Result<Report> {
    let read = || context.block_on(async |client| Ok(cairn_admin::config::values(&client).await?));
    match command {
        ConfigCommand::List => {
            let pairs = read()?;
            Ok(Report::new(BTreeMap::from_iter(pairs.clone()), move |_| {
                pairs.iter().for_each(|(key, value)| println!("{key}={value}"))
            }))
        }
        ConfigCommand::Show { key } => PARAMETER.show_pair(read()?, key),
        ConfigCommand::Set { pairs, yes } => set(context, pairs, *yes).map(Report::from),
    }
}

fn set(context: &Context, words: &[String], yes: bool) -> Result<()> {
    let pairs: Vec<(String, String)> = words
        .iter()
        .map(|pair| {
            let (key, value) = pair.split_once('=').ok_or_else(|| usage(format!("`{pair}` is not key=value")))?;
            Ok((key.trim().to_owned(), parameter_value(key.trim(), value.trim())))
        })
        .collect::<Result<_>>()?;
    cairn_command::lists::warn_of_repeats(words);
    super::recover::resume::confirm_release(context, &pairs, yes)?;
    let affects_placement = pairs.iter().any(|(key, _)| key.starts_with("mds.alloc.strict_"));
    context.block_on(async |client| {
        cairn_admin::config::set(&client, pairs).await?;
        if affects_placement {
            placement::warn_if_unmet(&client, InodeId::ROOT).await;
        }
        Ok(())
    })
}

/// The plain number for a value with a unit. What cannot be read is passed on, and the metadata servers refuse it.
fn parameter_value(key: &str, value: &str) -> String {
    match key {
        "mds.wd.offline_tout" => crate::units::seconds(value).map_or_else(|_| value.to_owned(), |s| s.to_string()),
        cairn_admin::trash::TRASH_RETENTION => crate::units::period(value, cairn_admin::trash::RETENTION_SECONDS_MAX)
            .map_or_else(|_| value.to_owned(), |seconds| seconds.to_string()),
        "mds.audit.retention" => {
            crate::units::period(value, u64::MAX).map_or_else(|_| value.to_owned(), |seconds| seconds.to_string())
        }
        cairn_admin::license::QUOTA => {
            crate::units::quota(value).map_or_else(|_| value.to_owned(), |size| size.to_string())
        }
        "mds.alloc.fill_margin" | "mds.rebalance.gap" => value.trim_end_matches('%').trim_end().to_owned(),
        _ => value.to_owned(),
    }
}
