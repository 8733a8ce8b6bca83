//! Synchronous replication, as operators use it. Design: `docs/design/mirror.md`.
//!
//! Both sides are locked. The front end that holds the primary writes to both, and the bridge does so while none does.

pub(crate) use cairn_peer::mirror::{message, records};

pub use records::{Mirror, list};

use crate::net::message::{Order, Purpose, Reply, Request, expect_reply};
use crate::replication::{Schedule, outgoing};
use crate::site::{Site, unavailable};
use crate::tracked::Role;
use cairn_admin::dependents::{self, Operation};
use cairn_admin::{Error, Result};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::sleep;
use cairn_mirror::{DirtyMap, Log, Side, Standing};
use cairn_service::Batch;
use cairn_types::{GlobalId, VolumeId};
use cairn_wire::mds::Severity;
use message::{Action, MirrorReply};
use records::{Content, LunIdentity, Pair, StoredLog};
use serde::Deserialize;
use std::time::Duration;
use utoipa::ToSchema;

/// Most mirrors of one cluster.
const MIRRORS_MAX: usize = 256;
/// How long the bridge tries to hand a volume over.
pub(crate) const SWITCH_TIME_MAX: Duration = Duration::from_secs(60);
/// How long a command waits for the sides to connect before it shows their state.
const CONNECT_WAIT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(50);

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

    async fn pair_of(&self, name: &str) -> Result<Pair> {
        let pair = Pair::read(&self.store, self.cluster.volume(name).await?.volume).await?;
        pair.ok_or_else(|| Error::Refused(format!("volume {name} is not replicated synchronously")))
    }

    async fn mirror(&self, volume: VolumeId) -> Result<Mirror> {
        let found = list(&self.store).await?.into_iter().find(|it| it.volume_id == volume.0);
        found.ok_or_else(|| Error::NotFound(format!("the mirror of {volume} was deleted")))
    }

    /// The same after a change, which ends the link for a moment.
    async fn connected_mirror(&self, volume: VolumeId) -> Result<Mirror> {
        let deadline = monotonic() + CONNECT_WAIT;
        loop {
            let mirror = self.mirror(volume).await?;
            if matches!(mirror.state, "in-sync" | "copying") || monotonic() > deadline {
                return Ok(mirror);
            }
            sleep(POLL).await;
        }
    }

    /// Asks the holder of a primary to hand it over.
    pub(crate) async fn begin_switchover(&self, pair: &Pair) -> Result<()> {
        let Mirror { volume, state, .. } = self.mirror(pair.volume()).await?;
        if !pair.side.is_primary() || !matches!(state, "in-sync" | "switching") {
            return Err(Error::Refused(format!("volume {volume} is {state}; a switchover needs both sides in sync")));
        }
        dependents::check(&self.local, &self.info(pair.volume()).await?, Operation::Switchover).await?;
        self.store.commit(Pair { is_switching: true, ..pair.clone() }.write(Batch::new())).await?;
        Ok(())
    }
}

/// True when a volume of this name exists and is replicated synchronously.
pub async fn exists(site: &Site, name: &str) -> Result<bool> {
    Ok(site.pair_named(name).await?.is_some())
}

/// Mirrors a volume to a peer. The first copy runs in the background.
pub async fn create(site: &Site, new: NewMirror) -> Result<Mirror> {
    if exists(site, &new.volume).await? {
        return Err(Error::Exists(format!("volume {} has a mirror already", new.volume)));
    }
    let (peer, mut tracked) = (site.peer_named(&new.to).await?, site.primary(&new.volume).await?);
    let (id, name) = (tracked.id(), tracked.name.clone());
    crate::moves::refuse_if_moving(site, &tracked).await?;
    let is_exported = crate::exports::all(&site.store).await?.iter().any(|it| it.volume == id.0 && it.layer.is_none());
    if is_exported || !outgoing(&site.store, Some(id)).await?.is_empty() {
        return Err(Error::Refused(format!("volume {name} is exported or replicated to a peer; end that first")));
    }
    if list(&site.store).await?.len() >= MIRRORS_MAX {
        return Err(Error::Refused(format!("a cluster has at most {MIRRORS_MAX} mirrors")));
    }
    crate::peers::check_bridge(site).await?;
    site.check_destination(&peer, std::slice::from_ref(&tracked), Purpose::Replica(Schedule::default())).await?;
    let pair = Pair {
        volume: id.0,
        id: cairn_admin::access::new_id(),
        global_id: tracked.global_id.clone(),
        name: name.clone(),
        peer: peer.fingerprint.clone(),
        side: Side::new(1, true),
        content: Content::Consistent,
        is_switching: false,
        released: None,
        forced: None,
        revision: 0,
    };
    let keys = pair.keys();
    let identity = match site.store.get::<LunIdentity>(&keys.identity).await? {
        Some(stored) => stored.value.global_id,
        None => GlobalId { cluster: site.id(), id: id.0 }.to_string(),
    };
    site.ask_other_side(&pair, Action::Create { volume: Box::new(site.describe(&tracked).await?), identity }).await?;
    tracked.role = Role::Mirrored;
    let log = StoredLog(Log { dirty: DirtyMap::everything(), ..Log::default() });
    let text = format!("volume {name} is mirrored to cluster {}", peer.name);
    let batch = pair.write(Batch::new()).put(keys.log, &log).delete(keys.holder);
    site.save_one(batch.event(Severity::Info, "BRG-4001", text), &mut tracked).await?;
    site.connected_mirror(id).await
}

/// Makes the secondary the primary, with nothing lost. Clients of the old primary lose the volume.
pub async fn switchover(site: &Site, name: &str) -> Result<Mirror> {
    let old = site.pair_of(name).await?;
    if old.side.is_primary() {
        site.begin_switchover(&old).await?;
    } else {
        let failed = |error| unavailable(format!("{error}. If that cluster is lost, use `failover --force`"));
        site.ask_other_side(&old, Action::Switch).await.map_err(|error| match error {
            Error::Service(_) => failed(error),
            refused => refused,
        })?;
    }
    let deadline = monotonic() + SWITCH_TIME_MAX + Duration::from_secs(5);
    loop {
        let now = site.pair(old.volume()).await?;
        if now.side.generation > old.side.generation {
            let told = site.ask_other_side(&now, Action::Compare).await;
            told.map_err(|error| unavailable(format!("{error}. The switchover completes when the link is back")))?;
            return site.connected_mirror(old.volume()).await;
        }
        if (old.side.is_primary() && !now.is_switching) || monotonic() > deadline {
            return Err(unavailable(format!("volume {name} has not switched; see `cairn replication list`")));
        }
        sleep(POLL).await;
    }
}

/// Makes this side serve without the other side and the witness. It is refused while the other side is alive.
pub async fn force(site: &Site, name: &str) -> Result<Mirror> {
    let volume = site.pair_of(name).await?.volume;
    site.connect_home().await?.call(&Request::Order(Order::ForceMirror { volume })).await?;
    site.mirror(VolumeId(volume)).await
}

/// Ends a mirror. The primary becomes an ordinary volume, and the secondary a stopped replica. Returns notes.
pub async fn delete(site: &Site, name: &str) -> Result<Vec<String>> {
    let pair = site.pair_of(name).await?;
    if !pair.side.is_primary() {
        site.connect_home().await?.call(&Request::Order(Order::EndMirror { volume: pair.volume })).await?;
        return Ok(vec!["the primary goes on alone; end the mirror there too".to_owned()]);
    }
    let (keys, mut notes, mut batch) = (pair.keys(), Vec::new(), Batch::new());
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
    (tracked.role, tracked.home, tracked.limits) = (Role::Primary, None, None);
    let batch = keys.delete(batch.expect(&keys.pair, pair.revision));
    let text = format!("the mirror of volume {name} has ended");
    site.save_one(batch.event(Severity::Info, "BRG-4001", text), &mut tracked).await?;
    Ok(notes)
}
