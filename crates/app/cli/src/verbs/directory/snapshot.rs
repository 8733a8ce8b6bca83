//! `cairn directory snapshot …`: snapshots of directories, and restoring files from them.

use crate::confirm;
use crate::context::Context;
use crate::mounted_paths::DirectoryArg;
use crate::quote::escape;
use crate::report::Report;
use crate::units::format_time;
use crate::verbs::volume::images::stopped;
use anyhow::Result;
use cairn_admin::directory_snapshots::{self as snapshots, DirectorySnapshot, Restoration, RestoreRequest};
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_types::{Timestamp, format_size};
use clap::{Args, Subcommand};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

const INEXACT: &str =
    "an inexact snapshot came back with `cairn metadata recover`, so its files may have later content";

/// Commands for the snapshots of directories.
#[derive(Subcommand, Clone, Debug)]
pub enum SnapshotVerb {
    /// Takes a snapshot of a directory and everything below it, at one instant. Nothing is copied.
    #[command(add = Facts::changes("POST /directory-snapshots", Destroys::Nothing))]
    Create(Named),
    /// Lists the snapshots of one directory or of all, with what each keeps.
    #[command(add = Facts::READS)]
    List {
        /// Path of the directory inside the cluster, or on a mount.
        #[arg(add = DirectoryArg::Always)]
        path: Option<String>,
        /// Does not count what each keeps, which takes long if many files have changed.
        #[arg(long)]
        no_count: bool,
    },
    /// Shows one snapshot, with what it keeps.
    #[command(add = Facts::READS)]
    Show(Named),
    /// Deletes a snapshot. Its space returns in the background.
    #[command(add = Facts::changes("DELETE /directory-snapshots/{name}", Destroys::Named))]
    Delete {
        #[command(flatten)]
        named: Named,
        /// Does not ask for confirmation on a terminal.
        #[arg(short = 'y', long)]
        yes: bool,
        /// Shows the snapshot and deletes nothing.
        #[arg(long, add = Mark::DryRun)]
        dry_run: bool,
    },
    /// Brings back a file or a directory of a snapshot, without copying its data.
    #[command(add = Facts::changes("POST /directory-snapshots/{name}/restore", Destroys::Named))]
    Restore(RestoreArgs),
}

/// The arguments that name a snapshot.
#[derive(Args, Clone, Debug)]
pub struct Named {
    /// Path of the directory inside the cluster, or on a mount.
    #[arg(add = DirectoryArg::Always)]
    path: String,
    /// Name of the snapshot.
    name: String,
}

/// The arguments of `directory snapshot restore`.
#[derive(Args, Clone, Debug)]
pub struct RestoreArgs {
    #[command(flatten)]
    named: Named,
    /// The file or directory, relative to PATH. Default: the whole snapshot, which needs --to.
    file: Option<PathBuf>,
    /// The path that it gets inside the cluster. Default: the one that it had.
    #[arg(long, value_name = "PATH")]
    #[arg(add = DirectoryArg::Always)]
    to: Option<String>,
    /// Replaces a file that has this path, atomically. A directory is never replaced.
    #[arg(long)]
    overwrite: bool,
    /// Checks both paths and changes nothing.
    #[arg(long, add = Mark::DryRun)]
    dry_run: bool,
}

pub(super) fn run(context: &Context, verb: &SnapshotVerb) -> Result<Report> {
    match verb {
        SnapshotVerb::Create(Named { path, name }) => context.with_local(async |local| {
            let snapshot = snapshots::create(local, path, name).await?;
            let warning = snapshots::warning_if_hidden(local, &snapshot).await;
            Ok(show(snapshot).remarks("warning", warning))
        }),
        SnapshotVerb::List { path, no_count } => context.with_local(async |local| {
            let all = snapshots::list(local, path.as_deref()).await?;
            Ok(list(if *no_count { all } else { snapshots::with_kept(local, all).await? }))
        }),
        SnapshotVerb::Show(Named { path, name }) => {
            context.with_local(async |local| Ok(show(snapshots::show(local, path, name).await?)))
        }
        SnapshotVerb::Delete { named: Named { path, name }, dry_run: true, .. } => {
            let shown = context.with_local(async |local| Ok(show(snapshots::show(local, path, name).await?)))?;
            Ok(shown.notes(["nothing was deleted (--dry-run)".to_owned()]))
        }
        SnapshotVerb::Delete { named, yes, .. } => delete(context, named, *yes),
        SnapshotVerb::Restore(args) => restore(context, args),
    }
}

fn state(snapshot: &DirectorySnapshot) -> &'static str {
    if snapshot.inexact { "inexact" } else { "exact" }
}

fn show(snapshot: DirectorySnapshot) -> Report {
    let note = snapshot.inexact.then(|| INEXACT.to_owned());
    let report = Report::new(snapshot, |snapshot: DirectorySnapshot| {
        println!("directory       {}", escape(&snapshot.path));
        println!("snapshot        {}", escape(&snapshot.name));
        println!("id              {}", snapshot.id);
        println!("created         {}", format_time(Timestamp::from_nanos(snapshot.created_ns)));
        println!("state           {}", state(&snapshot));
        if let Some((files, bytes)) = snapshot.kept_files.zip(snapshot.kept_bytes) {
            println!("keeps           {files} changed files and directories, with up to {}", format_size(bytes));
        }
    });
    report.remarks("note", note)
}

fn list(all: Vec<DirectorySnapshot>) -> Report {
    let note = all.iter().any(|snapshot| snapshot.inexact).then(|| INEXACT.to_owned());
    let row = |snapshot: &DirectorySnapshot| {
        let files = snapshot.kept_files.map_or("-".to_owned(), |files| files.to_string());
        let bytes = snapshot.kept_bytes.map_or("-".to_owned(), |bytes| format_size(bytes).to_string());
        let created = format_time(Timestamp::from_nanos(snapshot.created_ns));
        [snapshot.path.clone(), snapshot.name.clone(), created, state(snapshot).to_owned(), files, bytes]
    };
    Report::table(all, ["DIRECTORY", "SNAPSHOT", "CREATED", "STATE", "CHANGED", "KEEPS"], row).remarks("note", note)
}

fn delete(context: &Context, named: &Named, yes: bool) -> Result<Report> {
    let DirectorySnapshot { id, path, name, created_ns, .. } =
        context.with_local(async |local| Ok(snapshots::find(local, &named.path, &named.name).await?))?;
    let time = format_time(Timestamp::from_nanos(created_ns));
    confirm::on_terminal(yes, &format!("this deletes the snapshot {name} of {path}, from {time}"))?;
    context.with_local(async |local| Ok(snapshots::delete(local, id).await?))?;
    Ok(Report::done())
}

fn restore(context: &Context, args: &RestoreArgs) -> Result<Report> {
    let file: &[u8] = args.file.as_ref().map(|file| file.as_os_str().as_bytes()).unwrap_or_default();
    let (restoration, is_inexact) = context.with_local(async |local| {
        let snapshot = snapshots::find(local, &args.named.path, &args.named.name).await?;
        let request = RestoreRequest { snapshot: &snapshot, file, to: args.to.as_deref(), overwrite: args.overwrite };
        let restoration = if args.dry_run {
            snapshots::plan_restore(local, request).await?
        } else {
            snapshots::restore(local, request, stopped()).await?
        };
        Ok((restoration, snapshot.inexact))
    })?;
    let text = outcome_text(&restoration);
    Ok(Report::text(restoration, text).remarks("warning", is_inexact.then(|| INEXACT.to_owned())))
}

fn outcome_text(restoration: &Restoration) -> String {
    let path = escape(&restoration.path);
    let how = if restoration.replaces { " in place of the present file" } else { "" };
    match restoration.restored {
        0 => format!("would restore {path}{how}"),
        1 => format!("restored {path}{how}"),
        count => format!("restored {path}: {count} files and directories"),
    }
}
