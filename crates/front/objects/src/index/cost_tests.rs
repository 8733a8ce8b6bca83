//! What a PUT costs the volume of an index, counted in pages, as the index grows.

use super::*;
use crate::lock;
use crate::model::{Condition, Object, Versioning};
use crate::protocol::{Blob, KeyRequest, Place, StoredPiece, Target};
use crate::shard::{blobs, versions};
use cairn_env::block::BlockReply;
use std::sync::Mutex;

/// PUTs in one commit, as when 16 connections wait for two shards.
const PUTS_PER_COMMIT: u64 = 8;

/// A device that loses nothing, with the pages read from it and written to it.
#[derive(Default)]
struct Counting(Mutex<(tests::Memory, [u64; 2])>);

impl Device for Counting {
    fn run(&self, ops: Vec<BlockOp>) -> Result<Vec<BlockReply>, BlockError> {
        let (memory, [read, written]) = &mut *lock(&self.0);
        let mut run = |op: BlockOp| {
            match &op {
                BlockOp::Flush => return Ok(BlockReply::Done),
                BlockOp::Read { len, .. } => *read += u64::from(*len).div_ceil(PAGE as u64),
                BlockOp::Write { data, .. } => *written += data.len().div_ceil(PAGE) as u64,
                _ => {}
            }
            memory.apply(op)
        };
        ops.into_iter().map(&mut run).collect()
    }
}

/// As `cairn bench --suite s3` writes them: scattered keys, and bodies of 16 bytes.
fn put(index: &mut Index, n: u64) -> Result<(), Error> {
    let key = format!("{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let at = Target { bucket: 1, epoch: 1, versioning: Versioning::Off, key };
    let body = crate::objects::new_body();
    let piece = StoredPiece { place: Place::Inline(Bytes::from_static(&[7; 16])), sums: vec![u32::MAX] };
    blobs::add(index, Blob { body, nonce: 0 }, 0, &piece)?;
    let object = Box::new(Object { body, size: 16, etag: "e".repeat(32), ..Object::default() });
    versions::apply(index, &at, KeyRequest::Put { object, condition: Condition::default() }).map(drop)
}

/// Pages read and written for each PUT, from each of these numbers of keys to the next.
fn costs<const N: usize>(is_deferring: bool, limits: [u64; N]) -> [[f64; 2]; N] {
    let device = Arc::new(Counting::default());
    let mut index = Index::open(device.clone()).unwrap();
    let mut count = 0;
    if is_deferring {
        index.raise_format().unwrap();
    }
    limits.map(|limit| {
        for n in count..limit {
            put(&mut index, n).unwrap();
            if n % PUTS_PER_COMMIT == 0 {
                index.commit().and_then(|()| index.keep_up()).unwrap();
            }
        }
        let cost = std::mem::take(&mut lock(&device.0).1).map(|pages| pages as f64 / (limit - count) as f64);
        println!("{count} to {limit} keys: {:.2} pages read and {:.2} written for each PUT", cost[0], cost[1]);
        count = limit;
        cost
    })
}

#[test]
fn a_put_writes_no_more_pages_in_a_larger_index() {
    let [small, _, large] = costs(true, [5000, 20_000, 25_000]);
    assert!(large[0] + large[1] < small[0] + small[1] + 0.1, "{small:?} and {large:?}");
}

/// Half a million keys are one of two shards of a bucket with a million.
#[test]
#[ignore = "soak"]
fn a_put_among_half_a_million_keys_costs_less_than_a_page() {
    let limits = [5000, 50_000, 400_000, 560_000];
    let [.., deferring] = costs(true, limits);
    let [.., direct] = costs(false, limits);
    assert!(deferring[0] + deferring[1] < 1.0 && direct[0] + direct[1] > 1.5, "{deferring:?} and {direct:?}");
}
