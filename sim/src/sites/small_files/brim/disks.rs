//! The volumes and snapshots of a cluster that gets full, and what each must read as.

use crate::checkers::shadow::Invariant;
use crate::sites::{Shared, below, pause};
use cairn_admin::{Error, Result};
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_layers::{Cluster, Volume};
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Duration, Reserve};
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::catalog::{CatalogRequest, Settings, VolumeChange, VolumeSource};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

pub(super) const PLAIN: &str = "plain";
pub(super) const LAYERED: &str = "layered";
pub(super) const CLONE: &str = "clone";
pub(super) const IN_USE: &str = "in-use";
const FILLER: &str = "filler";
/// Blocks in a volume, and in a chunk.
pub(super) const BLOCKS: usize = 1024;
pub(super) const CHUNK_BLOCKS: usize = 256;

pub(super) struct Disks {
    shared: Rc<Shared>,
    /// The byte that fills each block, by the name of the volume or snapshot.
    contents: RefCell<BTreeMap<String, Vec<u8>>>,
    /// The bytes that the filler has.
    filled: std::cell::Cell<u64>,
}

pub(super) async fn open(cluster: &Cluster, name: &str) -> Result<Volume> {
    Ok(cluster.open(cluster.resolve(name).await?.chain_of(), false).await?)
}

pub(super) async fn create(cluster: &Cluster, name: &str, source: VolumeSource, chunk_size: usize) -> Result<()> {
    let settings = Settings { chunk_size: Some(chunk_size as u64), ..Settings::default() };
    let change = VolumeChange { settings, ..VolumeChange::default() };
    cluster.call(MdsRequest::Catalog(CatalogRequest::Create { name: Some(name.to_owned()), source, change })).await?;
    Ok(())
}

/// Waits until the metadata servers know how full the chunk server is.
pub(super) async fn await_heartbeat() {
    cairn_env_real::runtime::sleep(Duration::from_secs(5)).await;
}

pub(super) fn some_of(blocks: Range<usize>, count_max: usize) -> Range<usize> {
    let start = blocks.start + below(blocks.len() as u64) as usize;
    start..blocks.end.min(start + 1 + below(count_max as u64) as usize)
}

impl Disks {
    pub fn new(shared: Rc<Shared>) -> Self {
        Self { shared, contents: RefCell::default(), filled: Default::default() }
    }

    /// Writes each run with a byte of its own, or discards it.
    pub async fn change(&self, cluster: &Cluster, name: &str, runs: &[(bool, Range<usize>)]) -> Result<()> {
        let volume = open(cluster, name).await?;
        for (is_write, run) in runs {
            self.apply(&volume, name, *is_write, run.clone()).await?;
        }
        Ok(volume.close().await?)
    }

    /// The same for one run of an open volume.
    pub async fn apply(
        &self,
        volume: &Volume,
        name: &str,
        is_write: bool,
        run: Range<usize>,
    ) -> std::result::Result<(), cairn_layers::Error> {
        let byte = 1 + below(255) as u8;
        let offset = (run.start * BLOCK_SIZE) as u64;
        let len = run.len() * BLOCK_SIZE;
        let op = if is_write {
            BlockOp::Write { offset, data: Buf::copy_from(&vec![byte; len]), fua: false }
        } else {
            BlockOp::Discard { offset, len: len as u64 }
        };
        volume.run(op).await?;
        let mut contents = self.contents.borrow_mut();
        contents.entry(name.to_owned()).or_insert(vec![0; BLOCKS])[run].fill(byte * u8::from(is_write));
        self.shared.ledger.work.update(|(writes, reads)| (writes + 1, reads));
        Ok(())
    }

    /// Writes a run to the head of a volume in a full cluster, which is full to its last block again afterwards.
    pub async fn squeeze_in(&self, cluster: &Cluster, volume: &Volume, name: &str, run: Range<usize>) -> Result<()> {
        self.refill(cluster, async || {
            // Its chunk is placed only for a write that may use the reserve.
            volume.set_reserve(Reserve::Overwrite);
            self.apply(volume, name, true, run).await?;
            volume.set_reserve(Reserve::None);
            Ok(())
        })
        .await
    }

    /// Frees more than earlier steps have taken of the reserve, runs `work`, and fills the cluster again.
    pub async fn refill(&self, cluster: &Cluster, work: impl AsyncFnOnce() -> Result<()>) -> Result<()> {
        let filler = open(cluster, FILLER).await?;
        let len = cairn_types::reserve::SIZE_MIN;
        self.filled.set(self.filled.get() - len);
        filler.run(BlockOp::Discard { offset: self.filled.get(), len }).await?;
        filler.close().await?;
        work().await?;
        self.fill(cluster).await?;
        await_heartbeat().await;
        Ok(())
    }

    fn copy_content(&self, from: &str, to: String) {
        let content = self.contents.borrow()[from].clone();
        self.contents.borrow_mut().insert(to, content);
    }

    pub async fn snapshot(&self, cluster: &Cluster, volume: &str, name: &str) -> Result<cairn_types::LayerId> {
        let taken = cluster.create_snapshots(&[cluster.volume(volume).await?.volume], name).await?;
        self.copy_content(volume, format!("{volume}@{name}"));
        Ok(taken[0].layer)
    }

    pub async fn create_filler(&self, cluster: &Cluster) -> Result<()> {
        create(cluster, FILLER, VolumeSource::Empty(2 * super::DISK_SIZE), 2 * super::DISK_SIZE as usize).await?;
        Ok(())
    }

    /// The second snapshot is small, or has far more than the reserve of blocks that the first one lacks.
    pub async fn create(&self, cluster: &Cluster) -> Result<()> {
        let size = (BLOCKS * BLOCK_SIZE) as u64;
        let chunk_size = CHUNK_BLOCKS * BLOCK_SIZE;
        self.create_filler(cluster).await?;
        create(cluster, PLAIN, VolumeSource::Empty(size), chunk_size).await?;
        create(cluster, LAYERED, VolumeSource::Empty(size), chunk_size).await?;
        create(cluster, IN_USE, VolumeSource::Empty(size), chunk_size).await?;
        self.change(cluster, IN_USE, &[(true, 0..BLOCKS / 2)]).await?;
        let scattered =
            |within: Range<usize>| (0..8).map(|_| (below(3) > 0, some_of(within.clone(), 100))).collect::<Vec<_>>();
        self.change(cluster, PLAIN, &[(true, 0..BLOCKS / 2)]).await?;
        self.change(cluster, LAYERED, &[(true, 0..CHUNK_BLOCKS)]).await?;
        self.snapshot(cluster, LAYERED, "first").await?;
        let bulk = (true, CHUNK_BLOCKS..if below(4) > 0 { BLOCKS } else { CHUNK_BLOCKS + 1 });
        self.change(cluster, LAYERED, &[vec![bulk], scattered(0..2 * CHUNK_BLOCKS)].concat()).await?;
        let origin = self.snapshot(cluster, LAYERED, "second").await?;
        self.change(cluster, LAYERED, &scattered(0..BLOCKS)).await?;
        self.snapshot(cluster, LAYERED, "third").await?;
        self.change(cluster, LAYERED, &scattered(0..BLOCKS)).await?;
        create(cluster, CLONE, VolumeSource::Clone(origin), chunk_size).await?;
        self.copy_content("layered@second", CLONE.to_owned());
        self.change(cluster, CLONE, &[(true, some_of(0..BLOCKS, 200))]).await
    }

    /// Writes until the chunk server refuses a single block. The filler has one chunk, so no margin stops it.
    pub async fn fill(&self, cluster: &Cluster) -> Result<()> {
        let volume = open(cluster, FILLER).await?;
        for size in [1 << 20, 64 << 10, BLOCK_SIZE_U64] {
            let data = Buf::copy_from(&vec![0x5a; size as usize]);
            loop {
                match volume.run(BlockOp::Write { offset: self.filled.get(), data: data.clone(), fua: false }).await {
                    Err(cairn_layers::Error::Block(BlockError::NoSpace)) => break,
                    written => written.map(|_| self.filled.set(self.filled.get() + size))?,
                }
            }
        }
        Ok(volume.close().await?)
    }

    pub async fn discard(&self, cluster: &Cluster, name: &str) -> Result<()> {
        self.change(cluster, name, &[(false, some_of(0..BLOCKS, 400))]).await
    }

    pub async fn delete_snapshot(&self, cluster: &Cluster, name: &str) -> Result<()> {
        self.contents.borrow_mut().remove(name);
        Ok(cluster.delete_snapshot(cluster.snapshot(name).await?.layer).await?)
    }

    pub async fn export(&self, cluster: &Cluster) -> Result<()> {
        self.snapshot(cluster, PLAIN, "export").await?;
        let volume = open(cluster, "plain@export").await?;
        self.compare(&volume, "plain@export", 0..BLOCKS).await?;
        self.delete_snapshot(cluster, "plain@export").await
    }

    pub async fn compare(&self, volume: &Volume, name: &str, blocks: Range<usize>) -> Result<()> {
        let read =
            BlockOp::Read { offset: (blocks.start * BLOCK_SIZE) as u64, len: (blocks.len() * BLOCK_SIZE) as u32 };
        let BlockReply::Data(pieces) = volume.run(read).await? else { panic!("a read was answered without data") };
        let contents = self.contents.borrow();
        let expected = contents.get(name).ok_or_else(|| Error::Refused(format!("{name} is deleted")))?;
        for (found, number) in pieces.iter().flat_map(|piece| piece.chunks_exact(BLOCK_SIZE)).zip(blocks) {
            if *found != [expected[number]; BLOCK_SIZE] {
                let detail = format!("block {number} of {name} reads as {}, not {}", found[0], expected[number]);
                self.shared.ledger.fail_as(Invariant::I13, detail);
            }
        }
        self.shared.ledger.work.update(|(writes, reads)| (writes, reads + 1));
        Ok(())
    }

    pub async fn verify(&self, cluster: &Cluster) -> Result<()> {
        let names: Vec<String> = self.contents.borrow().keys().cloned().collect();
        for name in names {
            let volume = open(cluster, &name).await?;
            self.compare(&volume, &name, 0..BLOCKS).await?;
            volume.close().await?;
        }
        Ok(())
    }

    /// Reads a snapshot until that fails, and often while a job runs.
    pub async fn watch(&self, cluster: &Cluster, name: &str) {
        let Ok(volume) = open(cluster, name).await else { return };
        while let Ok(jobs) = cluster.jobs(true).await {
            for _ in 0..if jobs.is_empty() { 1 } else { 20 } {
                if self.compare(&volume, name, some_of(0..BLOCKS, 32)).await.is_err() {
                    return;
                }
                pause(if jobs.is_empty() { 400 } else { 8 }).await;
            }
        }
    }

    pub async fn delete_all(&self, cluster: &Cluster) -> Result<()> {
        for info in cluster.volumes().await? {
            cluster.call_when_released(MdsRequest::VolumeDelete { volume: info.volume }).await?;
        }
        Ok(())
    }
}
