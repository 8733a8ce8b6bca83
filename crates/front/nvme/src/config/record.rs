//! Creates the record of a subsystem, and derives its access rule and its next namespace id.

use crate::Access;
use cairn_nvme_proto::limits::NAMESPACE_ID_MAX;
use cairn_records::nvme::SubsystemRecord;
use std::collections::BTreeSet;

/// A stopped subsystem without hosts and namespaces.
pub(crate) fn new_subsystem(name: &str) -> SubsystemRecord {
    SubsystemRecord {
        name: name.to_owned(),
        nqn: if name.starts_with("nqn.") { name.to_owned() } else { random_nqn() },
        serial: format!("{:016x}", u64::from_le_bytes(cairn_env_real::random_bytes())),
        running: false,
        allow_any_host: false,
        hosts: BTreeSet::new(),
        namespaces: Vec::new(),
        last_namespace_id: 0,
        has_secret: false,
    }
}

pub(crate) fn access_of(record: &SubsystemRecord) -> Access {
    match record {
        SubsystemRecord { allow_any_host: true, .. } => Access::Anyone,
        SubsystemRecord { hosts, .. } if hosts.is_empty() => Access::Loopback,
        SubsystemRecord { hosts, .. } => Access::Hosts(hosts.clone()),
    }
}

/// Ids are used in rotation: a host that has yet to notice a removal must not write to another volume.
pub(crate) fn free_namespace_id(record: &SubsystemRecord) -> Option<u32> {
    let mut ids = (0..NAMESPACE_ID_MAX).map(|step| (record.last_namespace_id + step) % NAMESPACE_ID_MAX + 1);
    ids.find(|id| record.namespaces.iter().all(|it| it.id != *id))
}

/// The form of NQN that needs no domain name (NVMe, section 7.9), with a version 4 UUID.
fn random_nqn() -> String {
    let mut bytes: [u8; 16] = cairn_env_real::random_bytes();
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    let hex = format!("{:032x}", u128::from_be_bytes(bytes));
    format!("nqn.2014-08.org.nvmexpress:uuid:{}", [0..8, 8..12, 12..16, 16..20, 20..32].map(|it| &hex[it]).join("-"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_records::nvme::NamespaceRecord;

    const VERSION_1: &str = concat!(
        r#"{"name":"db","nqn":"nqn.2014-08.org.example:db","serial":"5f0c6e1d9a3b7c42","running":true,"#,
        r#""allow_any_host":false,"hosts":["nqn.2014-08.org.example:host1"],"#,
        r#""namespaces":[{"id":1,"volume":12,"block_size":512,"read_only":false}],"last_namespace_id":2}"#
    );

    #[test]
    fn a_stored_subsystem_of_version_1_is_read_and_written() {
        let record: SubsystemRecord = serde_json::from_str(VERSION_1).unwrap();
        assert_eq!(record.namespaces, [NamespaceRecord { id: 1, volume: 12, block_size: 512, read_only: false }]);
        assert_eq!(access_of(&record), Access::Hosts(["nqn.2014-08.org.example:host1".to_owned()].into()));
        assert_eq!(serde_json::to_string(&record).unwrap(), VERSION_1);
    }

    #[test]
    fn the_id_of_a_removed_namespace_is_used_last() {
        let mut record: SubsystemRecord = serde_json::from_str(VERSION_1).unwrap();
        assert_eq!(free_namespace_id(&record), Some(3));
        record.last_namespace_id = NAMESPACE_ID_MAX;
        assert_eq!(free_namespace_id(&record), Some(2));
    }
}
