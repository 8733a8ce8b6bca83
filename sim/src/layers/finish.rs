//! The final checks, by a fresh client in a healed cluster: everything is read, and all layers are merged away.

use super::{SECTORS, Task};
use crate::checkers::shadow::Invariant;
use crate::world::SECOND;
use cairn_layers::Error;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::jobs::{JobInfo, JobState};
use cairn_wire::mds::layers::{Chain, ChainOf, LayerInfo};

impl Task {
    pub(super) async fn finish(self) {
        self.complete_rollback().await;
        self.stage("reading volumes", async || self.discover().await.and(self.read_volumes().await)).await;
        let encoding = self.state().encoding;
        if let Some(encoding) = encoding {
            self.stage("sealing", async || self.seal_and_check_all(encoding).await).await;
            self.stage("reading sealed volumes", async || self.read_volumes().await).await;
        }
        self.stage("reading snapshots", async || self.read_all_snapshots().await).await;
        let names: Vec<String> = self.state().requests.keys().cloned().collect();
        // Sessions that outlived a snapshot have since shown it, which makes more writes certain.
        names.iter().for_each(|name| self.state().check_request(name));

        let brim_size = self.state().brim_size;
        if let Some(size) = brim_size {
            self.stage("discarding in a full cluster", async || self.discard_at_the_brim(size).await).await;
        }
        self.stage("deleting snapshots", async || self.delete_all().await).await;
        if let Some(encoding) = encoding {
            self.stage("merging sealed layers", async || self.seal_and_check_all(encoding).await).await;
            self.stage("reading merged sealed volumes", async || self.read_volumes().await).await;
            self.stage("unsealing", async || self.unseal_all(encoding).await).await;
        }
        let jobs = self.stage("merging", async || self.await_jobs().await).await;
        // Sealed layers of a deleted volume stay as they are while several clones read them.
        if encoding.is_none() && jobs.iter().all(|job| job.state == JobState::Done) {
            self.stage("looking for unmerged layers", async || self.check_merged().await).await;
        }
        self.stage("reading merged volumes", async || self.read_volumes().await).await;

        let flatten = async || {
            for info in self.cluster.volumes().await? {
                self.cluster.flatten(info.volume).await?;
            }
            self.await_jobs().await?;
            self.chains().await
        };
        let chains = self.stage("flattening", flatten).await;
        if let Some(chain) = chains.iter().find(|chain| chain.layers.len() > 1) {
            self.state().fail(Invariant::Accounting, format!("layers are left after flattening: {:?}", chain.layers));
        }
        self.stage("reading flattened volumes", async || self.read_volumes().await).await;
        self.state().remaining = Some(chains.iter().map(|chain| chain.layers[0].data).collect());
    }

    async fn stage<T>(&self, stage: &'static str, attempt: impl AsyncFn() -> Result<T, Error>) -> T {
        self.state().stage = stage;
        self.log(stage);
        self.persist(stage, attempt).await
    }

    async fn read_volumes(&self) -> Result<(), Error> {
        let volumes = self.state().live_volumes();
        for index in volumes {
            let session = self.open(index, false).await?;
            self.check_read(&session, 0..SECTORS).await?;
            self.close(session).await?;
        }
        Ok(())
    }

    async fn read_all_snapshots(&self) -> Result<(), Error> {
        let snapshots = self.state().live_snapshots();
        for index in snapshots {
            self.compare(&self.open_snapshot(index).await?, index, 0..SECTORS).await?;
        }
        Ok(())
    }

    /// Deletes all snapshots in any order, and the volumes whose deletion had begun.
    async fn delete_all(&self) -> Result<(), Error> {
        for info in self.cluster.volumes().await? {
            self.cluster.finish_closing(info.volume).await?;
        }
        self.discover().await?;
        let mut snapshots = self.cluster.snapshots(None).await?;
        self.state().rng.shuffle(&mut snapshots);
        for info in snapshots {
            self.cluster.delete_snapshot(info.layer).await?;
        }
        for info in self.cluster.volumes().await? {
            if self.state().volumes.iter().any(|known| known.id == info.volume && known.is_doomed) {
                self.cluster.call_when_released(MdsRequest::VolumeDelete { volume: info.volume }).await?;
            }
        }
        Ok(())
    }

    /// Waits until no job is unfinished, and returns all jobs.
    pub(super) async fn await_jobs(&self) -> Result<Vec<JobInfo>, Error> {
        while !self.cluster.jobs(true).await?.is_empty() {
            self.sleep(SECOND / 2).await;
        }
        self.cluster.jobs(false).await
    }

    async fn chains(&self) -> Result<Vec<Chain>, Error> {
        let mut chains = Vec::new();
        for info in self.cluster.volumes().await? {
            chains.push(self.cluster.chain(ChainOf::Volume(info.volume)).await?);
        }
        Ok(chains)
    }

    /// Without snapshots, a layer below a head may remain only if it has several children.
    async fn check_merged(&self) -> Result<(), Error> {
        let chains = self.chains().await?;
        let layers = || chains.iter().flat_map(|chain| &chain.layers);
        // Nothing merges an encrypted clone with its plain origin.
        let may_merge = |[child, parent]: &&[LayerInfo; 2]| child.plain_origin == parent.plain_origin;
        for [child, _] in chains.iter().flat_map(|chain| chain.layers.array_windows()).filter(may_merge) {
            if !layers().any(|other| other.parent == child.parent && other.layer != child.layer) {
                self.state().fail(Invariant::Accounting, format!("no job merges an only child: {child:?}"));
            }
        }
        Ok(())
    }
}
