//! Deletes backups, and then the objects that no other backup of their volume needs.
//!
//! It needs no lock. A backup in progress is later than all that have a manifest, so its own objects are not looked
//! at. Those that it shares belong to its base; see `save.rs` for a base that is deleted.

use super::{Attempt, Task, backups_in_use};
use crate::format::{BackupId, Manifest, Reference, Series};
use crate::objects::{self, GROUP_BITS};
use crate::repository::Repository;
use crate::storage::{Depth, REQUESTS_MAX};
use crate::{Error, Result, keys};
use cairn_admin::Local;
use cairn_admin::backup_jobs::{self, BackupJob, PROGRESS, Progress};
use cairn_policy::{Retention, stamp, time_of};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeMap;

/// Backups that one job deletes for a policy.
const EXPIRED_MAX: usize = 1000;
const GROUP_SIZE: u64 = 1 << GROUP_BITS;

/// A set of objects, at about a bit for each.
#[derive(Default)]
struct Marks(BTreeMap<(u64, u64), Box<[u64; GROUP_SIZE as usize / 64]>>);

impl Marks {
    /// Returns whether it is new.
    fn insert(&mut self, Reference { time_ns, number, .. }: Reference) -> bool {
        let is_new = !self.contains(time_ns, number);
        let group = self.0.entry((time_ns, number / GROUP_SIZE)).or_insert_with(|| Box::new([0; _]));
        group[(number % GROUP_SIZE / 64) as usize] |= 1 << (number % 64);
        is_new
    }

    fn contains(&self, time_ns: u64, number: u64) -> bool {
        let group = self.0.get(&(time_ns, number / GROUP_SIZE));
        group.is_some_and(|group| (group[(number % GROUP_SIZE / 64) as usize] >> (number % 64)) & 1 == 1)
    }
}

/// A job that deletes backups of one series.
pub(crate) fn job(local: &Local, target: &str, volume: &str, backups: Vec<BackupId>) -> BackupJob {
    let (series, subject) = (backups[0].series.clone(), format!("{} backup(s) of {volume} on {target}", backups.len()));
    BackupJob { subject, ..super::job(local, target, (&series, volume), &Task::Prune { backups }) }
}

/// Queues the deletion of the backups that a policy has made and no longer keeps.
pub(crate) async fn expire(
    attempt: &Attempt,
    repository: &Repository,
    series: &Series,
    (policy, keep, time_zone): (Option<&String>, Retention, Option<&str>),
) -> Result<()> {
    let Attempt { local, store, job: ours, .. } = attempt;
    let all = repository.read(repository.ids(Some(series)).await?).await?.into_iter().filter_map(|(_, it)| it.ok());
    let mut own = Vec::from_iter(all.filter(|it| it.policy.as_ref() == policy));
    own.sort_by_key(Manifest::point_ns);
    let in_use = backups_in_use(store, &ours.target).await?;
    let expired = keep.expired(time_zone, own, Manifest::point_ns).into_iter().map(|it| it.id);
    let expired = Vec::from_iter(expired.filter(|id| !in_use.contains_key(id)).take(EXPIRED_MAX));
    if !expired.is_empty() {
        backup_jobs::submit(store, vec![job(local, &ours.target, &ours.volume, expired)]).await?;
    }
    Ok(())
}

pub(super) async fn run(attempt: &Attempt, backups: &[BackupId]) -> Result<()> {
    let Some(newest) = backups.iter().max() else { return Ok(()) };
    let (repository, series) = (attempt.repository().await?, &newest.series);
    for id in backups {
        repository.retract(id).await?;
    }
    attempt.save((0, 0), &()).await?;
    // Through another name for this target, a backup can be overtaken. It is either found here, or listed below.
    let running = attempt.store.list::<Progress>(PROGRESS).await?;
    let running = Vec::from_iter(running.iter().filter_map(|it| it.value.checkpoint["time_ns"].as_u64()));
    let (kept, mut marks) = (repository.ids(Some(series)).await?, Marks::default());
    for id in &kept {
        mark(&attempt.local, &repository, id, &mut marks).await.map_err(|error| match error {
            Error::Damaged(why) => Error::Damaged(format!(
                "the backups are deleted, but their space stays in use until backup {id} is deleted too: {why}"
            )),
            other => other,
        })?;
    }
    let bound = kept.last().map_or(0, |last| last.time_ns).max(newest.time_ns);
    for name in repository.storage.list(objects::directory(series), Depth::Children).await? {
        let time = name.strip_suffix('/').and_then(time_of).filter(|time| name == format!("{}/", stamp(*time)));
        if let Some(time_ns) = time.filter(|time| *time <= bound && !running.contains(time)) {
            sweep(&repository, &series.backup(time_ns), &marks).await?;
        }
    }
    Ok(())
}

async fn mark(local: &Local, repository: &Repository, id: &BackupId, marks: &mut Marks) -> Result<()> {
    // A backup that was deleted meanwhile may have a successor that the listing did not show.
    let again = || Error::Unreachable(format!("backup {id} was deleted at the same time; starting again"));
    let manifest = repository.find(id).await?.ok_or_else(again)?;
    let objects = keys::objects_of(local, &repository.storage, &manifest, 0).await?;
    let root = objects.root(manifest.root).await?;
    marks.insert(manifest.root);
    let unseen = Vec::from_iter(root.0.into_iter().filter(|(_, (object, _))| marks.insert(*object)));
    let reads = futures::stream::iter(unseen).map(|(number, (object, _))| objects.page(number, object));
    let mut pages = reads.buffer_unordered(REQUESTS_MAX);
    while let Some(page) = pages.try_next().await? {
        for part in page.parts() {
            marks.insert(part.object);
        }
    }
    Ok(())
}

/// Deletes what one backup has written, except for the marked objects.
async fn sweep(repository: &Repository, id: &BackupId, marks: &Marks) -> Result<()> {
    let (storage, directory) =
        (&repository.storage, format!("{}{}/", objects::directory(&id.series), stamp(id.time_ns)));
    for group in storage.list(directory.clone(), Depth::Children).await?.iter().filter(|it| it.ends_with('/')) {
        let is_marked = |name: &str| u64::from_str_radix(name, 16).is_ok_and(|it| marks.contains(id.time_ns, it));
        let names = storage.list(format!("{directory}{group}"), Depth::Children).await?;
        let unused = names.iter().filter(|name| !name.ends_with('/') && !is_marked(name));
        let deletions = futures::stream::iter(unused).map(|name| storage.delete(format!("{directory}{group}{name}")));
        deletions.buffer_unordered(REQUESTS_MAX).try_collect::<()>().await?;
    }
    Ok(())
}

/// Deletes the objects of a backup that was given up. If it has a manifest after all, or a later one may build on it,
/// that is left to the next deletion.
pub(super) async fn remove_unfinished(repository: &Repository, id: &BackupId) -> Result<()> {
    if repository.ids(Some(&id.series)).await?.last().is_some_and(|newest| newest >= id) {
        return Ok(());
    }
    sweep(repository, id, &Marks::default()).await
}
