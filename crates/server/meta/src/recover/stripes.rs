//! Sealed layers and their stripe groups, rebuilt from the headers in data volumes and shards and from the old state.
//! Rules: `docs/design/erasure-coding.md`, "Recovery".

use super::{Claims, FoundHeader, Place, Problem, Recovery};
use crate::level::raise_and_migrate;
use crate::placement::TIER_MAX;
use crate::storage::keys;
use crate::storage::versioned::{DataRole, Sealed, StripeGroup, decode_row};
use crate::stripes::{GroupId, compression, group_id};
use crate::volume::chunks;
use crate::{layers, since};
use cairn_types::{BLOCK_SIZE_U64, InodeId, VolumeId};
use cairn_wire::layer_header::StripeHeader;
use cairn_wire::mds::layers::{LAYER_HEADER_OFFSET, LAYERED_SIZE_MAX};
use cairn_wire::mds::stripes::SealedInfo;
use std::collections::{BTreeMap, BTreeSet};

/// What is known about sealed layers.
#[derive(Default)]
pub(super) struct Stripes {
    /// The sealed layers, by their data volumes.
    sealed: BTreeMap<VolumeId, SealedInfo>,
    /// The blocks that the compressed ones expand to.
    plain_blocks: BTreeMap<VolumeId, u64>,
    /// The sealed layers that the old state has too.
    known: BTreeSet<VolumeId>,
    /// The group and position of each shard.
    shards: BTreeMap<VolumeId, (GroupId, u8)>,
    /// For each data volume that was written to replace another, the number of chunks that it should have.
    rewritten: BTreeMap<VolumeId, u64>,
    /// The number of chunks with data that each of those has.
    found: BTreeMap<VolumeId, u64>,
    /// The groups that have any shard, once the chunks are placed.
    groups: BTreeMap<GroupId, Vec<Option<VolumeId>>>,
}

fn is_plausible(info: &SealedInfo) -> bool {
    let has_size = info.data_size() <= LAYERED_SIZE_MAX && info.groups <= info.blocks.min(1 << 24);
    has_size && info.form.encoding.is_of_layers() && info.form.tier <= crate::placement::TIER_MAX
}

impl Stripes {
    pub(super) fn has_shard(&self, volume: VolumeId) -> bool {
        self.shards.contains_key(&volume)
    }

    /// The number of groups of a sealed layer that have fewer than M shards.
    pub(super) fn lost_groups(&self, data: VolumeId) -> u64 {
        self.sealed.get(&data).map_or(0, |info| {
            let groups = self.groups.range((data, 0)..(data, info.groups));
            let whole = groups.filter(|(_, shards)| shards.iter().flatten().count() >= info.form.encoding.data.into());
            info.groups - whole.count() as u64
        })
    }

    /// True for a sealed layer of which too few shards are known to decode all groups.
    pub(super) fn lacks_shards(&self, data: VolumeId) -> bool {
        self.sealed.get(&data).is_some_and(|info| {
            let found = self.shards.values().filter(|((of, _), _)| *of == data).count() as u64;
            found < info.groups * u64::from(info.form.encoding.data)
        })
    }

    /// For a data volume that was written to replace another, whether all its data was found.
    pub(super) fn is_complete(&self, data: VolumeId) -> Option<bool> {
        let chunks = self.rewritten.get(&data)?;
        Some(self.found.get(&data).is_some_and(|found| found >= chunks) && self.lost_groups(data) == 0)
    }
}

impl Recovery<'_> {
    /// Takes the tables out of the old state, so that chunks are placed without them, and adds what the headers say.
    pub(super) fn read_stripes(&mut self, headers: &[FoundHeader]) {
        for (key, value) in self.scan(keys::SEALED) {
            self.stripes.sealed.insert(VolumeId(keys::number(&key, 1)), decode_row::<Sealed>(&value).info);
        }
        for (key, value) in self.scan(keys::COMPRESSED).into_iter().filter(|(key, _)| keys::number(key, 1) != 0) {
            self.stripes.plain_blocks.insert(VolumeId(keys::number(&key, 1)), decode_row(&value));
        }
        self.stripes.known = self.stripes.sealed.keys().copied().collect();
        for (key, value) in self.scan(keys::GROUP) {
            // A shard of a draft, or a replacement, is complete only if it has its header.
            let is_complete = matches!(layers::role(&self.meta.tx, group_id(&key).0), Some(DataRole::Layer(_)));
            let shards = (0..).zip(decode_row::<StripeGroup>(&value).shards).filter(|_| is_complete);
            self.stripes
                .shards
                .extend(shards.filter_map(|(position, shard)| Some((shard?, (group_id(&key), position)))));
        }
        use keys::{COMPRESSED, DRAFT, GROUP, PRUNED, RETIRED, SEALED, STRIPE_COUNTS, UNHEALTHY, UNHEALTHY_CURSOR};
        for table in [COMPRESSED, DRAFT, GROUP, PRUNED, RETIRED, SEALED, STRIPE_COUNTS, UNHEALTHY, UNHEALTHY_CURSOR] {
            self.clear(table);
        }
        for found in headers {
            let (chunks, sealed) = match found.stripe {
                None => continue,
                Some(StripeHeader::Shard { data, group, position }) => {
                    self.stripes.shards.insert(found.data, ((data, group), position));
                    continue;
                }
                Some(StripeHeader::Arriving { .. }) => continue,
                Some(StripeHeader::Layer { chunks, sealed }) => (chunks, sealed),
                Some(StripeHeader::Compressed { chunks, sealed, plain_blocks }) => {
                    self.stripes.plain_blocks.insert(found.data, plain_blocks.min(LAYERED_SIZE_MAX / BLOCK_SIZE_U64));
                    (chunks, Some(sealed))
                }
            };
            if sealed.is_some_and(|info| !is_plausible(&info)) {
                // Its index must not be taken for data.
                self.headers.remove(&found.data);
                continue;
            }
            self.stripes.sealed.extend(sealed.map(|info| (found.data, info)));
            // A merge into this volume has replaced the header since, on the replicas that are current.
            if self.headers.get(&found.data) == found.header.as_ref() {
                self.stripes.rewritten.insert(found.data, chunks);
            }
        }
    }

    /// Runs when the chunks are placed: sorts the shards that were found into their groups.
    pub(super) fn gather_groups(&mut self, places: &BTreeMap<Place, Claims<'_>>) {
        for ((volume, _), claims) in places.iter().filter(|((id, _), _)| self.stripes.rewritten.contains_key(id)) {
            let has_data = claims.values().flatten().any(|(_, copy)| copy.mapped_blocks > 0);
            *self.stripes.found.entry(*volume).or_default() += u64::from(has_data);
        }
        // A replacement has a higher id than the shard that it replaced, and is met later.
        for (shard, (id, position)) in &self.stripes.shards {
            let policy = self.inodes.get(&InodeId(id.0.0)).map(|inode| inode.policy);
            let (Some(info), Some(policy)) = (self.stripes.sealed.get(&id.0), policy) else { continue };
            let inode = self.inodes.get(&InodeId(shard.0)).filter(|inode| inode.is_hidden() && inode.nlink > 0);
            let is_there = inode.is_some_and(|inode| inode.chunks == 1)
                && chunks::chunk(&self.meta.tx, *shard, LAYER_HEADER_OFFSET >> policy.chunk_shift).is_some();
            if is_there && usize::from(*position) < info.form.encoding.shards() {
                let shards = self.stripes.groups.entry(*id).or_insert_with(|| vec![None; info.form.encoding.shards()]);
                shards[usize::from(*position)] = Some(*shard);
            }
        }
    }

    /// Runs when the layers are written: gives the sealed ones their groups, and their volumes an encoding.
    pub(super) fn install_groups(&mut self) {
        for (data, info) in self.stripes.sealed.clone() {
            let Some(DataRole::Layer(id)) = layers::role(&self.meta.tx, data) else { continue };
            let layer = layers::layer(&self.meta.tx, id).expect("a role names a layer that exists");
            let chunk_shift = self.inodes[&InodeId(data.0)].policy.chunk_shift;
            let sealed = Sealed { info, chunk_shift, repair: None };
            if let Some(plain_blocks) = self.stripes.plain_blocks.get(&data) {
                compression::note_plain_blocks(&mut self.meta.tx, data, *plain_blocks);
            }
            self.meta.stripes().set_sealed(data, Some(&sealed));
            for group in 0..info.groups {
                let found = self.stripes.groups.get(&(data, group)).cloned();
                let group_record = StripeGroup::new(found.unwrap_or_else(|| vec![None; info.form.encoding.shards()]));
                for (_, shard) in group_record.members() {
                    self.inodes.get_mut(&InodeId(shard.0)).expect("it was found").policy = sealed.shard_policy();
                }
                self.meta.stripes().install_group((data, group), &group_record);
            }
            let groups = self.stripes.lost_groups(data);
            if groups > 0 {
                let volume = layer.volume;
                let snapshot = layer.snapshot.map(|label| label.name);
                self.report.problems.push(Problem::GroupsLost { volume, snapshot, groups });
            }
            // A layer that was sealed after the backup tells the encoding; the newest one is met last.
            let inode =
                self.inodes.get_mut(&InodeId(layer.volume.0)).filter(|inode| !inode.is_hidden() && inode.nlink > 0);
            if let Some(inode) = inode.filter(|_| !self.stripes.known.contains(&data)) {
                let redundancy = info.form.encoding.redundancy();
                // Replicas have a minimum of their own, which the layer does not tell.
                if !info.form.encoding.stands_for_replicas || inode.policy.replicas != redundancy.replicas() {
                    inode.policy.set_redundancy(redundancy);
                }
                inode.policy.domain = info.form.domain;
                inode.policy.tiers.set_base(info.form.tier.min(TIER_MAX));
                if inode.policy.check_fast_replicas().is_err() {
                    inode.policy.tiers.set_fast(None);
                }
                self.meta.layers().change_extras(layer.volume, |extras| extras.encoding = Some(info.form.encoding));
            }
        }
    }

    /// Runs last. A compressed layer proves that the cluster had its level. Below that, processes that cannot read the
    /// layer could join, and no sealing job could commit another.
    pub(super) fn raise_for_compression(&mut self) {
        if !self.stripes.plain_blocks.is_empty() {
            self.raise_to(since::COMPRESSION);
        }
    }

    pub(super) fn raise_to(&mut self, level: cairn_types::Level) {
        while self.meta.level() < level {
            let next = self.meta.level().next();
            raise_and_migrate(&mut self.meta.tx, &self.meta.sessions, next).expect("it is the next level");
        }
    }
}
