//! Stored rows of projects, a pass and a receipt. They were computed from `docs/formats/security.md`.

use super::{Holding, reservations, table, trees};
use crate::storage::kv::Kv;
use crate::{MemKv, Meta};
use cairn_types::{ClientId, Epoch, HostId, InodeId, LayerId, Timestamp, VolumeId, hex};
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::projects::{KeyState, LimitedHost, Project, Right};
use cairn_wire::mds::small_files::TreeId;
use cairn_wire::pass::{Claim, HostKey};

const ROWS: &str = "../../../tests/fixtures/projects-1.txt";
const PASS: &str = "e8aa07091bf8a67a7159c77a50dc1e80e630bd900d720c429c3d359aba138936";
const RECEIPT: &str = "8383032b7ceeee39eb8eb7eebabe5560845e11eaeda743fea71a175cdbfb2007";
const KEY: HostKey = HostKey([9; 32]);

fn open() -> Meta {
    let mut kv = MemKv::new();
    let rows = std::fs::read_to_string(ROWS).unwrap();
    for (key, value) in rows.lines().map(|line| line.split_once(' ').unwrap_or((line, ""))) {
        kv.put(&hex::decode(key).unwrap(), hex::decode(value).unwrap());
    }
    Meta::open(kv)
}

#[test]
fn the_rows_of_version_1_are_read() {
    let tx = &open().tx;
    let project = Project {
        name: "acme".into(),
        quota: Some(4096),
        keys: vec![KeyId([1; 8])],
        templates: vec!["gold".into()],
        directory: Some("/acme".into()),
    };
    assert_eq!(table::project(tx, "acme"), Ok(project));
    let host = LimitedHost {
        key: KEY,
        state: KeyState::Joined,
        name: "kvm".into(),
        host: HostId([2; 16]),
        joined: Timestamp::from_nanos(100),
        grants: [("acme".to_owned(), Right::Use)].into(),
    };
    assert_eq!(table::host(tx, KEY), Some(host));
    assert_eq!(table::project_of(tx, VolumeId(7)).as_deref(), Some("acme"));
    assert_eq!(table::members(tx, "acme"), [VolumeId(7)]);
    assert_eq!(tx.row(&table::session_key(ClientId(4))), Some(KEY));
    assert_eq!(tx.row(&table::writer_key("served/a")), Some(KEY));
    assert_eq!(tx.row(&table::charge_key("served/a")), Some((KEY, 171_u64)));
    assert_eq!(tx.row(&table::charged_total_key(KEY)), Some(171_u64));
}

#[test]
fn the_rows_of_files_are_read() {
    let tx = &mut open().tx;
    assert_eq!(trees::last(tx), TreeId(3));
    assert_eq!(trees::project_of(tx, TreeId(3)).as_deref(), Some("acme"));
    assert_eq!(trees::of_inode(tx, InodeId(10)), Some(TreeId(3)));
    assert_eq!(trees::of_pack(tx, VolumeId(0x18_0030_0000_0001)), Some(TreeId(3)));
    assert!(trees::is_root(tx, InodeId(10)));
    assert!(trees::is_shared(tx, LayerId(12)));
    let holding = Holding { owner: VolumeId(7), project: "acme".into() };
    assert_eq!(tx.row(&table::numbered(table::HOLDING, &[11])), Some(holding));
    assert!(reservations::take(tx, ClientId(4), InodeId(100)).is_err());
    assert_eq!(reservations::take(tx, ClientId(4), InodeId(101)), Ok(()));
}

#[test]
fn the_stored_key_signs_as_the_format_says() {
    let meta = open();
    let rules = meta.pass_rules().unwrap();
    assert_eq!([rules.floor_of(KEY), rules.floor_of(HostKey([8; 32]))], [3, 1]);
    let pass = rules.issue(KEY, Claim::Lease { volume: VolumeId(7), epoch: Epoch(2) });
    assert_eq!(hex::encode(&pass.signature), PASS);
    assert_eq!(hex::encode(&rules.key.receipt(5, 1000)), RECEIPT);
}
