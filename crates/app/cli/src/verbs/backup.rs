//! `cairn metadata`, and its `backup`: the state of a running cluster at one moment, in a file.

use super::recover::resume::{self, Selection};
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use anyhow::{Context as _, Result};
use cairn_admin::log_archive::{self, LogArchive, State};
use cairn_backup::metadata_file::{self, Saved};
use cairn_command::facts::{Destroys, Facts, file_is_stdout};
use cairn_mds::backup_file::MAGIC;
use clap::{Args, Subcommand};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

/// Commands for the metadata as a whole.
#[derive(Subcommand, Debug)]
pub enum MetadataCommand {
    /// Writes the metadata of the running cluster to a file.
    #[command(add = Facts::READS.data_if(file_is_stdout))]
    Backup(BackupArgs),
    /// Shows whether the archive of the metadata log on the chunk servers is current. It exits with 1 if not.
    #[command(add = Facts::READS)]
    Archive,
    /// Recovers the metadata from the chunk servers after all metadata servers were lost.
    #[command(add = Facts::changes_without_route("it runs while there is no cluster, and so no API", Destroys::Named))]
    Recover(Box<super::recover::RecoverArgs>),
    /// Lists the users, tokens, keys and exports that a recovery has stopped.
    #[command(add = Facts::READS)]
    Stopped,
    /// Puts stopped permissions in force again.
    #[command(add = Facts::changes("POST /stopped-permissions/resume", Destroys::Nothing))]
    Resume(Selection),
    /// Gives stopped permissions up.
    #[command(add = Facts::changes("POST /stopped-permissions/discard", Destroys::Nothing))]
    Discard(Selection),
}

/// Options of `metadata backup`.
#[derive(Args, Debug)]
pub struct BackupArgs {
    /// File to write. An existing file is replaced once the new backup is complete.
    file: PathBuf,
}

pub fn run(context: &Context, command: &MetadataCommand) -> Result<Report> {
    match command {
        MetadataCommand::Backup(args) => back_up(context, args),
        MetadataCommand::Archive => show_archive(context),
        MetadataCommand::Recover(args) => super::recover::run(context, args),
        MetadataCommand::Stopped => resume::list(context),
        MetadataCommand::Resume(selection) => resume::resume(context, selection),
        MetadataCommand::Discard(selection) => resume::discard(context, selection),
    }
}

fn show_archive(context: &Context) -> Result<Report> {
    let archive = context.with_cluster(async |client, _| Ok(log_archive::status(client).await?))?;
    let LogArchive { state, lag_seconds, replicas } = archive;
    let remedy = "it needs an agent and free space, and `cairn agent show log-archive` says what fails";
    let text = match state {
        State::Current => format!("The log archive is current, and has {replicas} replica(s)."),
        State::Behind => format!("The log archive is {lag_seconds:.0} s behind; {remedy}."),
        State::Missing => format!("No agent has written the log archive yet; {remedy}."),
        State::Off => "The log archive is switched off by mds.log_archive.".to_owned(),
        State::Unavailable => "The log archive needs a chunk server, and `cairn upgrade --finalize`.".to_owned(),
    };
    let report = Report::text(archive, text);
    Ok(if state == State::Current { report } else { report.exit(crate::exit::FAILED) })
}

fn back_up(context: &Context, args: &BackupArgs) -> Result<Report> {
    let name = context.name()?.to_owned();
    let file = target(&args.file)?;
    let Saved { index, count } = context.with_local(async |local| {
        let say = |text: &str| eprintln!("{text}");
        Ok(metadata_file::save(local, &name, &file, &say).await?)
    })?;
    eprintln!("the metadata of {name} at index {index} ({count} records) was written to {}", args.file.display());
    Ok(Report::json(serde_json::json!({"file": args.file.to_string_lossy(), "index": index, "records": count})))
}

/// The file to write or replace. A link stays what it is: `/dev/stdout` is one, to a file or to something that cannot
/// be replaced.
fn target(file: &Path) -> Result<PathBuf> {
    match std::fs::metadata(file) {
        Ok(found) if found.is_file() => {
            let mut start = [0; MAGIC.len()];
            if std::fs::File::open(file).and_then(|mut old| old.read_exact(&mut start)).is_ok() && start != MAGIC {
                let text = format!("{} exists and is no backup of the metadata; name another file", file.display());
                return Err(crate::exit::coded(cairn_admin::Code::Exists, text));
            }
            std::fs::canonicalize(file).with_context(|| format!("resolve {}", file.display()))
        }
        Ok(_) => Err(usage(format!(
            "{} is not a regular file: a backup is written to a temporary file and then renamed; name a regular \
             file, and copy that",
            file.display()
        ))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(file.to_owned()),
        Err(error) => Err(error).with_context(|| format!("look at {}", file.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_regular_file_is_replaced_and_a_link_to_one_stays() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = std::fs::canonicalize(scratch.path()).unwrap();
        let file = dir.join("stor1.cairn");
        let link = dir.join("newest");
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert_eq!(target(&file).unwrap(), file);
        std::fs::write(&file, b"older").unwrap();
        assert_eq!(target(&link).unwrap(), file);
        std::fs::write(&file, b"QFI\xfb, a disk").unwrap();
        assert!(target(&file).unwrap_err().to_string().contains("is no backup"));
        for other in [dir.as_path(), Path::new("/dev/null")] {
            assert!(target(other).unwrap_err().to_string().contains("is not a regular file"));
        }
    }
}
