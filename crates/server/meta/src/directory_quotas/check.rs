//! Compares the usage of each quota with its charges, and those with a walk of its tree.

use super::ledger::{self, Charge};
use super::{DirectoryQuotas, QuotaId, count, quota};
use crate::state::{Meta, decode_record};
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::record::Dentry;
use crate::storage::versioned::decode_row;
use cairn_types::InodeId;
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::quotas::QuotaAmount;
use std::collections::BTreeMap;

pub(crate) fn check<K: Kv>(meta: &Meta<K>) {
    assert_eq!(meta.quotas.generations, DirectoryQuotas::load(&meta.kv).generations, "directories with quotas");
    let mut charges = BTreeMap::new();
    for (key, value) in meta.kv.scan(&keys::one(keys::CHARGE, 1), &[keys::CHARGE + 1], usize::MAX) {
        let inode = InodeId(keys::number(&key, 1));
        let charge = ledger::charge(meta, inode);
        assert!(count::has_work(meta) || charge == decode_row::<Charge>(&value), "{inode} keeps a void share");
        charges.insert(inode, charge);
    }
    for (&directory, &generation) in &meta.quotas.generations {
        assert!(meta.named_directory(directory).is_ok(), "{directory} is gone and has a quota");
        check_quota(meta, QuotaId { directory, generation }, &charges);
    }
}

fn check_quota<K: Kv>(meta: &Meta<K>, id: QuotaId, charges: &BTreeMap<InodeId, Charge>) {
    let (mut used, mut named) = (QuotaAmount::default(), BTreeMap::new());
    for (inode, charge) in charges {
        let Some(names) = charge.shares.get(&id) else { continue };
        let record = ledger::living(meta, *inode).unwrap_or_else(|| panic!("Q1: {inode} is freed and charged"));
        assert_eq!(charge.bytes, ledger::cost(&record), "Q1: charge of {inode}");
        used = QuotaAmount { bytes: used.bytes.wrapping_add(charge.bytes), files: used.files + 1 };
        if record.nlink > 0 {
            named.insert(*inode, *names);
        }
    }
    assert_eq!(quota(meta, id).used, used, "Q1: usage of {}", id.directory);
    if !count::is_counting(meta, id) {
        assert_eq!(named, names_below(meta, id.directory), "Q2: names below {}", id.directory);
    }
}

fn names_below<K: Kv>(meta: &Meta<K>, top: InodeId) -> BTreeMap<InodeId, u32> {
    let (mut names, mut directories) = (BTreeMap::new(), vec![top]);
    while let Some(directory) = directories.pop() {
        let prefix = keys::one(keys::DENTRY, directory.0);
        for (_, value) in meta.kv.scan(&prefix, &keys::after(&prefix), usize::MAX) {
            let entry: Dentry = decode_record(&value);
            *names.entry(entry.inode).or_default() += 1;
            directories.extend((entry.kind == InodeKind::Directory).then_some(entry.inode));
        }
    }
    names
}
