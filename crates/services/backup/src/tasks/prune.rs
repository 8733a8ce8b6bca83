//! Deletes backups, and then the objects that no other backup of their volume needs.
//!
//! It needs no lock. A backup in progress is later than all that have a manifest, so its own objects are not looked
//! at. Those that it shares belong to its base; see `save.rs` for a base that is deleted.
//!
//! A backup shares only objects that are no later than itself. So one whose index cannot be read holds back those, and
//! the space of later backups still returns.

use super::{Attempt, Task, backups_in_use};
use crate::checks::Damaged;
use crate::format::{BackupId, Manifest, Series};
use crate::presence::{self, Marks};
use crate::repository::{Listed, Repository};
use crate::storage::{Depth, REQUESTS_MAX};
use crate::{Error, Result, checks, health, keys, newest, objects};
use cairn_admin::Local;
use cairn_admin::backup_jobs::{self, BackupJob, PROGRESS, Progress};
use cairn_policy::{Retention, stamp, time_of};
use cairn_types::Timestamp;
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// Backups that one job deletes for a policy.
const EXPIRED_MAX: usize = 1000;

/// The name of a policy, what it keeps, and its time zone.
pub(crate) type Rules<'a> = (Option<&'a String>, Retention, Option<&'a str>);

/// A job that deletes backups of one series.
pub(crate) fn job(local: &Local, target: &str, volume: &str, backups: Vec<BackupId>) -> BackupJob {
    let series = backups[0].series.clone();
    let subject = format!("{} backup(s) of {volume} on {target}", backups.len());
    BackupJob { subject, ..super::job(local, target, &series, volume, &Task::Prune { backups, unfinished: None }) }
}

/// The backups of a series that a policy has made and no longer keeps.
pub(crate) async fn expired(
    repository: &Repository,
    damaged: &Damaged,
    series: &Series,
    rules: Rules<'_>,
) -> Result<Vec<BackupId>> {
    let (ids, protected) = repository.ids_and_protected(Some(series)).await?;
    let (policy, keep, time_zone) = rules;
    let all = repository.read(ids).await?.into_iter().filter_map(|(_, it)| it.ok());
    let mut own = Vec::from_iter(all.filter(|it| it.policy.as_ref() == policy));
    // A policy saves what is there when it runs, so the ids give the order even after the clocks were wrong.
    own.sort_by_key(|backup| backup.id.time_ns);
    let expired = outside_retention(&own, damaged, keep, time_zone).into_iter();
    Ok(expired.filter(|id| !protected.contains(id)).collect())
}

/// `all` is oldest first. Whole backups are counted among themselves, so a partial or damaged one displaces none.
fn outside_retention(
    all: &[Manifest],
    damaged: &Damaged,
    keep: Retention,
    time_zone: Option<&str>,
) -> BTreeSet<BackupId> {
    let is_whole = |backup: &&Manifest| backup.lacking() == 0 && !damaged.contains(&backup.id);
    let expired_among = |backups: Vec<_>| keep.expired(time_zone, backups, |backup: &&Manifest| backup.point_in_time());
    let whole = expired_among(all.iter().filter(is_whole).collect());
    let others = expired_among(all.iter().collect()).into_iter().filter(|backup| !is_whole(backup));
    others.chain(whole).map(|backup| backup.id.clone()).collect()
}

/// Queues the deletion of those.
pub(crate) async fn expire(
    attempt: &Attempt,
    repository: &Repository,
    series: &Series,
    rules: Rules<'_>,
) -> Result<()> {
    let Attempt { local, store, job: ours, .. } = attempt;
    let damaged = Damaged::read(store, &ours.target).await?;
    let mut expired = expired(repository, &damaged, series, rules).await?;
    let clock = local.clock().await?;
    if expired.is_empty() || !clock.allows_expiry("the retention of backups") {
        return Ok(());
    }
    crate::recovered::spare(store, &mut expired, clock.present_time()).await?;
    let in_use = backups_in_use(store, &ours.target).await?;
    let sources = crate::arrivals::sources(local, &ours.target).await?;
    expired.retain(|id| sources.iter().all(|(source, _)| source != id));
    let expired = Vec::from_iter(expired.into_iter().filter(|id| !in_use.contains_key(id)).take(EXPIRED_MAX));
    if !expired.is_empty() {
        backup_jobs::submit(store, vec![job(local, &ours.target, &ours.volume, expired)]).await?;
    }
    Ok(())
}

pub(super) async fn run(attempt: &Attempt, backups: &[BackupId], unfinished: Option<&BackupId>) -> Result<()> {
    let Some(newest) = backups.iter().chain(unfinished).max() else { return Ok(()) };
    let repository = attempt.repository().await?;
    let series = &newest.series;
    let protected = repository.ids_and_protected(Some(series)).await?.1;
    let (spared, doomed): (Vec<_>, Vec<_>) = backups.iter().partition(|id| protected.contains(id));
    attempt.remarks.borrow_mut().extend(spared.iter().map(|id| format!("{id} stays, because it is protected")));
    newest::release(attempt, &doomed).await?;
    for id in &doomed {
        repository.retract(id).await?;
    }
    checks::forget(&attempt.store, &attempt.job.target, &doomed).await?;
    attempt.save(0, 0, &()).await?;
    // Through another name for this target, a backup can be overtaken. It is either found here, or listed below.
    let running = attempt.store.list::<Progress>(PROGRESS).await?;
    let running = Vec::from_iter(
        running.iter().filter_map(|it| it.value.checkpoint["time_ns"].as_u64().map(Timestamp::from_nanos)),
    );
    // Its job has yet to end, or a new backup has taken the same time because the clock is behind.
    if let Some(id) = unfinished.filter(|id| running.contains(&id.time_ns)) {
        return Err(Error::Unreachable(format!("the job of backup {id} has not ended")));
    }
    let ids = repository.ids(Some(series)).await?;
    let last_time = ids.last().map_or(Timestamp::EPOCH, |last| last.time_ns);
    let count = ids.len();
    let bound = last_time.max(newest.time_ns);
    health::release_finding(&attempt.store, &attempt.job, last_time).await?;
    let kept = repository.read(ids).await?;
    if kept.len() < count {
        return Err(overtaken());
    }
    let needs = Needs::find(attempt, &repository, &kept).await?;
    for name in repository.storage.list(objects::directory(series), Depth::Children).await? {
        let time = name.strip_suffix('/').and_then(time_of).filter(|time| name == format!("{}/", stamp(*time)));
        let is_known = |time: &Timestamp| !running.contains(time) && !needs.unknown.iter().any(|it| it.contains(time));
        if let Some(time) = time.filter(|time| *time <= bound && is_known(time)) {
            sweep(&repository, &series.backup(time), &needs.marks).await?;
        }
    }
    match needs.marks.check(&repository.storage, series).await {
        Err(Error::Damaged(_)) => name_damaged(attempt, &repository, &needs.read).await,
        checked => checked,
    }
}

/// A backup that was deleted meanwhile may have a successor that the listing did not show.
fn overtaken() -> Error {
    Error::Unreachable("another backup of the volume was deleted at the same time; starting again".to_owned())
}

/// The objects that the remaining backups need.
#[derive(Default)]
struct Needs<'a> {
    marks: Marks,
    /// The backups whose index was read.
    read: Vec<&'a Manifest>,
    /// The others may need any object of these times.
    unknown: Vec<RangeInclusive<Timestamp>>,
}

impl<'a> Needs<'a> {
    async fn find(attempt: &Attempt, repository: &Repository, kept: &'a [Listed]) -> Result<Self> {
        let mut needs = Self::default();
        let mut lost_keys = BTreeSet::new();
        let current_key = kept.last().and_then(|(_, manifest)| manifest.as_ref().ok()?.key.as_ref());
        for (id, manifest) in kept {
            let marked = match manifest {
                Ok(manifest) if lost_keys.contains(&manifest.key) => Ok(false),
                Ok(manifest) => match needs.add(attempt, repository, manifest).await {
                    // The job waits only for the key that is in use, which another agent probably has.
                    Err(Error::NoKey(_)) if manifest.key.as_ref() != current_key => Ok(false),
                    marked => marked,
                },
                Err(why) => Err(Error::Damaged(why.clone())),
            };
            let reason = match marked {
                Ok(true) => continue,
                Ok(false) => {
                    lost_keys.extend(manifest.iter().map(|it| it.key.clone()));
                    "its key is not available"
                }
                Err(Error::Damaged(_)) if !repository.has(id).await? => return Err(overtaken()),
                Err(Error::Damaged(why)) => checks::note_damage(attempt, id, &why).await.map(|()| "it is damaged")?,
                Err(error) => return Err(error),
            };
            let is_full = manifest.as_ref().is_ok_and(|it| it.base_ns.is_none());
            needs.unknown.push(if is_full { id.time_ns } else { Timestamp::EPOCH }..=id.time_ns);
            attempt.remarks.borrow_mut().push(format!("all that {id} may need stays, because {reason}"));
        }
        Ok(needs)
    }

    /// Returns false if the key of the backup was destroyed.
    async fn add(&mut self, attempt: &Attempt, repository: &Repository, backup: &'a Manifest) -> Result<bool> {
        let objects = keys::objects_to_examine(&attempt.local, &repository.storage, backup).await?;
        let Some(objects) = objects else { return Ok(false) };
        self.marks.add(&objects, backup).await?;
        self.read.push(backup);
        Ok(true)
    }
}

/// Finds out which of these backups lack objects.
async fn name_damaged(attempt: &Attempt, repository: &Repository, backups: &[&Manifest]) -> Result<()> {
    for backup in backups {
        if !checks::is_damaged(attempt, &backup.id).await? {
            examine(attempt, repository, backup).await?;
        }
    }
    Ok(())
}

/// Records it if a backup lacks objects, unless it was deleted meanwhile.
pub(super) async fn examine(attempt: &Attempt, repository: &Repository, backup: &Manifest) -> Result<()> {
    let storage = &repository.storage;
    let Some(objects) = keys::objects_to_examine(&attempt.local, storage, backup).await? else { return Ok(()) };
    match presence::check(storage, &objects, backup).await {
        Err(Error::Damaged(why)) if repository.has(&backup.id).await? => {
            checks::note_damage(attempt, &backup.id, &why).await
        }
        Err(Error::Damaged(_)) => Ok(()),
        checked => checked,
    }
}

/// Deletes what one backup has written, except for the marked objects.
pub(crate) async fn sweep(repository: &Repository, id: &BackupId, marks: &Marks) -> Result<()> {
    let storage = &repository.storage;
    let directory = format!("{}{}/", objects::directory(&id.series), stamp(id.time_ns));
    for group in storage.list(directory.clone(), Depth::Children).await?.iter().filter(|it| it.ends_with('/')) {
        let is_marked = |name: &str| u64::from_str_radix(name, 16).is_ok_and(|it| marks.contains(id.time_ns, it));
        let names = storage.list(format!("{directory}{group}"), Depth::Children).await?;
        let unused = names.iter().filter(|name| !name.ends_with('/') && !is_marked(name));
        let deletions = futures::stream::iter(unused).map(|name| storage.delete(format!("{directory}{group}{name}")));
        deletions.buffer_unordered(REQUESTS_MAX).try_collect::<()>().await?;
    }
    Ok(())
}

/// Deletes what a complete backup has written and does not need. No other backup can need that either.
pub(crate) async fn sweep_own(repository: &Repository, objects: &objects::Objects, backup: &Manifest) -> Result<()> {
    let mut marks = Marks::default();
    marks.add(objects, backup).await?;
    sweep(repository, &backup.id, &marks).await
}

/// Deletes the objects of a backup that was given up, unless it has a manifest after all. If that cannot be done now,
/// or a later backup may build on it, a job of its own does it.
pub(crate) async fn abandon(attempt: &Attempt, id: &BackupId) -> Result<()> {
    let remove = async {
        let repository = attempt.repository().await?;
        repository.storage.settle().await?;
        let ids = repository.ids(Some(&id.series)).await?;
        if ids.last().is_some_and(|newest| newest >= id) {
            return Ok(ids.contains(id));
        }
        sweep(&repository, id, &Marks::default()).await.map(|()| true)
    };
    if remove.await.inspect_err(|error| tracing::info!("the objects of {id} stay for now: {error}")).unwrap_or(false) {
        return Ok(());
    }
    let BackupJob { target, volume, .. } = &attempt.job;
    let task = Task::Prune { backups: Vec::new(), unfinished: Some(id.clone()) };
    let job = super::job(&attempt.local, target, &id.series, volume, &task);
    let subject = format!("an unfinished backup of {volume} on {target}");
    Ok(backup_jobs::submit(&attempt.store, vec![BackupJob { subject, ..job }]).await.map(drop)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::backup;
    use crate::format::ArchiveRecord;

    /// Each letter is a backup: whole, with items left out, with vanished ones, or damaged. Returns those that stay.
    fn kept_by_last_2(backups: &str) -> String {
        let mut all = Vec::new();
        let mut damaged = Damaged::default();
        for (second, letter) in (1..).zip(backups.chars()) {
            let left_out = u64::from(letter == 'l');
            let archive = ArchiveRecord { left_out, vanished: u64::from(letter == 'v'), ..ArchiveRecord::default() };
            let manifest = Manifest { archive: Some(archive), ..backup('a', 1, "/a", second, &[]).1.unwrap() };
            damaged.0.extend((letter == 'd').then(|| manifest.id.to_string()));
            all.push(manifest);
        }
        let expired = outside_retention(&all, &damaged, Retention { last: 2, ..Retention::default() }, None);
        let shown = |(backup, letter): (&Manifest, char)| if expired.contains(&backup.id) { '-' } else { letter };
        all.iter().zip(backups.chars()).map(shown).collect()
    }

    #[test]
    fn only_a_whole_backup_displaces_a_whole_one() {
        for (backups, kept) in [
            ("wwlll", "ww-ll"),
            ("wwwvv", "-wwvv"),
            ("wwdd", "wwdd"),
            ("wwllw", "-w-lw"),
            ("wlww", "--ww"),
            ("lvl", "-vl"),
        ] {
            assert_eq!(kept_by_last_2(backups), kept);
        }
    }
}
