//! Sends the snapshots of one volume to a peer.

use crate::net::link::{LIMITS, Link, Writer};
use crate::net::message::{Description, Label, Part, Purpose, Reply, Request, VolumeState, expect_reply};
use crate::site::Site;
use crate::tracked::Tracked;
use cairn_admin::transfer::{Piece, read_changes};
use cairn_admin::{Error, Result};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{sleep, until};
use cairn_wire::mds::layers::SnapshotInfo;
use std::time::Duration;

/// How much of a pause a limited transfer makes up for.
const BURST: Duration = Duration::from_millis(100);

/// A volume and what the peer has of it.
pub(super) struct Sender<'a> {
    site: &'a Site,
    pub tracked: Tracked,
    pub remote: VolumeState,
    /// Bytes per second; 0 for no limit.
    pub bandwidth_limit: u64,
    /// Bytes sent since the caller last took the count.
    pub sent: u64,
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
        Ok(Self { site, tracked, remote, bandwidth_limit: 0, sent: 0 })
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
        let (label, global_id) = (Label::from(&snapshot.label), self.tracked.global_id.clone());
        let base_id = base.map(|base| base.label.id.to_string());
        let request = Request::Receive { global_id, snapshot: label.clone(), base: base_id, size: snapshot.size };
        if let Reply::Offset(start) = link.call(&request).await? {
            let (reader, writer) = (&mut link.reader, &mut link.writer);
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

    async fn stream(
        &mut self,
        out: &mut Writer,
        to: &SnapshotInfo,
        from: Option<&SnapshotInfo>,
        start: u64,
    ) -> Result<()> {
        let (limit, sent, mut next) = (self.bandwidth_limit, &mut self.sent, monotonic());
        let write = async |piece: Piece| {
            let size = match piece {
                Piece::Data(offset, data) => out.write(&Part::Data(offset), &[data]).await?,
                Piece::Zero(offset, len) => out.write(&Part::Zero(offset, len), &[]).await?,
            };
            *sent += size;
            if limit > 0 {
                next = (next + BURST).max(monotonic()) - BURST + Duration::from_secs_f64(size as f64 / limit as f64);
                if next > monotonic() {
                    out.flush().await?;
                    sleep(until(next)).await;
                }
            }
            Ok::<_, Error>(())
        };
        Box::pin(read_changes(&self.site.cluster, to, from, start, write)).await?;
        out.send(&Part::End).await
    }
}
