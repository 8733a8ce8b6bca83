//! The header of a record in a pack.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed};
use cairn_layers::packs::record::{decode_header, encode};
use cairn_stdx::checksum::crc32c;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::small_files::{PACK_BIT, Pointer, RECORD_HEADER_SIZE};

pub const TARGET: Target = Target {
    name: "pack_record",
    covers: "the header of a record in a pack, with its checksum corrected",
    entry: "cairn_layers::packs::record::decode_header",
    shape: Shape::Bytes,
    bound: Bound::STRICT,
    run,
    seal: |bytes| seal(bytes),
    seeds,
};

const PACK: VolumeId = VolumeId(PACK_BIT | 9);
const HEADER_SIZE: usize = RECORD_HEADER_SIZE as usize;

fn run(bytes: &[u8]) {
    if let Some((file, pointer)) = measured(bytes.len(), || decode_header(bytes, PACK, 0)) {
        let mut again = Vec::new();
        encode(file, &pointer, &vec![0; pointer.body_size()], &mut again);
        assert_eq!(again[..HEADER_SIZE], bytes[..HEADER_SIZE], "a header has one encoding");
    }
}

fn seal(bytes: &mut [u8]) {
    if let Some((fields, checksum)) = bytes.get_mut(..HEADER_SIZE).map(|header| header.split_at_mut(HEADER_SIZE - 4)) {
        checksum.copy_from_slice(&crc32c(&[fields, &PACK.0.to_le_bytes()[..], &[0; 4]].concat()).to_le_bytes());
    }
}

fn seeds() -> Seeds {
    let pointer = Pointer { pack: PACK, offset: 0, len: 2, checksum: crc32c(b"hi"), stamp_ns: 7, key: None };
    let mut record = Vec::new();
    encode(InodeId(5), &pointer, b"hi", &mut record);
    vec![seed("record", record)]
}
