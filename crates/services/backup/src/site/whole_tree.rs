//! Restores a backup of `/`. No restore replaces a directory, so it is restored below the root and then moved up.

use crate::archive::files::FLAGS;
use crate::format::{Series, SourceKind};
use crate::receipts;
use crate::requests::{self, NewRestore, Restoring};
use cairn_admin::backup_jobs::{self, Kind};
use cairn_admin::quotas::{self, QuotaChange};
use cairn_admin::{Error, Local, Result, directories};
use cairn_types::InodeId;
use cairn_wire::mds::{MdsError, MdsRequest, RenameMode, ask};

const STAGING: &str = "/recovered-root";
const PAGE_SIZE: u32 = 1000;

fn root_series(cluster: &str) -> Series {
    Series { cluster: cluster.to_owned(), volume: InodeId::ROOT.0, kind: SourceKind::Directory }
}

pub(super) async fn restored_inodes(local: &Local, cluster: &str) -> Result<Vec<u64>> {
    receipts::results(local, &root_series(cluster)).await
}

/// Adds its job to `begun`, unless an earlier run has restored it.
pub(super) async fn queue(local: &Local, target: &str, all: NewRestore, begun: &mut Restoring) -> Result<()> {
    let queued = backup_jobs::queued(&crate::store(local)).await?;
    if let Some(job) = queued.iter().find(|job| job.value.kind == Kind::Restore && job.value.volume == STAGING) {
        begun.jobs.push(cairn_admin::jobs::get(&local.cluster, job.value.id).await?);
    } else if restored_inodes(local, all.cluster.as_deref().unwrap_or_default()).await?.is_empty() {
        let request = NewRestore { all: false, backups: vec!["/".to_owned()], to: Some(STAGING.to_owned()), ..all };
        let root = Box::pin(requests::restore(local, target, &request)).await?;
        begun.jobs.extend(root.jobs);
        begun.skipped.extend(root.skipped);
        begun.warnings.extend(root.warnings);
    } else if let Some(gaps) = receipts::gaps(local, &root_series(all.cluster.as_deref().unwrap_or_default())).await? {
        begun.skipped.push(format!("/: {gaps}"));
    }
    Ok(())
}

/// Moves the entries of a complete restore into the root. It replaces nothing, and can be repeated.
pub(super) async fn move_up(local: &Local, cluster: &str) -> Result<()> {
    let inode = match directories::get(local, STAGING).await {
        Err(error) if error.is_not_found() => return Ok(()),
        found => InodeId(found?.inode),
    };
    if !restored_inodes(local, cluster).await?.contains(&inode.0) {
        return Err(Error::Refused(format!("{STAGING} is not a whole restore, so its content stays there")));
    }
    // It has the flags and the quota of the former root, which would keep its entries in.
    match local.client.call(MdsRequest::RemoveXattr { inode, name: FLAGS.to_vec() }).await {
        Ok(_) | Err(MdsError::Posix(_)) => {}
        Err(error) => return Err(error.into()),
    }
    quotas::set(local, inode, STAGING, QuotaChange { quota_bytes: Some(0), quota_files: Some(0) }).await?;
    let mut first_failure = None;
    let mut next = Some(0);
    while let Some(cookie) = next {
        let ask::Page { items: entries, is_last } =
            local.client.ask(ask::ReadDir { inode, cookie, limit: PAGE_SIZE, attributes: false }).await?;
        next = entries.last().filter(|_| !is_last).map(|entry| entry.cookie);
        for entry in entries {
            let rename = MdsRequest::Rename {
                parent: inode,
                name: entry.name.clone(),
                new_parent: InodeId::ROOT,
                new_name: entry.name.clone(),
                mode: RenameMode::NoReplace,
            };
            if let Err(error) = local.client.call(rename).await {
                first_failure.get_or_insert(format!("{:?}: {error}", String::from_utf8_lossy(&entry.name)));
            }
        }
    }
    match first_failure {
        Some(why) => Err(Error::Refused(format!("some entries stay in {STAGING}, such as {why}"))),
        None => directories::remove(local, STAGING).await.map(drop),
    }
}
