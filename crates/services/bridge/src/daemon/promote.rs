//! Makes a replica or an arriving volume writable: when its peer has given it up, or when an operator forces it.

use super::Bridge;
use super::inbound::not_shared;
use super::split::with_warning;
use super::succession::Inheritance;
use crate::exports::Export;
use crate::net::message::{Label, Promotion};
use crate::peers::Peer;
use crate::replication::{Switched, common_point, outgoing_key};
use crate::site::optional;
use crate::tracked::{Role, Tracked};
use cairn_admin::transfer::{is_staging, progress_key};
use cairn_admin::{Error, Result, locks, volumes};
use cairn_env_real::clock::wall_ns;
use cairn_service::Batch;
use cairn_wire::mds::Severity;
use cairn_wire::mds::catalog::{Settings, VolumeChange};
use cairn_wire::mds::layers::{CUT_MEMBERS_MAX, SnapshotInfo};

impl Bridge {
    /// Promotes what a peer has given up. The request may be repeated.
    pub(super) async fn take_over(&self, peer: &Peer, volumes: &[Promotion]) -> Result<()> {
        if volumes.len() > CUT_MEMBERS_MAX {
            return Err(Error::Invalid(format!("a group has at most {CUT_MEMBERS_MAX} volumes")));
        }
        let site = &self.site;
        let mut waiting = Vec::new();
        for volume in volumes {
            let tracked = site.find(&volume.global_id).await?.ok_or_else(not_shared)?;
            match tracked.source() {
                // Only a handover that has happened is confirmed again. A forced failover is none.
                _ if tracked.taken_at.as_ref() == Some(&volume.snapshot) => {}
                Some(source) if source == peer.fingerprint => waiting.push((tracked.id(), volume)),
                _ => return Err(not_shared()),
            }
        }
        let _claim = self.claims.seize(waiting.iter().map(|(id, _)| *id)).await;
        let mut batch = Batch::new();
        let mut records = Vec::new();
        let mut moved = Vec::new();
        let mut inherited = Inheritance::default();
        for (id, volume) in waiting {
            let mut tracked = site.tracked_by_id(id).await?;
            let is_move = tracked.is_arriving_from(&peer.fingerprint);
            let wanted = volume.rest.as_ref().filter(|_| is_move).map_or(&volume.snapshot, |rest| &rest.base);
            let newest = site.snapshots(id).await?.pop().filter(|it| it.label.id.to_string() == *wanted);
            // A request that was delayed names an older snapshot.
            let newest =
                newest.filter(|_| is_move || tracked.is_replica_of(&peer.fingerprint)).ok_or_else(not_shared)?;
            // An operator may have rolled it back meanwhile.
            let is_elsewhere = site.cluster.details(&[id]).await?.remove(0).parent != Some(newest.layer);
            if is_elsewhere || site.store.get::<locks::Mark>(&progress_key(id)).await?.is_some() {
                if tracked.is_recovered {
                    Box::pin(self.keep_own_writes(&tracked)).await?;
                }
                self.reset(&newest).await?;
            }
            if let Some(rest) = volume.rest.as_ref().filter(|_| is_move) {
                locks::enter(&site.store, id).await?;
                Box::pin(self.borrow(peer, &tracked, newest.layer, rest)).await?;
            }
            if volume.export_back && is_move {
                let export = Export::of(&tracked, &peer.fingerprint, false);
                batch = batch.put(export.key(), &export);
            }
            self.unlock(&mut inherited, &mut tracked, Some(&newest), None).await?;
            tracked.taken_at = Some(volume.snapshot.clone());
            tracked.arrived = volume.baseline.zip(Some(site.baseline(id).await?));
            moved.extend(is_move.then_some(id));
            records.push(tracked);
        }
        if !records.is_empty() {
            let text = format!("{} took over from cluster {}, with nothing lost", names(&records), peer.name);
            site.save(inherited.write(batch).event(Severity::Info, "BRG-2001", text), &mut records).await?;
        }
        for id in moved {
            // They are only clutter now, so the move does not fail for them.
            if let Err(error) = self.delete_move_points(id, peer).await {
                tracing::warn!("{id}: the snapshots of its move were not deleted: {error}");
            }
        }
        Ok(())
    }

    /// Promotes a group of replicas without asking their primary.
    pub(super) async fn force(&self, group: &[Tracked], point: Option<&str>) -> Result<Vec<Switched>> {
        let site = &self.site;
        let _claim = self.claims.seize(group.iter().map(Tracked::id)).await;
        let mut records = self.reload(group).await?;
        let mut batch = Batch::new();
        let mut report = Vec::new();
        let is_locked_primary = |it: &Tracked| it.is_unconfirmed_primary() || it.successor.is_some();
        if point.is_none() && records.iter().any(is_locked_primary) {
            records.retain(is_locked_primary);
            return Box::pin(self.force_primaries(records)).await;
        }
        let points = common_point(site, &records, point).await?;
        let here = site.name().await?;
        let mut inherited = Inheritance::default();
        for (tracked, point) in records.iter_mut().zip(&points) {
            let diverged = Box::pin(self.keep_own_writes(tracked)).await?;
            let kept = |name: &String| {
                format!("volume {} had data beyond its recovery points, which the snapshot {name} keeps", tracked.name)
            };
            let warning = diverged.as_ref().map(kept);
            self.reset(point).await?;
            // A replication that has ended does not start again in reverse, and the volume belongs here from now on.
            if tracked.is_stopped() && tracked.home.is_some() {
                batch = batch.delete(outgoing_key(tracked.id(), tracked.source().unwrap_or_default()));
                tracked.role = Role::Primary;
            }
            // The error makes the bridge ask the other side at once, and until it answers.
            self.unlock(&mut inherited, tracked, Some(point), Some("the failover was forced".to_owned())).await?;
            tracked.forked_at = Some(point.label.id.to_string());
            report.push(Switched {
                volume: tracked.name.clone(),
                primary: Some(here.clone()),
                point: Some(point.label.name.clone()),
                lost_after_ns: Some(point.label.created_ns),
                diverged,
                warning,
                ..Switched::default()
            });
        }
        let text = format!("{} took over by force at recovery point {}", names(&records), points[0].label.name);
        let warning = inherited.take_machines(&crate::peers::all(&site.store).await?);
        site.save(inherited.write(batch).event(Severity::Warning, "BRG-2002", text), &mut records).await?;
        Ok(with_warning(report, warning))
    }

    pub(super) async fn reload(&self, group: &[Tracked]) -> Result<Vec<Tracked>> {
        futures::future::try_join_all(group.iter().map(|it| self.site.tracked_by_id(it.id()))).await
    }

    /// Gives a locked volume the content of a snapshot, without what an unfinished transfer has left.
    async fn reset(&self, point: &SnapshotInfo) -> Result<()> {
        let cluster = &self.site.cluster;
        let store = &self.site.store;
        locks::enter(store, point.volume).await?;
        cluster.rollback(point).await?;
        store.commit(Batch::new().delete(progress_key(point.volume))).await?;
        for staged in cluster.snapshots(Some(point.volume)).await?.iter().filter(|it| is_staging(it)) {
            optional(cluster.delete_snapshot(staged.layer).await)?;
        }
        Ok(())
    }

    /// Makes the record that of a primary. A replica is from then on sent to its former source, starting at `point`.
    pub(super) async fn unlock(
        &self,
        inherited: &mut Inheritance,
        tracked: &mut Tracked,
        point: Option<&SnapshotInfo>,
        error: Option<String>,
    ) -> Result<()> {
        if let Some(limits) = tracked.limits.take() {
            let iops_limit = Some(limits.iops);
            let bandwidth_limit = Some(limits.bandwidth);
            let settings = Settings { iops_limit, bandwidth_limit, ..Settings::default() };
            let qos = std::mem::take(&mut tracked.qos);
            let tags = qos.to_tags();
            volumes::set(&self.site.cluster, tracked.id(), VolumeChange { template: None, settings, tags }).await?;
        }
        let mut has_source = false;
        if let (Role::Replica { peer }, Some(point)) = (&tracked.role, point) {
            has_source = self.site.store.get::<Peer>(&crate::peers::peer_key(peer)).await?.is_some();
            Box::pin(self.inherit(inherited, tracked, Label::from(&point.label), error)).await?;
            // The time orders two failovers that know nothing of each other.
            tracked.generation = Some(tracked.generation.unwrap_or(0).saturating_add(1).max(wall_ns()));
        }
        tracked.home = tracked.home.take().filter(|_| has_source);
        tracked.role = Role::Primary;
        tracked.succession = None;
        tracked.is_recovered = false;
        tracked.handover = None;
        tracked.forked_at = None;
        tracked.taken_at = None;
        tracked.newest = None;
        Ok(())
    }
}

/// `volume a` or `volumes a, b`.
pub(super) fn names(records: &[Tracked]) -> String {
    let names: Vec<&str> = records.iter().map(|it| it.name.as_str()).collect();
    format!("volume{} {}", if names.len() == 1 { "" } else { "s" }, names.join(", "))
}
