//! The administrator's task: snapshots, clones, rollback, flattening and deletion.
//!
//! A request may take effect although it failed or its client died. It is therefore recorded before it is sent, and
//! its results are learned from listings.

use super::users::THINK;
use super::{BALLAST, SECTORS, Snapshot, State, Task};
use crate::checkers::layers::{Cut, WriteId};
use crate::checkers::shadow::Invariant;
use crate::world::{MS, SECOND};
use cairn_layers::Error;
use cairn_wire::mds::catalog::{CatalogRequest, Settings, VolumeChange, VolumeSource};
use cairn_wire::mds::encryption::{Encryption, KeyId};
use cairn_wire::mds::jobs::JobRequest;
use cairn_wire::mds::layers::{ChainOf, SnapshotInfo};
use cairn_wire::mds::{MdsError, MdsRequest, VolumeOptions};
use std::rc::{Rc, Weak};

const SNAPSHOTS_MAX: usize = 6;
const VOLUMES_MIN: usize = 2;
const VOLUMES_MAX: usize = 4;
/// How long writers stay busy after a snapshot is requested.
const BURST: u64 = 30 * MS;

/// The request that creates an encrypted volume. Every client has its key.
pub(crate) fn create_encrypted(name: String, size: u64, options: &VolumeOptions, salt: [u8; 16]) -> MdsRequest {
    let VolumeOptions { redundancy, failure_domain, tier, chunk_size } = *options;
    let settings = Settings { redundancy, failure_domain, tier, chunk_size, ..Settings::default() };
    let source = VolumeSource::Encrypted(size, Encryption { key: KeyId([1; 8]), salt });
    let change = VolumeChange { settings, ..VolumeChange::default() };
    MdsRequest::Catalog(CatalogRequest::Create { name: Some(name), source, change })
}

/// A rollback in progress. Users stay away from its volume, and another task completes it if its owner dies.
pub(super) struct Rollback {
    volume: usize,
    snapshot: usize,
    owner: Weak<()>,
    write: Option<WriteId>,
    /// Attempts that may still take effect.
    in_doubt: usize,
    has_succeeded: bool,
}

impl State {
    pub(super) fn is_rolling_back(&self, volume: usize) -> bool {
        self.rollback.as_ref().is_some_and(|rollback| rollback.volume == volume)
    }

    fn deletable_snapshots(&self) -> Vec<usize> {
        let is_needed = |index: &usize| self.rollback.as_ref().is_some_and(|rollback| rollback.snapshot == *index);
        self.live_snapshots().into_iter().filter(|index| !is_needed(index)).collect()
    }
}

impl Task {
    pub(super) async fn administer(self) {
        while self.pause(2 * SECOND).await {
            self.complete_rollback().await;
            let (snapshots, volumes) = {
                let state = self.state();
                (state.live_snapshots().len(), state.live_volumes().len())
            };
            let outcome = match self.below(20) {
                0..8 if snapshots < SNAPSHOTS_MAX => self.take_snapshot().await,
                0..12 => match self.pick(State::deletable_snapshots) {
                    Some(index) => self.delete_snapshot(index).await,
                    None => self.take_snapshot().await,
                },
                12..15 if volumes < VOLUMES_MAX => self.clone_snapshot().await,
                12..16 if volumes > VOLUMES_MIN => self.delete_volume().await,
                16..18 => self.flatten().await,
                _ => {
                    self.begin_rollback();
                    self.complete_rollback().await;
                    Ok(())
                }
            };
            if let Err(error) = outcome {
                self.judge("an administrator's request", &error);
            }
        }
    }

    async fn take_snapshot(&self) -> Result<(), Error> {
        let count = 1 + self.below(4) as usize / 2;
        if count > 1 || self.one_in(2) {
            let start = self.link.time() + THINK;
            self.state().burst = start..start + BURST;
            self.sleep(THINK).await;
        }
        let start = self.tick();
        let (name, ids) = {
            let mut state = self.state();
            let name = format!("s{}", state.requests.len());
            let mut members = state.live_volumes();
            state.rng.shuffle(&mut members);
            members.truncate(count);
            state.requests.insert(name.clone(), start..u64::MAX);
            self.log(&format!("requests snapshot {name} of volumes {members:?}"));
            (name, members.iter().map(|index| state.volumes[*index].id).collect::<Vec<_>>())
        };
        let taken = self.cluster.create_snapshots(&ids, &name).await?;
        let end = self.tick();
        self.state().requests.insert(name.clone(), start..end);
        if taken.iter().any(|info| !info.frozen) {
            self.state().fail(Invariant::I13, format!("a snapshot was returned before it was frozen: {name}"));
        }
        self.discover().await
    }

    /// Learns of new clones and snapshots. A new snapshot is read in full and checked.
    pub(super) async fn discover(&self) -> Result<(), Error> {
        let snapshots = self.cluster.snapshots(None).await?;
        let listed_at = self.tick();
        for info in self.cluster.volumes().await? {
            let mut state = self.state();
            if state.index_of(info.volume).is_none() && info.name != BALLAST {
                let content = Rc::clone(&state.clones[&info.name]);
                self.log(&format!("{} is v{} ({})", info.name, state.volumes.len(), info.volume));
                state.add_volume(info.volume, content);
            }
        }
        for info in snapshots.into_iter().filter(|info| info.frozen) {
            self.learn_snapshot(info, listed_at).await?;
        }
        Ok(())
    }

    async fn learn_snapshot(&self, info: SnapshotInfo, listed_at: u64) -> Result<(), Error> {
        let is_known = || self.state().snapshots.iter().any(|known| known.info.layer == info.layer);
        if is_known() {
            return Ok(());
        }
        let reading =
            async { self.read(&self.cluster.open(ChainOf::Layer(info.layer), true).await?, 0..SECTORS).await };
        let content = reading.await;
        // Another task may have been faster, and may even have deleted it.
        if is_known() {
            return Ok(());
        }
        let content = content?.into();
        let name = info.label.name.clone();
        let mut state = self.state();
        let volume = state.index_of(info.volume).expect("it was listed");
        let request = &state.requests[&name];
        let cut = Cut { volume, during: request.start..request.end.min(listed_at), content };
        self.log(&format!("{name} of v{volume} is {}", info.layer));
        state.snapshots.push(Snapshot { info, cut, is_doomed: false });
        state.check_request(&name);
        Ok(())
    }

    pub(super) async fn delete_snapshot(&self, index: usize) -> Result<(), Error> {
        self.state().snapshots[index].is_doomed = true;
        let layer = self.state().snapshots[index].info.layer;
        self.log(&format!("deletes snapshot {layer}"));
        self.cluster
            .delete_snapshot(layer)
            .await
            .or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
    }

    async fn clone_snapshot(&self) -> Result<(), Error> {
        let Some(index) = self.pick(State::live_snapshots) else { return Ok(()) };
        let (name, layer) = {
            let mut state = self.state();
            let name = format!("clone{}", state.clones.len());
            let snapshot = &state.snapshots[index];
            let layer = snapshot.info.layer;
            let content = Rc::clone(&snapshot.cut.content);
            state.clones.insert(name.clone(), content);
            (name, layer)
        };
        self.log(&format!("clones {layer} as {name}"));
        let name = Some(name);
        let has_projects = self.state().has_projects;
        let mut source = VolumeSource::Clone(layer);
        if layer.0.is_multiple_of(3) && !has_projects && self.cluster.encryption(ChainOf::Layer(layer)).await?.is_none()
        {
            let salt = std::array::from_fn(|at| layer.0.to_le_bytes()[at % 8] ^ 0x5a);
            source = VolumeSource::EncryptedClone(layer, Encryption { key: KeyId([2; 8]), salt });
        }
        let change = if has_projects { super::into_project() } else { VolumeChange::default() };
        self.cluster.call(MdsRequest::Catalog(CatalogRequest::Create { name, source, change })).await?;
        self.discover().await
    }

    /// Deletes a volume with its snapshots. If that fails, the volume stays unused until the final checks.
    async fn delete_volume(&self) -> Result<(), Error> {
        let Some(index) = self.pick(State::live_volumes).filter(|index| !self.state().is_rolling_back(*index)) else {
            return Ok(());
        };
        self.state().volumes[index].is_doomed = true;
        self.log(&format!("deletes v{index}"));
        let mut snapshots = self.state().live_snapshots();
        snapshots.retain(|snapshot| self.state().snapshots[*snapshot].cut.volume == index);
        for snapshot in snapshots {
            self.delete_snapshot(snapshot).await?;
        }
        let volume = self.state().volumes[index].id;
        self.cluster.call_when_released(MdsRequest::VolumeDelete { volume }).await.map(drop)
    }

    async fn flatten(&self) -> Result<(), Error> {
        let Some(index) = self.pick(State::live_volumes) else { return Ok(()) };
        let volume = self.state().volumes[index].id;
        self.log(&format!("flattens v{index}"));
        let jobs = self.cluster.flatten(volume).await?;
        if let Some(&id) = jobs.first().filter(|_| self.one_in(6)) {
            self.sleep(self.below(SECOND / 2)).await;
            self.cluster.job_call(JobRequest::Cancel { id }).await?;
        }
        Ok(())
    }

    fn begin_rollback(&self) {
        let Some(snapshot) = self.pick(State::live_snapshots) else { return };
        let mut state = self.state();
        let volume = state.snapshots[snapshot].cut.volume;
        if state.rollback.is_none() && !state.volumes[volume].is_doomed {
            let owner = Weak::new();
            state.rollback = Some(Rollback { volume, snapshot, owner, write: None, in_doubt: 0, has_succeeded: false });
        }
    }

    fn with_rollback<T>(&self, change: impl FnOnce(&mut Rollback) -> T) -> T {
        change(self.state().rollback.as_mut().expect("only its owner ends a rollback"))
    }

    /// Completes the rollback that has no owner, if there is one.
    pub(super) async fn complete_rollback(&self) {
        if self.state().rollback.as_ref().is_none_or(|rollback| rollback.owner.strong_count() > 0) {
            return;
        }
        let owner = Rc::new(());
        self.with_rollback(|rollback| rollback.owner = Rc::downgrade(&owner));
        let (volume, snapshot, write) = self.with_rollback(|it| (it.volume, it.snapshot, it.write));
        if write.is_none() {
            self.sleep(2 * THINK).await;
            let start = self.tick();
            let mut state = self.state();
            if Rc::strong_count(&state.volumes[volume].users) > 1 {
                state.rollback = None;
                return;
            }
            let content = Rc::clone(&state.snapshots[snapshot].cut.content);
            let write = state.history.roll_back(volume, start, &content);
            drop(state);
            self.with_rollback(|rollback| rollback.write = Some(write));
        }
        let info = self.state().snapshots[snapshot].info.clone();
        while !self.with_rollback(|rollback| rollback.has_succeeded) {
            self.log(&format!("rolls v{volume} back to {}", info.layer));
            self.with_rollback(|rollback| rollback.in_doubt += 1);
            let outcome = self.cluster.rollback(&info).await;
            if matches!(outcome, Ok(()) | Err(Error::Mds(MdsError::Held { .. } | MdsError::Refused(_)))) {
                self.with_rollback(|it| (it.in_doubt, it.has_succeeded) = (it.in_doubt - 1, outcome.is_ok()));
            }
            if let Err(error) = outcome {
                self.judge("a rollback", &error);
                self.sleep(SECOND).await;
            }
        }
        // Without its snapshot, an attempt that arrives late is refused.
        if self.with_rollback(|rollback| rollback.in_doubt > 0) {
            self.persist("a deletion", async || self.delete_snapshot(snapshot).await).await;
        }
        let end = self.tick();
        let mut state = self.state();
        let write = state.rollback.take().and_then(|rollback| rollback.write).expect("recorded above");
        state.history.acknowledge(write, end, true);
    }

    /// Repeats `attempt` until it succeeds.
    pub(super) async fn persist<T>(&self, what: &str, attempt: impl AsyncFn() -> Result<T, Error>) -> T {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => self.judge(what, &error),
            }
            self.sleep(SECOND).await;
        }
    }
}
