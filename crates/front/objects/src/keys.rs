//! The keys of a shard's index. Numbers are big-endian, so that keys sort by them.

use crate::Error;
use crate::protocol::Blob;

pub const VERSIONS: u8 = b'o';
pub const UPLOADS: u8 = b'u';
pub const GARBAGE: u8 = b'g';
pub const SEGMENTS: u8 = b's';
/// The id of the volume of each segment.
pub const VOLUMES: u8 = b'v';
pub const USAGE: u8 = b'b';
pub const CLOSED: u8 = b'c';
/// The log of a bucket: its entries, the number of the next one, and its consumers.
pub const CHANGES: u8 = b'l';
pub const HEADS: u8 = b'h';
pub const CONSUMERS: u8 = b'r';
/// The keys that the destination of a consumer has refused, and those that it is to compare again.
pub const REFUSED: u8 = b'f';
pub const DOUBTED: u8 = b'd';
/// The last sequence number.
pub const SEQUENCE: &[u8] = b"#sequence";
/// The random value that marks the valid records of the log.
pub const SALT: &[u8] = b"#salt";
/// The start of the keys of deferred changes.
pub const DEFERRED: &[u8] = b"#deferred";
/// Which keys the shard has, unless it is as the store began.
pub const SHARE: &[u8] = b"#share";
/// Where the removal of the keys that a split has moved goes on.
pub const PRUNED: &[u8] = b"#pruned";

/// The key of the id of the index volume of a shard that was split from this one.
pub fn child(shard: u16) -> Vec<u8> {
    [&b"#child"[..], &shard.to_be_bytes()].concat()
}

/// A table and a number: a bucket in most tables.
pub fn numbered(table: u8, number: u64) -> Vec<u8> {
    [&[table][..], &number.to_be_bytes()].concat()
}

/// The start of the index keys of all object keys with this prefix. A zero byte is written as `00 01`.
pub fn prefix(table: u8, bucket: u64, prefix: &str) -> Vec<u8> {
    let mut bytes = numbered(table, bucket);
    bytes.reserve(prefix.len() + 10);
    for byte in prefix.bytes() {
        bytes.push(byte);
        if byte == 0 {
            bytes.push(1);
        }
    }
    bytes
}

/// Sorts after all object keys with this prefix, because UTF-8 has no byte `ff`.
pub fn after_prefix(table: u8, bucket: u64, text: &str) -> Vec<u8> {
    [prefix(table, bucket, text), vec![0xff]].concat()
}

/// The start of the index keys of one object key.
pub fn name(table: u8, bucket: u64, key: &str) -> Vec<u8> {
    let mut bytes = prefix(table, bucket, key);
    bytes.extend([0, 0]);
    bytes
}

/// Sorts after the entries of this object key, and not after those of any greater one.
pub fn after_name(table: u8, bucket: u64, key: &str) -> Vec<u8> {
    [prefix(table, bucket, key), vec![0, 1]].concat()
}

/// Versions sort from the newest, uploads from the oldest.
pub fn entry(table: u8, bucket: u64, key: &str, sequence: u64) -> Vec<u8> {
    let mut bytes = name(table, bucket, key);
    bytes.extend(if table == VERSIONS { !sequence } else { sequence }.to_be_bytes());
    bytes
}

/// The object key of an [`entry`].
pub fn key_of(entry: &[u8]) -> Result<String, Error> {
    let escaped = entry.get(9..entry.len().saturating_sub(10)).ok_or_else(malformed)?;
    let mut after_zero = false;
    let bytes = escaped.iter().copied().filter(|byte| !std::mem::replace(&mut after_zero, *byte == 0)).collect();
    String::from_utf8(bytes).map_err(|_| malformed())
}

/// The number of a [`numbered`] key.
pub fn number_of(key: &[u8]) -> Result<u64, Error> {
    field(key, 1).map(u64::from_be_bytes)
}

pub fn closed(bucket: u64) -> Vec<u8> {
    numbered(CLOSED, bucket)
}

pub fn parts(body: u128) -> Vec<u8> {
    [&b"t"[..], &body.to_be_bytes()].concat()
}

pub fn part(body: u128, number: u32) -> Vec<u8> {
    [&parts(body)[..], &number.to_be_bytes()].concat()
}

fn of_blob(table: u8, blob: Blob) -> Vec<u8> {
    [&[table][..], &blob.body.to_be_bytes(), &blob.nonce.to_be_bytes()].concat()
}

pub fn garbage(blob: Blob) -> Vec<u8> {
    of_blob(GARBAGE, blob)
}

/// The blob of a [`garbage`] key.
pub fn blob_of(key: &[u8]) -> Result<Blob, Error> {
    Ok(Blob { body: u128::from_be_bytes(field(key, 1)?), nonce: u64::from_be_bytes(field(key, 17)?) })
}

pub fn pieces(blob: Blob) -> Vec<u8> {
    of_blob(b'p', blob)
}

pub fn piece(blob: Blob, number: u32) -> Vec<u8> {
    [&pieces(blob)[..], &number.to_be_bytes()].concat()
}

/// The start of the keys that lead from places in a segment back to pieces.
pub fn extents(segment: u64) -> Vec<u8> {
    numbered(b'x', segment)
}

pub fn extent(segment: u64, offset: u64) -> Vec<u8> {
    [&extents(segment)[..], &offset.to_be_bytes()].concat()
}

fn field<const N: usize>(key: &[u8], at: usize) -> Result<[u8; N], Error> {
    key.get(at..).and_then(|rest| rest.first_chunk().copied()).ok_or_else(malformed)
}

fn malformed() -> Error {
    Error::Damaged("a key of the index is malformed".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_sort_by_key_and_decode() {
        let keys = ["", "\0", "\0\0", "\0\u{1}", "\u{1}", "a", "a\0", "a/", "a/b", "é"];
        for pair in keys.windows(2) {
            assert!(entry(VERSIONS, 1, pair[0], 0) < after_name(VERSIONS, 1, pair[0]));
            assert!(after_name(VERSIONS, 1, pair[0]) <= prefix(VERSIONS, 1, pair[1]));
        }
        for key in keys {
            assert_eq!(key_of(&entry(VERSIONS, 1, key, 7)).unwrap(), key);
        }
        assert_eq!(entry(VERSIONS, 1, "a", 2), b"o\0\0\0\0\0\0\0\x01a\0\0\xff\xff\xff\xff\xff\xff\xff\xfd");
    }
}
