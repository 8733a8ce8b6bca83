//! Copies the snapshots of a policy to a locked volume on another tier.

use crate::runner::{Hold, Run, hold_key};
use cairn_admin::jobs::activities::{Kind, Tracker};
use cairn_admin::transfer::{Intake, read_changes};
use cairn_admin::{Result, locks, sectors, trash, volumes};
use cairn_service::{Batch, Record};
use cairn_types::{Timestamp, VolumeId};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::catalog::{Settings, VolumeChange};
use cairn_wire::mds::layers::ChainOf;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Release 0.5.0 stored one hold for all copies of a volume on tiers.
const SHARED_HOLDER: &str = "tier";
const GUARD_POLL: Duration = Duration::from_millis(250);

/// The volume that holds the copies of another one.
#[derive(Serialize, Deserialize)]
struct TierCopy {
    volume: u64,
}

impl Record for TierCopy {}

pub(crate) async fn to_tier(run: &Run<'_>, source: &VolumeInfo) -> Result<()> {
    let Some((tier, keep)) = run.policy.copy.as_ref().and_then(|copy| Some((copy.tier?, copy.keep))) else {
        return Ok(());
    };
    let copy = destination(run, source, tier).await?;
    let job = Tracker::new(run.local, Kind::Copy, format!("{} to tier {tier}", source.name));
    job.run(send_missing(run, &job, source.volume, copy)).await?;
    let expired = keep.expired(run.time_zone(), run.snapshots(copy).await?, |snapshot| {
        Timestamp::from_nanos(snapshot.label.created_ns)
    });
    run.delete(run.unprotected(copy, expired).await?).await
}

/// The number of existing copies of a volume on a tier that the policy does not keep.
pub(crate) async fn count_expired(run: &Run<'_>, source: VolumeId) -> Result<usize> {
    let Some((tier, keep)) = run.policy.copy.as_ref().and_then(|copy| Some((copy.tier?, copy.keep))) else {
        return Ok(0);
    };
    let Some(copy) = run.store.get::<TierCopy>(&key(source, tier)).await? else { return Ok(0) };
    let copy = VolumeId(copy.value.volume);
    match run.snapshots(copy).await {
        Err(error) if error.is_not_found() => Ok(0),
        copies => {
            let expired =
                keep.expired(run.time_zone(), copies?, |snapshot| Timestamp::from_nanos(snapshot.label.created_ns));
            Ok(run.unprotected(copy, expired).await?.len())
        }
    }
}

fn key(source: VolumeId, tier: u8) -> String {
    format!("{}{tier}", cairn_records::volumes::copies_prefix(source))
}

/// Runs `work` when no other run copies the volume. Two runs, in one client or in two, must not write to one head, and
/// one must not delete the snapshot that the other is copying.
pub(crate) async fn exclusively(run: &Run<'_>, source: VolumeId, work: impl Future<Output = ()>) -> Result<()> {
    if run.policy.copy.as_ref().is_none_or(|copy| copy.tier.is_none()) {
        work.await;
        return Ok(());
    }
    let store = &run.store;
    let guard = format!("policy/copying/{}", source.0);
    while let Err(error) = store.commit(Batch::new().expect(&guard, 0).put_ephemeral(&guard, &locks::Mark {})).await {
        if !matches!(error, cairn_service::Error::Conflict { .. }) {
            return Err(error.into());
        }
        while store.get::<locks::Mark>(&guard).await?.is_some() {
            tokio::time::sleep(GUARD_POLL).await;
        }
    }
    work.await;
    while store.commit(Batch::new().delete(&guard)).await.is_err_and(|error| error.is_unavailable()) {}
    Ok(())
}

async fn destination(run: &Run<'_>, source: &VolumeInfo, tier: u8) -> Result<VolumeId> {
    let cluster = &run.local.cluster;
    let key = key(source.volume, tier);
    let temporary = format!(".incoming-{}-tier{tier}", source.volume.0);
    let known = run.store.get::<TierCopy>(&key).await?;
    let found = match known {
        Some(known) => cluster.volume(&known.value.volume.to_string()).await.map(Some),
        None => Ok(None),
    };
    let volume = match found {
        Ok(Some(info)) if info.name == temporary => info.volume,
        Ok(Some(info)) if !trash::contains(&info) => return Ok(info.volume),
        Err(error) if !error.is_not_found() => return Err(error.into()),
        _ => {
            let settings = Settings {
                redundancy: Some(source.redundancy),
                failure_domain: Some(source.failure_domain),
                chunk_size: Some(source.chunk_size),
                tier: Some(tier),
                ..Settings::default()
            };
            let mut change = VolumeChange { settings, ..VolumeChange::default() };
            sectors::inherit(cluster, source, &mut change).await?;
            let encryption = cluster.encryption(ChainOf::Volume(source.volume)).await?;
            // An interrupted run may have left one. Only an empty one is taken.
            let volume = match cluster.volume(&temporary).await {
                Ok(left)
                    if left.chunks == 0 && cluster.encryption(ChainOf::Volume(left.volume)).await? == encryption =>
                {
                    left.volume
                }
                _ => volumes::create_copy(cluster, Some(temporary), source.size, encryption, change).await?,
            };
            run.store.commit(locks::set(Batch::new(), volume, true).put(key, &TierCopy { volume: volume.0 })).await?;
            volume
        }
    };
    if volumes::rename(cluster, volume, format!("{}.tier{tier}", source.name)).await.is_err() {
        volumes::rename(cluster, volume, format!("copy-{}.tier{tier}", volume.0)).await?;
    }
    Ok(volume)
}

async fn send_missing(run: &Run<'_>, job: &Tracker, source: VolumeId, copy: VolumeId) -> Result<()> {
    let cluster = &run.local.cluster;
    let ours = run.snapshots(source).await?;
    let theirs = cluster.snapshots(Some(copy)).await?;
    let common = ours.iter().rposition(|it| theirs.iter().any(|other| other.label.id == it.label.id));
    let mut base = common.map(|position| &ours[position]);
    for snapshot in &ours[common.map_or(0, |position| position + 1)..] {
        let label = snapshot.label.clone();
        let base_id = base.map(|base| base.label.id);
        let mut intake = Intake::begin(cluster, &run.store, copy, label, snapshot.size, base_id).await?;
        let start = intake.offset();
        let step = format!("copying {}", snapshot.label.name);
        let write = async |piece| {
            job.set_progress(&step, intake.offset(), Some(snapshot.size));
            intake.write(piece).await
        };
        Box::pin(read_changes(cluster, snapshot, base, start, write)).await?;
        Box::pin(intake.finish()).await?;
        let hold = Hold { snapshot: snapshot.label.id.to_string() };
        let own = hold_key(source, &format!("policy-{}", run.policy.name));
        run.store.commit(Batch::new().put(own, &hold).delete(hold_key(source, SHARED_HOLDER))).await?;
        base = Some(snapshot);
    }
    Ok(())
}
