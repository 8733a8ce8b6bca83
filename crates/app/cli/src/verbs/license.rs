//! The license commands of Virtuozzo Storage. Cairn needs no license, so they show capabilities and set a quota.

use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use anyhow::Result;
use cairn_admin::config;
use cairn_admin::license::{self, License, QUOTA};
use cairn_command::facts::{Destroys, Facts, Mark};
use clap::{Args, Subcommand};
use std::path::{Path, PathBuf};

const GIB: u64 = 1 << 30;

/// The license commands.
#[derive(Subcommand, Debug)]
pub enum LicenseCommand {
    /// Shows the capabilities of the cluster and its capacity quota. Cairn needs no license.
    #[command(add = Facts::READS)]
    Show,
    /// Sets the capacity quota from a file. A product key is accepted and ignored.
    #[command(add = Facts::changes("PATCH /config", Destroys::Nothing))]
    Set(LoadArgs),
    /// Accepted for compatibility. It contacts no server and changes nothing.
    #[command(add = Facts::changes_without_route("it changes nothing", Destroys::Nothing))]
    Update {
        /// Ignored.
        #[arg(long, value_name = "HOST")]
        server: Option<String>,
    },
}

/// Options of `license set`.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct LoadArgs {
    /// A product key, which is ignored.
    #[arg(short = 'p', value_name = "KEY", add = Mark::Secret)]
    key: Option<String>,
    /// A file with a line such as `capacity=500` (GiB), `capacity=2T` or `capacity=unlimited`.
    #[arg(short = 'f', value_name = "FILE")]
    file: Option<PathBuf>,
}

/// Runs one of the commands.
pub fn run(context: &Context, command: &LicenseCommand) -> Result<Report> {
    match command {
        LicenseCommand::Show => return Ok(Report::new(fetch(context)?, print)),
        LicenseCommand::Set(LoadArgs { file: Some(file), .. }) => {
            let pairs = vec![(QUOTA.to_owned(), read_quota(file)?.to_string())];
            context.block_on(async |client| Ok(config::set(&client, pairs).await?))?;
        }
        LicenseCommand::Set(_) | LicenseCommand::Update { .. } => {
            eprintln!("Cairn needs no license; nothing was changed")
        }
    }
    eprintln!("{}", fetch(context)?.summary());
    Ok(Report::done())
}

pub fn hwid(context: &Context) -> Result<Report> {
    let hwid = fetch(context)?.hwid;
    Ok(Report::text(serde_json::json!({"hwid": hwid}), hwid))
}

fn fetch(context: &Context) -> Result<License> {
    context.block_on(async |client| {
        Ok(License::new(&crate::context::stat(&client).await?, license::quota(&config::values(&client).await?)))
    })
}

fn print(license: License) {
    let License { hwid, status, key_number, capacity, replicas, features, .. } = license;
    println!("HWID: {hwid}\nCAIRN\n  status=\"{status}\"\n  version={}", env!("CARGO_PKG_VERSION"));
    println!("  expiration=\"never\"\n  key_number=\"{key_number}\"\n  platform=\"Linux\"\n  product=\"Cairn\"");
    features.iter().for_each(|feature| println!("  {feature}=1"));
    println!("  capacity={}\n  replicas={replicas}", capacity_text(capacity));
}

/// In the form that [`parse_quota`] reads.
fn capacity_text(quota: Option<u64>) -> String {
    match quota {
        None => "unlimited".to_owned(),
        Some(bytes) if bytes.is_multiple_of(GIB) => (bytes / GIB).to_string(),
        Some(bytes) => format!("{bytes}B"),
    }
}

fn read_quota(path: &Path) -> Result<u64> {
    let text = crate::input::text(path)?;
    parse_quota(&text).map_err(|reason| usage(format!("{}: {reason}", path.display())))
}

fn parse_quota(text: &str) -> Result<u64, String> {
    let value = text.lines().filter_map(|line| line.split_once('=')).find(|(key, _)| key.trim() == "capacity");
    match value.ok_or("there is no line `capacity=SIZE`")?.1.trim().trim_matches('"') {
        "unlimited" => Ok(0),
        value if value.ends_with(|c: char| c.is_ascii_digit()) => {
            crate::size(&format!("{value}G")).map_err(|error| error.to_string())
        }
        value => crate::size(value).map_err(|error| error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_capacity_that_is_shown_can_be_loaded() {
        for quota in [None, Some(500 * GIB), Some(12_345)] {
            let text = format!("  gracecapacity=5\n  capacity={}\n", capacity_text(quota));
            assert_eq!(parse_quota(&text), Ok(quota.unwrap_or(0)));
        }
        assert_eq!(parse_quota("capacity = \"2T\""), Ok(2048 * GIB));
        assert!(["", "capacity=", "capacity=much", "capacity=-1"].into_iter().all(|text| parse_quota(text).is_err()));
    }
}
