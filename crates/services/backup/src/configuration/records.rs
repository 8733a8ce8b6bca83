//! The records of services that belong to the configuration, in the order in which they are restored.

use cairn_service::Record;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) const HA_SETTINGS: &str = "ha/state/cluster";
pub(crate) const NFS_EXPORTS: &str = "nfs/exports/";
pub(crate) const S3_USERS: &str = "s3/users/";

/// A record of any type, at version 1. The store unwraps and wraps its secrets.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct AnyRecord(pub Value);

impl Record for AnyRecord {}

/// How a setting gets into a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// The record holds no id that the new cluster would give another meaning.
    Copy,
    WrapSecrets,
    EncryptStore,
    EncryptRoot,
    RootPlacement,
    RootPermissions,
    RootLimits,
    Parameter,
    Template,
    Project,
    StoreScheme,
    S3Settings,
    S3User,
    S3UserQuota,
    Identity,
    Peer,
    BackupTarget,
    IscsiAccount,
    IscsiTarget,
    NvmeSubsystem,
    NfsExport,
    SnapshotPolicy,
    BackupPolicy,
    HaSettings,
    HaGroup,
}

/// The records with one prefix.
pub(crate) struct Kind {
    pub prefix: &'static str,
    /// The entry of [`crate::site::PARTS`] that it belongs to.
    pub part: &'static str,
    /// What people call one of them.
    pub noun: &'static str,
    pub action: Action,
}

const fn kind(prefix: &'static str, part: &'static str, noun: &'static str, action: Action) -> Kind {
    Kind { prefix, part, noun, action }
}

/// These decide how all later things are stored.
pub(crate) const ENCRYPTION: &[Kind] = &[
    kind(cairn_service::secrets::WRAPPING, "encryption", "wrapping of secrets", Action::WrapSecrets),
    kind(cairn_export::keys::S3_KEY, "encryption", "encryption of the S3 store", Action::EncryptStore),
];

pub(crate) const BEFORE_DATA: &[Kind] = &[
    kind("metrics/history", "parameters", "retention of metrics", Action::Copy),
    kind(cairn_objects::catalog::SETTINGS, "parameters", "settings of the S3 gateways", Action::S3Settings),
    kind(cairn_records::hardening::KEY, "parameters", "hardening", Action::Copy),
    kind("s3/scheme", "redundancy", "redundancy of the S3 store", Action::StoreScheme),
    kind("s3/compression", "redundancy", "compression of the S3 store", Action::Copy),
    kind(cairn_admin::access::users::PREFIX, "users", "user", Action::Copy),
    kind(cairn_admin::access::tokens::PREFIX, "users", "token", Action::Copy),
    kind("sso/provider", "users", "single sign-on", Action::Copy),
    kind(S3_USERS, "users", "S3 user", Action::S3User),
    kind(cairn_objects::feeds::ENDPOINTS, "users", "S3 endpoint", Action::Copy),
    kind("alerts/holds/", "alerts", "hold time of alert", Action::Copy),
    kind("alerts/channels/", "alerts", "alert channel", Action::Copy),
    kind(cairn_records::backups::TARGETS, "targets", "backup target", Action::BackupTarget),
];

/// These name data, or would act on a half-restored site.
pub(crate) const AFTER_DATA: &[Kind] = &[
    // A user may have held more than the quota allowed.
    kind(S3_USERS, "users", "quota of S3 user", Action::S3UserQuota),
    kind("iscsi/accounts/", "exports", "iSCSI account", Action::IscsiAccount),
    kind(cairn_records::iscsi::TARGETS, "exports", "iSCSI target", Action::IscsiTarget),
    kind(cairn_records::nvme::SECRETS, "exports", "secrets of NVMe subsystem", Action::Copy),
    kind(cairn_records::nvme::SUBSYSTEMS, "exports", "NVMe subsystem", Action::NvmeSubsystem),
    kind(NFS_EXPORTS, "exports", "NFS export", Action::NfsExport),
    kind("bridge/identity", "peers", "identity of the bridge", Action::Identity),
    kind(cairn_records::peers::PEERS, "peers", "peer", Action::Peer),
    kind("bridge/link/", "peers", "limit of the link to", Action::Copy),
    kind("machines/accepted/", "peers", "consent to the machines of", Action::Copy),
    kind("bridge/rule/", "peers", "replication rule", Action::Copy),
    kind(HA_SETTINGS, "ha", "HA settings", Action::HaSettings),
    kind(cairn_records::ha::GROUPS, "ha", "HA group", Action::HaGroup),
    kind(cairn_policy::RULES_PREFIX, "policies", "snapshot policy", Action::SnapshotPolicy),
    kind("backup/schedule/policies/", "policies", "backup policy", Action::BackupPolicy),
];

/// The prefixes of all records that a backup holds.
pub(super) fn prefixes() -> std::collections::BTreeSet<&'static str> {
    let kinds = ENCRYPTION.iter().chain(BEFORE_DATA).chain(AFTER_DATA);
    kinds.map(|kind| kind.prefix).chain([cairn_export::keys::KEYS, crate::targets::CREDENTIALS]).collect()
}
