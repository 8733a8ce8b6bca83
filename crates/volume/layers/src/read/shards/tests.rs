//! A stripe that is pruned in only some shards, as a job leaves it that was interrupted.

use super::*;
use crate::{Backend, LeaseDone};
use cairn_client::{CallDone, FrozenDone};
use cairn_types::{ChunkId, ChunkVersion, FailureDomain, LayerId};
use cairn_wire::layer_header::StripeHeader;
use cairn_wire::mds::layers::Marker;
use cairn_wire::mds::stripes::{Encoding, SealedForm, StripeReply};
use cairn_wire::mds::{LeaseMode, MdsReply, MdsRequest};
use futures::FutureExt;
use futures::future::LocalBoxFuture;

const ENCODING: Encoding = Encoding::new(2, 1);
const CHUNK_SIZE: u64 = 1 << 20;
const STRIP_SIZE: usize = 8 * BLOCK_SIZE;
const DATA: VolumeId = VolumeId(9);

/// The shards of one group, which answer at once. The first one is lost.
struct Servers([Vec<u8>; 3]);

impl Backend for Servers {
    fn call(&self, _: MdsRequest, done: CallDone) {
        let entry = |position: u64| {
            let chunk = ChunkId(position);
            let layer = LayerId(position);
            let version = ChunkVersion(1);
            let chunk = ChunkEntry { index: 0, chunk, layer, version, minimum: 1, replicas: vec![], disks: vec![] };
            (position > 0).then_some(ShardEntry {
                volume: VolumeId(position),
                epoch: Epoch(1),
                chunk,
                is_reachable: true,
            })
        };
        done(Ok(MdsReply::Stripe(StripeReply::Group(Some((0..3).map(entry).collect())))));
    }

    fn read_frozen(&self, read: FrozenRead, done: FrozenDone) {
        let bytes = read.blocks.start as usize * BLOCK_SIZE..read.blocks.end as usize * BLOCK_SIZE;
        done(FrozenReply::Data(Buf::copy_from(&self.0[read.volume.0 as usize][bytes])));
    }

    fn open(&self, _: VolumeId, _: LeaseMode, _: bool, _: LeaseDone) {
        panic!("a reader takes no lease");
    }

    fn is_served(&self) -> bool {
        true
    }

    fn now(&self) -> Instant {
        Instant(0)
    }

    fn sleep(&self, _: Duration) -> LocalBoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    fn spawn(&self, _: LocalBoxFuture<'static, ()>) {}

    fn random_marker(&self) -> Marker {
        [1; 32]
    }

    fn log(&self, _: &str) {}
}

/// A reader of three stripes, whose second is pruned in one shard. The data of the third has a parity of zeros.
fn reader(pruned_position: usize) -> ShardReader {
    let shard = |position: usize| {
        let mut shard = StripeHeader::Shard { data: DATA, group: 0, position: position as u8 }.encode(None);
        shard.resize(STRIP_SIZE, 0);
        shard.extend([[1, 2, 3], [4, 8, 12], [5, 5, 0]].iter().flat_map(|stripe| vec![stripe[position]; STRIP_SIZE]));
        if position == pruned_position {
            Geometry::new(ENCODING, CHUNK_SIZE).mark(0, &mut shard, &std::iter::once(1..2).collect());
            shard[2 * STRIP_SIZE..3 * STRIP_SIZE].fill(0);
        }
        shard
    };
    let form = SealedForm { encoding: ENCODING, domain: FailureDomain::Disk, tier: 0 };
    let cluster = Cluster::new(Servers([0, 1, 2].map(shard)));
    let info = SealedInfo { form, blocks: 48, groups: 1 };
    ShardReader::new(&cluster, DATA, info, CHUNK_SIZE, &Cancel::default())
}

fn at(block: u64) -> Address {
    Address { group: 0, position: 0, block }
}

#[test]
fn a_pruned_strip_is_never_used_for_decoding() {
    for position in [1, 2] {
        let reader = reader(position);
        let read = |block| reader.read(at(block), 1).now_or_never().expect("nothing waits").map(|data| data[0]);
        assert!(matches!([8, 16, 24].map(read), [Ok(1), Err(Error::Stale), Ok(5)]), "pruned in shard {position}");
    }
}

#[test]
fn a_repair_gets_zeros_for_a_pruned_stripe_and_learns_its_number() {
    for position in [1, 2] {
        let reader = reader(position);
        let data = reader.read_kept(at(8), 24).now_or_never().expect("nothing waits").unwrap();
        assert!(data[..] == [1u8, 0, 5].map(|byte| vec![byte; STRIP_SIZE]).concat()[..], "pruned in shard {position}");
        assert_eq!(reader.pruned().into_iter().flatten().collect::<Vec<_>>(), [1]);
    }
}
