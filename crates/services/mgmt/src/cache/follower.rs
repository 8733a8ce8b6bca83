//! Applies the change feed to the cache and announces each change to the streams.

use super::notice::{self, Distinct, LOOKUPS_MAX, Notices};
use super::{Cache, CachedVolume, Volumes};
use crate::Core;
use cairn_admin::{Error, Local, Result};
use cairn_macros::boxed;
use cairn_service::{Backoff, Change, Duty, Subscription};
use cairn_types::{ClientId, VolumeId};
use cairn_wire::mds::{ClusterStat, MdsError, VolumeInfo};
use futures::{FutureExt, StreamExt, TryStreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Changes that have piled up are applied together, up to about this many.
const STEP_SIZE_MAX: usize = 4096;
const HOLDERS_PERIOD: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Step {
    position: u64,
    changes: Distinct,
    missed: bool,
}

/// Follows the feed until the client stops or is revoked, and returns the reason.
#[boxed]
pub async fn follow(core: &Core, feed: Subscription) -> Error {
    let error = tokio::select! {
        error = apply_changes(core, feed) => error.err(),
        () = announce_summaries(&core.cache) => None,
    };
    match core.handle.run(async |local: Local| Ok::<_, Error>(local.client.revoked())).await {
        Ok(Some(session)) => MdsError::SessionRevoked(session).into(),
        _ => error.unwrap_or(cairn_service::Error::Stopped.into()),
    }
}

/// Health, space and chunk states change without an entry in the feed, so they are polled while somebody listens.
async fn announce_summaries(cache: &Cache) {
    let digest = |stat: &ClusterStat| {
        let servers: Vec<_> = stat.cs.iter().map(|cs| (cs.state, cs.stats.flags)).collect();
        let metadata = (stat.leader, stat.mds_silent.clone(), stat.mds_ill.clone());
        let sums = (stat.capacity, stat.used, stat.chunks, stat.damaged, cache.volumes().provisioned());
        (stat.health, sums, stat.volumes, stat.clients.len(), stat.brake.clone(), metadata, servers)
    };
    let mut announced = None;
    loop {
        tokio::time::sleep(super::summary::AGE_MAX).await;
        if cache.notices.receiver_count() == 0 {
            announced = None;
            continue;
        }
        let current = Some(cache.stat().await.ok().map(|stat| digest(&stat)));
        if current != announced {
            announced = current;
            let _ = cache.notices.send(Arc::new(Notices::Summary));
        }
    }
}

/// The volumes whose holder has no session. The feed does not report it when such a lease runs out.
async fn orphaned(cache: &Cache) -> Option<Distinct> {
    let live: BTreeSet<ClientId> = cache.stat().await.ok()?.clients.iter().map(|info| info.client).collect();
    let position = *cache.position.borrow();
    let volumes = cache.volumes();
    let orphans = volumes.iter().filter(|it| it.info.holder.is_some_and(|(holder, _)| !live.contains(&holder)));
    Some(orphans.map(|it| (Change::Volume(it.info.volume), position)).collect())
}

async fn apply_changes(core: &Core, mut feed: Subscription) -> Result<()> {
    let cache = &core.cache;
    let duty = Duty::new("cache", "could not read what has changed", Backoff::fixed(RETRY_PAUSE)).uninterruptible();
    let mut check_holders = Some(Instant::now());
    loop {
        let mut step = Step { position: *cache.position.borrow(), ..Step::default() };
        let mut next = tokio::select! {
            changes = feed.next() => Some(changes),
            () = tokio::time::sleep_until(check_holders.unwrap_or_else(Instant::now)), if check_holders.is_some() => None,
        };
        if next.is_none() {
            let orphans = orphaned(cache).await;
            check_holders = orphans.as_ref().is_none_or(|it| !it.is_empty()).then(|| Instant::now() + HOLDERS_PERIOD);
            step.changes = orphans.unwrap_or_default();
        }
        while let Some(changes) = next.transpose()? {
            core.streams.revoke(&changes);
            step.position = changes.position;
            step.missed |= changes.missed;
            step.changes.extend(changes.changes.iter().map(|(index, change)| (change.clone(), *index)));
            next = (step.changes.len() < STEP_SIZE_MAX).then(|| feed.next().now_or_never()).flatten();
        }
        if step.missed || step.changes.contains_key(&Change::Clients) {
            check_holders.get_or_insert_with(|| Instant::now() + HOLDERS_PERIOD);
        }
        let notices = loop {
            let pause = match duty.step(apply(cache, &step)).await {
                Ok(notices) => break notices,
                Err(Error::Service(error)) if is_final(&error) => return Err(error.into()),
                Err(error) => duty.note_failure("", &error),
            };
            tokio::time::sleep(pause).await;
        };
        if step.changes.keys().any(|it| matches!(it, Change::Servers | Change::Clients | Change::Event(_))) {
            cache.expire_stat();
        }
        cache.position.send_replace(step.position);
        let _ = cache.notices.send(Arc::new(notices));
    }
}

fn is_final(error: &cairn_service::Error) -> bool {
    matches!(error, cairn_service::Error::Stopped) || matches!(error.mds(), Some(MdsError::SessionRevoked(_)))
}

async fn apply(cache: &Cache, step: &Step) -> Result<Notices> {
    if step.missed {
        // After a recovery of the metadata, positions start again. What was written so far is in the new table.
        let written = cache.written.load(Ordering::SeqCst);
        let loaded = cache.handle.run(Volumes::load).await?;
        drop(std::mem::replace(&mut *cache.volumes_mut(), loaded));
        let _ = cache.written.compare_exchange(written, 0, Ordering::SeqCst, Ordering::SeqCst);
        cache.expire_stat();
        return Ok(Notices::Missed(step.position));
    }
    let changes = step.changes.clone();
    let known = Arc::clone(&cache.volumes);
    let lookup = async move |local: Local| {
        let jobs = notice::job_volumes(&local, &changes).await?;
        Ok::<_, Error>((jobs, fetch_changed(&local, &known, &changes).await?))
    };
    let (jobs, fetched) = cache.handle.run(lookup).await?;
    let mut volumes = cache.volumes_mut();
    let before = fetched.into_iter().filter_map(|(id, new)| Some((id, volumes.replace(id, new)?))).collect();
    Ok(Notices::Changes(notice::notices(&step.changes, &volumes, &before, &jobs)))
}

type Fetched = BTreeMap<VolumeId, Option<Arc<CachedVolume>>>;

/// Reads the volumes that changed. A clone names its origin, so it also changes with the origin's name and snapshots.
async fn fetch_changed(local: &Local, known: &std::sync::RwLock<Volumes>, changes: &Distinct) -> Result<Fetched> {
    let ids = changes.keys().filter_map(|change| match change {
        Change::Volume(id) | Change::Snapshots(id) => Some(*id),
        _ => None,
    });
    let ids: BTreeSet<VolumeId> = ids.collect();
    let read = async |id: VolumeId| match local.cluster.volume(&id.0.to_string()).await {
        Err(error) if error.is_not_found() => Ok((id, None)),
        other => other.map(|info| (id, Some(info))),
    };
    let infos: BTreeMap<VolumeId, Option<VolumeInfo>> =
        futures::stream::iter(ids).map(read).buffer_unordered(LOOKUPS_MAX).try_collect().await?;
    let clones: Vec<VolumeInfo> = {
        let known = known.read().unwrap_or_else(std::sync::PoisonError::into_inner);
        let origin = |(id, new): (&VolumeId, &Option<VolumeInfo>)| {
            let name = known.get(*id)?.info.name.as_str();
            let is_renamed = new.as_ref().is_none_or(|new| new.name != name);
            (is_renamed || changes.contains_key(&Change::Snapshots(*id))).then_some(name)
        };
        let origins: BTreeSet<&str> = infos.iter().filter_map(origin).collect();
        let candidates = known.iter().take_while(|_| !origins.is_empty());
        let clones = candidates.filter(|it| it.origin().is_some_and(|name| origins.contains(name)));
        clones.filter(|it| !infos.contains_key(&it.info.volume)).map(|it| it.info.clone()).collect()
    };
    let mut fetched: Fetched = infos.keys().map(|id| (*id, None)).collect();
    let existing: Vec<VolumeInfo> = infos.into_values().flatten().chain(clones).collect();
    let details = cairn_admin::usage::with_details(&local.cluster, &existing).await?;
    for (info, (details, used)) in existing.into_iter().zip(details) {
        fetched.insert(info.volume, Some(Arc::new(CachedVolume::new(info, details, used))));
    }
    Ok(fetched)
}
