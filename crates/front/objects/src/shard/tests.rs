//! The transactions of a shard, on an index in memory.

use super::blobs::{Extent, Place, SegmentUse, StoredPiece};
use super::*;
use crate::index::{Index, decode, encode, tests::in_memory};
use crate::keys;
use crate::model::*;
use crate::protocol::{Blob, KeyRequest, Target};
use std::collections::BTreeSet;

const BLOB: Blob = Blob { body: 5, nonce: 0 };
const EXTENT: Extent = Extent { segment: 1, offset: 0, len: 5000 };

fn with_piece() -> Index {
    let mut index = in_memory();
    for segment in [1, 2] {
        index.put(keys::numbered(keys::SEGMENTS, segment), &SegmentUse::default());
    }
    append(&mut index);
    index
}

fn append(index: &mut Index) {
    blobs::add(index, BLOB, 0, &StoredPiece { place: Place::Segment(EXTENT), sums: vec![0] }).unwrap();
}

fn on_key(index: &mut Index, epoch: u64, request: KeyRequest) -> Result<(), Error> {
    let at = Target { bucket: 1, epoch, versioning: Versioning::Off, key: "k".into() };
    index.atomically(|index| versions::apply(index, &at, request)).map(drop)
}

fn put(index: &mut Index, epoch: u64) -> Result<(), Error> {
    let object = Box::new(Object { body: BLOB.body, size: 5000, ..Object::default() });
    on_key(index, epoch, KeyRequest::Put { object, condition: Condition::default() })
}

fn collect(index: &mut Index, in_use: &[u128]) -> Vec<Extent> {
    blobs::collect(index, &[], u64::MAX, &BTreeSet::from_iter(in_use.iter().copied())).unwrap().0
}

#[test]
fn a_repeated_piece_does_not_turn_an_object_into_garbage() {
    let mut index = with_piece();
    put(&mut index, 1).unwrap();
    append(&mut index);
    assert_eq!(collect(&mut index, &[]), []);
}

#[test]
fn an_imported_version_keeps_its_id_its_time_and_its_parts_and_later_writes_are_newer() {
    let mut index = with_piece();
    let ahead = 1 << 62;
    let part = Part { number: 3, size: 5000, modified_ms: 4, ..Part::default() };
    let attributes = Attributes { legal_hold: Some(true), ..Attributes::default() };
    let stored = Object { body: BLOB.body, size: 5000, parts: 1, etag: "e-1".into(), attributes, ..Object::default() };
    let stored = Object { sequence: ahead, modified_ms: 9, ..stored };
    let marker = |sequence: u64| Object { sequence, is_delete_marker: true, is_null: true, ..Object::default() };
    let import = |index: &mut Index, object: &Object, parts: Vec<Part>| {
        let object = Box::new(object.clone());
        let condition = Condition::default();
        on_key(index, 1, KeyRequest::Import { object, parts, condition })
    };
    assert_eq!(import(&mut index, &stored, Vec::new()), Err(Error::InvalidPart));
    import(&mut index, &stored, vec![part.clone()]).unwrap();
    assert_eq!(import(&mut index, &stored, vec![part.clone()]), Err(Error::Conflict));
    for (sequence, outcome) in [(5, Ok(())), (7, Ok(())), (6, Err(Error::Conflict))] {
        assert_eq!(import(&mut index, &marker(sequence), Vec::new()), outcome);
    }
    assert_eq!(versions::find(&index, 1, "k", Which::Latest).unwrap(), Some(stored));
    assert_eq!(versions::find(&index, 1, "k", Which::Null).unwrap(), Some(marker(7)));
    assert_eq!(versions::parts_of(&index, BLOB.body).unwrap(), [part]);
    let usage = index.get::<Usage>(&keys::numbered(keys::USAGE, 1)).unwrap();
    assert_eq!(usage, Some(Usage { objects: 1, bytes: 5000 }));
    assert_eq!(collect(&mut index, &[]), []);
    assert!(versions::next_sequence(&mut index).unwrap() > ahead);
}

#[test]
fn a_lost_range_names_the_objects_that_overlap_it() {
    use crate::damage::{bodies_in, keys_with};
    use crate::protocol::Reply;
    let mut index = with_piece();
    put(&mut index, 1).unwrap();
    for (segment, range, expected) in [(1, 4096..8192, vec![BLOB.body]), (1, 8192..9000, vec![]), (2, 0..9000, vec![])]
    {
        let Ok(Reply::Bodies(bodies, None)) = bodies_in(&index, segment, range) else { panic!() };
        assert_eq!(bodies, expected);
        let Ok(Reply::Keys(names, Some(uploads))) = keys_with(&index, &bodies, &[]) else { panic!() };
        assert_eq!(names, Vec::from_iter(expected.iter().map(|_| (1, "k".to_owned()))));
        assert!(matches!(keys_with(&index, &bodies, &uploads), Ok(Reply::Keys(none, None)) if none.is_empty()));
    }
}

#[test]
fn a_reserved_version_is_added_only_as_the_latest() {
    let mut index = in_memory();
    let at = Target { bucket: 1, epoch: 1, versioning: Versioning::Enabled, key: "k".into() };
    let mut run = |request| match index.atomically(|index| versions::apply(index, &at, request))? {
        crate::protocol::Reply::Object(object, ..) => Ok(object.sequence),
        _ => Err(Error::unexpected_reply()),
    };
    let reserve =
        || KeyRequest::Reserve { condition: Condition { if_none_match: Some("*".into()), ..Condition::default() } };
    let put = |sequence| KeyRequest::Put {
        object: Box::new(Object { sequence, ..Object::default() }),
        condition: Condition::default(),
    };
    let first = run(reserve()).unwrap();
    let second = run(reserve()).unwrap();
    assert_eq!(run(put(second)), Ok(second));
    assert_eq!(run(put(first)), Err(Error::Conflict));
    assert_eq!(run(reserve()), Err(Error::PreconditionFailed));
}

#[test]
fn an_object_whose_body_was_collected_is_refused() {
    let mut index = with_piece();
    assert_eq!(collect(&mut index, &[]), [EXTENT]);
    assert_eq!(put(&mut index, 1), Err(Error::BodyExpired));
    assert_eq!(versions::find(&index, 1, "k", Which::Latest), Ok(None));
}

#[test]
fn a_deleted_body_is_collected_from_its_new_place_once_its_readers_have_ended() {
    let mut index = with_piece();
    put(&mut index, 1).unwrap();
    let moved = Extent { segment: 2, ..EXTENT };
    blobs::relocate(&mut index, keys::piece(BLOB, 0), EXTENT, moved).unwrap();
    assert_eq!(blobs::live_in(&index, 1, 9), Ok(Vec::new()));
    let caller = Grantee::BucketOwner;
    let condition = Condition::default();
    on_key(&mut index, 1, KeyRequest::Delete { which: Which::Latest, caller, condition, bypass_governance: false })
        .unwrap();
    assert_eq!(collect(&mut index, &[BLOB.body]), []);
    assert_eq!(collect(&mut index, &[]), [moved]);
    assert_eq!(index.get(&keys::numbered(keys::SEGMENTS, 2)), Ok(Some(SegmentUse { written: 8192, live: 0 })));
    assert_eq!(index.get(&keys::numbered(keys::USAGE, 1)), Ok(Some(Usage::default())));
}

#[test]
fn a_version_that_is_current_again_does_not_expire_as_noncurrent() {
    let mut index = with_piece();
    put(&mut index, 1).unwrap();
    let caller = Grantee::BucketOwner;
    let condition = Condition { is_noncurrent: true, ..Condition::default() };
    let expire = KeyRequest::Delete { which: Which::Null, caller, condition, bypass_governance: false };
    assert_eq!(on_key(&mut index, 1, expire), Err(Error::PreconditionFailed));
}

#[test]
fn a_closed_bucket_takes_writes_only_with_a_higher_epoch() {
    let mut index = with_piece();
    versions::close(&mut index, 1, 1).unwrap();
    assert_eq!(put(&mut index, 1), Err(Error::BucketClosed));
    put(&mut index, 2).unwrap();
    assert_eq!(versions::close(&mut index, 1, 2), Err(Error::BucketNotEmpty));
}

#[test]
fn records_have_their_documented_bytes() {
    let attributes = Attributes {
        owner: Grantee::User("u".into()),
        grants: vec![Grant { grantee: Grantee::Everyone, permission: Permission::FullControl }],
        headers: vec![("h".into(), b"v".to_vec())],
        tags: vec![("t".into(), "w".into())],
        retention: Some(Retention { is_compliance: true, until_ms: 9 }),
        legal_hold: Some(false),
    };
    let checksum = Some(Checksum { algorithm: Algorithm::Sha1, is_composite: true, digest: vec![0xaa] });
    let object = Object {
        sequence: 1,
        is_null: true,
        is_delete_marker: false,
        revision: 2,
        modified_ms: 3,
        size: 4,
        etag: "e".into(),
        checksum,
        body: 5,
        parts: 6,
        upload: 7,
        attributes,
    };
    let stored = b"\x01\x01\0\x02\x03\x04\x01e\x01\x03\x01\x01\xaa\x05\x06\x07\
        \x01\x01u\x01\x02\x04\x01\x01h\x01v\x01\x01t\x01w\x01\x01\x09\x01\0";
    assert_eq!((encode(&object), decode(stored)), (stored.to_vec(), Ok(object)));
    let piece = StoredPiece { place: Place::Segment(Extent { segment: 1, offset: 2, len: 3 }), sums: vec![4] };
    assert_eq!(decode(&[1, 1, 2, 3, 1, 4]), Ok(piece));
    let part = Part { number: 1, nonce: 2, size: 3, md5: [4; 16], checksum: None, modified_ms: 5 };
    assert_eq!(decode(&[&[1, 2, 3][..], &[4; 16], &[0, 5]].concat()), Ok(part));
}
