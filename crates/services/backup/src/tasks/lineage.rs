//! A new backup among the earlier ones of its series: which it builds on, and what follows once it is complete.

use super::{Attempt, backups_in_use, prune, save, verify};
use crate::format::{Manifest, Series};
use crate::repository::Repository;
use crate::{Error, Result, checks, health, keys, newest, policies, presence};
use cairn_admin::backup_jobs;
use cairn_types::Timestamp;
use serde::Serialize;

/// The newest backups that are tried as the base.
const BASES_MAX: usize = 64;

pub(super) struct Lineage<'a> {
    attempt: &'a Attempt,
    pub repository: Repository,
    pub series: Series,
    /// The id of the key of the new backup.
    key: &'a Option<String>,
    /// Backups up to this time are no base.
    damaged_until: Timestamp,
    /// Its policy, while that has this target.
    policy: Option<policies::BackupPolicy>,
    /// An earlier attempt has begun the backup.
    is_resumed: bool,
}

/// The `increments` of a backup with this base.
pub(super) fn increments_after(base: Option<&Manifest>) -> u32 {
    base.map_or(0, |manifest| manifest.increments.saturating_add(1))
}

impl<'a> Lineage<'a> {
    pub async fn new(
        attempt: &'a Attempt,
        series: Series,
        key: &'a Option<String>,
        policy: &Option<String>,
    ) -> Result<Self> {
        let Attempt { store, job, .. } = attempt;
        let repository = attempt.repository().await?;
        let damaged_until = health::damaged_until(store, job).await?;
        let policy = match policy {
            Some(name) => policies::find(store, name).await?.filter(|policy| policy.target == job.target),
            None => None,
        };
        Ok(Self {
            attempt,
            repository,
            series,
            key,
            damaged_until,
            policy,
            is_resumed: attempt.backup_time().is_some(),
        })
    }

    /// The manifest of the backup of this time, if it can be read.
    async fn manifest(&self, time: Option<Timestamp>) -> Result<Option<Manifest>> {
        let Some(id) = time.map(|time| self.series.backup(time)) else { return Ok(None) };
        match self.repository.find(&id).await {
            Err(Error::Damaged(why)) => checks::note_damage(self.attempt, &id, &why).await.map(|()| None),
            found => found,
        }
    }

    /// The backup of this time, if the new one can share its objects.
    pub async fn base(&self, time: Timestamp) -> Result<Option<Manifest>> {
        if time <= self.damaged_until {
            return Ok(None);
        }
        Ok(self.manifest(Some(time)).await?.filter(|manifest| manifest.key == *self.key))
    }

    /// Fails if the base has lost objects, since this backup would lack them too.
    pub async fn check_base(&self, base_time: Option<Timestamp>) -> Result<()> {
        let (Some(base), storage) = (self.manifest(base_time).await?, &self.repository.storage) else { return Ok(()) };
        presence::check(storage, &keys::objects_of(&self.attempt.local, storage, &base, 0).await?, &base).await
    }

    /// Call it before a backup that has met damage starts again. It records what is wrong with the base.
    pub async fn give_up_base(&self, base_time: Option<Timestamp>, why: &str) -> Result<()> {
        tracing::warn!("the backup of {} starts again in full: {why}", self.attempt.job.volume);
        match self.manifest(base_time).await? {
            Some(base) => prune::examine(self.attempt, &self.repository, &base).await,
            None => Ok(()),
        }
    }

    /// The time of the new backup, and its base: the newest backup that `is_comparable` with what it saves.
    pub async fn begin(
        &self,
        is_full: bool,
        is_comparable: impl Fn(&Manifest) -> bool,
    ) -> Result<(Timestamp, Option<Manifest>)> {
        let ids = self.repository.ids(Some(&self.series)).await?;
        newest::check(self.attempt, &self.series, &ids).await?;
        let time = save::next_time(&self.attempt.local, &ids).await?;
        let mut base = None;
        for id in ids.iter().rev().take(if is_full { 0 } else { BASES_MAX }) {
            base = self.base(id.time_ns).await?.filter(&is_comparable);
            if base.is_some() {
                break;
            }
        }
        let full_every = self.policy.as_ref().and_then(|policy| policy.full_every).unwrap_or(u32::MAX);
        Ok((time, base.filter(|manifest| increments_after(Some(manifest)) < full_every)))
    }

    /// Removes a backup that is begun again. `void` is a checkpoint that cannot be resumed, and goes before the objects
    /// that the earlier one names.
    pub async fn discard(&self, time: Timestamp, void: &impl Serialize) -> Result<()> {
        let id = self.series.backup(time);
        self.attempt.save(0, 0, void).await?;
        self.repository.retract(&id).await?;
        prune::abandon(self.attempt, &id).await
    }

    pub async fn publish(&self, manifest: &Manifest) -> Result<()> {
        // Whoever deletes the base removes its manifest and then looks for others. This does the opposite, so one of
        // the two sees the other.
        let is_base_gone = async || match manifest.base_ns {
            Some(time) => Ok::<_, Error>(self.repository.find(&self.series.backup(time)).await?.is_none()),
            None => Ok(false),
        };
        if !is_base_gone().await? {
            self.repository.publish(manifest).await?;
            if !is_base_gone().await? {
                return Ok(());
            }
        }
        Err(Error::Damaged("the backup that it builds on was deleted".to_owned()))
    }

    /// Call it once the backup is published. It deletes what earlier attempts sent after their last checkpoints.
    pub async fn remove_leftovers(&self) {
        let remove = async {
            let Some(backup) = self.manifest(self.attempt.backup_time()).await? else { return Ok(()) };
            let objects = keys::objects_of(&self.attempt.local, &self.repository.storage, &backup, 0).await?;
            prune::sweep_own(&self.repository, &objects, &backup).await
        };
        if self.is_resumed
            && let Err(error) = Box::pin(remove).await
        {
            let remark = format!("unused objects stay until a backup is deleted: {error}");
            self.attempt.remarks.borrow_mut().push(remark);
        }
    }

    /// Queues the verification that its policy asks for, and the deletion of the backups that it no longer keeps.
    pub async fn apply_policy(&self) -> Result<()> {
        let Attempt { store, job, .. } = self.attempt;
        let Some(policy) = &self.policy else { return Ok(()) };
        // A backup can take hours, and what counts is the retention as it is now.
        let current = policies::find(store, &policy.name).await?.filter(|policy| policy.target == job.target);
        let Some(policy) = current else { return Ok(()) };
        if policy.is_verification_due(health::last_of_policy(store, job, &policy.name).await?, job.created_ns) {
            self.queue_verification().await?;
        }
        let rules = (Some(&policy.name), policy.keep, policy.time_zone.as_deref());
        prune::expire(self.attempt, &self.repository, &self.series, rules).await
    }

    async fn queue_verification(&self) -> Result<()> {
        let Attempt { local, store, job, .. } = self.attempt;
        let Some(id) = self.attempt.backup_time().map(|time| self.series.backup(time)) else { return Ok(()) };
        // An earlier attempt may have come this far.
        if !backups_in_use(store, &job.target).await?.contains_key(&id) {
            let job = verify::job(local, &job.target, &id, &job.volume, job.bandwidth_limit);
            backup_jobs::submit(store, vec![job]).await?;
        }
        Ok(())
    }
}
