//! The journal options of `make-cs` and `replace-cs`, and `configure-cs`.

use crate::exit::usage;
use anyhow::{Context as _, Result, bail};
use cairn_cs::journal::{self, NewJournal};
use cairn_cs::{Repository, RepositoryError};
use cairn_types::format_size;
use clap::{Args, ValueEnum};
use std::path::{Path, PathBuf};
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Two minutes, of which a running server may spend one on emptying its journal.
const LOOKS_MAX: u32 = 2400;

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
    /// Creates the journal, if one was asked for.
    pub(super) fn create(&self, repository: &Path) -> Result<Option<NewJournal>> {
        if self.no_checksums {
            eprintln!("note: -S has no effect; checksums are always on");
        }
        let (Some(dir), Some(size)) = (&self.journal, self.journal_size) else { return Ok(None) };
        if std::path::absolute(dir)?.starts_with(std::path::absolute(repository)?) {
            return Err(usage("-j: the journal belongs on another device, outside the directory of the server"));
        }
        cairn_hosts::mounts::check_mounted(dir)?;
        Ok(Some(NewJournal::create(dir, size)?))
    }
}

/// Options of `configure-cs`.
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
        Err(_) => crate::size(text)?,
    };
    if size < journal::SIZE_MIN {
        return Err(format!("a journal needs at least {}", format_size(journal::SIZE_MIN)));
    }
    Ok(size)
}

/// Runs `configure-cs`.
pub fn configure(args: &ConfigureCsArgs) -> Result<()> {
    let dir = &args.repository;
    let identity = cairn_cs::read_identity(dir)?;
    let present = identity.journal.and_then(|_| journal::path(dir));
    if identity.journal.is_none() && args.add.is_none() {
        bail!("the chunk server in {} has no journal; add one with -a DIR -s MB", dir.display());
    }
    args.add.as_deref().map(cairn_hosts::mounts::check_mounted).transpose()?;
    // Created first: if that fails, the server is not disturbed.
    let new = match (args.size, args.add.as_deref().or(present.as_deref().and_then(Path::parent))) {
        (Some(size), Some(place)) => Some((NewJournal::create(place, size)?, size)),
        (Some(_), None) => bail!("the link {} is missing", dir.join(journal::LINK).display()),
        (None, _) => None,
    };
    let _pause = journal::pause(dir)?;
    let mut repository = open_when_released(dir, &identity.cluster_name)?;
    match new {
        Some((new, size)) => {
            new.attach(&mut repository)?;
            let path = journal::path(dir).unwrap_or_default();
            eprintln!(
                "the chunk server in {} has a journal of {}: {}",
                dir.display(),
                format_size(size),
                path.display()
            );
        }
        None => {
            journal::remove(&mut repository)?;
            eprintln!("the chunk server in {} no longer has a journal", dir.display());
        }
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "waits for another process")]
fn open_when_released(dir: &Path, cluster_name: &str) -> Result<Repository> {
    for look in 0..LOOKS_MAX {
        match Repository::open(dir, cluster_name) {
            Err(RepositoryError::InUse { .. }) if look == 0 => {
                eprintln!("waiting for the running server to close its store; it resumes by itself");
            }
            Err(RepositoryError::InUse { .. }) => {}
            opened => return Ok(opened?),
        }
        std::thread::sleep(LOOK_EVERY);
    }
    Repository::open(dir, cluster_name).context("nothing was changed; stop the server and try again")
}
