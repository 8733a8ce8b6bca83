//! A hidden volume that a job fills once: a shard, or the data volume of a draft.
//!
//! A shard has one replica, so its writer would wait for a dead server forever. Every wait here has a deadline.

use crate::blocks::{self, HEADER_BLOCK, Stored};
use crate::cluster::{Answered, callback};
use crate::geometry::SHARD_START;
use crate::open_layer::OpenLayer;
use crate::{Cluster, Error};
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockResult};
use cairn_types::{BLOCK_SIZE_U64, Duration, Reserve, VolumeId};
use cairn_wire::layer_header::StripeHeader;
use cairn_wire::mds::LeaseMode;
use std::collections::VecDeque;

const DEADLINE: Duration = Duration::from_secs(20);
/// Few, so that the requests of users do not queue behind them.
const WRITES_IN_FLIGHT_MAX: usize = 2;

/// Dropping it before [`Output::finish`] discards what was written.
pub(super) struct Output {
    cluster: Cluster,
    layer: OpenLayer,
    reserve: Reserve,
    in_flight: VecDeque<Answered<BlockResult>>,
}

impl Drop for Output {
    fn drop(&mut self) {
        self.layer.lease.abandon();
    }
}

pub(super) async fn in_time<T>(cluster: &Cluster, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let late =
        || Error::Failed(format!("a chunk server took no data for {} s; it is down or full", DEADLINE.as_secs()));
    cluster.within(DEADLINE, work).await.ok_or_else(late)?
}

impl Output {
    async fn open(cluster: &Cluster, volume: VolumeId, reserve: Reserve) -> Result<Self, Error> {
        let layer = in_time(cluster, OpenLayer::open(cluster, volume, LeaseMode::Exclusive)).await?;
        Ok(Self { cluster: cluster.clone(), layer, reserve, in_flight: VecDeque::new() })
    }

    pub(super) async fn open_data(cluster: &Cluster, volume: VolumeId, reserve: Reserve) -> Result<Self, Error> {
        Self::open(cluster, volume, reserve).await.inspect(|output| output.layer.join_chain(None))
    }

    /// Starts a write, once few enough are in flight.
    pub(super) async fn write(&mut self, first: u64, data: Buf) -> Result<(), Error> {
        self.submit(BlockOp::Write { offset: first * BLOCK_SIZE_U64, data, fua: false }, WRITES_IN_FLIGHT_MAX).await
    }

    async fn submit(&mut self, op: BlockOp, in_flight_max: usize) -> Result<(), Error> {
        self.drain(in_flight_max - 1).await?;
        self.in_flight.push_back(callback(|done| self.layer.lease.submit_reserved(op, self.reserve, done)));
        Ok(())
    }

    async fn drain(&mut self, left: usize) -> Result<(), Error> {
        while self.in_flight.len() > left {
            in_time(&self.cluster, self.in_flight.pop_front().expect("not empty")).await??;
        }
        Ok(())
    }

    /// Makes the content durable, then the header, and gives the lease back. A recovery relies on that order.
    pub(super) async fn finish(mut self, header: &[u8]) -> Result<(), Error> {
        self.submit(BlockOp::Flush, 1).await?;
        let offset = HEADER_BLOCK * BLOCK_SIZE_U64;
        let data = Buf::copy_from(header);
        self.submit(BlockOp::Write { offset, data, fua: true }, 1).await?;
        self.drain(0).await?;
        let released = async {
            self.layer.release().await;
            Ok(())
        };
        in_time(&self.cluster, released).await
    }
}

/// A shard that is being written.
pub(super) struct ShardOutput {
    output: Output,
    pub header: Vec<u8>,
}

impl ShardOutput {
    /// Opens new shards of a group of the layer with the data volume `data`.
    pub(super) async fn open_all(
        cluster: &Cluster,
        data: VolumeId,
        group: u64,
        shards: &[(u8, VolumeId)],
        reserve: Reserve,
    ) -> Result<Vec<Self>, Error> {
        let open = |&(position, volume): &(u8, VolumeId)| async move {
            let header = StripeHeader::Shard { data, group, position }.encode(None);
            Ok(Self { output: Output::open(cluster, volume, reserve).await?, header })
        };
        futures::future::try_join_all(shards.iter().map(open)).await
    }

    /// Writes from a block of its chunk on. Zeros, which pad the last stripe, stay holes.
    pub(super) async fn write(&mut self, first: u64, data: &Buf) -> Result<(), Error> {
        for (_, run, part) in blocks::runs(first, data, None).filter(|(kind, ..)| *kind != Stored::Absent) {
            self.output.write(SHARD_START + run.start, part).await?;
        }
        Ok(())
    }

    pub(super) async fn finish_all(shards: Vec<Self>) -> Result<(), Error> {
        let finish = |shard: Self| async move { shard.output.finish(&shard.header).await };
        futures::future::try_join_all(shards.into_iter().map(finish)).await.map(drop)
    }
}
