//! The stored records. Format: `docs/formats/iscsi.md`.

use crate::server::SessionInfo;
pub(crate) use cairn_records::iscsi::{Lun, TARGETS, Target};
use cairn_service::Record;
use serde::{Deserialize, Serialize};

/// Every change rewrites this key, so changes are serialized and its revision names a whole configuration.
pub(crate) const REVISION_KEY: &str = "iscsi/revision";
pub(crate) const ACCOUNTS: &str = "iscsi/accounts/";
pub(crate) const GATEWAYS: &str = "iscsi/gateways/";

#[derive(Serialize, Deserialize)]
pub(crate) struct Revision {}

/// A CHAP secret. It has no `Display`, and its `Debug` hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = IscsiSecret, value_type = String, format = Password)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The name and secret with which the target proves itself in mutual CHAP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = IscsiMutual)]
pub struct Mutual {
    /// The name that the target gives.
    pub user: String,
    /// It must differ from the initiator's secret.
    pub secret: Secret,
}

/// A CHAP account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = NewIscsiAccount)]
pub struct Account {
    /// The name that the initiator gives.
    pub user: String,
    /// 12 to 255 bytes. Windows takes at most 16.
    pub secret: Secret,
    /// For initiators that ask for mutual CHAP.
    pub mutual: Option<Mutual>,
}

/// What a running gateway reports. The record disappears with its session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GatewayStatus {
    /// The revision of the configuration that is in effect.
    pub revision: u64,
    pub sessions: Vec<SessionInfo>,
    pub offline: Vec<Offline>,
}

/// A volume that a gateway could not open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offline {
    pub volume: u64,
    pub reason: String,
}

impl Record for Revision {}
impl Record for Account {}
impl Record for GatewayStatus {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::SectorFormat;

    /// Reads a stored sample, and checks that the same JSON would be written.
    fn read<T: Record>(json: &str) -> T {
        let record: T = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_value(&record).unwrap(), serde_json::from_str::<serde_json::Value>(json).unwrap());
        record
    }

    #[test]
    fn records_are_stored_in_their_documented_form() {
        read::<Revision>("{}");
        let target: Target = read(
            r#"{"name":"db","iqn":"iqn.2026-01.local.cairn:5f0c1a9e:db","started":true,"portals":["192.0.2.11"],
                "users":["esx"],"allow":["iqn.1998-01.com.example:host1","192.0.2.0/24"],"insecure_allow_any":false,
                "luns":[{"lun":1,"volume":17,"sector_size":"512e","read_only":false}]}"#,
        );
        assert_eq!(target.luns, [Lun { lun: 1, volume: 17, sector_size: SectorFormat::Emulated512, read_only: false }]);
        let account: Account =
            read(r#"{"user":"esx","secret":"initiator-secret","mutual":{"user":"cairn","secret":"target-secret"}}"#);
        assert_eq!(account.secret.0, "initiator-secret");
        assert!(!format!("{account:?}").contains("-secret"), "{account:?}");
        let status: GatewayStatus = read(
            r#"{"revision":412,"offline":[{"volume":17,"reason":"volume 17 does not exist"}],
                "sessions":[{"target":"iqn.2026-01.local.cairn:5f0c1a9e:db","initiator":"iqn.1998-01.com.example:host1",
                             "address":"192.0.2.50:40112","gateway":1,"user":"esx"}]}"#,
        );
        assert_eq!((status.revision, status.sessions[0].gateway), (412, 1));
    }
}
