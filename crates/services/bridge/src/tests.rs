//! The samples in `docs/formats/bridge.md` are read as this release's records.

use crate::{exports, moves, peers, replication, tracked};
use cairn_access::Baseline;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

fn check<T: Serialize + DeserializeOwned>(key: &str) {
    let page = std::fs::read_to_string("../../../docs/formats/bridge.md").unwrap();
    let sample = page.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')).expect(key);
    let record: T = serde_json::from_str(sample).expect(key);
    assert_eq!(serde_json::to_value(record).unwrap(), sample.parse::<Value>().unwrap(), "{key}");
}

#[test]
fn the_documented_records_are_read_and_written_unchanged() {
    check::<peers::Identity>("bridge/identity");
    check::<peers::Invitation>("bridge/invitation/HASH");
    check::<peers::Peer>("bridge/peer/PEER");
    check::<peers::PeerState>("bridge/state/PEER");
    check::<cairn_peer::net::share::LinkSettings>("bridge/link/PEER");
    check::<cairn_peer::net::share::LinkUse>("link-use/PEER/ID");
    check::<replication::TransferProgress>("replication-progress/PEER/ID");
    check::<tracked::Tracked>("bridge/volume/ID");
    check::<(Baseline, Baseline)>("arrived");
    check::<Baseline>("baseline");
    check::<replication::Outgoing>("bridge/out/ID/PEER");
    check::<replication::Ended>("bridge/ended/PEER/GLOBAL");
    check::<replication::Rule>("bridge/rule/PEER/TAG");
    check::<cairn_peer::recovery::Succession>("succession");
    check::<replication::LastTest>("bridge/test/ID");
    check::<exports::Export>("bridge/export/PEER/GLOBAL");
    check::<moves::Move>("bridge/move/ID");
    check::<moves::Loan>("bridge/lent/ID");
    check::<cairn_peer::net::message::Rest>("rest");
    check::<cairn_policy::Hold>("snapshot-hold/ID/HOLDER");
}
