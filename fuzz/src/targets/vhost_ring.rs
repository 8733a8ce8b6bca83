//! What a guest and its front end may put into a virtqueue.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, script, seed, unsealed};
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

pub const TARGET: Target = Target {
    name: "vhost_ring",
    covers: "a virtqueue anywhere in guest memory: rings, chains, indirect tables, virtio-blk requests, and the records \
             of requests in flight",
    entry: "cairn_vhost::{ring::Ring, request::Response}",
    shape: Shape::Script,
    bound: Bound { base: 66 << 20, factor: 4, why: "a write of up to 32 MiB gets its buffer before it is copied" },
    run,
    seal: unsealed,
    seeds,
};

/// Guest memory has a hole in the middle.
const REGIONS: [(GuestAddress, usize); 2] = [(GuestAddress(0), 0x8000), (GuestAddress(0x9000), 0x7000)];
const INFLIGHT_SIZE: u64 = 8192;
const TRANSFER_MAX: u64 = 32 << 20;
/// Kinds of piece. The first two begin with an offset of 16 bits.
const PUT: u8 = 0;
const PUT_INFLIGHT: u8 = 1;
const SERVE: u8 = 2;

fn run(bytes: &[u8]) {
    play(bytes);
}

/// Returns the number of operations that reached the device.
fn play(bytes: &[u8]) -> usize {
    let memory = Rc::new(GuestMemoryMmap::from_ranges(&REGIONS).expect("anonymous memory"));
    let inflight = tempfile::tempfile().expect("a temporary file");
    inflight.set_len(INFLIGHT_SIZE).expect("a sparse file");
    let mut operations = 0;
    for (kind, piece) in script::pieces(bytes) {
        let Some((number, rest)) = piece.split_first_chunk() else { continue };
        let number = u16::from_le_bytes(*number);
        match (kind % 3, rest) {
            (PUT, _) => _ = memory.write(rest, GuestAddress(number.into())),
            (PUT_INFLIGHT, _) => inflight.write_all_at(rest, u64::from(number) % INFLIGHT_SIZE).expect("write"),
            (_, [flags, low, high, addresses @ ..]) => {
                let Ok(addresses) = <[[u8; 8]; 3]>::try_from(addresses.as_chunks().0) else { continue };
                let inflight = (flags & 2 != 0).then(|| inflight.try_clone().expect("a descriptor"));
                let base = u16::from_le_bytes([*low, *high]);
                let has_event_index = flags & 1 != 0;
                let device = |op| {
                    operations += 1;
                    carry_out(&op)
                };
                let addresses = addresses.map(u64::from_le_bytes);
                let _ = measured(bytes.len(), || {
                    cairn_vhost::fuzzing::serve(&memory, number, addresses, base, has_event_index, inflight, device)
                });
            }
            _ => {}
        }
    }
    operations
}

fn carry_out(op: &BlockOp) -> Vec<Buf> {
    let (offset, len, len_max) = match *op {
        BlockOp::Read { offset, len } => (offset, len.into(), TRANSFER_MAX),
        BlockOp::Write { offset, ref data, .. } => (offset, data.len() as u64, TRANSFER_MAX),
        BlockOp::Discard { offset, len } | BlockOp::WriteZeroes { offset, len, .. } => (offset, len, 1 << 30),
        _ => (0, 0, 0),
    };
    assert!(len <= len_max && offset.checked_add(len).is_some(), "a request of {len} bytes at {offset}");
    assert!((offset | len).is_multiple_of(512), "a request is not in whole sectors");
    // More would not fit into the guest's memory.
    let read = matches!(op, BlockOp::Read { .. }).then(|| Buf::zeroed(len.min(1 << 17) as usize));
    read.into_iter().collect()
}

/// A script that offers one request of this type with `len` bytes of data, and serves it.
fn request(kind: u64, len: u32, is_indirect: bool, is_repeated: bool) -> Vec<u8> {
    const NEXT: u64 = 1;
    const WRITE: u64 = 2;
    const INDIRECT: u64 = 4;
    let at = |offset: u16, words: &[u64]| -> Vec<u8> {
        offset.to_le_bytes().into_iter().chain(words.iter().flat_map(|word| word.to_le_bytes())).collect()
    };
    let descriptor =
        |address: u64, len: u32, flags: u64, next: u64| [address, u64::from(len) | flags << 32 | next << 48];
    let direction = if matches!(kind, 0 | 8) { WRITE } else { 0 };
    let chain = [
        descriptor(0x4000, 16, NEXT, 1),
        descriptor(0x5000, len, NEXT | direction, 2),
        descriptor(0x6000, 1, WRITE, 0),
    ];
    let mut pieces = vec![
        (PUT, at(0x4000, &[kind, 8])),
        (PUT, at(0x5000, &[8, 16])),
        (PUT, at(if is_indirect { 0x9000 } else { 0x1000 }, chain.as_flattened())),
        // The available ring: no flags, index 1, head 0.
        (PUT, at(0x2000, &[1 << 16])),
    ];
    pieces.extend(is_indirect.then(|| (PUT, at(0x1000, &descriptor(0x9000, 48, INDIRECT, 0)))));
    pieces.extend(is_repeated.then(|| (PUT_INFLIGHT, at(16, &[1, 7]))));
    let flags = u8::from(is_indirect) | u8::from(is_repeated) << 1;
    pieces.push((SERVE, [&[16, 0, flags][..], &at(0, &[0x1000, 0x2000, 0x3000])].concat()));
    let bytes = script::script(pieces.iter().map(|(kind, piece)| (*kind, &piece[..])));
    assert_eq!(play(&bytes), usize::from(kind != 8), "a request of type {kind} is valid");
    bytes
}

fn seeds() -> Seeds {
    vec![
        seed("read", request(0, 4096, false, false)),
        seed("read-indirect", request(0, 512, true, false)),
        seed("write", request(1, 4096, false, false)),
        seed("write-repeated", request(1, 512, true, true)),
        seed("flush", request(4, 0, false, false)),
        seed("serial", request(8, 20, false, false)),
        seed("discard", request(11, 16, false, true)),
        seed("write-zeroes", request(13, 16, true, false)),
    ]
}
