//! Counts the tables of packs again, for [`crate::Meta::check`].

use super::lifecycle::spare_key;
use super::{Pack, sums};
use crate::namespace;
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::storage::versioned::decode_row;
use crate::tx::Tx;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::small_files::{Pointer, is_pack};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) fn check(tx: &Tx, inodes: &BTreeMap<InodeId, Inode>) {
    let keys_of =
        |table: u8| -> BTreeSet<Vec<u8>> { crate::check::table(tx, table).into_iter().map(|(key, _)| key).collect() };
    let mut live = BTreeMap::<VolumeId, (u64, u64)>::new();
    let mut members = BTreeSet::new();
    for (key, value) in crate::check::table(tx, keys::POINTER) {
        let file = InodeId(keys::number(&key, 1));
        let pointer = decode_row::<Pointer>(&value);
        assert_eq!(inodes.get(&file).map(|inode| inode.size), Some(pointer.len.into()), "P1: size of {file}");
        assert_eq!(pointer.key, namespace::storage::key_of(tx, file), "P7: key of {file}");
        let (size, end) = live.entry(pointer.pack).or_default();
        *size += pointer.record_size();
        *end = pointer.end().max(*end);
        members.insert(keys::two(keys::MEMBER, pointer.pack.0, file.0).to_vec());
    }
    assert_eq!(members, keys_of(keys::MEMBER), "files by pack");
    let mut spares = keys_of(keys::SPARE_PACK);
    let mut count = 0;
    for (key, value) in crate::check::table(tx, keys::PACK).iter().filter(|(key, _)| keys::number(key, 1) != 0) {
        let id = VolumeId(keys::number(key, 1));
        let pack = decode_row::<Pack>(value);
        let (size, end) = live.remove(&id).unwrap_or_default();
        assert_eq!(pack.live_size, size, "live size of {id}");
        assert!(pack.end >= end, "P2: a record of {id} would be overwritten");
        assert!(size > 0 || pack.writer.is_some() || pack.is_unindexed, "{id} is empty and was not freed");
        let is_spare = spares.remove(&spare_key(id, &pack)[..]);
        assert!(!is_spare || (pack.writer.is_none() && !pack.is_unindexed), "{id} is offered to a second writer");
        count += 1;
    }
    assert!(live.is_empty(), "P3: files point into packs that are gone: {live:?}");
    assert!(spares.is_empty(), "packs that are gone are offered to writers");
    let in_use = inodes.iter().filter(|(id, inode)| is_pack(VolumeId(id.0)) && inode.nlink > 0 && !inode.is_hidden());
    assert_eq!((sums(tx).packs, in_use.count() as u64), (count, count), "packs");
}
