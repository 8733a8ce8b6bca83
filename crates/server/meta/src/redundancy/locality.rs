//! Locality: a chunk has one replica on the host that holds its volume. See `docs/design/locality.md`.
//!
//! Nothing is stored for it. The *home* of a volume is the host of its exclusive lease holder. A disk there takes a
//! replica while it stays clearly below a ceiling, and keeps it up to that ceiling. So balancing never moves away what
//! would be brought back.

use crate::command::Answer;
use crate::redundancy::placement::{self, PlacementRequest};
use crate::redundancy::rebalance::{GAP, MOVES, WHOLE, fill, filled};
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::record::{Chunk, ChunkState, Inode, Policy, SessionState, Standing};
use crate::storage::versioned::DataRole;
use cairn_types::{ClientId, CsId, HostId, InodeId, VolumeId};
use cairn_wire::mds::locality::{FOLLOW_MAX, Following, LEVEL};
pub(crate) use cairn_wire::mds::parameters::LOCALITY as ENABLED;
use cairn_wire::mds::{MdsError, MdsReply};
use std::collections::{BTreeMap, BTreeSet};

/// A wider `mds.rebalance.gap` does not raise the ceiling further.
const GAP_PER_CENT_MAX: u64 = 20;

/// The host on which a volume is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Home(HostId);

/// The fill of a disk, in basis points, up to which it takes local replicas and up to which it keeps them.
struct Ceiling {
    takes: u64,
    keeps: u64,
    /// The replicas and the bytes of capacity of the whole tier.
    tier: (u64, u64),
}

/// What became of one hot chunk.
enum Step {
    Started,
    /// It is moving, or the disks that could take it are making other replicas.
    Waits,
    Declined,
}

pub(crate) fn is_enabled<K: Kv>(meta: &Meta<K>) -> bool {
    meta.level() >= LEVEL && meta.config(ENABLED) != 0
}

/// True for a disk that is too full to keep replicas for their locality.
pub(crate) fn is_overfull<K: Kv>(meta: &Meta<K>, cs: CsId) -> bool {
    let server = &meta.servers[&cs];
    filled(&server.stats) > Ceiling::of(meta, server.tier).keeps
}

/// True for a disk that is halfway from there to full. Its local replicas cannot wait for other moves.
pub(crate) fn is_filling_up<K: Kv>(meta: &Meta<K>, cs: CsId) -> bool {
    let server = &meta.servers[&cs];
    filled(&server.stats) > Ceiling::of(meta, server.tier).keeps.midpoint(usable(meta))
}

/// The fill, in basis points, at which the margin for repair begins.
fn usable<K: Kv>(meta: &Meta<K>) -> u64 {
    WHOLE - meta.config("mds.alloc.fill_margin") * WHOLE / 100
}

/// The volume whose lease counts for a data volume. Shards and drafts have none.
fn owner_of<K: Kv>(meta: &Meta<K>, data: VolumeId) -> Option<VolumeId> {
    match meta.role(data) {
        None => Some(data),
        Some(DataRole::Layer(layer)) => meta.layer(layer).ok().map(|layer| layer.volume),
        Some(DataRole::NextHead(volume)) => Some(volume),
        Some(DataRole::Draft | DataRole::Shard(..)) => None,
    }
}

impl Home {
    /// The home of a data volume; none while locality is off, or nobody holds the volume for writing.
    pub fn of<K: Kv>(meta: &Meta<K>, data: VolumeId) -> Option<Self> {
        if !is_enabled(meta) {
            return None;
        }
        let head = meta.head_data(owner_of(meta, data)?);
        let holder = meta.record::<Inode>(&keys::inode(InodeId(head.0)))?.lease.exclusive?;
        let session = meta.sessions.get(&holder).filter(|session| session.state == SessionState::Live)?;
        Some(Self(session.host))
    }

    pub fn of_chunk<K: Kv>(meta: &Meta<K>, chunk: &Chunk) -> Option<Self> {
        if !is_enabled(meta) {
            return None;
        }
        let (data, _) = chunk.servers().find_map(|cs| meta.place(cs, chunk.id))?;
        Self::of(meta, data)
    }

    pub fn has<K: Kv>(self, meta: &Meta<K>, cs: CsId) -> bool {
        meta.servers.get(&cs).is_some_and(|server| server.location.host == self.0)
    }

    /// The one of `servers` whose replica is to stay here: the only local one, unless its disk is too full and clearly
    /// fuller than the others. New disks lower the mean, and so make all old ones too full.
    pub fn kept<K: Kv>(self, meta: &Meta<K>, servers: &[CsId]) -> Option<CsId> {
        let mut local = servers.iter().copied().filter(|cs| self.has(meta, *cs));
        let cs = local.next().filter(|_| local.next().is_none())?;
        let filled = |cs: &CsId| filled(&meta.servers[cs].stats);
        let is_close = |other: &CsId| *other != cs && filled(&cs) <= filled(other) + meta.balance_slack() / 2;
        (!is_overfull(meta, cs) || (filled(&cs) <= usable(meta) && servers.iter().any(is_close))).then_some(cs)
    }

    /// A disk here that may take a replica. `coming` gives the number of further replicas that a server's figures do
    /// not show yet, or none to pass it over.
    pub fn choose<K: Kv>(
        self,
        meta: &Meta<K>,
        request: &PlacementRequest<'_>,
        policy: &Policy,
        coming: impl Fn(CsId) -> Option<u64>,
    ) -> Option<CsId> {
        let Ceiling { takes, tier: (all_replicas, all_capacity), .. } = Ceiling::of(meta, policy.tier);
        let has_space = |cs: CsId| {
            let server = &meta.servers[&cs];
            let size = |count: u64| policy.chunk_size().saturating_mul(count + u64::from(server.rebuilding) + 1);
            let fits = |count| fill(server.stats.used.saturating_add(size(count)), server.stats.capacity) <= takes;
            // Thin chunks grow. They must fit when they are whole, or be no denser here than in the tier.
            let can_grow = |count: u64| {
                let (replicas, capacity) = (server.stats.chunks.saturating_add(count), server.stats.capacity);
                fill(policy.chunk_size().saturating_mul(replicas), capacity) <= usable(meta)
                    || u128::from(replicas) * u128::from(all_capacity)
                        <= u128::from(all_replicas) * u128::from(capacity)
            };
            coming(cs).is_some_and(|count| fits(count) && can_grow(count))
        };
        let slots = meta.slots().iter().filter(|slot| self.has(meta, slot.cs) && has_space(slot.cs));
        let slots = slots.filter(|slot| !meta.probation.has(slot.cs));
        let request = PlacementRequest { count: 1, strict_tier: true, ..*request };
        placement::choose(&request, &slots.copied().collect::<Vec<_>>()).pop()
    }
}

impl Ceiling {
    /// Half of the rebalancer's gap above the mean of a tier, and never within the margin for repair.
    fn of<K: Kv>(meta: &Meta<K>, tier: u8) -> Self {
        let servers = meta.servers.values().filter(|server| server.tier == tier && server.standing() == Standing::Good);
        let [used, capacity, replicas] = servers.fold([0u64; 3], |sums, server| {
            let own = [server.stats.used, server.stats.capacity, server.stats.chunks];
            std::array::from_fn(|index| sums[index].saturating_add(own[index]))
        });
        let gap = meta.config(GAP).min(GAP_PER_CENT_MAX) * WHOLE / 100;
        let keeps = (fill(used, capacity) + gap / 2).min(usable(meta));
        Self { takes: keeps.saturating_sub(gap / 10), keeps, tier: (replicas, capacity) }
    }
}

/// A client names chunks that it reads often from other hosts, the hottest first.
pub(crate) fn follow<K: Kv>(meta: &mut Meta<K>, client: ClientId, chunks: &[(VolumeId, u64)]) -> Answer {
    if chunks.len() > FOLLOW_MAX {
        return Err(MdsError::Invalid(format!("at most {FOLLOW_MAX} chunks follow in one call")));
    }
    let caller = meta.sessions.get(&client).map(|session| Home(session.host)).filter(|_| meta.may_balance());
    let mut unshared = BTreeMap::new();
    let mut following = Following::default();
    for &(data, index) in chunks {
        let home = caller.filter(|caller| Home::of(meta, data) == Some(*caller));
        let owner = home.and_then(|_| owner_of(meta, data));
        let is_own =
            owner.is_some_and(|it| unshared.entry(it).or_insert_with(|| unshared_data(meta, it)).contains(&data));
        match home.filter(|_| is_own).map_or(Step::Declined, |home| bring(meta, home, data, index)) {
            Step::Started => following.started += 1,
            Step::Waits => {}
            Step::Declined => following.declined.push((data, index)),
        }
    }
    Ok(MdsReply::Following(following))
}

/// The data volumes that no other volume reads: the head, and the layers below it down to the first that has a clone.
fn unshared_data<K: Kv>(meta: &Meta<K>, volume: VolumeId) -> BTreeSet<VolumeId> {
    let Some((head, _)) = meta.head(volume) else { return BTreeSet::from([volume]) };
    let own = meta.ancestry(head).take_while(|(id, layer)| layer.volume == volume && meta.children(*id, 2).len() < 2);
    own.map(|(_, layer)| layer.data).collect()
}

/// Adds a replica at home. Repair drops another one when it is current.
fn bring<K: Kv>(meta: &mut Meta<K>, home: Home, data: VolumeId, index: u64) -> Step {
    let Some(chunk) = meta.chunk(data, index) else { return Step::Declined };
    if chunk.currents().any(|cs| home.has(meta, cs)) {
        return Step::Declined;
    }
    if chunk.is_replicating() {
        return Step::Waits;
    }
    if chunk.state != ChunkState::Healthy || chunk.queued.is_some() || !chunk.stale.is_empty() {
        return Step::Declined;
    }
    let Inode { policy, .. } = meta.record(&keys::inode(InodeId(data.0))).expect("a chunk has a volume");
    // No domain is taken: a replica in the domain of the home is the one that is dropped.
    let request = meta.wish(chunk.id, &policy, false);
    let is_free = |cs: CsId| u64::from(meta.servers[&cs].rebuilding) < meta.config(MOVES);
    match home.choose(meta, &request, &policy, |cs| is_free(cs).then_some(0)) {
        Some(target) => {
            meta.add_copy(data, index, &chunk, target);
            Step::Started
        }
        None if home.choose(meta, &request, &policy, |_| Some(0)).is_some() => Step::Waits,
        None => Step::Declined,
    }
}
