//! The records of a pack. Layout: `docs/formats/packs.md`.

use cairn_stdx::checksum::crc32c;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::small_files::{LARGE_PACKED_SIZE_MAX, PACKED_SIZE_MAX, Pointer, RECORD_HEADER_SIZE};

const MAGIC: [u8; 7] = *b"CAIRNPK";
const HEADER_SIZE: usize = RECORD_HEADER_SIZE as usize;
/// The bytes of a header before its own checksum.
const FIELDS_SIZE: usize = HEADER_SIZE - 4;

/// The format version of a record with so much content. None if no record has that much.
fn version_of(len: u32) -> Option<u8> {
    match u64::from(len) {
        0 => None,
        1..=PACKED_SIZE_MAX => Some(1),
        len => (len <= LARGE_PACKED_SIZE_MAX).then_some(2),
    }
}

/// It covers the place of the record too, so a header counts only where it was written.
fn header_checksum(fields: &[u8], pack: VolumeId, offset: u32) -> [u8; 4] {
    crc32c(&[fields, &pack.0.to_le_bytes(), &offset.to_le_bytes()].concat()).to_le_bytes()
}

/// Appends the record that `pointer` describes to `out`.
pub fn encode(file: InodeId, pointer: &Pointer, body: &[u8], out: &mut Vec<u8>) {
    assert_eq!(body.len(), pointer.body_size(), "a pointer has the length of its record");
    let start = out.len();
    out.extend(MAGIC);
    out.push(version_of(pointer.len).expect("the content fits into a record"));
    out.extend(file.0.to_le_bytes());
    out.extend(pointer.stamp_ns.to_le_bytes());
    out.extend(pointer.len.to_le_bytes());
    out.extend(pointer.checksum.to_le_bytes());
    out.extend(u32::from(pointer.key.is_some()).to_le_bytes());
    let checksum = header_checksum(&out[start..], pointer.pack, pointer.offset);
    out.extend(checksum);
    out.extend(body);
    out.resize(start + (pointer.end() - u64::from(pointer.offset)) as usize, 0);
}

/// Reads the header at the start of `bytes`, which are at `offset` of `pack`. None if there is no valid one.
/// For an encrypted record it also reads the id of the key, with which the body begins.
pub fn decode_header(bytes: &[u8], pack: VolumeId, offset: u32) -> Option<(InodeId, Pointer)> {
    let (fields, checksum) = bytes.get(..HEADER_SIZE)?.split_at(FIELDS_SIZE);
    let (version, rest) = fields.strip_prefix(&MAGIC)?.split_first()?;
    let (file, rest) = rest.split_first_chunk()?;
    let (stamp_ns, rest) = rest.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    let (body_checksum, flags) = rest.split_first_chunk()?;
    let key = match flags {
        [0, 0, 0, 0] => None,
        [1, 0, 0, 0] => Some(KeyId(*bytes[HEADER_SIZE..].first_chunk()?)),
        _ => return None,
    };
    let len = u32::from_le_bytes(*len);
    let stamp_ns = u64::from_le_bytes(*stamp_ns);
    let is_valid = checksum == header_checksum(fields, pack, offset) && version_of(len) == Some(*version);
    let pointer = Pointer { pack, offset, len, checksum: u32::from_le_bytes(*body_checksum), stamp_ns, key };
    is_valid.then_some((InodeId(u64::from_le_bytes(*file)), pointer))
}

/// The intact records at the start of the bytes of a pack.
pub fn decode_all(bytes: &[u8], pack: VolumeId) -> impl Iterator<Item = (InodeId, Pointer)> {
    let at = move |offset: u64| {
        let rest = bytes.get(offset as usize..)?;
        let (file, pointer) = decode_header(rest, pack, offset as u32)?;
        (crc32c(rest[HEADER_SIZE..].get(..pointer.body_size())?) == pointer.checksum).then_some((file, pointer))
    };
    std::iter::successors(at(0), move |(_, pointer)| at(pointer.end()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_wire::mds::small_files::PACK_BIT;

    const PACK: VolumeId = VolumeId(PACK_BIT | 9);
    const FIXTURE: &[u8] = include_bytes!("../../tests/data/pack-record-1.bin");

    fn sample() -> (Pointer, Vec<u8>) {
        let pointer =
            Pointer { pack: PACK, offset: 48, len: 5, checksum: crc32c(b"hello"), stamp_ns: 1 << 60, key: None };
        let mut bytes = Vec::new();
        encode(InodeId(7), &pointer, b"hello", &mut bytes);
        (pointer, bytes)
    }

    #[test]
    fn a_record_of_version_1_is_written_and_read_as_stored() {
        let (pointer, bytes) = sample();
        assert_eq!(bytes, FIXTURE);
        assert_eq!(decode_header(FIXTURE, PACK, 48), Some((InodeId(7), pointer)));
    }

    #[test]
    fn the_header_of_version_2_is_written_and_read_as_stored() {
        let fixture = include_bytes!("../../tests/data/pack-header-2.bin");
        let body = vec![7; LARGE_PACKED_SIZE_MAX as usize];
        let pointer = Pointer { len: body.len() as u32, checksum: crc32c(&body), ..sample().0 };
        let mut bytes = Vec::new();
        encode(InodeId(7), &pointer, &body, &mut bytes);
        assert_eq!(bytes[..HEADER_SIZE], fixture[..]);
        assert_eq!(decode_header(fixture, PACK, 48), Some((InodeId(7), pointer)));
    }

    #[test]
    fn a_header_counts_only_whole_and_in_its_place() {
        let (_, bytes) = sample();
        assert_eq!(decode_header(&bytes, PACK, 56), None);
        assert_eq!(decode_header(&bytes, VolumeId(PACK.0 + 1), 48), None);
        assert_eq!(decode_header(&bytes[..HEADER_SIZE - 1], PACK, 48), None);
        for bit in 0..HEADER_SIZE * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode_header(&damaged, PACK, 48), None, "bit {bit}");
        }
    }
}
