//! The journal options of `cs create` and `cs replace`, and `cs set-journal`.

use anyhow::Result;
use cairn_hosts::server_changes;
use cairn_types::format_size;
use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// The kind of device that holds a journal.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Kind {
    Ssd,
}

/// Options for the journal of a new store.
#[derive(Args, Debug, Default)]
pub struct JournalArgs {
    /// Directory on an SSD for a write journal; created if missing. Several servers may share it.
    #[arg(short = 'j', value_name = "DIR", requires = "journal_size")]
    journal: Option<PathBuf>,
    /// Size of the journal in MiB, or with a unit, such as 30G.
    #[arg(short = 's', value_name = "MB", requires = "journal", value_parser = size)]
    journal_size: Option<u64>,
    /// Kind of the journal's device. Journals are always tuned for SSDs.
    #[arg(short = 'T', value_name = "KIND", requires = "journal")]
    journal_kind: Option<Kind>,
    /// Accepted for compatibility. Checksums cannot be switched off.
    #[arg(short = 'S')]
    no_checksums: bool,
}

impl JournalArgs {
    /// The directory and the size of the journal, if one was asked for.
    pub(super) fn wanted(&self) -> Option<(PathBuf, u64)> {
        if self.no_checksums {
            eprintln!("note: -S has no effect; checksums are always on");
        }
        self.journal.clone().zip(self.journal_size)
    }
}

/// Options of `cs set-journal`.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("change").required(true).args(["size", "destroy"]))]
pub struct ConfigureCsArgs {
    /// Directory of a chunk server on this host.
    #[arg(short = 'r', value_name = "DIR")]
    repository: PathBuf,
    /// Adds a journal in this directory, or moves the present one there.
    #[arg(short = 'a', value_name = "DIR", requires = "size", conflicts_with = "destroy")]
    add: Option<PathBuf>,
    /// Size of the journal in MiB, or with a unit, such as 30G. Without -a, resizes the journal.
    #[arg(short = 's', value_name = "MB", value_parser = size)]
    size: Option<u64>,
    /// Kind of the journal's device. Journals are always tuned for SSDs.
    #[arg(short = 'T', value_name = "KIND", conflicts_with = "destroy")]
    kind: Option<Kind>,
    /// Copies the journal's data to the main disk and deletes the journal.
    #[arg(short = 'd')]
    destroy: bool,
}

fn size(text: &str) -> Result<u64, String> {
    let size = match text.trim().parse::<u64>() {
        Ok(mebibytes) => mebibytes.checked_mul(1 << 20).ok_or("the size is too large")?,
        Err(_) => crate::size(text).map_err(|error| error.to_string())?,
    };
    server_changes::check_journal_size(size).map_err(|error| error.to_string())?;
    Ok(size)
}

pub fn configure(args: &ConfigureCsArgs) -> Result<()> {
    let dir = args.repository.display();
    let journal = server_changes::set_journal(&args.repository, args.add.as_deref(), args.size, &super::hosts::say)?;
    match args.size.map(format_size) {
        Some(size) => {
            eprintln!("the chunk server in {dir} has a journal of {size}: {}", journal.path.unwrap_or_default());
        }
        None => eprintln!("the chunk server in {dir} no longer has a journal"),
    }
    Ok(())
}
