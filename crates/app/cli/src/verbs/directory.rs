//! `cairn directory …`: directories of the shared file system with their quotas and snapshots, without a mount.

mod snapshot;

use crate::context::Context;
use crate::exit::usage;
use crate::mounted_paths::DirectoryArg;
use crate::quote::escape;
use crate::report::Report;
use crate::{confirm, units};
use anyhow::Result;
use cairn_admin::Local;
use cairn_admin::directories::{self, Directory, NewDirectory};
use cairn_admin::quotas::{self, Quota, QuotaChange};
use cairn_command::facts::{Destroys, Facts};
use cairn_types::{InodeId, format_size};
use clap::Subcommand;

/// Commands for directories. Paths start at the root of the cluster.
#[derive(Subcommand, Clone, Debug)]
pub enum DirectoryVerb {
    /// Creates a directory.
    #[command(add = Facts::changes("POST /directories", Destroys::Nothing))]
    Create {
        /// Path inside the cluster, or on a mount.
        #[arg(add = DirectoryArg::Always)]
        path: String,
        /// Also creates the directories above it that are missing.
        #[arg(short = 'p', long)]
        parents: bool,
        /// Permission bits in octal [default: 0755].
        #[arg(long)]
        mode: Option<String>,
        /// Numeric owner [default: 0].
        #[arg(long)]
        uid: Option<u32>,
        /// Numeric group [default: 0].
        #[arg(long)]
        gid: Option<u32>,
        /// Most bytes that the files below it may have allocated, such as 10G.
        #[arg(long, value_name = "SIZE", value_parser = units::quota, allow_hyphen_values = true)]
        quota_bytes: Option<u64>,
        /// Most files and directories below it, such as 50000 or 50k.
        #[arg(long, value_name = "N", value_parser = units::count, allow_hyphen_values = true)]
        quota_files: Option<u64>,
    },
    /// Shows a directory with its quota.
    #[command(add = Facts::READS)]
    Show {
        /// Path inside the cluster, or on a mount.
        #[arg(add = DirectoryArg::Always)]
        path: String,
    },
    /// Lists the directories that have a quota, with their usage.
    #[command(add = Facts::READS)]
    List,
    /// Sets the quota or other attributes of a directory.
    #[command(add = Facts::changes("PATCH /files/attributes", Destroys::Nothing))]
    Set {
        /// Also changes all files and directories below the path.
        #[arg(short = 'R')]
        recursive: bool,
        /// Path of the directory inside the cluster, or on a mount.
        #[arg(add = DirectoryArg::Always)]
        path: std::path::PathBuf,
        /// `quota-bytes=SIZE|none`, `quota-files=N|none`, or the other attributes of `file set`.
        #[arg(required = true)]
        pairs: Vec<String>,
    },
    /// Deletes a directory.
    #[command(add = Facts::changes("DELETE /directories", Destroys::Named))]
    Delete {
        /// Path inside the cluster, or on a mount.
        #[arg(add = DirectoryArg::Always)]
        path: String,
        /// Also deletes everything below it.
        #[arg(short = 'R', short_alias = 'r', long)]
        recursive: bool,
        /// Does not ask for confirmation.
        #[arg(short = 'y', long)]
        yes: bool,
    },
    /// Takes snapshots of a directory, and restores files from them.
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotVerb),
}

pub fn run(context: &Context, verb: &DirectoryVerb) -> Result<Report> {
    match verb.clone() {
        DirectoryVerb::Create { path, parents, mode, uid, gid, quota_bytes, quota_files } => {
            let new = NewDirectory { path, parents, mode, uid, gid, quota_bytes, quota_files };
            context.with_local(async |local| Ok(show(directories::create(local, &new).await?)))
        }
        DirectoryVerb::Show { path } => {
            context.with_local(async |local| Ok(show(directories::get(local, &path).await?)))
        }
        DirectoryVerb::List => context.with_local(async |local| Ok(list(quotas::list(local).await?))),
        DirectoryVerb::Set { recursive, path, pairs } => super::attr::set_in_cluster(context, path, pairs, recursive),
        DirectoryVerb::Delete { path, recursive, yes } => delete(context, &path, recursive, yes),
        DirectoryVerb::Snapshot(verb) => snapshot::run(context, &verb),
    }
}

fn show(directory: Directory) -> Report {
    Report::new(directory, |Directory { path, inode, mode, uid, gid, quota }| {
        println!("{}:\n  inode={inode}\n  mode={mode}\n  uid={uid}\n  gid={gid}", escape(&path));
        quota.iter().flat_map(Quota::pairs).for_each(|(key, value)| println!("  {key}={value}"));
    })
}

fn list(quotas: Vec<Quota>) -> Report {
    let row = |quota: &Quota| {
        let used = format_size(quota.used_bytes).to_string();
        let bytes = quota.quota_bytes.map_or("-".into(), |limit| format_size(limit).to_string());
        let files = quota.quota_files.map_or("-".into(), |limit| limit.to_string());
        let note = if quota.counting { " (still being counted)" } else { "" };
        [used, bytes, quota.used_files.to_string(), files, format!("{}{note}", quota.path)]
    };
    Report::table(quotas, ["USED", "QUOTA", "FILES", "FILE QUOTA", "PATH"], row)
}

fn delete(context: &Context, path: &str, recursive: bool, yes: bool) -> Result<Report> {
    if recursive && !yes {
        let Directory { path, quota, .. } = context.with_local(async |local| {
            let directory = directories::get(local, path).await?;
            directories::check_removable(local, path).await?;
            Ok(directory)
        })?;
        let usage = quota.map(|it| format!(" ({} files, {})", it.used_files, format_size(it.used_bytes)));
        confirm::require(yes, &format!("deleting {path} destroys the files below it{}", usage.unwrap_or_default()))?;
    }
    let outcome = context.with_local(async |local| {
        if recursive {
            Ok(directories::remove_tree(local, path).await?)
        } else {
            Ok(directories::remove(local, path).await?)
        }
    })?;
    Ok(Report::new(outcome, move |outcome| {
        if recursive {
            eprintln!("{} files and directories deleted", outcome.removed);
        }
    }))
}

/// Takes the limits out of the words of `file set`. Returns them, if there are any, and the other words.
pub(super) fn split_limits(words: &[String]) -> Result<(Option<QuotaChange>, Vec<String>)> {
    let mut change = QuotaChange::default();
    let mut others = Vec::new();
    let mut own = Vec::new();
    for word in words {
        let (key, value) = word.split_once('=').unwrap_or_default();
        let key = key.trim_start_matches('/').trim().to_lowercase().replace('_', "-");
        let invalid = |why: units::UnitError| usage(format!("{key}: {why}"));
        match key.as_str() {
            "quota-bytes" => change.quota_bytes = Some(units::quota(value).map_err(invalid)?),
            "quota-files" => change.quota_files = Some(units::count(value).map_err(invalid)?),
            _ if key.contains("quota") || matches!(key.as_str(), "max-bytes" | "max-files") => {
                return Err(usage(format!("there is no attribute `{}`; use quota-bytes or quota-files", escape(&key))));
            }
            _ => {
                others.push(word.clone());
                continue;
            }
        }
        own.push(word);
    }
    cairn_command::lists::refuse_repeats(own)?;
    Ok(((change != QuotaChange::default()).then_some(change), others))
}

/// Sets limits for `file set`, and warns when the directory already holds more.
pub(super) async fn set_limits(local: &Local, inode: InodeId, path: &str, change: QuotaChange) -> Result<()> {
    let Some(quota) = quotas::set(local, inode, path, change).await? else { return Ok(()) };
    let is_over = |limit: Option<u64>, used| limit.is_some_and(|limit| used > limit);
    if is_over(quota.quota_bytes, quota.used_bytes) || is_over(quota.quota_files, quota.used_files) {
        let path = escape(path);
        let bytes = format_size(quota.used_bytes);
        let files = quota.used_files;
        eprintln!(
            "warning: {path} already holds {bytes} in {files} files; nothing can be added until some are deleted"
        );
    }
    if quota.counting {
        eprintln!("note: what the directory holds is being counted; `cairn directory list` shows when that is done");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_read_as_people_type_them() {
        let split = |line: &str| split_limits(&line.split(';').map(str::to_owned).collect::<Vec<_>>());
        let (change, others) = split("Quota_Bytes=1.5 GiB;tier=1;quota-files=50k").unwrap();
        assert_eq!(change, Some(QuotaChange { quota_bytes: Some(3 << 29), quota_files: Some(50_000) }));
        assert_eq!(others, ["tier=1"]);
        assert_eq!(split("quota-files=None").unwrap().0, Some(QuotaChange { quota_bytes: None, quota_files: Some(0) }));
        assert_eq!(split("tier=1").unwrap().0, None);
        for bad in
            ["quota=1G", "quota-bytes=", "quota-bytes=-1", "quota-files=1,000", "quota-files=1.5", "quota-files=2G"]
        {
            assert!(split(bad).is_err(), "{bad}");
        }
    }
}
