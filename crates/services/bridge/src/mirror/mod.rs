//! Synchronous replication, as operators use it. Design: `docs/design/mirror.md`.
//!
//! Both sides are locked. The front end that holds the primary writes to both, and the bridge does so while none does.

mod plan;
mod point;
mod switch;
mod verify;

pub(crate) use cairn_peer::mirror::{message, records};

pub(crate) use plan::unmirrored;
pub use plan::{Destination, Plan, Switch};
pub use records::{Mirror, MirrorVerification, list};
pub(crate) use switch::not_forced;
pub use switch::{force, switchover};
pub use verify::{VerifyMirror, await_verification, verify};

use crate::manager::Registration;
use crate::net::message::{Order, Purpose, Reply, Request, expect_reply};
use crate::replication::{Schedule, outgoing};
use crate::site::{Site, unavailable};
use crate::tracked::Role;
use cairn_admin::{Error, Result};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::sleep;
use cairn_macros::boxed;
use cairn_mirror::{DirtyMap, Log, Standing};
use cairn_peer::mirror::message::PairRequests;
use cairn_records::locks::Mark;
use cairn_records::volumes::reservations_key;
use cairn_service::Batch;
use cairn_types::{GlobalId, VolumeId};
use cairn_wire::mds::Severity;
use message::{Action, MirrorReply};
use records::{LunIdentity, Pair, StoredLog};
use serde::Deserialize;
use std::time::Duration;
use utoipa::ToSchema;

/// Most mirrors of one cluster.
const MIRRORS_MAX: usize = 256;
/// How long the bridge tries to hand a volume over.
pub(crate) const SWITCH_TIME_MAX: Duration = Duration::from_secs(60);
/// A recovered side that is forced passes over this many generations, so that it outranks those which it has forgotten.
/// The number is even, which keeps its role.
pub(crate) const FORCED_RECOVERY_GENERATIONS: u64 = 1024;
/// How long a command waits for the sides to connect before it shows their state.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
pub(crate) const POLL: Duration = Duration::from_millis(50);

/// A mirror to create.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewMirror {
    /// The volume. It may be in use.
    pub volume: String,
    /// The peer that gets the secondary.
    pub to: String,
}

impl Site {
    /// Sends a request to the other side, and returns its generation.
    pub(crate) async fn ask_other_side(&self, pair: &Pair, action: Action) -> Result<u64> {
        let reply = self.connect(&self.peer(&pair.peer).await?).await?.call(&pair.request(action)).await?;
        expect_reply!(reply, Reply::Mirror(MirrorReply::Generation(it)) => it)
    }

    /// Reservations stay in their cluster, so an initiator that they keep out could write on the other side.
    pub(crate) async fn refuse_reservations(&self, volume: VolumeId, name: &str) -> Result<()> {
        if self.store.get::<Mark>(&reservations_key(volume)).await?.is_some() {
            return Err(Error::Refused(format!(
                "volume {name} has reservations, which do not follow it to a peer; have its initiators clear them first"
            )));
        }
        Ok(())
    }

    async fn pair_of(&self, name: &str) -> Result<Pair> {
        let pair = Pair::read(&self.store, self.cluster.volume(name).await?.volume).await?;
        pair.ok_or_else(|| Error::Refused(format!("volume {name} is not replicated synchronously")))
    }

    pub(crate) async fn pairs(&self, volumes: impl IntoIterator<Item = VolumeId>) -> Result<Vec<Pair>> {
        futures::future::try_join_all(volumes.into_iter().map(|volume| self.pair(volume))).await
    }

    /// The listing of these sides, in their order.
    async fn mirrors(&self, group: &[Pair]) -> Result<Vec<Mirror>> {
        let all = list(&self.store).await?;
        let deleted = |pair: &Pair| Error::NotFound(format!("the mirror of volume {} was deleted", pair.name));
        group
            .iter()
            .map(|pair| all.iter().find(|it| it.volume_id == pair.volume).cloned().ok_or_else(|| deleted(pair)))
            .collect()
    }

    /// The same after a change, which ends the link and the witness's cover for a moment.
    async fn steady_mirrors(&self, group: &[Pair]) -> Result<Vec<Mirror>> {
        let deadline = monotonic() + CONNECT_WAIT;
        let has_witness = Registration::witness(&self.store).await?.is_some();
        let is_steady = |it: &Mirror| match it.state {
            "in-sync" => it.automatic_failover || !has_witness,
            state => state == "copying" && it.generation == 1,
        };
        loop {
            let mirrors = self.mirrors(group).await?;
            if mirrors.iter().all(is_steady) || monotonic() > deadline {
                return Ok(mirrors);
            }
            sleep(POLL).await;
        }
    }
}

/// True when a volume of this name exists and is replicated synchronously.
#[boxed]
pub async fn exists(site: &Site, name: &str) -> Result<bool> {
    Ok(site.pair_named(name).await?.is_some())
}

/// Mirrors a volume to a peer. The first copy runs in the background.
#[boxed]
pub async fn create(site: &Site, new: NewMirror) -> Result<Mirror> {
    if exists(site, &new.volume).await? {
        return Err(Error::Exists(format!("volume {} has a mirror already", new.volume)));
    }
    let peer = site.peer_named(&new.to).await?;
    let mut tracked = site.primary(&new.volume).await?;
    let id = tracked.id();
    let name = tracked.name.clone();
    crate::moves::refuse_if_moving(site, &tracked).await?;
    let is_exported = crate::exports::all(&site.store).await?.iter().any(|it| it.volume == id.0 && it.layer.is_none());
    if is_exported || !outgoing(&site.store, Some(id)).await?.is_empty() {
        return Err(Error::Refused(format!("volume {name} is exported or replicated to a peer; end that first")));
    }
    if list(&site.store).await?.len() >= MIRRORS_MAX {
        return Err(Error::Refused(format!("a cluster has at most {MIRRORS_MAX} mirrors")));
    }
    site.refuse_reservations(id, &name).await?;
    crate::peers::check_bridge(site).await?;
    site.check_destination(&peer, std::slice::from_ref(&tracked), Purpose::Replica(Schedule::default())).await?;
    let volume = Box::new(site.describe(&tracked).await?);
    let group = volume.tags.get(cairn_policy::GROUP_TAG).cloned();
    let pair = Pair::new(&tracked, cairn_admin::access::new_id(), peer.fingerprint.clone(), true, group);
    let keys = pair.keys();
    let identity = match site.store.get::<LunIdentity>(&keys.identity).await? {
        Some(stored) => stored.value.global_id,
        None => GlobalId { cluster: site.id(), id: id.0 }.to_string(),
    };
    site.ask_other_side(&pair, Action::Create { volume, identity }).await?;
    tracked.role = Role::Mirrored;
    let log = StoredLog(Log { dirty: DirtyMap::everything(), ..Log::default() });
    let text = format!("volume {name} is mirrored to cluster {}", peer.name);
    let batch = pair.write(Batch::new()).put(keys.log, &log).delete(keys.holder).expect(reservations_key(id), 0);
    site.save_one(batch.event(Severity::Info, "BRG-4001", text), &mut tracked).await?;
    Ok(site.steady_mirrors(&[pair]).await?.remove(0))
}

/// Ends a mirror. The primary becomes an ordinary volume, and the secondary a stopped replica. Returns notes.
#[boxed]
pub async fn delete(site: &Site, name: &str) -> Result<Vec<String>> {
    let pair = site.pair_of(name).await?;
    if !pair.side.is_primary() {
        site.connect_home().await?.call(&Request::Order(Order::EndMirror { volume: pair.volume })).await?;
        return Ok(vec!["the primary goes on alone; end the mirror there too".to_owned()]);
    }
    let keys = pair.keys();
    let mut notes = Vec::new();
    let mut batch = Batch::new();
    match site.ask_other_side(&pair, Action::End).await {
        Ok(generation) if generation <= pair.side.generation => {}
        Ok(_) => return Err(Error::Refused(format!("the other cluster has taken volume {name} over"))),
        Err(error) => {
            // A secondary that still has its round would take over once this side stops reporting.
            let (log, revision) = pair.log(&site.store).await?;
            if log.standing != Standing::Alone {
                return Err(unavailable(format!("{error}. The secondary could still take over, so the mirror stays")));
            }
            batch = batch.expect(&keys.log, revision);
            notes.push(format!("the other cluster was not told, so end the mirror there too: {error}"));
        }
    }
    let mut tracked = site.tracked_by_id(pair.volume()).await?;
    tracked.role = Role::Primary;
    tracked.home = None;
    tracked.limits = None;
    tracked.qos = Default::default();
    let batch = keys.delete(batch.expect(&keys.pair, pair.revision));
    let text = format!("the mirror of volume {name} has ended");
    site.save_one(batch.event(Severity::Info, "BRG-4001", text), &mut tracked).await?;
    Ok(notes)
}
