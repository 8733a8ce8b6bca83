//! Gives the volumes of a shard the store's form. Agents do the work, and a shard has one job at a time, so that a
//! change of the form neither fills the queue of jobs nor needs much free space.

use super::Shard;
use crate::Error;
use crate::scheme::{Converted, Form, Scheme, converted_key};
use cairn_export::Cluster;
use cairn_service::{Batch, Store};
use cairn_types::VolumeId;
use cairn_wire::mds::catalog::{CatalogRequest, VolumeChange};
use cairn_wire::mds::jobs::JobState;
use cairn_wire::mds::qos::Qos;
use cairn_wire::mds::stripes::SealEffort;
use cairn_wire::mds::{MdsError, MdsRequest};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const PERIOD: Duration = Duration::from_secs(2);
const JOB_PERIOD: Duration = Duration::from_millis(500);
const RETRY_PAUSE: Duration = Duration::from_secs(30);

impl Shard {
    /// Runs until it is dropped, which is safe at any point.
    pub(super) async fn convert(&self, store: &Store) {
        let mut failed: Option<(u64, Instant)> = None;
        let mut rested = None;
        loop {
            if let Ok(form) = Form::read(store).await
                && form.revision > 0
                && failed.is_none_or(|(revision, at)| revision != form.revision || at.elapsed() > RETRY_PAUSE)
            {
                let mut outcome = self.convert_to(store, form).await;
                // A segment that is too small to be closed is compressed in place, and then as any volume.
                let resting = self.contents.segments.resting().filter(|_| form.compression.is_on());
                if let Some(segment) = resting.filter(|_| outcome.is_ok() && resting != rested) {
                    let name = self.contents.segments.volumes.name(segment);
                    outcome = convert_segment(&self.local.cluster, &name, form).await.map(drop).map_err(Error::from);
                    rested = resting.filter(|_| outcome.is_ok());
                }
                failed = outcome.is_err().then(|| (form.revision, Instant::now()));
                self.report("convert the stored objects", outcome);
            }
            sleep(PERIOD).await;
        }
    }

    async fn convert_to(&self, store: &Store, form: Form) -> Result<(), Error> {
        let revision = form.revision;
        let cluster = &self.local.cluster;
        let key = converted_key(self.number);
        let before = store.get::<Converted>(&key).await?.map(|it| it.value).filter(|it| it.revision == revision);
        if let Some(scheme) = form.scheme.filter(|_| before.is_none()) {
            convert_index(cluster, self.volume_id, scheme).await?;
        }
        let mut now = before.unwrap_or(Converted { revision, next: 0 });
        let mut failure = None;
        for segment in self.contents.segments.closed(&self.contents.index, now.next, form).await? {
            if Form::read(store).await?.revision != revision {
                return Ok(());
            }
            match convert_segment(cluster, &self.contents.segments.volumes.name(segment), form).await {
                // A segment that cannot be read must not keep the others from being converted.
                Ok(Some(job)) => failure = Some(Error::Unavailable(format!("job {job} failed or was cancelled"))),
                Err(error) if !error.is_not_found() => return Err(error.into()),
                // If it is gone, it was compacted meanwhile.
                _ => now.next = if failure.is_none() { segment + 1 } else { now.next },
            }
        }
        if Some(now) != before && (before.is_some() || failure.is_none()) {
            store.commit(Batch::new().put(key, &now)).await?;
        }
        failure.map_or(Ok(()), Err)
    }
}

async fn set(cluster: &Cluster, volume: VolumeId, change: VolumeChange) -> Result<(), cairn_export::Error> {
    cluster.call(MdsRequest::Catalog(CatalogRequest::Change { volume, change })).await.map(drop)
}

/// An index stays replicated. With an encoding it gets N+1 replicas unless it has more.
async fn convert_index(cluster: &Cluster, volume: VolumeId, scheme: Scheme) -> Result<(), cairn_export::Error> {
    let old = cluster.volume(&volume.0.to_string()).await?.redundancy;
    let new = scheme.redundancy();
    let is_due = if matches!(scheme, Scheme::Encoding(_)) { old.replicas() < new.replicas() } else { old != new };
    let change = VolumeChange { settings: scheme.replicated(), ..VolumeChange::default() };
    if is_due { set(cluster, volume, change).await } else { Ok(()) }
}

/// Gives a segment the form, and waits for the job that rewrites it. Returns that job if it did not succeed.
async fn convert_segment(cluster: &Cluster, name: &str, form: Form) -> Result<Option<u64>, cairn_export::Error> {
    let info = cluster.volume(name).await?;
    let details = cluster.details(&[info.volume]).await?.remove(0);
    let scheme = details.encoding.map_or(Scheme::Replicas(info.redundancy), Scheme::Encoding);
    let compression = Qos::of_tags(&details.tags).compression().unwrap_or_default();
    let change = VolumeChange {
        template: None,
        settings: form.scheme.filter(|wanted| *wanted != scheme).map(Scheme::settings).unwrap_or_default(),
        tags: Qos::default().with_compression(Some(form.compression).filter(|it| *it != compression)).to_tags(),
    };
    let is_changed = change != VolumeChange::default();
    if is_changed {
        set(cluster, info.volume, change).await?;
    }
    let plan = cluster.seal_plan(info.volume).await?;
    if let Some(obstacle) = plan.obstacle {
        return Err(MdsError::Refused(obstacle).into());
    }
    let is_unsealed = plan.form.is_some() && (is_changed || plan.runs.is_empty());
    if !is_unsealed && plan.runs.iter().all(|run| run.is_in_form) {
        return Ok(None);
    }
    // This is the job that the change has queued, unless that has ended.
    let job = cluster.seal(info.volume, SealEffort::Head).await?;
    loop {
        match cluster.job(job).await?.state {
            JobState::Done => return Ok(None),
            state if state.is_final() => return Ok(Some(job)),
            _ => sleep(JOB_PERIOD).await,
        }
    }
}
