//! Keeps restores from filling the cluster, which would stop its other writers.
//!
//! Each job carries its [`Demand`], and is admitted only if that fits beside what the other restores have yet to write.

mod demand;

pub(crate) use demand::Demand;

use crate::tasks::{Attempt, Task, archive};
use crate::{Error, Result};
use cairn_admin::Local;
use cairn_admin::backup_jobs::{self, BackupJob, PROGRESS, Progress, QUEUE, State};
use cairn_admin::placement::Layout;
use cairn_types::format_size;
use demand::Spread;
use futures::future::LocalBoxFuture;
use std::time::Duration;

/// How often a running restore looks at the free space. The servers report theirs more often.
const CHECK_EVERY: Duration = Duration::from_secs(3);
const ADVICE: &str = "free some space, add disks, restore a part, or give fewer --replicas";

/// The free space, and what is promised to restores.
pub(crate) struct Budget {
    pub layout: Layout,
    reserved: Demand,
}

fn room(layout: &Layout, spread: Spread) -> Option<u64> {
    layout.room(spread.domain, spread.tier, spread.copies)
}

/// The fraction of the free space that a demand takes. A placement without any `room` figure does not count.
fn share(demand: &Demand, room: &dyn Fn(Spread) -> Option<u64>) -> f64 {
    demand.0.iter().filter_map(|&(spread, size)| Some(size as f64 / room(spread)?.max(1) as f64)).sum()
}

impl Budget {
    pub async fn read(local: &Local) -> Result<Self> {
        let store = crate::store(local);
        let mut reserved = Demand::default();
        for job in backup_jobs::queued(&store).await?.into_iter().map(|stored| stored.value) {
            let Some(demand) = Demand::of_job(&job).filter(|_| job.state == State::Queued) else { continue };
            let progress = store.get::<Progress>(&format!("{PROGRESS}{}", job.id)).await?;
            let Progress { done, total, .. } = progress.map(|stored| stored.value).unwrap_or_default();
            let unwritten = 1.0 - done as f64 / total.max(1) as f64;
            for (spread, size) in demand.0 {
                reserved.add(spread, (size as f64 * unwritten) as u64);
            }
        }
        Ok(Self { layout: Layout::fetch(&local.client).await?, reserved })
    }

    /// Refuses a demand that does not fit.
    pub fn check(&self, demand: &Demand) -> Result<()> {
        for (own, _) in demand.0.iter().filter(|(_, size)| *size > 0) {
            let competing = |spread: Spread| {
                let is_other_tier = own.tier.zip(spread.tier).is_some_and(|(one, other)| one != other);
                room(&self.layout, spread).filter(|_| !(is_other_tier && self.layout.has_strict_tiers()))
            };
            let wanted = share(demand, &competing);
            let left = (1.0 - share(&self.reserved, &competing)).max(0.0);
            if wanted > left {
                let needed = format_size(demand.raw_size());
                let available = format_size((demand.raw_size() as f64 * left / wanted) as u64);
                let beside = if left < 1.0 { " beside the other restores" } else { "" };
                return Err(Error::refused(format!(
                    "it does not fit: with its redundancy it needs {needed}, and the cluster has space for \
                     {available}{beside}; {ADVICE}"
                )));
            }
        }
        Ok(())
    }

    pub fn reserve(&mut self, demand: &Demand) -> Result<()> {
        self.check(demand)?;
        for &(spread, size) in &demand.0 {
            self.reserved.add(spread, size);
        }
        Ok(())
    }
}

/// Runs a restore if it fits. If the cluster becomes full all the same, the job fails, which frees its space.
pub(crate) async fn guard(attempt: &Attempt, restore: LocalBoxFuture<'_, Result<()>>) -> Result<()> {
    let demand = admit(attempt).await?;
    let watch = async {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            check_not_full(attempt, &demand).await?;
        }
    };
    // Writes to a volume wait for space, while those of files and objects end the attempt.
    let outcome = tokio::select! {
        biased;
        outcome = restore => outcome,
        full = watch => full,
    };
    if matches!(outcome, Err(Error::Waiting(_))) {
        check_not_full(attempt, &demand).await?;
    }
    outcome
}

async fn admit(attempt: &Attempt) -> Result<Demand> {
    let Attempt { local, store, job, .. } = attempt;
    let known = Demand::of_job(job);
    if !attempt.progress.borrow().checkpoint.is_null() {
        return Ok(known.unwrap_or_default());
    }
    if let Some(demand) = known {
        // It was admitted beside the other restores, but perhaps long ago.
        let alone = Budget { layout: Layout::fetch(&local.client).await?, reserved: Demand::default() };
        return alone.check(&demand).map(|()| demand);
    }
    let Some(id) = Task::of(job)?.into_read() else { return Ok(Demand::default()) };
    let (backup, objects) = archive::open(attempt, &id).await?;
    let demand = Demand::measure(local, &Task::of(job)?, &backup, Some(&objects)).await?.unwrap_or_default();
    // Jobs that have waited for one key come here together.
    let _turn = attempt.access.admission.lock().await;
    Budget::read(local).await?.check(&demand)?;
    let attach = |mut stored: Option<BackupJob>| {
        if let Some(job) = &mut stored {
            demand.attach(job);
        }
        Ok::<_, Error>(stored)
    };
    store.update(&format!("{QUEUE}{}", job.id), attach).await?;
    Ok(demand)
}

/// It looks twice, since a new metadata leader has heard only some servers.
async fn check_not_full(attempt: &Attempt, demand: &Demand) -> Result<()> {
    for pause in [Duration::ZERO, CHECK_EVERY] {
        tokio::time::sleep(pause).await;
        // The restore itself deals with an outage.
        let Ok(layout) = Layout::fetch(&attempt.local.client).await else { return Ok(()) };
        let is_full = demand.0.iter().any(|(spread, _)| room(&layout, *spread) == Some(0));
        let is_written = attempt.progress.borrow().checkpoint["result"].is_u64();
        if !is_full || is_written {
            return Ok(());
        }
    }
    Err(Error::refused(format!("the cluster has run out of space, so the restore was given up; {ADVICE}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_admin::protection::Protection;
    use cairn_types::FailureDomain;

    #[test]
    fn replicas_and_parity_count_and_placements_share_the_free_space() {
        let replicated = Protection { redundancy: "3".parse().unwrap(), encoding: None, domain: FailureDomain::Host };
        let mut demand = Demand::default();
        demand.add_data(replicated, Some(0), 60);
        demand.add_data(Protection { encoding: "4+2".parse().ok(), ..replicated }, None, 400);
        demand.add_data(replicated, Some(0), 40);
        let stored = r#"[[{"domain":"Host","tier":0,"copies":3},100],[{"domain":"Host","tier":null,"copies":6},100]]"#;
        assert_eq!(serde_json::from_str::<Demand>(stored).unwrap(), demand);
        assert_eq!(demand.raw_size(), 900);
        assert_eq!(share(&demand, &|spread| Some(1200 / spread.copies as u64)), 0.75);
        assert!(share(&demand, &|_| Some(0)) > 1.0);
    }
}
