//! Packs the blocks of a layer into stripes, compressed if its form says so, and writes them with their parity to
//! new stripe groups.

use super::output::ShardOutput;
use crate::blocks::{self, Blocks};
use crate::geometry::Geometry;
use crate::units::{self, UNIT};
use crate::{Cluster, Error};
use cairn_env::BufMut;
use cairn_erasure::Transform;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE, Reserve, VolumeId};
use cairn_wire::mds::ask::layers::stripes;
use cairn_wire::mds::stripes::{SealedForm, SealedInfo};

pub(super) struct Packer {
    cluster: Cluster,
    /// The data volume of the draft.
    data: VolumeId,
    geometry: Geometry,
    encoder: Transform,
    /// Counts the blocks and groups that were written.
    info: SealedInfo,
    /// The data of the next stripe, and how many bytes of it are there.
    stripe: BufMut,
    filled: usize,
    /// The shards of the last group.
    shards: Vec<ShardOutput>,
    /// The blocks of the unit that is not compressed yet, and the address of the first.
    unit: Vec<u8>,
    unit_block: u64,
    /// For the next page of the index: a block of each compressed unit, with the number of its stored blocks.
    compressed: Vec<(u64, u8)>,
    plain_blocks: u64,
}

impl Packer {
    pub(super) fn new(cluster: &Cluster, data: VolumeId, form: SealedForm, chunk_size: u64) -> Self {
        let geometry = Geometry::new(form.encoding, chunk_size);
        Self {
            cluster: cluster.clone(),
            data,
            geometry,
            encoder: geometry.code().encoder(),
            info: SealedInfo { form, blocks: 0, groups: 0 },
            stripe: BufMut::recycled(geometry.width() as usize * BLOCK_SIZE),
            filled: 0,
            shards: Vec::new(),
            unit: Vec::new(),
            unit_block: 0,
            compressed: Vec::new(),
            plain_blocks: 0,
        }
    }

    /// The packed number of the next block.
    pub(super) fn next(&self) -> u64 {
        self.info.blocks + (self.filled / BLOCK_SIZE) as u64
    }

    /// Appends blocks, in the order of their addresses.
    pub(super) async fn add(&mut self, blocks: Blocks, mut data: &[u8]) -> Result<(), Error> {
        self.plain_blocks += blocks.end - blocks.start;
        if !self.info.form.encoding.compression.is_on() {
            return self.push(data).await;
        }
        for part in blocks::split(blocks, UNIT) {
            if part.start / UNIT != self.unit_block / UNIT {
                self.end_unit().await?;
                self.unit_block = part.start;
            }
            self.unit.extend_from_slice(data.split_off(..blocks::bytes(&part) as usize).expect("it has these blocks"));
        }
        Ok(())
    }

    async fn end_unit(&mut self) -> Result<(), Error> {
        let mut plain = std::mem::take(&mut self.unit);
        let stored = units::compress(&plain);
        self.compressed.extend(stored.as_ref().map(|stored| (self.unit_block, (stored.len() / BLOCK_SIZE) as u8)));
        self.push(stored.as_ref().unwrap_or(&plain)).await?;
        plain.clear();
        self.unit = plain;
        Ok(())
    }

    /// Ends a page of the index, and returns its compressed units.
    pub(super) async fn end_page(&mut self) -> Result<Vec<(u64, u8)>, Error> {
        self.end_unit().await?;
        Ok(std::mem::take(&mut self.compressed))
    }

    async fn push(&mut self, mut data: &[u8]) -> Result<(), Error> {
        while !data.is_empty() {
            let (part, rest) = data.split_at(data.len().min(self.stripe.len() - self.filled));
            self.stripe[self.filled..][..part.len()].copy_from_slice(part);
            self.filled += part.len();
            data = rest;
            if self.filled == self.stripe.len() {
                self.write_stripe().await?;
            }
        }
        Ok(())
    }

    async fn write_stripe(&mut self) -> Result<(), Error> {
        let at = self.geometry.address(self.info.blocks);
        if at.group == self.info.groups {
            self.next_group().await?;
        }
        self.info.blocks = self.next();
        let fresh = BufMut::recycled(self.stripe.len());
        let filled = std::mem::take(&mut self.filled);
        let mut stripe = std::mem::replace(&mut self.stripe, fresh);
        stripe[filled..].fill(0);
        let stripe = stripe.freeze();
        let size = self.geometry.strip as usize * BLOCK_SIZE;
        let mut parity: Vec<BufMut> = (0..self.geometry.encoding.parity).map(|_| BufMut::recycled(size)).collect();
        let inputs: Vec<&[u8]> = stripe.chunks_exact(size).collect();
        self.encoder.apply(&inputs, &mut parity.iter_mut().map(|strip| &mut strip[..]).collect::<Vec<_>>());
        if planted!("last_stripe_lacks_parity")
            && filled < stripe.len()
            && let Some(strip) = parity.iter_mut().last()
        {
            strip.fill(0);
        }
        let strips = (0..inputs.len()).map(|position| stripe.slice(position * size, size));
        for (shard, strip) in self.shards.iter_mut().zip(strips.chain(parity.into_iter().map(BufMut::freeze))) {
            shard.write(at.block, &strip).await?;
        }
        Ok(())
    }

    async fn next_group(&mut self) -> Result<(), Error> {
        ShardOutput::finish_all(std::mem::take(&mut self.shards)).await?;
        let stripes::Shards { group, shards, .. } = self.cluster.ask(stripes::DraftGroup { data: self.data }).await?;
        if group != self.info.groups {
            return Err(Error::Failed(format!("stripe group {group} was allocated in place of {}", self.info.groups)));
        }
        self.shards = ShardOutput::open_all(&self.cluster, self.data, group, &shards, Reserve::Move).await?;
        self.info.groups += 1;
        Ok(())
    }

    /// After the last page: writes the last stripe and makes all shards durable. Also returns the blocks that were
    /// added.
    pub(super) async fn finish(mut self) -> Result<(SealedInfo, u64), Error> {
        if self.filled > 0 {
            self.write_stripe().await?;
        }
        ShardOutput::finish_all(self.shards).await?;
        Ok((self.info, self.plain_blocks))
    }
}
