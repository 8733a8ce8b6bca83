//! `cairn metadata`, and its `backup`: the state of a running cluster at one moment, in a file.

use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use anyhow::{Context as _, Result, bail};
use cairn_backup::metadata_file;
use cairn_command::facts::{Facts, file_is_stdout};
use cairn_mds::backup_file;
use cairn_mds::disaster::TERM_MARGIN;
use cairn_service::AgreedClock;
use cairn_types::ClusterId;
use clap::{Args, Subcommand};
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Commands for the metadata as a whole.
#[derive(Subcommand, Debug)]
pub enum MetadataCommand {
    /// Writes the metadata of the running cluster to a file.
    #[command(add = Facts::READS.data_if(file_is_stdout))]
    Backup(BackupArgs),
    /// Recovers the metadata from the chunk servers after all metadata servers were lost.
    #[command(add = Facts::changes_without_route("it runs while there is no cluster, and so no API"))]
    Recover(Box<super::recover::RecoverArgs>),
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
        MetadataCommand::Recover(args) => super::recover::run(context, args),
    }
}

fn back_up(context: &Context, args: &BackupArgs) -> Result<Report> {
    let name = context.name()?.to_owned();
    let file = target(&args.file)?;
    let temporary = file.with_extension(format!("new.{}", std::process::id()));
    let made = context.block_on(async |client| {
        let cluster = client.cluster().context("the cluster did not send its id")?;
        refuse_other_cluster(&file, cluster)?;
        // It holds names and attributes of everybody's files.
        let created = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary);
        let created = created.with_context(|| format!("create {}", temporary.display()))?;
        let retrying = |error: &cairn_wire::mds::MdsError| eprintln!("starting again: {error}");
        let made = metadata_file::write(&client, cluster, &name, &created, retrying).await?;
        created.sync_all().context("sync the backup")?;
        if !AgreedClock::read(&cairn_export::attach(&client)).await?.allows_replacement() {
            keep_from_before_recovery(&file, &temporary)?;
        }
        Ok(made)
    });
    let outcome = made.and_then(|made| {
        let placed = cairn_env_real::put_in_place(&temporary, &file);
        placed.with_context(|| format!("write {}", args.file.display())).map(|()| made)
    });
    if outcome.is_ok()
        && let Err(error) = context.with_local(async |local| Ok(cairn_admin::hardening::note_backup(local).await?))
    {
        eprintln!("warning: the backup is whole, but the cluster has not recorded it: {error:#}");
    }
    let (index, count) = outcome.inspect_err(|_| {
        let _ = std::fs::remove_file(&temporary);
    })?;
    eprintln!("the metadata of {name} at index {index} ({count} records) was written to {}", args.file.display());
    Ok(Report::json(serde_json::json!({"file": args.file.to_string_lossy(), "index": index, "records": count})))
}

/// The file to write or replace. A link stays what it is: `/dev/stdout` is one, to a file or to something that cannot
/// be replaced.
fn target(file: &Path) -> Result<PathBuf> {
    match std::fs::metadata(file) {
        Ok(found) if found.is_file() => {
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

fn header_of(file: &Path) -> Option<backup_file::BackupHeader> {
    backup_file::read_header(&mut File::open(file).ok()?).ok()
}

/// The timer reuses its file names each day, and a recovery may have to be repeated from one of these backups.
fn keep_from_before_recovery(file: &Path, replacement: &Path) -> Result<()> {
    let Some((old, new)) = header_of(file).zip(header_of(replacement)) else { return Ok(()) };
    if old.term / TERM_MARGIN != new.term / TERM_MARGIN {
        let mut kept = file.as_os_str().to_owned();
        kept.push(format!(".before-recovery-{}", old.index));
        std::fs::rename(file, &kept).with_context(|| format!("rename {}", file.display()))?;
        eprintln!("note: the backup from before the recovery is kept as {}", kept.display());
    }
    Ok(())
}

/// A cluster made anew under the name of a lost one must not replace the backups that bring that one back.
fn refuse_other_cluster(file: &Path, cluster: ClusterId) -> Result<()> {
    match header_of(file) {
        Some(older) if older.cluster != cluster => bail!(
            "{} is a backup of another cluster that was also called {}, and may be its last one: move it elsewhere, \
             or delete it if that cluster is no longer needed",
            file.display(),
            older.name
        ),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_mds::backup_file::{BackupHeader, BackupWriter};
    use cairn_types::Timestamp;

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
        for other in [dir.as_path(), Path::new("/dev/null")] {
            assert!(target(other).unwrap_err().to_string().contains("is not a regular file"));
        }
    }

    #[test]
    fn only_a_backup_from_before_the_recovery_is_kept_beside_its_replacement() {
        let scratch = tempfile::tempdir().unwrap();
        let write = |name: &str, term: u64| {
            let path = scratch.path().join(name);
            let header = BackupHeader {
                cluster: ClusterId([3; 16]),
                name: "stor1".into(),
                index: 9,
                term,
                wall_ns: Timestamp::from_nanos(7),
            };
            BackupWriter::begin(File::create(&path).unwrap(), &header).unwrap().end().unwrap();
            path
        };
        let replacement = write("new", TERM_MARGIN + 4);
        for (term, is_kept) in [(TERM_MARGIN + 3, false), (5, true)] {
            keep_from_before_recovery(&write("hourly", term), &replacement).unwrap();
            assert_eq!(scratch.path().join("hourly.before-recovery-9").exists(), is_kept);
        }
    }

    #[test]
    fn a_backup_of_another_cluster_is_not_replaced() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("stor1.cairn");
        let [old, new] = [3, 4].map(|id| ClusterId([id; 16]));
        refuse_other_cluster(&path, new).unwrap();
        let header =
            BackupHeader { cluster: old, name: "stor1".into(), index: 9, term: 1, wall_ns: Timestamp::from_nanos(7) };
        BackupWriter::begin(File::create(&path).unwrap(), &header).unwrap().end().unwrap();
        refuse_other_cluster(&path, old).unwrap();
        assert!(refuse_other_cluster(&path, new).unwrap_err().to_string().contains("of another cluster"));
    }
}
