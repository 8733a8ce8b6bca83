//! Sends the snapshots of one volume to a peer.

use crate::net::link::{LIMITS, Link, Writer};
use crate::net::message::{Description, Label, Part, Purpose, Reply, Request, VolumeState, expect_reply};
use crate::site::Site;
use crate::tracked::Tracked;
use cairn_admin::transfer::{Piece, read_changes};
use cairn_admin::{Error, Result};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::sleep;
use cairn_mirror::Throttle;
use cairn_types::LayerId;
use cairn_wire::mds::layers::SnapshotInfo;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// A transfer that waits for its limit looks this often whether that has changed.
const WAIT_STEP_MAX: Duration = Duration::from_millis(250);

/// The base of a transfer, and the snapshot that it sends.
pub(super) type Layers = (Option<LayerId>, LayerId);

/// What others see and change of a sender while it works.
#[derive(Default)]
pub(super) struct Flow {
    throttle: RefCell<Throttle>,
    /// Bytes sent since the caller last took the count.
    pub sent: Cell<u64>,
    /// What is being sent, and the offset that it has reached.
    pub position: Cell<Option<(Layers, u64)>>,
}

impl Flow {
    /// Sets the most bytes per second; 0 for no limit.
    pub(super) fn set_limit(&self, limit: u64) {
        self.throttle.borrow_mut().set_rate(monotonic(), limit);
    }

    fn wait(&self) -> Duration {
        self.throttle.borrow_mut().wait(monotonic()).min(WAIT_STEP_MAX)
    }
}

/// A volume and what the peer has of it.
pub(super) struct Sender<'a> {
    site: &'a Site,
    pub tracked: Tracked,
    pub remote: VolumeState,
    pub flow: Rc<Flow>,
}

impl<'a> Sender<'a> {
    pub(super) async fn prepare(site: &'a Site, link: &mut Link, tracked: Tracked, purpose: Purpose) -> Result<Self> {
        let volume = site.describe(&tracked).await?;
        Self::prepare_as(site, link, tracked, volume, purpose).await
    }

    pub(super) async fn prepare_as(
        site: &'a Site,
        link: &mut Link,
        tracked: Tracked,
        volume: Description,
        purpose: Purpose,
    ) -> Result<Self> {
        let request = Request::Prepare { volume, purpose };
        let remote = expect_reply!(link.call(&request).await?, Reply::Volume(it) => it)?;
        Ok(Self { site, tracked, remote, flow: Rc::default() })
    }

    pub(super) fn has(&self, snapshot: &SnapshotInfo) -> bool {
        let id = snapshot.label.id.to_string();
        self.remote.snapshots.iter().any(|it| it.id == id)
    }

    /// The position of the snapshot at which this side last became the primary.
    pub(super) fn promoted_at(&self, ours: &[SnapshotInfo]) -> Option<usize> {
        let id = self.tracked.taken_at.as_ref().or(self.tracked.forked_at.as_ref())?;
        ours.iter().position(|it| it.label.id.to_string() == *id)
    }

    /// Sends the wanted snapshots that are newer than the newest one that both sides have. Returns the newest then.
    pub(super) async fn send_newer(
        &mut self,
        link: &mut Link,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Option<Label>> {
        let ours = self.site.snapshots(self.tracked.id()).await?;
        let common = ours.iter().rposition(|it| self.has(it));
        let mut base = common.map(|position| &ours[position]);
        // What is older than the last failover would become the peer's newest recovery point.
        let first = self.promoted_at(&ours).unwrap_or(0);
        for snapshot in
            ours[common.map_or(0, |position| position + 1).max(first)..].iter().filter(|it| is_wanted(&it.label.name))
        {
            self.send(link, snapshot, base).await?;
            base = Some(snapshot);
        }
        Ok(base.map(|base| Label::from(&base.label)))
    }

    /// Gives the peer exactly the snapshots that this side has.
    pub(super) async fn send_all(&mut self, link: &mut Link) -> Result<()> {
        let ours = self.site.snapshots(self.tracked.id()).await?;
        let is_gone = |label: &&Label| ours.iter().all(|it| it.label.id.to_string() != label.id);
        self.prune(link, self.remote.snapshots.iter().filter(is_gone).map(|it| it.name.clone()).collect()).await?;
        for (position, snapshot) in ours.iter().enumerate() {
            if !self.remote.snapshots.contains(&Label::from(&snapshot.label)) {
                let parent = ours.iter().find(|it| Some(it.layer) == snapshot.parent && self.has(it));
                let base = parent.or_else(|| ours[..position].iter().rfind(|it| self.has(it)));
                self.send(link, snapshot, base).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn prune(&mut self, link: &mut Link, snapshots: Vec<String>) -> Result<()> {
        if !snapshots.is_empty() {
            self.remote.snapshots.retain(|it| !snapshots.contains(&it.name));
            link.call(&Request::Prune { global_id: self.tracked.global_id.clone(), snapshots }).await?;
        }
        Ok(())
    }

    async fn send(&mut self, link: &mut Link, snapshot: &SnapshotInfo, base: Option<&SnapshotInfo>) -> Result<()> {
        let label = Label::from(&snapshot.label);
        let global_id = self.tracked.global_id.clone();
        let base_id = base.map(|base| base.label.id.to_string());
        let request = Request::Receive { global_id, snapshot: label.clone(), base: base_id, size: snapshot.size };
        if let Reply::Offset(start) = link.call(&request).await? {
            let reader = &mut link.reader;
            let writer = &mut link.writer;
            let mut reply = std::pin::pin!(reader.read::<Reply>(LIMITS));
            // An answer before the end is a failure, and has the reason.
            let reply = tokio::select! {
                biased;
                early = &mut reply => early?.0,
                streamed = self.stream(writer, snapshot, base, start) => match streamed {
                    Ok(()) => reply.await?.0,
                    Err(error) => return Err(error),
                },
            };
            match reply {
                Reply::Done => {}
                Reply::Failed(failure) => return Err(failure.into_error("the destination failed: ")),
                _ => return Err(Error::Invalid("the other cluster gave an unexpected answer".to_owned())),
            }
        }
        self.remote.snapshots.retain(|it| it.id != label.id);
        self.remote.snapshots.push(label);
        Ok(())
    }

    async fn stream(&self, out: &mut Writer, to: &SnapshotInfo, from: Option<&SnapshotInfo>, start: u64) -> Result<()> {
        let flow = &self.flow;
        let layers = (from.map(|it| it.layer), to.layer);
        flow.position.set(Some((layers, start)));
        let write = async |piece: Piece| {
            let (end, size) = match piece {
                Piece::Data(offset, data) => {
                    (offset + data.len() as u64, out.write(&Part::Data(offset), &[data]).await?)
                }
                Piece::Zero(offset, len) => (offset + len, out.write(&Part::Zero(offset, len), &[]).await?),
            };
            flow.sent.set(flow.sent.get() + size);
            flow.position.set(Some((layers, end)));
            flow.throttle.borrow_mut().charge(monotonic(), size);
            while !flow.wait().is_zero() {
                out.flush().await?;
                sleep(flow.wait()).await;
            }
            Ok::<_, Error>(())
        };
        Box::pin(read_changes(&self.site.cluster, to, from, start, write)).await?;
        out.send(&Part::End).await
    }
}
