//! Finding and listing volumes, snapshots, templates and jobs.

use crate::{Cluster, Error};
use cairn_macros::boxed;
use cairn_types::VolumeId;
use cairn_wire::mds::ask;
use cairn_wire::mds::catalog::{Settings, VolumeDetails};
use cairn_wire::mds::jobs::{JobInfo, JobRequest, MoveInfo};
use cairn_wire::mds::layers::{ChainOf, SnapshotInfo};
use cairn_wire::mds::qos::Qos;
use cairn_wire::mds::{LIST_MAX, MdsError, VolumeInfo};

/// What a name stands for.
#[derive(Clone, Debug)]
pub enum Target {
    Volume(VolumeInfo),
    Snapshot(SnapshotInfo),
}

impl Target {
    /// Where its chain starts.
    pub fn chain_of(&self) -> ChainOf {
        match self {
            Self::Volume(info) => ChainOf::Volume(info.volume),
            Self::Snapshot(info) => ChainOf::Layer(info.layer),
        }
    }
}

/// Every function fails with [`Error::Mds`] when the metadata servers refuse.
impl Cluster {
    /// The volume with this name, id or global id.
    #[boxed]
    pub async fn volume(&self, name: &str) -> Result<VolumeInfo, Error> {
        match self.ask(ask::VolumeGet { name: name.to_owned() }).await {
            Err(error) if error.is_not_found() && name.contains('@') => {
                Err(MdsError::NotFound(format!("volume `{name}` (as opposed to a snapshot of that name)")).into())
            }
            outcome => outcome,
        }
    }

    /// Looks up a snapshot by a name of the form `VOLUME@NAME`.
    #[boxed]
    pub async fn snapshot(&self, name: &str) -> Result<SnapshotInfo, Error> {
        let malformed = || MdsError::Invalid(format!("`{name}` does not name a snapshot; write VOLUME@NAME"));
        let (volume, name) = name.rsplit_once('@').ok_or_else(malformed)?;
        self.snapshot_of(self.volume(volume).await?.volume, name).await
    }

    /// The snapshot of a volume with this name.
    #[boxed]
    pub async fn snapshot_of(&self, volume: VolumeId, name: &str) -> Result<SnapshotInfo, Error> {
        self.ask(ask::layers::SnapshotGet { volume, name: name.to_owned() }).await
    }

    /// A volume, or else a snapshot: the exact name of a volume wins over `VOLUME@NAME`.
    #[boxed]
    pub async fn resolve(&self, name: &str) -> Result<Target, Error> {
        match self.volume(name).await {
            Err(error) if error.is_not_found() && name.contains('@') => self.snapshot(name).await.map(Target::Snapshot),
            other => other.map(Target::Volume),
        }
    }

    /// The snapshots of one volume or of all, by volume name and age.
    #[boxed]
    pub async fn snapshots(&self, volume: Option<VolumeId>) -> Result<Vec<SnapshotInfo>, Error> {
        let mut all: Vec<SnapshotInfo> = Vec::new();
        let mut is_last = false;
        while !is_last {
            let after = all.last().map(|last| (last.volume, last.label.name.clone()));
            let page = self.ask(ask::layers::SnapshotList { volume, after, limit: LIST_MAX as u32 }).await?;
            all.extend(page.items);
            is_last = page.is_last;
        }
        all.sort_by(|a, b| (&a.volume_name, a.layer).cmp(&(&b.volume_name, b.layer)));
        Ok(all)
    }

    /// All volumes, by name.
    #[boxed]
    pub async fn volumes(&self) -> Result<Vec<VolumeInfo>, Error> {
        let mut all: Vec<VolumeInfo> = Vec::new();
        loop {
            let after = all.last().map_or(String::new(), |info| info.name.clone());
            let page = self.ask(ask::VolumeList { after, limit: LIST_MAX as u32 }).await?;
            all.extend(page.items);
            if page.is_last {
                return Ok(all);
            }
        }
    }

    /// The details of these volumes, in their order.
    #[boxed]
    pub async fn details(&self, volumes: &[VolumeId]) -> Result<Vec<VolumeDetails>, Error> {
        Ok(self.details_and_use(volumes).await?.into_iter().map(|(details, _)| details).collect())
    }

    /// As [`Cluster::details`], with the bytes that each volume uses.
    #[boxed]
    pub async fn details_and_use(&self, volumes: &[VolumeId]) -> Result<Vec<(VolumeDetails, u64)>, Error> {
        let mut all = Vec::with_capacity(volumes.len());
        while all.len() < volumes.len() {
            let volumes = volumes[all.len()..].iter().take(LIST_MAX).copied().collect();
            all.extend(self.ask(ask::catalog::DetailsAndUse { volumes }).await?);
        }
        Ok(all)
    }

    /// All templates, by name.
    #[boxed]
    pub async fn templates(&self) -> Result<Vec<(String, Settings)>, Error> {
        self.ask(ask::catalog::Templates).await
    }

    /// The templates that have [`Qos`] settings, by name.
    #[boxed]
    pub async fn template_qos(&self) -> Result<Vec<(String, Qos)>, Error> {
        self.ask(ask::catalog::TemplateQos).await
    }

    /// Sends a request about jobs.
    #[boxed]
    pub async fn job_call(&self, request: JobRequest) -> Result<Vec<JobInfo>, Error> {
        self.ask(request).await
    }

    #[boxed]
    pub async fn job(&self, id: u64) -> Result<JobInfo, Error> {
        self.job_call(JobRequest::Get { id }).await?.pop().ok_or(Error::Stale)
    }

    /// The jobs that move replicas, or only the unfinished ones.
    #[boxed]
    pub async fn moves(&self, unfinished: bool) -> Result<Vec<MoveInfo>, Error> {
        self.ask(ask::Moves { unfinished }).await
    }

    /// All jobs of agents that are kept, or only the unfinished ones.
    #[boxed]
    pub async fn jobs(&self, unfinished: bool) -> Result<Vec<JobInfo>, Error> {
        let mut all: Vec<JobInfo> = Vec::new();
        loop {
            let page =
                self.job_call(JobRequest::List { after: all.last().map_or(0, |job| job.id), unfinished }).await?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }
}
