//! Finding and listing volumes, snapshots, templates and jobs.

use crate::{Cluster, Error};
use cairn_macros::boxed;
use cairn_stdx::ColdSort;
use cairn_types::{Duration, Level, VolumeId};
use cairn_wire::mds::catalog::{CatalogReply, CatalogRequest, Settings, VolumeDetails};
use cairn_wire::mds::jobs::{JobInfo, JobReply, JobRequest, MoveInfo};
use cairn_wire::mds::layers::{ChainOf, LayerReply, LayerRequest, SnapshotInfo};
use cairn_wire::mds::qos::{self, Qos};
use cairn_wire::mds::{LIST_MAX, MdsError, MdsReply, MdsRequest, VolumeInfo};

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

/// Every function fails with [`Error::Mds`] when the metadata servers refuse, and with [`Error::NeedsUpgrade`] if it is
/// about something that the cluster does not have yet.
impl Cluster {
    /// The volume with this name, id or global id.
    #[boxed]
    pub async fn volume(&self, name: &str) -> Result<VolumeInfo, Error> {
        match self.call(MdsRequest::VolumeGet { name: name.to_owned() }).await {
            Ok(MdsReply::Volume(info)) => Ok(info),
            Ok(other) => Err(Error::unexpected(&other)),
            Err(error) if error.is_not_found() && name.contains('@') => {
                Err(MdsError::NotFound(format!("volume `{name}` (as opposed to a snapshot of that name)")).into())
            }
            Err(error) => Err(error),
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
        let (mut found, _) = self.snapshot_page(LayerRequest::SnapshotGet { volume, name: name.to_owned() }).await?;
        found.pop().ok_or(Error::Stale)
    }

    /// A volume, or else a snapshot: the exact name of a volume wins over `VOLUME@NAME`.
    #[boxed]
    pub async fn resolve(&self, name: &str) -> Result<Target, Error> {
        match self.volume(name).await {
            Err(error) if error.is_not_found() && name.contains('@') => match self.snapshot(name).await {
                Err(Error::NeedsUpgrade) => Err(error),
                other => other.map(Target::Snapshot),
            },
            other => other.map(Target::Volume),
        }
    }

    async fn snapshot_page(&self, request: LayerRequest) -> Result<(Vec<SnapshotInfo>, bool), Error> {
        self.ask(
            request,
            |reply| if let LayerReply::Snapshots(page, end) = reply { Ok((page, end)) } else { Err(reply) },
        )
        .await
    }

    /// The snapshots of one volume or of all, by volume name and age.
    #[boxed]
    pub async fn snapshots(&self, volume: Option<VolumeId>) -> Result<Vec<SnapshotInfo>, Error> {
        let mut all: Vec<SnapshotInfo> = Vec::new();
        let mut end = !self.has_layers().await?;
        while !end {
            let after = all.last().map(|last| (last.volume, last.label.name.clone()));
            let page = self.snapshot_page(LayerRequest::SnapshotList { volume, after, limit: LIST_MAX as u32 }).await?;
            all.extend(page.0);
            end = page.1;
        }
        all.cold_sort_by(|a, b| (&a.volume_name, a.layer).cmp(&(&b.volume_name, b.layer)));
        Ok(all)
    }

    /// All volumes, by name.
    #[boxed]
    pub async fn volumes(&self) -> Result<Vec<VolumeInfo>, Error> {
        let mut all: Vec<VolumeInfo> = Vec::new();
        loop {
            let after = all.last().map_or(String::new(), |info| info.name.clone());
            match self.call(MdsRequest::VolumeList { after, limit: LIST_MAX as u32 }).await? {
                MdsReply::Volumes { volumes, end: false } => all.extend(volumes),
                MdsReply::Volumes { volumes, end: true } => return Ok([all, volumes].concat()),
                other => return Err(Error::unexpected(&other)),
            }
        }
    }

    /// The details of these volumes, in their order.
    #[boxed]
    pub async fn details(&self, volumes: &[VolumeId]) -> Result<Vec<VolumeDetails>, Error> {
        if !self.has_layers().await? {
            return Ok(vec![VolumeDetails::default(); volumes.len()]);
        }
        let mut all = Vec::with_capacity(volumes.len());
        while all.len() < volumes.len() {
            let volumes = volumes[all.len()..].iter().take(LIST_MAX).copied().collect();
            match self.call(MdsRequest::Catalog(CatalogRequest::Details { volumes })).await? {
                MdsReply::Catalog(CatalogReply::Details(page)) if !page.is_empty() => {
                    all.extend(page.into_iter().map(|(_, details)| details));
                }
                other => return Err(Error::unexpected(&other)),
            }
        }
        Ok(all)
    }

    /// As [`Cluster::details`], with the bytes that each volume uses. Those are unknown below [`Level::USED_SPACE`].
    #[boxed]
    pub async fn details_and_use(&self, volumes: &[VolumeId]) -> Result<Vec<(VolumeDetails, Option<u64>)>, Error> {
        if !self.reaches(Level::USED_SPACE, Duration::ZERO).await? {
            return Ok(self.details(volumes).await?.into_iter().map(|details| (details, None)).collect());
        }
        let mut all = Vec::with_capacity(volumes.len());
        while all.len() < volumes.len() {
            let volumes = volumes[all.len()..].iter().take(LIST_MAX).copied().collect();
            match self.call(MdsRequest::Catalog(CatalogRequest::DetailsAndUse { volumes })).await? {
                MdsReply::Catalog(CatalogReply::DetailsAndUse(page)) if !page.is_empty() => {
                    all.extend(page.into_iter().map(|(details, used)| (details, Some(used))));
                }
                other => return Err(Error::unexpected(&other)),
            }
        }
        Ok(all)
    }

    /// All templates, by name.
    #[boxed]
    pub async fn templates(&self) -> Result<Vec<(String, Settings)>, Error> {
        match self.call(MdsRequest::Catalog(CatalogRequest::Templates)).await? {
            MdsReply::Catalog(CatalogReply::Templates(templates)) => Ok(templates),
            other => Err(Error::unexpected(&other)),
        }
    }

    /// Whether the cluster is at the level that has [`Qos`] settings.
    #[boxed]
    pub async fn has_qos(&self) -> Result<bool, Error> {
        self.reaches(qos::LEVEL, Duration::ZERO).await
    }

    /// The templates that have such settings, by name.
    #[boxed]
    pub async fn template_qos(&self) -> Result<Vec<(String, Qos)>, Error> {
        if !self.has_qos().await? {
            return Ok(Vec::new());
        }
        match self.call(MdsRequest::Catalog(CatalogRequest::TemplateQos)).await? {
            MdsReply::Catalog(CatalogReply::TemplateQos(templates)) => Ok(templates),
            other => Err(Error::unexpected(&other)),
        }
    }

    /// Sends a request about jobs.
    #[boxed]
    pub async fn job_call(&self, request: JobRequest) -> Result<Vec<JobInfo>, Error> {
        match self.call(MdsRequest::Job(request)).await? {
            MdsReply::Job(JobReply::Jobs(jobs)) => Ok(jobs),
            other => Err(Error::unexpected(&other)),
        }
    }

    #[boxed]
    pub async fn job(&self, id: u64) -> Result<JobInfo, Error> {
        self.job_call(JobRequest::Get { id }).await?.pop().ok_or(Error::Stale)
    }

    /// The jobs that move replicas, or only the unfinished ones.
    #[boxed]
    pub async fn moves(&self, unfinished: bool) -> Result<Vec<MoveInfo>, Error> {
        if !self.reaches(cairn_types::Level::MOVE_JOBS, std::time::Duration::ZERO).await? {
            return Ok(Vec::new());
        }
        match self.call(MdsRequest::Job(JobRequest::Moves { unfinished })).await? {
            MdsReply::Job(JobReply::Moves(moves)) => Ok(moves),
            other => Err(Error::unexpected(&other)),
        }
    }

    /// All jobs of agents that are kept, or only the unfinished ones.
    #[boxed]
    pub async fn jobs(&self, unfinished: bool) -> Result<Vec<JobInfo>, Error> {
        let mut all: Vec<JobInfo> = Vec::new();
        while self.has_layers().await? {
            let page =
                self.job_call(JobRequest::List { after: all.last().map_or(0, |job| job.id), unfinished }).await?;
            if page.is_empty() {
                break;
            }
            all.extend(page);
        }
        Ok(all)
    }
}
