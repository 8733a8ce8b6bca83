//! The rules for when acknowledged writes may be lost. Each allowed loss ends an era of the shadow map.
//!
//! A client keeps its writes until they are settled, and resends them to servers that restarted. So while the writer is
//! alive and holds its lease, no power failure may lose an acknowledged write. If the writer dies or loses its lease,
//! acknowledged but unflushed writes may be lost in only two cases:
//!
//! - Every current replica of a chunk lost power before the writes were durable there. Chunk servers flush on their own
//!   within a second, so power failures that are far apart cannot lose the same write.
//! - Some replicas lost power, and the next holder opened the volume while none of the others was reachable.

use super::layers::Layers;
use super::{Scenario, Verdict};
use crate::scenario::cluster::SimMds;
use crate::world::SECOND;
use cairn_types::{ChunkId, ChunkVersion, CsId};
use cairn_wire::mds::{MdsReply, MdsRequest, ReplicaRole};
use std::collections::{BTreeMap, BTreeSet};

/// Power cuts further apart than this cannot have taken the same write from servers that ran undisturbed: a write is
/// flushed within a second of its answer.
const TOGETHER: u64 = 6 * SECOND;

pub(super) struct AllowedLoss {
    /// When each chunk server last lost power with something unflushed.
    lost_power: Vec<Option<u64>>,
    /// Chunk servers that lost power with something unflushed and may still lack it.
    lacking: Vec<bool>,
    /// Copies made from such servers alone: they lack the same.
    heirs: BTreeSet<(ChunkId, CsId)>,
    /// When each chunk server was last frozen or slow: its own flushes may be late.
    disturbed: Vec<Option<u64>>,
    /// The newest replica set seen of each chunk, with its volume.
    sets: BTreeMap<ChunkId, (ChunkVersion, usize, Vec<CsId>)>,
    /// The metadata state up to which [`Scenario::follow_heirs`] has looked at the sets.
    followed: u64,
    /// Who opened each volume last and has neither closed it nor died.
    holder: Vec<Option<usize>>,
    /// The last holder of a volume left without closing it.
    left_open: Vec<bool>,
    /// Volumes whose unflushed writes only their holder has now.
    at_risk: Vec<Option<u64>>,
}

impl AllowedLoss {
    pub fn new(cs: usize) -> Self {
        Self {
            lost_power: vec![None; cs],
            lacking: vec![false; cs],
            heirs: BTreeSet::new(),
            disturbed: vec![None; cs],
            sets: BTreeMap::new(),
            followed: 0,
            holder: Vec::new(),
            left_open: Vec::new(),
            at_risk: Vec::new(),
        }
    }

    /// A chunk server joins.
    pub fn add_cs(&mut self) {
        self.lost_power.push(None);
        self.lacking.push(false);
        self.disturbed.push(None);
    }

    /// The disk of a chunk server is gone, or an older one is in its place.
    pub fn falls_back(&mut self, cs: usize, now: u64) {
        self.lost_power[cs] = Some(now);
        self.lacking[cs] = true;
    }

    /// True when a volume waits for its next holder, and the last to lose writes was another chunk server than this.
    pub fn may_another_lack(&self, cs: usize) -> bool {
        let last = self.lost_power.iter().enumerate().max_by_key(|(_, at)| **at).filter(|(_, at)| at.is_some());
        self.left_open.contains(&true) && last.is_some_and(|(other, _)| other != cs)
    }

    pub fn know_volumes(&mut self, count: usize) {
        self.holder = vec![None; count];
        self.left_open = vec![false; count];
        self.at_risk = vec![None; count];
    }

    pub fn add_volume(&mut self) {
        self.holder.push(None);
        self.left_open.push(false);
        self.at_risk.push(None);
    }

    pub fn disturb(&mut self, cs: usize, now: u64) {
        self.disturbed[cs] = Some(now);
    }

    /// A flush asked for at `since` was acknowledged.
    pub fn flushed(&mut self, volume: usize, since: u64) {
        if self.at_risk[volume].is_some_and(|at| at <= since) {
            self.at_risk[volume] = None;
        }
    }

    /// A volume was closed in good order.
    pub fn closed(&mut self, client: usize, volume: usize) {
        if self.holder[volume] == Some(client) {
            self.holder[volume] = None;
            self.at_risk[volume] = None;
        }
    }
}

impl Scenario {
    /// Some chunk servers lose power now.
    pub(super) fn power_is_lost(&mut self, which: &[usize]) -> Verdict {
        self.layers.iter().for_each(Layers::power_is_lost);
        let now = self.now();
        let eras = &mut self.allowed_loss;
        for &index in which {
            let node = self.cluster.cs[index].node;
            if self.cluster.world.nodes[node.0].disks.iter().take(2).any(|disk| !disk.unflushed_pages().is_empty()) {
                eras.lost_power[index] = Some(now);
                eras.lacking[index] = true;
            }
        }
        let disturbed_since = |at: u64| which.iter().any(|&index| eras.disturbed[index].is_some_and(|d| d >= at));
        let losers: Vec<CsId> = (0..self.cluster.cs.len())
            .filter(|&index| {
                eras.lost_power[index]
                    .is_some_and(|at| now - at <= TOGETHER || disturbed_since(at.saturating_sub(TOGETHER)))
            })
            .filter_map(|index| self.cluster.cs[index].id)
            .collect();
        for volume in self.volumes_within(&losers) {
            if self.allowed_loss.holder[volume].is_some() {
                self.allowed_loss.at_risk[volume] = Some(now);
            } else {
                self.end_era(volume, "every replica lost power, and nobody has its writes")?;
            }
        }
        Ok(())
    }

    /// Volumes with a chunk all of whose current replicas are among `servers`.
    fn volumes_within(&mut self, servers: &[CsId]) -> Vec<usize> {
        self.learn_sets();
        let within = |set: &[CsId]| !set.is_empty() && set.iter().all(|cs| servers.contains(cs));
        let mut volumes: Vec<usize> =
            self.allowed_loss.sets.values().filter(|(.., set)| within(set)).map(|(_, volume, _)| *volume).collect();
        volumes.sort_unstable();
        volumes.dedup();
        volumes
    }

    /// True when a server has the only current copy of some chunk.
    pub(super) fn is_last_copy(&mut self, cs: CsId) -> bool {
        self.learn_sets();
        self.allowed_loss.sets.values().any(|(.., set)| set == &[cs])
    }

    fn end_era(&mut self, volume: usize, why: &str) -> Verdict {
        let id = self.volumes[volume].info.volume;
        self.cluster.world.note(format_args!("an era of {id} ends: {why}"));
        self.allowed_loss.at_risk[volume] = None;
        self.file_may_fall_back(volume);
        self.shadow.end_era(id.0).map_err(Box::new)
    }

    /// A client died or lost the lease of a volume, and with it what it kept.
    pub(super) fn holder_left(&mut self, client: usize, volume: usize) -> Verdict {
        if self.allowed_loss.holder[volume] != Some(client) {
            return Ok(());
        }
        self.allowed_loss.holder[volume] = None;
        self.allowed_loss.left_open[volume] = true;
        match self.allowed_loss.at_risk[volume] {
            Some(_) => self.end_era(volume, "every replica had lost power, and its holder left"),
            None => Ok(()),
        }
    }

    /// A client has opened a volume, to read it only (`shared`), or as its holder.
    pub(super) fn holder_came(&mut self, client: usize, volume: usize, shared: bool) -> Verdict {
        if let Some(last) = self.allowed_loss.holder[volume].filter(|last| *last != client) {
            self.holder_left(last, volume)?;
        }
        // A reader has nothing unsettled, unless it had to reconcile what a holder left.
        self.allowed_loss.holder[volume] = (!shared || self.allowed_loss.left_open[volume]).then_some(client);
        if std::mem::take(&mut self.allowed_loss.left_open[volume]) {
            self.learn_sets();
            let lacking = self.lacking();
            let lacks =
                |chunk: &ChunkId, cs: &CsId| lacking.contains(cs) || self.allowed_loss.heirs.contains(&(*chunk, *cs));
            let mut of_volume =
                self.allowed_loss.sets.iter().filter(|(_, (_, of, set))| *of == volume && !set.is_empty());
            if of_volume.any(|(chunk, (.., set))| set.iter().all(|cs| lacks(chunk, cs))) {
                self.end_era(volume, "its last holder left, and all servers in reach had lost power")?;
            }
        }
        Ok(())
    }

    /// While somebody lacks writes, every set is looked at: copies made from such a server cannot be told from others
    /// once their source has left.
    pub(super) fn follow_heirs(&mut self) {
        let applied = self.digests.last_key_value().map_or(0, |(applied, _)| *applied);
        if self.allowed_loss.lacking.contains(&true) && self.allowed_loss.followed != applied {
            self.allowed_loss.followed = applied;
            self.learn_sets();
        }
    }

    /// The servers that may lack what they had not flushed.
    fn lacking(&self) -> Vec<CsId> {
        let cs = &self.cluster.cs;
        (0..cs.len()).filter(|&index| self.allowed_loss.lacking[index]).filter_map(|index| cs[index].id).collect()
    }

    /// Asks every metadata server that runs for the chunk maps; the highest version of a chunk counts.
    pub(super) fn learn_sets(&mut self) {
        let lacking = self.lacking();
        let down = self.cluster.cs.iter().filter(|cs| !cs.retired && !self.cluster.is_running(cs.node));
        let down: Vec<CsId> = down.filter_map(|cs| cs.id).collect();
        for mds in &self.cluster.mds {
            for (index, volume) in self.volumes.iter().enumerate() {
                let request = MdsRequest::ChunkMap { volume: volume.info.volume, index: 0, limit: 64 };
                let answer = self.cluster.world.inspect::<SimMds, _>(mds.node, |core| core.meta().query(&request));
                let Some(Ok(MdsReply::Chunks(entries))) = answer else { continue };
                for entry in entries {
                    let known = self.allowed_loss.sets.entry(entry.chunk).or_default();
                    if entry.version >= known.0 {
                        let current = entry.replicas.iter().filter(|replica| replica.role == ReplicaRole::Current);
                        let current: Vec<CsId> = current.map(|replica| replica.cs).collect();
                        let heirs = &mut self.allowed_loss.heirs;
                        let lacks = |cs: &CsId| lacking.contains(cs) || heirs.contains(&(entry.chunk, *cs));
                        // Who was there before and still is has been the source, unless it is down; else anybody was.
                        let was_source = |cs: &CsId| current.contains(cs) && !down.contains(cs);
                        let mut sources: Vec<CsId> = known.2.iter().copied().filter(was_source).collect();
                        if sources.is_empty() {
                            sources.clone_from(&known.2);
                        }
                        if !sources.is_empty() && sources.iter().all(lacks) {
                            let new = current.iter().filter(|cs| !known.2.contains(cs));
                            let new: Vec<(ChunkId, CsId)> = new.map(|cs| (entry.chunk, *cs)).collect();
                            heirs.extend(new);
                        }
                        *known = (entry.version, index, current);
                    }
                }
            }
        }
    }
}
