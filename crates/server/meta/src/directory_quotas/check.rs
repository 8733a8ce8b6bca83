//! Compares the usage of each quota with its charges, and those with a walk of its tree.

use super::ledger::{self, Charge};
use super::{DirectoryQuotas, QuotaId, count, quota};
use crate::namespace::tree;
use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::record::Dentry;
use crate::storage::versioned::decode_row;
use crate::tx::Tx;
use cairn_types::InodeId;
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::quotas::QuotaAmount;
use std::collections::BTreeMap;

pub(crate) fn check(tx: &Tx) {
    assert_eq!(tx.quotas.generations, DirectoryQuotas::load(tx.kv()).generations, "directories with quotas");
    let mut charges = BTreeMap::new();
    for (key, value) in tx.kv().scan(&keys::one(keys::CHARGE, 1), &[keys::CHARGE + 1], usize::MAX) {
        let inode = InodeId(keys::number(&key, 1));
        let charge = ledger::charge(tx, inode);
        assert!(count::has_work(tx) || charge == decode_row::<Charge>(&value), "{inode} keeps a void share");
        charges.insert(inode, charge);
    }
    for (&directory, &generation) in &tx.quotas.generations {
        assert!(tree::named_directory(tx, directory).is_ok(), "{directory} is gone and has a quota");
        check_quota(tx, QuotaId { directory, generation }, &charges);
    }
}

fn check_quota(tx: &Tx, id: QuotaId, charges: &BTreeMap<InodeId, Charge>) {
    let mut used = QuotaAmount::default();
    let mut named = BTreeMap::new();
    for (inode, charge) in charges {
        let Some(names) = charge.shares.get(&id) else { continue };
        let record = ledger::living(tx, *inode).unwrap_or_else(|| panic!("Q1: {inode} is freed and charged"));
        assert_eq!(charge.bytes, ledger::cost(&record), "Q1: charge of {inode}");
        used = QuotaAmount { bytes: used.bytes.wrapping_add(charge.bytes), files: used.files + 1 };
        if record.nlink > 0 {
            named.insert(*inode, *names);
        }
    }
    assert_eq!(quota(tx, id).used, used, "Q1: usage of {}", id.directory);
    if !count::is_counting(tx, id) {
        assert_eq!(named, names_below(tx, id.directory), "Q2: names below {}", id.directory);
    }
}

fn names_below(tx: &Tx, top: InodeId) -> BTreeMap<InodeId, u32> {
    let mut names = BTreeMap::new();
    let mut directories = vec![top];
    while let Some(directory) = directories.pop() {
        let prefix = keys::one(keys::DENTRY, directory.0);
        for (_, value) in tx.kv().scan_prefix(&prefix, usize::MAX) {
            let entry: Dentry = decode_record(&value);
            *names.entry(entry.inode).or_default() += 1;
            directories.extend((entry.kind == InodeKind::Directory).then_some(entry.inode));
        }
    }
    names
}
