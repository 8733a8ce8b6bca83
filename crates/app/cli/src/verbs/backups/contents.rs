//! `cairn backup ls`.

use super::TargetName;
use super::offline::KeyArgs;
use super::restore::FilterArgs;
use super::target::{AccessArgs, absolute};
use crate::context::Context;
use crate::mounted_paths::DirectoryArg;
use crate::quote::escape;
use crate::report::{Listing, Report};
use crate::units::format_time;
use anyhow::Result;
use cairn_backup::browse::{BackupEntry, OpenArchive, PAGE_MAX};
use cairn_backup::catalog::Filter;
use cairn_backup::targets::BackupTarget;
use cairn_types::Timestamp;
use clap::Args;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// Options of `backup ls`.
#[derive(Args, Debug)]
pub struct LsArgs {
    /// The id of a backup. The path of a directory, or `bucket/NAME`, means its newest.
    #[arg(add = DirectoryArg::IfAbsolute)]
    backup: String,
    /// A path within the directory, or the start of the keys of objects.
    #[arg(value_name = "PATH|PREFIX")]
    within: Option<PathBuf>,
    #[command(flatten)]
    target: TargetName,
    /// Reads this place, as for `backup target create`, and needs no running cluster.
    #[arg(long, value_name = "PLACE", conflicts_with = "target")]
    url: Option<String>,
    #[command(flatten)]
    access: AccessArgs,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    key: KeyArgs,
}

pub(super) fn ls(context: &Context, args: &LsArgs) -> Result<Report> {
    let key = args.key.read()?;
    let Some(url) = &args.url else {
        let filter = Filter { cluster: args.filter.from_cluster.clone(), before_ns: args.filter.before };
        return context.with_local(async |local| {
            let target = args.target.resolve(local).await?;
            print(context, &OpenArchive::open(local, &target, &args.backup, &filter, &key).await?, args).await
        });
    };
    let target = args.access.apply(BackupTarget { url: absolute(url)?, ..BackupTarget::default() })?;
    cairn_env_real::block_on_local(async {
        let backup = OpenArchive::open_offline(&target, &args.backup, &args.filter.offline(context), &key).await?;
        print(context, &backup, args).await
    })?
}

fn file_row(it: &BackupEntry) -> String {
    let mode = it.mode.as_deref().unwrap_or("-");
    let owner = format!("{}:{}", it.uid.unwrap_or(0), it.gid.unwrap_or(0));
    let target = it.target.as_ref().map(|target| format!(" -> {}", escape(target))).unwrap_or_default();
    let time = format_time(Timestamp::from_nanos(it.modified_ns));
    let name = escape(&it.name);
    format!("{:<9}  {mode:<4}  {owner:<11}  {:>14}  {time:<20}  {name}{target}", it.kind, it.size)
}

fn version_row(it: &BackupEntry) -> String {
    let version = it.version_id.as_deref().unwrap_or("-");
    let time = format_time(Timestamp::from_nanos(it.modified_ns));
    format!("{:<13}  {version:<16}  {:>14}  {time:<20}  {}", it.kind, it.size, escape(&it.name))
}

/// Prints the entries as they come, since a bucket may have millions.
async fn print(context: &Context, backup: &OpenArchive, args: &LsArgs) -> Result<Report> {
    let heading = if backup.is_bucket() {
        format!("{:<13}  {:<16}  {:>14}  {:<20}  KEY", "KIND", "VERSION", "SIZE", "MODIFIED")
    } else {
        format!("{:<9}  MODE  {:<11}  {:>14}  {:<20}  NAME", "KIND", "OWNER", "SIZE", "MODIFIED")
    };
    let row: fn(&BackupEntry) -> String = if backup.is_bucket() { version_row } else { file_row };
    let listing = Listing::<BackupEntry> { heading, row, describe: |it| serde_json::json!(it) };
    let within = args.within.as_ref().map(|path| path.as_os_str().as_bytes()).unwrap_or_default();
    let mut stream = listing.stream_array(context.json());
    let mut next = Some(String::new());
    while let Some(after) = next {
        let (entries, more) = backup.list(within, &after, PAGE_MAX).await?;
        stream.print(&entries);
        next = more;
    }
    Ok(stream.finish())
}
