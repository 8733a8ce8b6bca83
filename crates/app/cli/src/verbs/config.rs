//! `cairn config`: the parameters of the cluster.

use super::placement;
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::thing::Thing;
use crate::units;
use anyhow::Result;
use cairn_command::facts::{Destroys, Facts};
use cairn_types::InodeId;
use cairn_wire::mds::parameters::{PARAMETERS, Unit};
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
    #[command(add = Facts::changes("PATCH /config", Destroys::More))]
    Set {
        /// One or more `key=value` pairs. Durations take a unit, such as 300s or 5m.
        #[arg(required = true)]
        pairs: Vec<String>,
        /// Confirms what the release of `mds.recovery.hold`, or a lower limit of the audit log, deletes.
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
            let key = key.trim();
            Ok((key.to_owned(), parameter_value(key, value.trim()).map_err(|why| usage(format!("{key}: {why}")))?))
        })
        .collect::<Result<_>>()?;
    cairn_command::lists::refuse_repeats(words)?;
    let affects_placement = pairs.iter().any(|(key, _)| key.starts_with("mds.alloc.strict_"));
    crate::confirm::with_consent(yes, |consent| {
        context.with_local(async |local| {
            cairn_mgmt::hold::set_parameters(local, pairs.clone(), consent).await?;
            if affects_placement {
                placement::warn_if_unmet(&local.client, InodeId::ROOT).await;
            }
            Ok(())
        })
    })
}

/// The plain number for a value in the unit of its parameter. The metadata servers check the rest.
fn parameter_value(key: &str, value: &str) -> Result<String, units::UnitError> {
    let parse = match PARAMETERS.iter().find(|known| known.key == key).map(|known| known.unit) {
        Some(Unit::Seconds) if key.ends_with("retention") => units::retention,
        Some(Unit::Seconds) => units::seconds,
        Some(Unit::Bytes) if key == cairn_admin::license::QUOTA => units::quota,
        Some(Unit::Bytes) => units::size,
        Some(Unit::Count) => units::count,
        Some(Unit::Percent) => return Ok(value.trim_end_matches('%').trim_end().to_owned()),
        _ => return Ok(value.to_owned()),
    };
    parse(value).map(|number| number.to_string())
}
