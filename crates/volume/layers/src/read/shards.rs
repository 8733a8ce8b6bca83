//! Reads of the shards of a sealed layer. A shard that does not answer, or is late, is decoded from M others.

#[cfg(test)]
mod tests;

use super::Cancel;
use super::cache::Cache;
use crate::blocks::{self, Blocks, Stored};
use crate::cluster::{Backoff, callback};
use crate::geometry::{Address, Geometry};
use crate::{Cluster, Error};
use cairn_client::{FrozenRead, FrozenReply};
use cairn_env::block::BlockError;
use cairn_env::{Buf, BufMut};
use cairn_erasure::Transform;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE, CsId, Duration, Epoch, Instant, VolumeId};
use cairn_wire::mds::stripes::{SealedInfo, ShardEntry};
use cairn_wire::mds::{ChunkEntry, ReplicaRole};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rangemap::RangeSet;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Cached shard locations of one layer.
const SHARDS_MAX: usize = 1 << 16;
const DECODERS_MAX: usize = 256;
/// A group that needs decoding is looked up again this often, so that repairs are noticed.
const REFRESH_EVERY: Duration = Duration::from_secs(5);
/// An unreachable server is tried this often, by a read that nobody waits for.
const PROBE_EVERY: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// A read is late once it exceeds both this time and `PEAK_RATIO_MIN` times the recent peak latency.
const LATE_AFTER: Duration = Duration::from_millis(75);
const PEAK_RATIO_MIN: u32 = 3;

/// What is known of the servers of shards.
#[derive(Default)]
pub(crate) struct Unreachable {
    /// Those that did not answer, or too late, with the time of the next probe. Reads avoid them, or each would wait.
    next_probes: RefCell<BTreeMap<CsId, Instant>>,
    /// The highest read latency, which decays by 1/32 with each read.
    peak: Cell<Duration>,
    /// No late read is decoded before then. On a busy link all are late, and each would cost M more.
    next_hedge: Cell<Instant>,
}

impl Unreachable {
    fn add(&self, cs: CsId, now: Instant) {
        self.next_probes.borrow_mut().entry(cs).or_insert(now + PROBE_EVERY);
    }

    fn hedge_delay(&self) -> Duration {
        LATE_AFTER.max(self.peak.get() * PEAK_RATIO_MIN)
    }

    /// True when a late read of this server may be decoded now.
    fn may_hedge(&self, cs: CsId, now: Instant) -> bool {
        let is_due = now >= self.next_hedge.get();
        if is_due {
            self.next_hedge.set(now + self.hedge_delay());
        }
        is_due || self.next_probes.borrow().contains_key(&cs)
    }
}

#[derive(PartialEq, Eq)]
struct Shard {
    volume: VolumeId,
    epoch: Epoch,
    chunk: Rc<ChunkEntry>,
    is_reachable: bool,
}

impl Shard {
    fn new(ShardEntry { volume, epoch, chunk, is_reachable }: ShardEntry) -> Self {
        Self { volume, epoch, chunk: Rc::new(chunk), is_reachable }
    }

    fn server(&self) -> CsId {
        let current = self.chunk.replicas.iter().find(|replica| replica.role == ReplicaRole::Current);
        current.map_or(CsId(0), |replica| replica.cs)
    }

    fn request(&self, blocks: &Blocks) -> FrozenRead {
        let entry = Rc::clone(&self.chunk);
        let blocks = blocks.start as u32..blocks.end as u32;
        FrozenRead { volume: self.volume, epoch: Epoch(self.epoch.0 + 1), entry, blocks, extents: false }
    }
}

type Shards = Rc<[Option<Shard>]>;

struct Group {
    shards: RefCell<Shards>,
    fetched: Cell<Instant>,
}

/// Why a shard did not give some blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Erasure {
    /// It may give them later.
    Unavailable,
    /// It is damaged or lost, unless it has moved.
    Lost,
    /// A stripe among them was pruned, so the reader's chain is out of date.
    Pruned,
}

/// Reads the shards of one layer.
pub(crate) struct ShardReader {
    cluster: Cluster,
    data: VolumeId,
    blocks: u64,
    pub geometry: Geometry,
    cancel: Cancel,
    groups: Cache<Group>,
    /// By the wanted position and the bit set of the sources.
    decoders: RefCell<BTreeMap<(usize, u32), Rc<Transform>>>,
    /// The stripes that the shards have been seen to mark as pruned.
    pruned: RefCell<RangeSet<u64>>,
}

impl ShardReader {
    pub(crate) fn new(cluster: &Cluster, data: VolumeId, info: SealedInfo, chunk_size: u64, cancel: &Cancel) -> Self {
        Self {
            cluster: cluster.clone(),
            data,
            blocks: info.blocks,
            geometry: Geometry::new(info.form.encoding, chunk_size),
            cancel: Rc::clone(cancel),
            groups: Cache::new(SHARDS_MAX),
            decoders: RefCell::default(),
            pruned: RefCell::default(),
        }
    }

    /// Reads `count` blocks of one shard, within one aligned piece. It waits while too few shards are reachable.
    pub(crate) async fn read(&self, at: Address, count: u64) -> Result<Buf, Error> {
        let group = self.groups.get(at.group, async || self.load(at.group).await).await?;
        let shards = Rc::clone(&group.shards.borrow());
        let mut own = None;
        if self.is_likely_to_answer(shards[at.position].as_ref()) {
            match self.ask_or_decode(&shards, at, count).await {
                Ok(data) => return Ok(data),
                Err(Erasure::Pruned) => return Err(Error::Stale),
                Err(erasure) => own = Some(erasure),
            }
        }
        match Box::pin(self.read_degraded(&group, at, count, own)).await {
            // Several shards are damaged, but perhaps not in the same blocks.
            Err(error) if error.is_damaged() && count > 1 => {
                let front = Box::pin(self.read(at, count / 2)).await?;
                let back =
                    Box::pin(self.read(Address { block: at.block + count / 2, ..at }, count - count / 2)).await?;
                Ok(blocks::concat(&[front, back]).freeze())
            }
            outcome => outcome,
        }
    }

    /// As [`Self::read`], but pruned stripes are zeros.
    pub(crate) async fn read_kept(&self, at: Address, count: u64) -> Result<Buf, Error> {
        if !self.is_pruned(at, count) {
            match self.read(at, count).await {
                Err(Error::Stale) if self.is_pruned(at, count) => {}
                outcome => return outcome,
            }
        }
        if self.geometry.stripes_at(at, count).count() == 1 {
            return Ok(blocks::zeros(&(0..count)));
        }
        let mut strips = Vec::new();
        for strip in blocks::split(at.block..at.block + count, self.geometry.strip) {
            strips.push(Box::pin(self.read_kept(Address { block: strip.start, ..at }, strip.end - strip.start)).await?);
        }
        Ok(blocks::concat(&strips).freeze())
    }

    /// The pruned stripes that reads have met, and perhaps more.
    pub(crate) fn pruned(&self) -> RangeSet<u64> {
        self.pruned.borrow().clone()
    }

    fn is_pruned(&self, at: Address, count: u64) -> bool {
        self.pruned.borrow().overlaps(&self.geometry.stripes_at(at, count))
    }

    async fn load(&self, number: u64) -> Result<(Group, usize), Error> {
        let mut backoff = Backoff::up_to(RETRY_MAX);
        loop {
            match fetch(&self.cluster, self.data, number).await {
                Err(error) if error.is_unavailable() => self.wait(&mut backoff).await?,
                shards => {
                    let shards = RefCell::new(shards?);
                    let fetched = Cell::new(self.cluster.backend().now());
                    return Ok((Group { shards, fetched }, self.geometry.encoding.shards()));
                }
            }
        }
    }

    async fn wait(&self, backoff: &mut Backoff) -> Result<(), Error> {
        backoff.pause(&self.cluster).await;
        if self.cancel.get() { Err(BlockError::Closed.into()) } else { Ok(()) }
    }

    /// False for a shard that is unlikely to answer. Its server is probed from time to time.
    fn is_likely_to_answer(&self, shard: Option<&Shard>) -> bool {
        let Some(shard) = shard.filter(|shard| shard.is_reachable) else { return false };
        let cs = shard.server();
        let mut unreachable = self.cluster.unreachable().next_probes.borrow_mut();
        let Some(next_probe) = unreachable.get_mut(&cs) else { return true };
        let now = self.cluster.backend().now();
        if now >= *next_probe {
            *next_probe = now + PROBE_EVERY;
            let cluster = self.cluster.clone();
            let request = shard.request(&(0..1));
            self.cluster.backend().spawn(Box::pin(async move {
                let reply = callback(|done| cluster.backend().read_frozen(request, done)).await;
                if reply.is_ok_and(|reply| !matches!(reply, FrozenReply::Unavailable)) {
                    cluster.unreachable().next_probes.borrow_mut().remove(&cs);
                }
            }));
        }
        false
    }

    /// No block that a sealed layer has is all zeros, so zeros there mean that a shard has lost it.
    fn has_hole(&self, at: Address, data: &[u8]) -> bool {
        (at.block..).zip(data.chunks_exact(BLOCK_SIZE)).any(|(block, bytes)| {
            is_zero(bytes) && self.geometry.packed(Address { block, ..at }).is_some_and(|packed| packed < self.blocks)
        })
    }

    /// Asks the wanted shard. If it is late, the others are asked too, and its server is avoided if they are faster.
    async fn ask_or_decode(&self, shards: &Shards, at: Address, count: u64) -> Result<Buf, Erasure> {
        let backend = self.cluster.backend();
        let servers = self.cluster.unreachable();
        let cs = shards[at.position].as_ref().ok_or(Erasure::Lost)?.server();
        let begun = backend.now();
        let own = async {
            let data = self.ask(shards, at, count).await?;
            let peak = servers.peak.get();
            servers.peak.set(backend.now().saturating_since(begun).max(peak - peak / 32));
            Ok(data)
        };
        let decoded = async {
            backend.sleep(servers.hedge_delay()).await;
            while !servers.may_hedge(cs, backend.now()) {
                backend.sleep(servers.hedge_delay() / 3).await;
            }
            let outcome = Box::pin(self.decode(shards, at, count, Some(Erasure::Unavailable))).await;
            let Ok(data) = outcome else { return std::future::pending().await };
            servers.add(cs, backend.now());
            Ok(data)
        };
        futures::future::select(std::pin::pin!(own), std::pin::pin!(decoded)).await.factor_first().0
    }

    async fn ask(&self, shards: &Shards, at: Address, count: u64) -> Result<Buf, Erasure> {
        let shard = shards[at.position].as_ref().ok_or(Erasure::Lost)?;
        let data = self.request(shard, at.block..at.block + count).await?;
        if planted!("missing_shard_reads_as_zeros") || !data.chunks_exact(BLOCK_SIZE).any(is_zero) {
            return Ok(data);
        }
        let has_hole = self.has_hole(at, &data);
        if !has_hole && at.position < self.geometry.encoding.data.into() {
            return Ok(data);
        }
        // Parity can be zeros. Only the header tells it from a pruned strip, and from a chunk that was created again.
        let header = Box::pin(self.request(shard, 0..1)).await?;
        self.pruned.borrow_mut().extend(self.geometry.marks(at.group, &header));
        if self.is_pruned(at, count) {
            return Err(Erasure::Pruned);
        }
        if has_hole || is_zero(&header) { Err(Erasure::Lost) } else { Ok(data) }
    }

    async fn request(&self, shard: &Shard, blocks: Blocks) -> Result<Buf, Erasure> {
        match callback(|done| self.cluster.backend().read_frozen(shard.request(&blocks), done)).await {
            Ok(FrozenReply::Data(data)) => Ok(data),
            Ok(FrozenReply::Unavailable) if planted!("missing_shard_reads_as_zeros") => Ok(blocks::zeros(&blocks)),
            Ok(FrozenReply::Unavailable | FrozenReply::Stale) | Err(_) => {
                self.cluster.unreachable().add(shard.server(), self.cluster.backend().now());
                Err(Erasure::Unavailable)
            }
            Ok(_) => Err(Erasure::Lost),
        }
    }

    /// `own` says how the wanted shard failed, if it was asked.
    async fn read_degraded(
        &self,
        group: &Rc<Group>,
        at: Address,
        count: u64,
        mut own: Option<Erasure>,
    ) -> Result<Buf, Error> {
        self.refresh_in_background(group, at.group);
        let mut backoff = Backoff::up_to(RETRY_MAX);
        loop {
            let shards = Rc::clone(&group.shards.borrow());
            let erasure = match self.decode(&shards, at, count, own.take()).await {
                Ok(data) => return Ok(data),
                Err(Erasure::Pruned) => return Err(Error::Stale),
                Err(erasure) => erasure,
            };
            // The layer may have been replaced, or shards moved. Only a lookup that starts after the servers' answers
            // can tell.
            match self.cluster.within(5 * RETRY_MAX, fetch(&self.cluster, self.data, at.group)).await {
                Some(Ok(now)) if erasure == Erasure::Lost && now == shards => {
                    let encoding = self.geometry.encoding;
                    let group = at.group;
                    let detail = format!("more than {} shards of stripe group {group} are lost", encoding.parity);
                    return Err(BlockError::Damaged { offset: 0, detail }.into());
                }
                Some(Ok(now)) => *group.shards.borrow_mut() = now,
                Some(Err(error)) if !error.is_unavailable() => return Err(error),
                _ => {}
            }
            self.wait(&mut backoff).await?;
        }
    }

    fn refresh_in_background(&self, group: &Rc<Group>, number: u64) {
        let now = self.cluster.backend().now();
        if now.saturating_since(group.fetched.get()) >= REFRESH_EVERY {
            group.fetched.set(now);
            let cluster = self.cluster.clone();
            let data = self.data;
            let group = Rc::clone(group);
            self.cluster.backend().spawn(Box::pin(async move {
                if let Ok(shards) = fetch(&cluster, data, number).await {
                    *group.shards.borrow_mut() = shards;
                }
            }));
        }
    }

    /// Asks M shards, and one more for each that fails. The wanted one is among them unless it has failed already.
    async fn decode(&self, shards: &Shards, at: Address, count: u64, own: Option<Erasure>) -> Result<Buf, Erasure> {
        let needed = usize::from(self.geometry.encoding.data);
        let mut order: Vec<usize> =
            (0..shards.len()).filter(|position| own.is_none() || *position != at.position).collect();
        order.sort_by_cached_key(|position| {
            (!self.is_likely_to_answer(shards[*position].as_ref()), *position != at.position)
        });
        let ask = |position| async move { (position, self.ask(shards, Address { position, ..at }, count).await) };
        let mut rest = order.into_iter();
        let mut asked: FuturesUnordered<_> = rest.by_ref().take(needed).map(ask).collect();
        let mut sources = Vec::new();
        let mut lost = Vec::from_iter((own == Some(Erasure::Lost)).then_some(at.position));
        while let Some((position, outcome)) = asked.next().await {
            match outcome {
                Ok(data) if position == at.position => return Ok(data),
                Ok(data) => sources.push((position, data)),
                Err(Erasure::Pruned) => return Err(Erasure::Pruned),
                Err(erasure) => {
                    lost.extend((erasure == Erasure::Lost).then_some(position));
                    asked.extend(rest.next().map(ask));
                }
            }
        }
        if sources.len() < needed {
            // A longer run is tried again in halves: the damage may be in different blocks.
            let is_hopeless = (count > 1 && !lost.is_empty())
                || (lost.contains(&at.position) && lost.len() > self.geometry.encoding.parity.into());
            return Err(if is_hopeless { Erasure::Lost } else { Erasure::Unavailable });
        }
        sources.sort_unstable_by_key(|(position, _)| *position);
        let (positions, inputs): (Vec<usize>, Vec<&[u8]>) = sources.iter().map(|(at, data)| (*at, &data[..])).unzip();
        let mut data = BufMut::recycled(count as usize * BLOCK_SIZE);
        self.decoder(&positions, at.position).apply(&inputs, &mut [&mut data[..]]);
        if self.has_hole(at, &data) { Err(Erasure::Lost) } else { Ok(data.freeze()) }
    }

    fn decoder(&self, sources: &[usize], wanted: usize) -> Rc<Transform> {
        let mut decoders = self.decoders.borrow_mut();
        if decoders.len() >= DECODERS_MAX {
            decoders.clear();
        }
        let build = || Rc::new(self.geometry.code().decoder(sources, &[wanted]).expect("M different shards"));
        Rc::clone(decoders.entry((wanted, sources.iter().map(|position| 1u32 << position).sum())).or_insert_with(build))
    }
}

fn is_zero(block: &[u8]) -> bool {
    blocks::classify(block, None) == Stored::Absent
}

async fn fetch(cluster: &Cluster, data: VolumeId, group: u64) -> Result<Shards, Error> {
    Ok(cluster.stripe_group(data, group).await?.into_iter().map(|shard| shard.map(Shard::new)).collect())
}
