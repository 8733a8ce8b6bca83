//! What a peer may do here: create replicas and stand-ins of its own volumes, and fill and prune those.

use super::Bridge;
use super::naming::Name;
use super::succession::forget_ended;
use crate::mirror::records::{Keys, LunIdentity};
use crate::moves::IDENTITY_TAG;
use crate::net::link::Link;
use crate::net::message::{Description, Label, Part, Purpose, Reply, VolumeState, parse_id};
use crate::peers::Peer;
use crate::replication::{LastTest, Outgoing, Schedule, is_point_of_any_pair, outgoing_key, test_key};
use crate::site::{optional, unavailable};
use crate::tracked::{self, Role, Tracked};
use cairn_admin::locks::{self, GLOBAL_ID_TAG, Mark};
use cairn_admin::placement::{Layout, Placement};
use cairn_admin::qos::{self, FAST_TIER, Qos};
use cairn_admin::snapshot_protection::Protected;
use cairn_admin::transfer::{Intake, Piece, progress_key};
use cairn_admin::{Error, Result, config, keys, license, sectors, volumes};
use cairn_env::block::{BlockDevice, BlockOp};
use cairn_policy::GROUP_TAG;
use cairn_service::Batch;
use cairn_types::{InodeId, VolumeId, format_size};
use cairn_wire::mds::catalog::{Limits, Settings, VolumeChange};
use cairn_wire::mds::encryption::{KEY_TAG, KeyId};
use cairn_wire::mds::layers::{ChainOf, SnapshotLabel};
use cairn_wire::mds::projects::PROJECT_TAG;

/// Largest header and payload of a part of a snapshot.
const PART_LIMITS: (usize, usize) = (256, 1 << 20);

/// The same answer whether the volume exists or not.
pub(super) fn not_shared() -> Error {
    Error::Forbidden("it does not share that volume with this cluster in that way".to_owned())
}

/// The key which says that a volume was deleted here while the peer had a copy of it.
pub(super) fn deleted_key(peer: &str, global_id: &str) -> String {
    format!("bridge/deleted/{peer}/{global_id}")
}

/// Where a described volume goes.
enum Place {
    Existing(Box<Tracked>),
    New(Name),
}

impl Bridge {
    /// True when this cluster replicates a volume to the peer whenever it has the primary.
    pub(super) async fn sends(&self, volume: VolumeId, peer: &Peer) -> Result<bool> {
        Ok(self.site.store.get::<Outgoing>(&outgoing_key(volume, &peer.fingerprint)).await?.is_some())
    }

    /// A replica would be useless without its key, and a move serves the volume from here at once.
    pub(super) async fn check_key(&self, id: KeyId, purpose: Purpose) -> Result<()> {
        if matches!(purpose, Purpose::Export { .. }) {
            return Ok(());
        }
        let key = match keys::find(&self.site.local, &id.to_string()).await {
            Err(error) if error.is_not_found() => {
                return Err(Error::Refused(format!("it does not have key {id}; add it there with `cairn key import`")));
            }
            found => found?,
        };
        if purpose == Purpose::Move {
            key.open(&self.site.local.client).await?;
        }
        Ok(())
    }

    async fn place(&self, peer: &Peer, volume: &Description, purpose: Purpose) -> Result<Place> {
        let site = &self.site;
        let name = &volume.name;
        let found = site.find(&volume.global_id).await?;
        let is_filled = |it: &Tracked| it.source().is_none() || matches!(it.role, Role::Replica { .. });
        if let Some(template) = volume.template.as_ref().filter(|_| !found.as_ref().is_some_and(is_filled))
            && !site.cluster.templates().await?.iter().any(|(name, _)| name == template)
        {
            return Err(Error::Refused(format!("it has no template `{template}`; create that there first")));
        }
        if let Some(encryption) = volume.encryption {
            self.check_key(encryption.key, purpose).await?;
        } else if !matches!(purpose, Purpose::Export { .. })
            && found.as_ref().is_none_or(|it| matches!(it.role, Role::Remote { is_arriving: false, .. }))
            && cairn_admin::inheritance::root_key(&site.cluster).await?.is_some()
        {
            return Err(Error::Refused(format!(
                "it encrypts new volumes, and volume {name} is not encrypted; copy it to an encrypted volume first, or \
                 run `cairn file set -p / encryption=none` there until the transfer has begun"
            )));
        }
        if let Some(tracked) = found {
            let is_allowed = match (&tracked.role, purpose) {
                (Role::Replica { peer: from }, Purpose::Replica(_)) => {
                    *from == peer.fingerprint || self.is_successor(&tracked, peer, volume).await?
                }
                (Role::Remote { peer: from, .. }, Purpose::Export { .. } | Purpose::Move) => *from == peer.fingerprint,
                // The sender learns that both sides are writable.
                (Role::Primary | Role::Switching { .. }, Purpose::Replica(_)) => self.sends(tracked.id(), peer).await?,
                _ => false,
            };
            if !is_allowed {
                return Err(Error::Refused(format!("it has volume {name} in another role, or from another cluster")));
            }
            crate::moves::refuse_if_moving(site, &tracked).await?;
            return Ok(Place::Existing(Box::new(tracked)));
        }
        self.choose_name(peer, volume, purpose).await.map(Place::New)
    }

    pub(super) async fn check(&self, peer: &Peer, volume: &Description, purpose: Purpose, size: u64) -> Result<()> {
        if matches!(self.place(peer, volume, purpose).await?, Place::Existing(it) if it.is_replica_of(&peer.fingerprint))
        {
            return Ok(());
        }
        let stat = cairn_admin::cluster::stat(&self.site.local.client).await?;
        let templates = self.site.cluster.templates().await?;
        let template = templates.iter().find(|(name, _)| Some(name) == volume.template.as_ref());
        let client = &self.site.local.client;
        let defaults = template.map(|it| it.1).unwrap_or_default();
        let root = Placement::of_inode(client, InodeId::ROOT).await?;
        Layout::fetch(client).await?.require_writable(root, &placement(volume, purpose).settings.or(defaults))?;
        let redundancy = template.and_then(|(_, settings)| settings.redundancy).or(volume.settings.redundancy);
        let needed = size.saturating_mul(redundancy.map_or(3, |it| it.replicas().into()));
        if needed > stat.capacity.saturating_sub(stat.used) {
            return Err(Error::Refused(format!("it lacks the space for {} with redundancy", format_size(needed))));
        }
        // The quota never stops the bridge's writes, so it applies here, before a replication or a move begins.
        let quota = license::quota(&config::values(&self.site.local.client).await?);
        if quota.is_some_and(|quota| stat.used.saturating_add(needed) > quota) {
            let size = format_size(needed);
            return Err(Error::Refused(format!("its capacity quota leaves no space for {size} with redundancy")));
        }
        Ok(())
    }

    /// Creates or updates this side of a volume.
    pub(super) async fn prepare(&self, peer: &Peer, volume: &Description, purpose: Purpose) -> Result<VolumeState> {
        // The request of an interrupted round may still be creating the same volume.
        let placing = self.placing.lock().await;
        let id = match self.place(peer, volume, purpose).await? {
            // It is no rival, so the peer must not stop its machine.
            Place::Existing(tracked) if tracked.is_unconfirmed_primary() => {
                return Err(Error::Refused(format!(
                    "its metadata was recovered from a backup in which it has the primary of volume {}; run \
                     `cairn replication failback --prepare` there",
                    volume.name
                )));
            }
            Place::Existing(mut tracked) if tracked.source().is_none() => {
                drop(placing);
                // This side may be unable to reach the peer and ask.
                let generation = volume.succession.as_ref().map_or(0, |it| it.generation);
                if tracked.forked_at.is_none() && generation > tracked.generation.unwrap_or(0) {
                    Box::pin(self.supersede(&mut tracked, peer, generation)).await?;
                }
                // A request from before this side took over is no news.
                if volume.succession.as_ref().is_none_or(|it| it.generation >= tracked.generation.unwrap_or(0)) {
                    self.recheck(&tracked, peer).await?;
                }
                return self.state(&tracked).await;
            }
            Place::Existing(tracked) => {
                drop(placing);
                Box::pin(self.check_source_has_yielded(&tracked, peer)).await?;
                tracked.id()
            }
            Place::New(name) => {
                let id = self.create(peer, volume, purpose, self.vacate(name).await?).await?;
                drop(placing);
                id
            }
        };
        // A transfer that still has the volume belongs to a connection that its sender has given up.
        let _claim = self.claims.seize([id]).await;
        let Place::Existing(old) = self.place(peer, volume, purpose).await? else { return Err(not_shared()) };
        if old.source().is_none() {
            return self.state(&old).await;
        }
        let mut new = Tracked { handover: None, role: role_for(peer, purpose), ..(*old).clone() };
        if let Purpose::Replica(schedule) = purpose {
            if std::mem::take(&mut new.is_recovered) {
                Box::pin(self.keep_own_writes(&old)).await?;
            }
            new.schedule = schedule;
            new.succession = volume.succession.clone();
            new.generation = new.generation.max(volume.succession.as_ref().map(|it| it.generation));
            Box::pin(self.follow_name(&mut new, peer, volume)).await?;
        }
        if !matches!(purpose, Purpose::Export { .. }) {
            let Settings { iops_limit, bandwidth_limit, .. } = volume.settings;
            new.limits = Some(Limits { iops: iops_limit.unwrap_or(0), bandwidth: bandwidth_limit.unwrap_or(0) });
            volume.qos.check()?;
            new.qos = volume.qos.limits();
            new.group = volume.tags.get(GROUP_TAG).cloned();
            self.follow(&new, volume, purpose == Purpose::Move && old.role != new.role).await?;
        }
        let name = tracked::get(&self.site.store, id).await?.map(|stored| stored.name);
        if new != *old || name.as_ref() != Some(&new.name) {
            self.site.save_one(forget_ended(&old, &new), &mut new).await?;
        }
        let mut state = self.state(&new).await?;
        state.takes_rest = purpose == Purpose::Move;
        if let Some(succession) = &volume.succession {
            state.mates = Box::pin(self.mates(&new)).await?;
            if let Some(tag) = succession.rule.as_ref().filter(|_| new.home.as_ref() == Some(&peer.fingerprint)) {
                state.refuses_rule = !Box::pin(self.has_agreed_to_rule(peer, tag)).await?;
            }
        }
        Ok(state)
    }

    /// The peer acts as the primary of a volume that is writable here. The error has the replication checked now.
    async fn recheck(&self, tracked: &Tracked, peer: &Peer) -> Result<()> {
        let key = crate::replication::outgoing_key(tracked.id(), &peer.fingerprint);
        let out = self.site.store.get::<crate::replication::Outgoing>(&key).await?;
        if out.is_some_and(|out| out.value.error.is_none()) {
            self.update(&key, |out| out.error = Some(format!("cluster {} has taken over", peer.name))).await?;
        }
        Ok(())
    }

    /// Gives a volume the tags of its source, and with `place` its placement.
    pub(super) async fn follow(&self, tracked: &Tracked, source: &Description, place: bool) -> Result<()> {
        let cluster = &self.site.cluster;
        let mut tags = source.tags.clone();
        let mut old = cluster.details(&[tracked.id()]).await?.remove(0).tags;
        old.remove(KEY_TAG);
        // Each cluster has its own projects.
        old.remove(PROJECT_TAG);
        tags.remove(PROJECT_TAG);
        tags.remove(GLOBAL_ID_TAG);
        tags.remove(IDENTITY_TAG);
        tags.extend(old.get_key_value(GLOBAL_ID_TAG).map(|(key, value)| (key.clone(), value.clone())));
        if let Some(size) = old.get(sectors::TAG).filter(|_| tracked.role == Role::Mirrored) {
            // The description may be older than the first export here.
            tags.entry(sectors::TAG.to_owned()).or_insert_with(|| size.clone());
        }
        Qos::take(&mut tags);
        let present = Qos::take(&mut old);
        // Limits would slow the transfers. Each side of a mirror keeps its own.
        let mut resets = if tracked.role == Role::Mirrored { Qos::default() } else { present.lifted() };
        if place && source.template.is_none() {
            if source.qos.get(FAST_TIER).is_none() && present.get(FAST_TIER).is_some() {
                resets.set(FAST_TIER, 0);
            }
            if !source.is_compressed && present.compression().is_some() {
                resets = resets.with_compression(Some(qos::Compression::None));
            }
        }
        if tags == old && !place && resets.is_empty() {
            return Ok(());
        }
        let mut change = if place { placement(source, Purpose::Move) } else { VolumeChange::default() };
        change.settings.chunk_size = place.then_some(self.site.info(tracked.id()).await?.chunk_size);
        change.tags.extend(resets.to_tags());
        change.tags.extend(old.keys().filter(|key| !tags.contains_key(*key)).map(|key| (key.clone(), None)));
        change.tags.extend(tags.into_iter().map(|(key, value)| (key, Some(value))));
        volumes::set(cluster, tracked.id(), change).await?;
        if place && source.template.is_some() {
            qos::lift_limits(cluster, tracked.id()).await?;
        }
        Ok(())
    }

    /// The volume gets its name only when it is locked.
    async fn create(&self, peer: &Peer, volume: &Description, purpose: Purpose, name: String) -> Result<VolumeId> {
        let site = &self.site;
        let temporary = format!(".incoming-{}", volume.global_id);
        let id = match optional(site.cluster.volume(&temporary).await)? {
            Some(left)
                if left.chunks == 0
                    && site.cluster.encryption(ChainOf::Volume(left.volume)).await? == volume.encryption =>
            {
                left.volume
            }
            _ => {
                let mut change = placement(volume, purpose);
                change.tags.push((GLOBAL_ID_TAG.to_owned(), Some(volume.global_id.clone())));
                let sector_size = volume.tags.get(sectors::TAG).cloned();
                change.tags.extend(sector_size.map(|size| (sectors::TAG.to_owned(), Some(size))));
                volumes::create_copy(&site.cluster, Some(temporary), volume.size, volume.encryption, change).await?
            }
        };
        // A plain peer can bring back only what this cluster has sent to it.
        let may_return = peer.is_member
            || site.store.get::<Mark>(&deleted_key(&peer.fingerprint, &volume.global_id)).await?.is_some();
        let is_theirs = volume.is_home || !may_return || parse_id(&volume.global_id)?.cluster != site.id();
        let home = is_theirs.then(|| peer.fingerprint.clone());
        let role = role_for(peer, purpose);
        let mut tracked = Tracked { role, home, ..Tracked::new(id, volume.global_id.clone(), name.clone()) };
        let mut batch = Batch::new().put(tracked.alias_key(), &Mark {});
        if let Some(global_id) = volume.tags.get(IDENTITY_TAG).filter(|_| purpose == Purpose::Move).cloned() {
            batch = batch.put(Keys::of(id).identity, &LunIdentity { global_id });
        }
        site.save_one(batch, &mut tracked).await?;
        volumes::rename(&site.cluster, id, name).await?;
        Ok(id)
    }

    async fn state(&self, tracked: &Tracked) -> Result<VolumeState> {
        let snapshots = self.site.snapshots(tracked.id()).await?;
        let is_primary = tracked.source().is_none();
        Ok(VolumeState {
            // The names of a primary's snapshots are not the peer's business.
            snapshots: snapshots.iter().filter(|_| !is_primary).map(|it| Label::from(&it.label)).collect(),
            is_primary,
            is_in_use: is_primary && self.has_clients(tracked).await?,
            forked_at: tracked.forked_at.clone(),
            knows_succession: true,
            unsent: Vec::new(),
            last_test: None,
            name: None,
            generation: tracked.generation.filter(|_| is_primary),
            is_recovered: tracked.is_recovered,
            source_generation: None,
            has_other_source: false,
            mates: Vec::new(),
            refuses_rule: false,
            takes_rest: false,
        })
    }

    pub(super) async fn inspect(&self, peer: &Peer, global_id: &str) -> Result<VolumeState> {
        let tracked = self.site.find(global_id).await?.ok_or_else(not_shared)?;
        let is_shared = tracked.is_replica_of(&peer.fingerprint) || self.sends(tracked.id(), peer).await?;
        if !is_shared {
            return Err(not_shared());
        }
        let mut state = self.state(&tracked).await?;
        state.last_test = self.site.store.get::<LastTest>(&test_key(tracked.id())).await?.map(|it| it.value);
        let is_following = tracked.is_replica_of(&peer.fingerprint);
        state.source_generation = is_following.then(|| tracked.generation.unwrap_or(0));
        state.has_other_source = !is_following && !state.is_primary;
        state.name = state.is_primary.then(|| tracked.name.clone());
        if state.is_primary && state.forked_at.is_some() {
            state.unsent = self.complete_group(peer, &mut vec![tracked]).await?;
        }
        Ok(state)
    }

    /// A volume that the peer fills. Check again under a claim.
    async fn filled_by(&self, peer: &Peer, global_id: &str) -> Result<Tracked> {
        let is_theirs = |it: &Tracked| it.is_replica_of(&peer.fingerprint) || it.is_arriving_from(&peer.fingerprint);
        self.site.find(global_id).await?.filter(is_theirs).ok_or_else(not_shared)
    }

    pub(super) async fn receive(
        &self,
        peer: &Peer,
        link: &mut Link,
        global_id: &str,
        label: Label,
        size: u64,
        base: Option<String>,
    ) -> Result<()> {
        let site = &self.site;
        let base = base.as_deref().map(parse_id).transpose()?;
        let claim = self.claims.seize([self.filled_by(peer, global_id).await?.id()]).await;
        let mut tracked = self.filled_by(peer, global_id).await?;
        let snapshot = SnapshotLabel {
            name: label.name.clone(),
            id: parse_id(&label.id)?,
            created_ns: label.created_ns.as_nanos(),
        };
        if let Some(same) = site.snapshots(tracked.id()).await?.iter().find(|it| it.label.id == snapshot.id) {
            // It was renamed while its volume moves.
            if tracked.is_arriving_from(&peer.fingerprint) {
                site.cluster.rename_snapshot(same.layer, &label.name).await?;
            }
            return Ok(());
        }
        let mut intake = Intake::begin(&site.cluster, &site.store, tracked.id(), snapshot, size, base).await?;
        let mut revoked = std::pin::pin!(self.revoked(&peer.fingerprint));
        let filled = async {
            link.writer.send(&Reply::Offset(intake.offset())).await?;
            loop {
                let part = tokio::select! {
                    biased;
                    () = &mut revoked => Err(unavailable("it has removed this peer")),
                    part = claim.yielding(link.reader.read::<Part>(PART_LIMITS)) => part,
                };
                match part? {
                    (Part::Data(offset), data) => intake.write(Piece::Data(offset, data)).await?,
                    (Part::Zero(offset, len), _) => intake.write(Piece::Zero(offset, len)).await?,
                    (Part::End, _) => return Ok::<_, Error>(()),
                }
            }
        };
        if let Err(error) = filled.await {
            return intake.suspend().await.and(Err(error));
        }
        Box::pin(intake.finish()).await?;
        tracked.newest = Some(label);
        site.save_one(Batch::new(), &mut tracked).await
    }

    pub(super) async fn prune(&self, peer: &Peer, global_id: &str, names: &[String]) -> Result<()> {
        let _claim = self.claims.wait([self.filled_by(peer, global_id).await?.id()]).await;
        let tracked = self.filled_by(peer, global_id).await?;
        let is_all_theirs = tracked.home.is_some() || tracked.is_arriving_from(&peer.fingerprint);
        let protected = Protected::read(&self.site.cluster, Some(tracked.id())).await?;
        let is_named =
            |it: &&cairn_wire::mds::layers::SnapshotInfo| names.contains(&it.label.name) && !protected.contains(it);
        let snapshots = self.site.snapshots(tracked.id()).await?;
        let mut expired = Vec::from_iter(snapshots.iter().filter(is_named));
        // A volume that has failed over keeps the snapshots that its own cluster took.
        expired.retain(|snapshot| is_all_theirs || is_point_of_any_pair(&snapshot.label.name));
        if tracked.is_replica_of(&peer.fingerprint) {
            // The peer does not know of a hold or a reader here. It asks again in each round.
            expired = self.site.local.clock().await?.deletable("the retention of recovery points", expired);
            return cairn_admin::snapshot_readers::delete_unread(&self.site.local, expired).await.map(drop);
        }
        for snapshot in expired {
            optional(self.site.cluster.delete_snapshot(snapshot.layer).await)?;
        }
        Ok(())
    }

    pub(super) async fn stop_replica(&self, peer: &Peer, global_id: &str) -> Result<()> {
        let Some(tracked) = self.site.find(global_id).await?.filter(|it| it.is_replica_of(&peer.fingerprint)) else {
            return Ok(());
        };
        let _claim = self.claims.seize([tracked.id()]).await;
        let mut tracked =
            Tracked { schedule: Schedule::default(), succession: None, ..self.filled_by(peer, global_id).await? };
        self.site.save_one(Batch::new(), &mut tracked).await
    }

    pub(super) async fn withdraw(&self, peer: &Peer, global_id: &str, is_exported: bool) -> Result<()> {
        let is_theirs = |it: &Tracked| matches!(&it.role, Role::Remote { peer: from, .. } if *from == peer.fingerprint);
        let Some(tracked) = self.site.find(global_id).await?.filter(is_theirs) else { return Ok(()) };
        let _claim = self.claims.seize([tracked.id()]).await;
        let mut tracked = self.site.find(global_id).await?.filter(is_theirs).ok_or_else(not_shared)?;
        // Until its own move has ended, this side may have the only data.
        crate::moves::refuse_if_moving(&self.site, &tracked).await?;
        if !is_exported {
            return self.delete(&tracked).await;
        }
        tracked.role = role_for(peer, Purpose::Export { read_only: false });
        self.site.save_one(Batch::new(), &mut tracked).await?;
        self.clear(tracked.id()).await
    }

    pub(super) async fn delete(&self, tracked: &Tracked) -> Result<()> {
        let site = &self.site;
        let info = self.site.info(tracked.id()).await?;
        volumes::remove(&site.local, &info, &site.cluster.snapshots(Some(info.volume)).await?).await?;
        self.forget(tracked).await
    }

    /// Deletes the records of a volume that no longer exists.
    pub(super) async fn forget(&self, tracked: &Tracked) -> Result<()> {
        let batch =
            Batch::new().delete(tracked::key(tracked.id())).delete(tracked.alias_key()).delete(test_key(tracked.id()));
        self.site.store.commit(locks::set(batch.delete(progress_key(tracked.id())), tracked.id(), false)).await?;
        Ok(())
    }

    /// Frees the data and the snapshots of a locked volume.
    pub(super) async fn clear(&self, volume: VolumeId) -> Result<()> {
        let cluster = &self.site.cluster;
        let store = &self.site.store;
        locks::enter(store, volume).await?;
        store.commit(Batch::new().delete(progress_key(volume))).await?;
        let snapshots = cluster.snapshots(Some(volume)).await?;
        // The later ones then have no child, and are dropped without a merge.
        if let Some(oldest) = snapshots.first() {
            cluster.rollback(oldest).await?;
        }
        let head = cluster.open_stored(ChainOf::Volume(volume), false).await?;
        head.run(BlockOp::Discard { offset: 0, len: head.size() }).await?;
        head.close().await?;
        for snapshot in snapshots.iter().rev() {
            cluster.delete_snapshot(snapshot.layer).await?;
        }
        Ok(())
    }
}

fn role_for(peer: &Peer, purpose: Purpose) -> Role {
    let peer = peer.fingerprint.clone();
    match purpose {
        Purpose::Replica(_) => Role::Replica { peer },
        Purpose::Export { read_only } => Role::Remote { peer, read_only, is_arriving: false },
        Purpose::Move => Role::Remote { peer, read_only: false, is_arriving: true },
    }
}

/// This cluster's template of the same name decides. Without one, a move keeps its placement and a replica does not.
fn placement(source: &Description, purpose: Purpose) -> VolumeChange {
    let is_kept = source.template.is_none() && purpose == Purpose::Move;
    let kept = if is_kept { source.settings } else { Settings::default() };
    let qos = source.qos.placement().with_compression(source.is_compressed.then_some(qos::Compression::Zstd));
    let tags = if is_kept { qos.to_tags() } else { Vec::new() };
    let chunk_size = source.settings.chunk_size;
    let none = Some(0);
    let settings = Settings { chunk_size, iops_limit: none, bandwidth_limit: none, ..kept };
    VolumeChange { template: source.template.clone(), settings, tags }
}
