//! A page of the index of a sealed layer, and the compressed units that it describes.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed};
use cairn_env::Buf;
use cairn_layers::index::IndexPage;
use cairn_types::BLOCK_SIZE;

pub const TARGET: Target = Target {
    name: "sealed_index",
    covers: "a page of the index of a sealed layer, and its compressed units",
    entry: "cairn_layers::index::IndexPage::decode",
    shape: Shape::Bytes,
    bound: Bound::STRICT,
    run,
    seal: |bytes| seal(bytes),
    seeds,
};

const HEADER: &[u8] = b"CAIRNIX\x03";
const STRIPE_BLOCKS: u64 = 8;

fn run(bytes: &[u8]) {
    let Some((page, units)) = bytes.split_at_checked(BLOCK_SIZE) else { return };
    let Some(page) = measured(bytes.len(), || IndexPage::decode(page, u64::from(u32::MAX))) else { return };
    let first = page.packed(&(0..1)).start;
    for blocks in [0..8, 3..4, 5..21, 16383..16384] {
        let packed = page.packed(&blocks);
        let offset = |number: u64| (number - first) as usize * BLOCK_SIZE;
        let mut stored = Vec::from(units.get(offset(packed.start)..).unwrap_or_default());
        stored.resize(offset(packed.end) - offset(packed.start), 0xff);
        let size = (blocks.end - blocks.start) as usize * BLOCK_SIZE;
        let content = page.unpack(blocks, Buf::copy_from(&stored), STRIPE_BLOCKS, Default::default());
        assert!(content.is_none_or(|content| content.len() == size), "a read has the size that was asked for");
    }
}

fn seal(bytes: &mut [u8]) {
    if let Some(header) = bytes.get_mut(..HEADER.len()) {
        header.copy_from_slice(HEADER);
    }
}

/// One unit, which is eight blocks of `a`.
fn seeds() -> Seeds {
    let frame = b"\x28\xb5\x2f\xfd\x60\x00\x7f\x4d\x00\x00\x10\x61\x61\x01\x00\xfb\xff\x0e\xb0";
    let mut bytes = HEADER.to_vec();
    bytes.resize(BLOCK_SIZE, 0);
    bytes[1024] = 1;
    bytes[2048] = 0xff;
    bytes.extend((frame.len() as u16).to_le_bytes());
    bytes.extend(frame);
    vec![seed("compressed", bytes)]
}
