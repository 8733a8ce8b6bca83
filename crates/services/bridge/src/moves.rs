//! Moves of volumes to other clusters, as operators ask for them. The bridge does the work.

use crate::exports::{self, Export};
use crate::mirror::records::{Keys, LunIdentity};
use crate::net::link::IfBusy;
use crate::net::message::{Order, Purpose, Request};
use crate::replication::{check_bandwidth, outgoing};
use crate::site::Site;
use crate::tracked::Tracked;
use cairn_admin::dependents::{self, Operation};
use cairn_admin::{Error, Result, jobs};
use cairn_macros::boxed;
pub use cairn_records::moves::{Move, MoveState};
pub(crate) use cairn_records::moves::{PREFIX, key};
use cairn_service::{Batch, Store};
use cairn_types::{GlobalId, VolumeId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// In the description that starts a move, the id from which the volume's world-wide name derives. Hosts find a disk by
/// that name, so it moves along.
pub(crate) const IDENTITY_TAG: &str = "cairn.identity";

/// A move to start.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewMove {
    /// The volume.
    pub volume: String,
    /// The peer.
    pub to: String,
    /// Most bytes per second; 0 for no limit.
    #[serde(default)]
    pub bandwidth_limit: u64,
}

/// The last move of a volume.
#[boxed]
pub async fn get(store: &Store, volume: VolumeId) -> Result<Option<Move>> {
    Ok(store.get(&key(volume)).await?.map(|stored| stored.value))
}

/// The moves in progress, and those that began within the last day.
#[boxed]
pub async fn list(store: &Store) -> Result<Vec<Move>> {
    Ok(store.list(PREFIX).await?.into_iter().map(|stored| stored.value).collect())
}

pub(crate) async fn refuse_if_moving(site: &Site, volume: &Tracked) -> Result<()> {
    match get(&site.store, volume.id()).await?.filter(|it| it.state == MoveState::Copying) {
        Some(it) => Err(Error::Refused(format!("volume {} is moving to {}; cancel that first", volume.name, it.to))),
        None => Ok(()),
    }
}

/// Starts a move, or returns the same one if it is in progress. From then on the destination can attach the volume.
#[boxed]
pub async fn start(site: &Site, new: NewMove) -> Result<Move> {
    check_bandwidth(new.bandwidth_limit)?;
    let peer = site.peer_named(&new.to).await?;
    let volume = site.cluster.volume(&new.volume).await?.volume;
    let last = site.store.get::<Move>(&key(volume)).await?;
    let is_same = |it: &Move| it.state == MoveState::Copying && it.fingerprint == peer.fingerprint;
    if let Some(same) = last.as_ref().filter(|last| is_same(&last.value)) {
        return Ok(same.value.clone());
    }
    let tracked = site.primary(&volume.0.to_string()).await?;
    refuse_if_moving(site, &tracked).await?;
    site.refuse_if_too_large(&tracked).await?;
    dependents::check(&site.local, &site.info(volume).await?, Operation::Move).await?;
    let name = &tracked.name;
    site.refuse_reservations(volume, name).await?;
    if !outgoing(&site.store, Some(volume)).await?.is_empty() {
        return Err(Error::Refused(format!("volume {name} is replicated; end that first, or use a failover")));
    }
    let mut exported = exports::all(&site.store).await?;
    exported.retain(|export| export.volume == volume.0);
    if exported.iter().any(|it| it.peer != peer.fingerprint || it.layer.is_some() || it.read_only) {
        let others = "is exported to another peer or read-only, or a snapshot of it is exported";
        return Err(Error::Refused(format!("volume {name} {others}; withdraw that first")));
    }
    site.connect_home().await?;
    site.check_destination(&peer, std::slice::from_ref(&tracked), Purpose::Move).await?;
    let mut description = site.describe(&tracked).await?;
    let own = GlobalId { cluster: site.id(), id: volume.0 };
    let identity = site.store.get::<LunIdentity>(&Keys::of(volume).identity).await?;
    description.tags.insert(IDENTITY_TAG.to_owned(), identity.map_or(own.to_string(), |it| it.value.global_id));
    let prepare = Request::Prepare { volume: description, purpose: Purpose::Move };
    site.connect_with(&peer, IfBusy::Wait).await?.call(&prepare).await?;
    let export = Export { is_for_move: exported.is_empty(), ..Export::of(&tracked, &peer.fingerprint, false) };
    let started = Move {
        volume: tracked.name,
        volume_id: volume.0,
        global_id: tracked.global_id,
        to: peer.name,
        fingerprint: peer.fingerprint,
        state: MoveState::Copying,
        started_ns: cairn_env_real::clock::wall_ns(),
        bandwidth_limit: new.bandwidth_limit,
        sent_bytes: 0,
        error: None,
    };
    let batch = Batch::new().expect(key(volume), last.map_or(0, |last| last.revision));
    site.store.commit(batch.put(key(volume), &started).put(export.key(), &export)).await?;
    Ok(started)
}

/// Waits until a move has ended. `report` sees each of its changes.
pub async fn wait(site: &Site, volume: VolumeId, mut report: impl FnMut(&Move)) -> Result<Move> {
    let mut changes = site.handle.subscribe().await?;
    loop {
        let now = get(&site.store, volume).await?.ok_or_else(|| Error::NotFound("the move is gone".to_owned()))?;
        if now.state != MoveState::Copying {
            return Ok(now);
        }
        report(&now);
        changes.key_changed(&key(volume)).await?;
    }
}

/// Cancels a move that has not switched yet. The volume stays here, with all that was written through either cluster.
#[boxed]
pub async fn cancel(site: &Site, name: &str) -> Result<Move> {
    let volume = site.cluster.volume(name).await?.volume;
    let none = || Error::NotFound(format!("volume {name} is not moving out of this cluster"));
    get(&site.store, volume).await?.filter(|it| it.state == MoveState::Copying).ok_or_else(none)?;
    site.connect_home().await?.call(&Request::Order(Order::CancelMove { volume: volume.0 })).await?;
    get(&site.store, volume).await?.ok_or_else(none)
}

/// Cancels a job of any kind. It is here because the cancellation of a move needs the bridge.
#[boxed]
pub async fn cancel_job(local: &cairn_admin::Local, id: u64) -> Result<jobs::Job> {
    let Some(volume) = jobs::moving_volume(&local.cluster, id).await? else {
        return jobs::cancel_any(local, id).await;
    };
    cancel(&Site::new(local), &volume.0.to_string()).await?;
    jobs::get(&local.cluster, id).await
}

/// The protected snapshot from which a volume arrives in the peer. It exists from the switch to the end of the move.
#[derive(Serialize, Deserialize)]
pub(crate) struct Loan {
    pub layer: u64,
}

impl cairn_service::Record for Loan {}

pub(crate) fn loan_key(volume: VolumeId) -> String {
    format!("bridge/lent/{}", volume.0)
}
