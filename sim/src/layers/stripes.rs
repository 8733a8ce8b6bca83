//! Erasure coding and compression in seeds with layers: an administrator who seals volumes and changes their form, and
//! the check of I9 on the shards that the chunk servers hold.

use super::{State, Task};
use crate::checkers::shadow::Invariant;
use crate::world::SECOND;
use cairn_client::{FrozenRead, FrozenReply};
use cairn_env::Buf;
use cairn_erasure::Code;
use cairn_layers::Error;
use cairn_layers::jobs::SealPolicy;
use cairn_types::{Duration, Epoch, VolumeId};
use cairn_wire::mds::catalog::{CatalogRequest, Settings, VolumeChange};
use cairn_wire::mds::compression::Compression;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::qos::Qos;
use cairn_wire::mds::stripes::{Encoding, SealEffort, SealedInfo, ShardEntry};
use cairn_wire::mds::{MdsError, MdsRequest};
use futures::channel::oneshot;
use std::ops::Range;
use std::rc::Rc;

/// Heads are sealed after seconds, however small they are.
pub(super) const POLICY: SealPolicy =
    SealPolicy { look_every: Duration::from_secs(1), idle: Duration::from_secs(3), head_size_min: 4096 };
/// Blocks in a strip, and in a shard, with chunks of 1 MiB.
const STRIP: u64 = 8;
const SHARD: u64 = 256;

/// The request that gives a volume an encoding, or as many replicas as its head has with that encoding.
pub(crate) fn set_scheme(volume: VolumeId, encoding: Encoding, is_encoded: bool) -> MdsRequest {
    let redundancy = (!is_encoded).then(|| encoding.redundancy());
    let encoding = is_encoded.then_some(encoding);
    let settings = Settings { redundancy, encoding, ..Settings::default() };
    MdsRequest::Catalog(CatalogRequest::Change { volume, change: VolumeChange { settings, ..VolumeChange::default() } })
}

/// The request that switches the compression of a volume.
pub(crate) fn set_compression(volume: VolumeId, is_on: bool) -> MdsRequest {
    let tags = Qos::default().with_compression(Some(Compression::when(is_on))).to_tags();
    MdsRequest::Catalog(CatalogRequest::Change { volume, change: VolumeChange { tags, ..VolumeChange::default() } })
}

impl Task {
    /// An encrypted volume refuses that, and so does a cluster at the previous level.
    async fn compress(&self, volume: VolumeId, is_on: bool) -> Result<(), Error> {
        self.log(&format!("gives {volume} compression={}", Compression::when(is_on)));
        match self.cluster.call(set_compression(volume, is_on)).await {
            Err(Error::Mds(MdsError::Refused(_) | MdsError::Invalid(_))) => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    pub(super) async fn administer_stripes(self, widest: Encoding) {
        let first = Vec::from_iter(self.state().volumes.iter().map(|volume| volume.id));
        for volume in first.into_iter().filter(|_| !self.one_in(3)) {
            if let Err(error) = self.compress(volume, true).await {
                self.judge("a request about compression", &error);
            }
        }
        while self.pause(3 * SECOND).await {
            let Some(index) = self.pick(State::live_volumes) else { continue };
            let volume = self.state().volumes[index].id;
            let outcome = match self.below(10) {
                0..3 => self.cluster.seal(volume, SealEffort::Full).await.map(drop),
                3 => {
                    let encoding = Encoding::new(1 + self.below(widest.data.into()) as u8, widest.parity);
                    let request = set_scheme(volume, encoding, !self.one_in(3));
                    self.log(&format!("changes the scheme of v{index}: {request:?}"));
                    self.cluster.call(request).await.map(drop)
                }
                4 => self.compress(volume, !self.one_in(3)).await,
                _ => self.check_stripes(volume).await.map(drop),
            };
            match outcome {
                Ok(()) | Err(Error::Stale) => {}
                Err(error) => self.judge("a request about stripes", &error),
            }
        }
    }

    /// Checks the groups that a volume reads from. Returns whether every shard has answered.
    async fn check_stripes(&self, volume: VolumeId) -> Result<bool, Error> {
        let mut is_complete = true;
        for layer in self.cluster.chain(ChainOf::Volume(volume)).await?.layers {
            let Some(SealedInfo { form, blocks, groups }) = layer.sealed else { continue };
            let used = STRIP as u32..SHARD.min(2 * STRIP + blocks / u64::from(form.encoding.data)) as u32;
            for group in 0..groups {
                let entries = self.cluster.stripe_group(layer.data, group).await?;
                let read_all = |blocks: Range<u32>| {
                    futures::future::join_all(
                        entries.iter().map(|shard| self.read_shard(shard.clone(), blocks.clone())),
                    )
                };
                let mut shards = read_all(used.clone()).await;
                if check_subsets(form.encoding, &shards).is_err() {
                    shards = without_pruned(&shards, &read_all(0..1).await);
                }
                is_complete &= shards.iter().all(Option::is_some);
                if let Err(what) = check_subsets(form.encoding, &shards) {
                    self.state().fail(Invariant::I9, format!("group {group} of {}: {what}", layer.data));
                }
            }
        }
        Ok(is_complete)
    }

    async fn read_shard(&self, shard: Option<ShardEntry>, blocks: Range<u32>) -> Option<Buf> {
        let ShardEntry { volume, epoch, chunk, .. } = shard?;
        let read = FrozenRead { volume, epoch: Epoch(epoch.0 + 1), entry: Rc::new(chunk), blocks, extents: false };
        let (sender, answer) = oneshot::channel();
        self.cluster.backend().read_frozen(read, Box::new(move |reply| drop(sender.send(reply))));
        if let FrozenReply::Data(data) = answer.await.ok()? { Some(data) } else { None }
    }

    /// In a healed cluster: seals every volume, and waits until all its shards can be checked.
    pub(super) async fn seal_and_check_all(&self, encoding: Encoding) -> Result<(), Error> {
        for info in self.cluster.volumes().await? {
            self.cluster.call(set_scheme(info.volume, encoding, true)).await?;
            self.cluster.seal(info.volume, SealEffort::Full).await?;
            self.await_jobs().await?;
            let is_sealed = self.cluster.seal_plan(info.volume).await?.runs.iter().all(|run| run.is_in_form);
            if !(is_sealed && self.check_stripes(info.volume).await?) {
                self.sleep(SECOND).await;
                return Box::pin(self.seal_and_check_all(encoding)).await;
            }
        }
        Ok(())
    }

    /// Gives every volume replicas again, so that the final checks of layers apply.
    pub(super) async fn unseal_all(&self, encoding: Encoding) -> Result<(), Error> {
        for info in self.cluster.volumes().await? {
            self.compress(info.volume, false).await?;
            self.cluster.call(set_scheme(info.volume, encoding, false)).await?;
        }
        self.await_jobs().await.map(drop)
    }
}

/// Zeroes the stripes that any header marks as pruned. A shard whose header was not read is left out.
fn without_pruned(shards: &[Option<Buf>], headers: &[Option<Buf>]) -> Vec<Option<Buf>> {
    let marks = || headers.iter().flatten().filter_map(|header| header.strip_prefix(b"CAIRNPR\x01"));
    let is_pruned = |stripe: usize| marks().any(|bits| bits[stripe / 8] >> (stripe % 8) & 1 == 1);
    let kept = |(shard, header): (&Option<Buf>, &Option<Buf>)| {
        let mut bytes = header.as_ref().and(shard.as_ref())?.to_vec();
        let strips = bytes.chunks_mut(STRIP as usize * cairn_types::BLOCK_SIZE).enumerate();
        strips.filter(|(stripe, _)| is_pruned(*stripe)).for_each(|(_, strip)| strip.fill(0));
        Some(Buf::copy_from(&bytes))
    };
    shards.iter().zip(headers).map(kept).collect()
}

/// Decodes each shard that is there from every M others that are there.
fn check_subsets(encoding: Encoding, shards: &[Option<Buf>]) -> Result<(), String> {
    let code = Code::new(encoding.data.into(), encoding.parity.into()).expect("a valid scheme");
    let present: Vec<(usize, &Buf)> =
        shards.iter().enumerate().filter_map(|(at, it)| Some((at, it.as_ref()?))).collect();
    for subset in (0u32..1 << present.len()).filter(|subset| subset.count_ones() == u32::from(encoding.data)) {
        let chosen = present.iter().enumerate().filter(|(bit, _)| subset >> bit & 1 == 1);
        let (sources, inputs): (Vec<usize>, Vec<&[u8]>) = chosen.map(|(_, (at, data))| (*at, &data[..])).unzip();
        for (position, stored) in present.iter().filter(|(position, _)| !sources.contains(position)) {
            let mut decoded = vec![0; stored.len()];
            code.decoder(&sources, &[*position]).expect("M shards").apply(&inputs, &mut [&mut decoded[..]]);
            if decoded != stored[..] {
                return Err(format!("shard {position} is not what the shards {sources:?} decode to"));
            }
        }
    }
    Ok(())
}
